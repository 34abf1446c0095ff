"""`make release-check`, on a small repository whose targets only print what pytest would."""

import signal
import subprocess
import sys
import time

import pytest

pytestmark = pytest.mark.slow

MAKEFILE = """
.DEFAULT:
	@echo $@ $(MINUTES) >> ran
	@if test -e $@.script; then sh $@.script; else echo "2 passed in 0.10s"; fi
"""


class Checkout:
    def __init__(self, folder, project):
        self.folder = folder
        self.words = [sys.executable, str(project / "tools/release_check.py")]
        (folder / "raftkv").mkdir()
        self.git("init")
        self.commit("Makefile", MAKEFILE)
        self.commit("raftkv/a.py", "")
        self.set_version("1.0")

    def git(self, *words):
        who = ["-c", "user.name=a", "-c", "user.email=a@invalid", "-c", "commit.gpgsign=false"]
        return subprocess.run(["git", *who, *words], cwd=self.folder, check=True, capture_output=True, text=True).stdout

    def head(self):
        return self.git("rev-parse", "HEAD")[:10]

    def set_version(self, version):
        self.commit("pyproject.toml", f'[project]\nversion = "{version}"\n')

    def commit(self, name, text):
        (self.folder / name).write_text(text)
        self.git("add", name)
        self.git("commit", "-m", name)

    def does(self, target, script):
        (self.folder / f"{target}.script").write_text(script)

    def check(self, *targets):
        """The finished process, and the targets that it ran."""
        ran = self.folder / "ran"
        ran.write_text("")
        done = subprocess.run([*self.words, *targets], cwd=self.folder, capture_output=True, text=True, timeout=60)
        return done, ran.read_text().splitlines()


@pytest.fixture
def checkout(tmp_path, project, monkeypatch):
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    return Checkout(tmp_path, project)


def test_the_table_tells_passed_from_failed_and_skipped_and_only_passed_is_final(checkout):
    checkout.does("test-compose", "echo 'SKIPPED [20] tests/e2e/a.py:9: no Docker engine'; echo '20 skipped in 0.10s'")
    checkout.does("test-upgrade", "echo 'FAILED tests/a.py::test_b - no'; echo '1 failed, 4 passed in 61.00s'; exit 1")
    checkout.does(
        "test-long-units", "echo '3 passed in 1.00s'; echo 'SKIPPED [1] a.py:1: no root'; echo '1 skipped in 1.00s'"
    )
    done, ran = checkout.check()
    assert done.returncode == 1 and len(ran) == 21 and {"sim 10", "sim-fleet 10", "jepsen 10"} < set(ran)
    assert f"| test-compose | skipped | {checkout.head()} | 0 | 20 skipped; no Docker engine |" in done.stdout
    assert f"| test-upgrade | failed | {checkout.head()} | 0 | 4 passed, 1 failed; tests/a.py::test_b |" in done.stdout
    assert f"| test-long-units | passed | {checkout.head()} | 0 | 3 passed, 1 skipped; no root |" in done.stdout

    checkout.commit("test-upgrade.script", "")  # not a part of the product
    done, ran = checkout.check()
    assert (done.returncode, ran) == (0, ["test-upgrade", "test-compose"])
    assert checkout.check("sim")[1] == ["sim 10"]
    assert "earlier product" not in done.stdout


def test_after_a_correction_only_the_named_rows_run_and_each_row_names_its_commit(checkout):
    every_target, before = checkout.check()[1], checkout.head()
    checkout.commit("raftkv/a.py", "corrected")
    assert checkout.check()[1] == []
    done, ran = checkout.check("sim", "test-upgrade")
    assert (done.returncode, ran) == (0, ["sim 10", "test-upgrade"])
    assert f"| sim | passed | {checkout.head()} |" in done.stdout
    assert done.stdout.count(f"| passed | {before} (earlier product) |") == len(every_target) - 2

    checkout.set_version("1.1")
    assert checkout.check()[1] == every_target


def test_every_part_of_test_long_is_run(checkout, project):
    recipe = (project / "tools" / "long.mk").read_text().partition("\ntest-long:")[2].splitlines()[1]
    make, *parts = recipe.split()
    assert make == "@$(MAKE)" and parts and set(parts) < set(checkout.check()[1])


def test_no_result_is_kept_for_a_product_that_is_in_no_commit(checkout):
    checkout.does("test-upgrade", "touch raftkv/b.py")
    done, ran = checkout.check()
    assert (done.returncode, ran) == (1, ["test-kubernetes", "test-upgrade"])
    assert "| test-upgrade | not run |" in done.stdout
    done, ran = checkout.check()
    assert (done.returncode, ran) == (2, []) and "not committed" in done.stderr


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_a_check_that_is_stopped_lets_the_target_clean_up_and_goes_on_there(checkout, stop):
    checkout.does("test-upgrade", "trap 'touch cleaned; exit 1' INT; touch began; while sleep 0.05; do :; done")
    with subprocess.Popen(checkout.words, cwd=checkout.folder, stdout=subprocess.PIPE, text=True) as check:
        deadline = time.monotonic() + 60
        while not (checkout.folder / "began").exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        check.send_signal(stop)
        table = check.communicate(timeout=60)[0]
    assert check.returncode == 1 and (checkout.folder / "cleaned").exists()
    assert "| test-kubernetes | passed |" in table and "| test-upgrade | not run |" in table
    checkout.does("test-upgrade", "")
    done, ran = checkout.check()
    assert (done.returncode, len(ran), ran[0]) == (0, 20, "test-upgrade")
