"""Only storage/keys.py spells the tables and keys of a job queue."""

import ast
import re

import pytest

from raftkv.jobs.storage import keys

JOBS = "raftkv/jobs"
MARK = f"{JOBS}/upkeep/queue_mark.py"
"""It also recognizes queues of items, whose tables are not those of jobs."""
READERS = (MARK, "raftkv/server/console/jobs.py", "raftkv/server/console/workers.py")
"""These read a queue's keys from outside the queue's own code.

server/upkeep.py is exempt: it recognizes the keys by patterns, because a member without queues never loads the recipes.
"""

NAMES = {value for name, value in vars(keys).items() if name.endswith(("_TABLE", "_KEY"))}
ANY_TABLE = re.compile(rb"/?[a-z][a-z.]*/")


def constants(path):
    nodes = ast.walk(ast.parse(path.read_text()))
    return [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, bytes)]


def is_known(text):
    return text in NAMES or any(text.lstrip(b"/").startswith(name) for name in NAMES if name.endswith(b"/"))


@pytest.mark.slow
def test_no_other_file_of_the_queue_or_the_fleet_spells_a_key(project):
    files = {path.relative_to(project).as_posix(): path for path in (project / JOBS).rglob("*.py")}
    spelling = {
        name for name, path in files.items() if any(is_known(text) or ANY_TABLE.match(text) for text in constants(path))
    }
    assert spelling - {MARK} == {f"{JOBS}/storage/keys.py"}


def test_readers_of_a_queue_take_its_keys_from_there(project):
    assert not [(name, text) for name in READERS for text in constants(project / name) if is_known(text)]
