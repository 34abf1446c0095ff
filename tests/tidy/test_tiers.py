"""Every test is run by some target, and `pytest` without arguments is `make test`."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support.tiers import MORE, SUITES, SUITES_OF_FOLDER, TESTS, folder_of

FILES = {
    "unit/test_a.py": "def test_plain(): pass\n@pytest.mark.slow\ndef test_slow(): pass\n",
    "integration/test_b.py": "def test_other(): pass\n@pytest.mark.quick\ndef test_chosen(): pass\n",
    "integration/test_c.py": "import a_tool_of_the_extra_dev\n",
    "browser/test_d.py": "import a_tool_of_the_extra_dev\n",
}


@pytest.fixture
def run_pytest(project, tmp_path):
    """Runs pytest in a project that has this one's configuration, and FILES as its tests."""
    (tmp_path / "tests/support").mkdir(parents=True)
    for name in ("pyproject.toml", "tests/__init__.py", "tests/support/tiers.py"):
        shutil.copy(project / name, tmp_path / name)
    (tmp_path / "tests" / "conftest.py").write_text('pytest_plugins = ["tests.support.tiers"]\n')

    def run(*words, files=()):
        for name, text in {**FILES, **dict(files)}.items():
            (tmp_path / "tests" / name).parent.mkdir(exist_ok=True)
            (tmp_path / "tests" / name).write_text(f"import pytest\n{text}")
        command = [sys.executable, "-m", "pytest", "-q", "-rp", *words]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
        return done, sorted(re.findall(r"^PASSED \S+::(\w+)", done.stdout, re.MULTILINE))

    return run


@pytest.mark.slow
def test_without_arguments_the_quick_tests_run_and_no_other_file_is_imported(run_pytest):
    done, passed = run_pytest()
    assert (done.returncode, passed) == (0, ["test_chosen", "test_plain"]), done.stdout
    assert done.stdout.splitlines()[-1] == f"The quick tests passed. {MORE}"


@pytest.mark.slow
def test_the_last_line_tells_of_a_failure(run_pytest):
    done, _ = run_pytest("-n0", files={"unit/test_e.py": "def test_wrong(): assert 1 == 2\n"})
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, f"The quick tests FAILED. {MORE}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "expected"),
    [(["tests/unit"], ["test_plain", "test_slow"]), (["-m", "slow_units and not long"], ["test_slow"])],
)
def test_a_path_or_a_marker_runs_what_it_names(run_pytest, words, expected):
    done, passed = run_pytest(*words)
    assert (done.returncode, passed) == (0, expected) and MORE not in done.stdout


@pytest.mark.slow
def test_a_test_that_no_suite_would_find_is_refused(run_pytest):
    done, _ = run_pytest("-n0", files={"unit/test_e.py": "@pytest.mark.timed\ndef test_lost(): pass\n"})
    assert done.returncode != 0 and "test_lost do not fit the suite timed" in done.stderr


@pytest.mark.slow
def test_a_timed_test_is_long_so_that_no_target_of_ci_runs_it(run_pytest):
    files = {"integration/test_e.py": "@pytest.mark.timed\ndef test_pause(): pass\n"}
    assert run_pytest("-m", "timed and long", "tests/integration/test_e.py", files=files)[1] == ["test_pause"]


def test_each_folder_of_tests_has_a_suite():
    assert {folder_of(path) for path in TESTS.rglob("test_*.py")} == set(SUITES_OF_FOLDER)


def test_each_suite_has_a_target(project):
    text = "".join(path.read_text() for path in (project / "tools").glob("*.mk"))
    selected = {*re.findall(r'-m "?(\w+)', text), *re.findall(r"^OF_\w+ := (\w+)", text, re.MULTILINE)}
    assert SUITES - selected == {"quick"}  # which pytest runs without arguments
