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
	@if test -e $@.script; then sh $@.script $(MORE); else echo "2 passed in 0.10s"; fi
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
    assert done.returncode == 1 and len(ran) == len(set(ran)) == 19 and "jepsen 5" in ran
    assert f"| test-compose | skipped | {checkout.head()} | 0 | 20 skipped; no Docker engine |" in done.stdout
    assert f"| test-upgrade | failed | {checkout.head()} | 0 | 4 passed, 1 failed; tests/a.py::test_b |" in done.stdout
    assert f"| test-long-units | passed | {checkout.head()} | 0 | 3 passed, 1 skipped; no root |" in done.stdout

    checkout.commit("test-upgrade.script", "")  # not a part of the product
    done, ran = checkout.check()
    assert (done.returncode, ran) == (0, ["test-upgrade", "test-compose"])
    assert checkout.check("jepsen")[1] == ["jepsen 5"]
    assert "earlier product" not in done.stdout


def test_after_a_correction_only_the_named_rows_run_and_each_row_names_its_commit(checkout):
    every_target, before = checkout.check()[1], checkout.head()
    checkout.commit("raftkv/a.py", "corrected")
    assert checkout.check()[1] == []
    done, ran = checkout.check("jepsen", "test-upgrade")
    assert (done.returncode, ran) == (0, ["test-upgrade", "jepsen 5"])
    assert f"| jepsen | passed | {checkout.head()} |" in done.stdout
    assert done.stdout.count(f"| passed | {before} (earlier product) |") == len(every_target) - 2

    checkout.set_version("1.1")
    assert sorted(checkout.check()[1]) == sorted(every_target)


def test_a_row_resumes_by_test_and_starts_again_when_it_is_named(checkout):
    checkout.does("test-upgrade", """echo '"a"' >> "${1#--resume=}"; echo '1 failed, 1 passed in 1.00s'; exit 1""")
    checkout.check()
    before = checkout.head()
    checkout.commit("raftkv/a.py", "corrected")
    checkout.does("test-upgrade", "echo '1 passed in 1.00s'")
    assert f"| test-upgrade | passed | {before} (earlier product) | 0 | 2 passed |" in checkout.check()[0].stdout
    assert f"| test-upgrade | passed | {checkout.head()} | 0 | 1 passed |" in checkout.check("test-upgrade")[0].stdout


def test_lanes_run_side_by_side_and_crowds_alone(checkout):
    checkout.does("test-upgrade", "until grep -q test-integrations ran; do sleep 0.01; done")
    done, ran = checkout.check()
    assert (done.returncode, ran[-4:]) == (0, ["test-compose", "test-expensive", "torch-replicas", "test-long-crowds"])


def test_no_result_is_kept_for_a_product_that_is_in_no_commit(checkout):
    checkout.does("test-upgrade", "touch raftkv/b.py")
    done, ran = checkout.check()
    assert done.returncode == 1 and "test-kubernetes" not in ran
    assert "| test-upgrade | not run |" in done.stdout
    done, ran = checkout.check()
    assert (done.returncode, ran) == (2, []) and "not committed" in done.stderr


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_a_check_that_is_stopped_lets_the_target_clean_up_and_goes_on_there(checkout, stop):
    checkout.does("test-kubernetes", "trap 'touch cleaned; exit 1' INT; touch began; while sleep 0.05; do :; done")
    with subprocess.Popen(checkout.words, cwd=checkout.folder, stdout=subprocess.PIPE, text=True) as check:
        deadline = time.monotonic() + 60
        while not (checkout.folder / "began").exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        check.send_signal(stop)
        table = check.communicate(timeout=60)[0]
    assert check.returncode == 1 and (checkout.folder / "cleaned").exists()
    assert "| test-upgrade | passed |" in table and "| test-kubernetes | not run |" in table
    checkout.does("test-kubernetes", "")
    done, ran = checkout.check()
    assert done.returncode == 0 and "test-kubernetes" in ran and "test-upgrade" not in ran
