"""The command line, the console, the gauges of jobs and `stoppable` do not depend on how a recipe is built."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
OF_THE_STANDARD_LIBRARY = {"_asdict", "_exit", "_fields", "_make", "_replace"}
OF_THE_CLIENT = {"_kv_engine", "_put_key", "_read", "_submit_within", "_user_name", "_was_reached"}


def private_members_in(source: str) -> set[str]:
    """The private attributes of other objects that the source uses, and that may belong to a recipe."""
    found = {
        node.attr
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.endswith("__")
        and ast.unparse(node.value) not in ("self", "cls", "super()")
    }
    return found - OF_THE_STANDARD_LIBRARY - OF_THE_CLIENT


def test_the_search_finds_private_members_of_other_objects_only():
    source = "self._claim._on_work_ended(); jobs._async.scan(); row._asdict(); report.__name__"
    assert private_members_in(source) == {"_on_work_ended", "_async"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern", ["cli/raftkv_cli/**/*.py", "raftkv/server/console/**/*.py", "raftkv/server/metrics/work_metrics.py"]
)
def test_tools_use_no_private_member_of_a_recipe(pattern):
    paths = sorted(ROOT.glob(pattern))
    assert paths
    found = {str(path): names for path in paths if (names := private_members_in(path.read_text()))}
    assert not found, "use a public call, or add an operation to the recipe's package, as in jobs/tooling.py"


def test_stoppable_uses_only_the_private_members_of_its_own_blocks():
    source = (ROOT / "raftkv/api/stopping.py").read_text()
    own = set(re.findall(r"(?:self\.|def )(_\w+)", source))
    assert private_members_in(source) <= own, "add what it needs to `Hold`"
