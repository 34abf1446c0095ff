"""The examples of docs/merges.md run as they stand there, also when the lock is lost at the worst moment."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

import raftkv
from tests.contract.snippets import PROJECT, run, snippets
from tests.contract.support import raftkv_environment

pytestmark = pytest.mark.integration

PAGE = (PROJECT / "docs/merges.md").read_text()
FILES, GIT = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
(LOCKED,) = re.findall(r"\$ (raftkv lock .* merge.sh)", PAGE)


@pytest.fixture
def sh(healthy, tmp_path):
    variables = {
        "RAFTKV_ENDPOINTS": healthy.endpoints,
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "GIT_CONFIG_GLOBAL": os.devnull,
        **{f"GIT_{who}_{what}": "ann" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")},
    }
    environment = raftkv_environment(variables)
    return lambda line: subprocess.call(["sh", "-ec", line], cwd=tmp_path, env=environment, timeout=120)


def test_files_are_merged_and_a_former_holder_publishes_nothing(sh, kv, tmp_path):
    (tmp_path / "merge.sh").write_text(FILES)
    with kv.lock("locks/ranking") as lock:
        stale = f"RAFTKV_LOCK_KEY={lock.key.decode()} RAFTKV_LOCK_TOKEN={lock.token}"
    assert sh(f"echo a > a; echo b > b; {LOCKED} a & {LOCKED} b; wait $!; {LOCKED} a") == 0
    assert sh(f"echo c > c; {stale} sh merge.sh c") == 1
    assert (tmp_path / kv.get("models/ranking").decode()).read_text() == "a\nb\n"


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_branches_are_merged_and_an_overtaken_merge_can_be_repeated(sh, tmp_path):
    (tmp_path / "merge.sh").write_text(GIT)
    (tmp_path / "overtaken.sh").write_text(GIT.replace("# Run your tests here.", f"(cd {tmp_path}; {LOCKED} repo b)"))
    setup = """git init -b main work; cd work; git commit --allow-empty -m first
        for name in a b; do git checkout -b $name main; touch $name; git add $name; git commit -m $name; done
        git clone --bare . ../repo"""
    assert sh(setup) == 0
    assert sh("sh overtaken.sh repo a") == 1
    assert sh(f"{LOCKED} repo a; sh merge.sh repo a; git -C repo ls-tree --name-only main > files") == 0
    assert (tmp_path / "files").read_text() == "a\nb\n"


@pytest.mark.parametrize("lost", ["never", "before the write", "after the write"])
async def test_a_retry_counts_its_input_once(healthy, kv, tmp_path, monkeypatch, lost):
    tokens = []

    class Losing(raftkv.Client):
        @contextmanager
        def lock(self, name, **options):
            with super().lock(name, **options) as lock:
                tokens.append(lock.token)
                if len(tokens) == 1 and lost == "before the write":
                    kv.delete(lock.key)
                yield lock
                if len(tokens) == 1 and lost == "after the write":
                    kv.delete(lock.key)

    kv.delete("models/total")
    kv.delete("merged/shard-7")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    (code,) = snippets("docs/merges.md")
    await run(code.replace("raftkv.Client", "Losing"), {"Losing": Losing})
    assert len(tokens) == (1 if lost == "never" else 2)
