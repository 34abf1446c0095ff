"""tools/install_packages.sh, with a fake apt-get."""

import shutil
import subprocess

import pytest

APT_GET = """#!/bin/sh
echo "$*" >> "$CALLS"
if test "$(wc -l < "$CALLS")" -le "$FAILURES"; then echo "E: $ERROR" >&2; exit 100; fi
"""


@pytest.fixture
def install(project, tmp_path):
    """Runs the script as if by root, on a machine that has none of the packages.

    Returns its result and the calls of apt-get.
    """
    for name, text in (("apt-get", APT_GET), ("id", "#!/bin/sh\necho 0"), ("sleep", "#!/bin/sh")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    for name in ("dirname", "date", "wc"):
        (tmp_path / name).symlink_to(shutil.which(name))

    def run(group, failures, error):
        calls = tmp_path / "calls"
        variables = {"PATH": str(tmp_path), "CALLS": str(calls), "FAILURES": str(failures), "ERROR": error}
        script = project / "tools" / "install_packages.sh"
        done = subprocess.run([script, group], env=variables, capture_output=True, text=True, timeout=60)
        return done, calls.read_text().splitlines()

    return run


def test_the_script_waits_for_another_apt_get(install):
    done, calls = install("browser", 3, "Could not get lock /var/lib/apt/lists/lock. It is held by process 7")
    assert (done.returncode, done.stderr) == (0, "")
    assert calls == [
        *["-qq update"] * 4,
        "-qq install -y --no-install-recommends chromium-headless-shell fonts-liberation",
    ]


@pytest.mark.parametrize(("group", "code"), [("browser", 0), ("--only", 1)])
def test_other_errors_are_shown_at_once_and_only_a_required_package_fails(install, group, code):
    done, calls = install(group, 9, "no network")
    assert (done.returncode, calls) == (code, ["-qq update"])
    assert "no network" in done.stderr and "apt install" in done.stderr
