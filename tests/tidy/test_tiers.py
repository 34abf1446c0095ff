"""Every test is run by some target, and `pytest` without arguments is `make test`."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from tests.support.tiers import FIRST_FILES, MARKERS_OF_PATH, MORE, TESTS, TIERS, markers_of, tier_of
from tools.release_check import TARGETS

PLUGINS = ["tests.support.tiers", "tests.support.costs", "tests.support.resume"]
FILES = {
    "unit/test_a.py": "def test_plain(): pass\n@pytest.mark.slow\ndef test_slow(): pass\n",
    "integration/test_kill.py": (
        "def test_chosen(): pass\n@pytest.mark.long\ndef test_long(is_timed): assert not is_timed\n"
    ),
    "jepsen/test_b.py": "def test_by_folder(): pass\n",
    "integration/test_c.py": "import a_tool_of_the_extra_dev\n",
    "browser/test_d.py": "import a_tool_of_the_extra_dev\n",
}


@pytest.fixture
def run_pytest(project, tmp_path):
    """Runs pytest in a project that has this one's configuration, and FILES as its tests."""
    (tmp_path / "tests/support").mkdir(parents=True)
    for name in ("pyproject.toml", "tests/__init__.py", *(f"{name.replace('.', '/')}.py" for name in PLUGINS)):
        shutil.copy(project / name, tmp_path / name)
    (tmp_path / "tests" / "conftest.py").write_text(f"pytest_plugins = {PLUGINS}\n")

    def run(*words, files=()):
        for name, text in {**FILES, **dict(files)}.items():
            (tmp_path / "tests" / name).parent.mkdir(exist_ok=True)
            (tmp_path / "tests" / name).write_text(f"import pytest\n{text}")
        command = [sys.executable, "-m", "pytest", "-q", "-rp", "--assert=plain", "-p", "no:hypothesispytest", *words]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
        return done, sorted(re.findall(r"^PASSED \S+::(\w+)", done.stdout, re.MULTILINE))

    return run


@pytest.mark.slow
def test_without_arguments_the_quick_tests_run_and_no_other_file_is_imported(run_pytest):
    done, passed = run_pytest()
    assert (done.returncode, passed) == (0, ["test_chosen", "test_plain"]), done.stdout
    assert done.stdout.splitlines()[-1] == f"The quick tests passed. {MORE}"
    assert re.search(r"^ +[\d.]+ +[\d.]+ +1  tests/unit/test_a.py::test_plain$", done.stdout, re.MULTILINE), "its cost"


@pytest.mark.slow
def test_the_last_line_tells_of_a_failure(run_pytest):
    done, _ = run_pytest("-n0", files={"unit/test_e.py": "def test_wrong(): assert 1 == 2\n"})
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, f"The quick tests FAILED. {MORE}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["tests/unit"], ["test_plain", "test_slow"]),
        (
            ["--tier=slow", "tests/unit", "tests/jepsen", "tests/integration/test_kill.py"],
            ["test_by_folder", "test_slow"],
        ),
        (["--tier=long", "tests/jepsen", "tests/integration/test_kill.py"], ["test_long"]),
    ],
)
def test_a_path_or_a_tier_runs_what_it_names(run_pytest, words, expected):
    done, passed = run_pytest(*words)
    assert (done.returncode, passed) == (0, expected) and MORE not in done.stdout


@pytest.mark.slow
def test_bounds_on_time_hold_only_when_they_are_asked_for(run_pytest):
    files = {"unit/test_e.py": "def test_pause(is_timed): assert is_timed\n"}
    assert run_pytest("--timed", "tests/unit", files=files)[1] == ["test_pause"]


@pytest.mark.long
def test_a_resumed_run_repeats_only_what_has_not_passed(run_pytest):
    text = "@pytest.fixture\ndef end():\n yield\n assert {0}\ndef test_end(end): pass\ndef test_call(): assert {0}\n"
    words = "--resume=passed", "tests/unit"
    assert run_pytest(*words, "-n1", files={"unit/test_e.py": text.format(False)})[0].returncode == 1
    assert run_pytest(*words, files={"unit/test_e.py": text.format(True)})[1] == ["test_call", "test_end"]
    done, passed = run_pytest(*words, "-n1")
    assert (done.returncode, passed) == (0, [])
    assert run_pytest(*words, "-k", "misspelt")[0].returncode == pytest.ExitCode.NO_TESTS_COLLECTED


def test_the_tables_name_what_exists():
    assert [name for name in (*MARKERS_OF_PATH, *FIRST_FILES) if not (TESTS / name).exists()] == []


def make(project, *words):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PART_TIMES"))}
    return subprocess.check_output(["make", *words], cwd=project, env=environment, text=True, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize(("tier", "targets"), [("slow", ["test-all"]), ("long", TARGETS)])
def test_each_file_is_named_by_a_target_of_each_of_its_tiers(project, tier, targets):
    named = set()
    for line in make(project, "--dry-run", *targets).replace("\\\n", "").splitlines():
        if (
            ".venv/bin/pytest " in line
            and "pythonpath=" not in line
            and (f"--tier {tier}" in line or "--tier" not in line)
        ):
            named.update(project / word for word in shlex.split(line) if word.startswith("tests/"))
    files = [path for path in TESTS.rglob("test_*.py") if TIERS.index(tier_of(markers_of(path))) <= TIERS.index(tier)]
    assert files and [path for path in files if named.isdisjoint((path, *path.parents))] == []


@pytest.mark.slow
def test_the_jobs_on_github_run_each_part_of_ci_once(project):
    jobs = re.findall(r"parts: (.*)", (project / ".github/workflows/ci.yml").read_text())
    parts = re.findall(r"^tools/timed.sh (\S+)", make(project, "--dry-run", "test-all"), re.MULTILINE)
    installations = ["setup", "test-environments"]  # on GitHub, each part installs what it needs
    assert sorted(installations + " ".join(jobs).split()) == sorted(parts)


@pytest.mark.slow
def test_the_help_fits_on_one_screen(project):
    lines = make(project, "help").splitlines()
    assert len(lines) < 24 and max(map(len, lines)) <= 80
