"""A small Debian with systemd and Python for containers, made by debootstrap once and kept below .venv."""

import shutil
import subprocess
from pathlib import Path

SUITE, SUITE_PYTHON = "trixie", (3, 13)
OLDEST_PYTHON = Path(__file__).resolve().parents[2] / ".venv/python3.13/bin/python"
"""`make oldest` installs it. The wheels that it makes fit the Python of SUITE."""
MIRROR = "http://deb.debian.org/debian"
PACKAGES = "systemd,systemd-sysv,dbus,python3,python3-venv,cron,openssl,iproute2"
ROOT = Path(__file__).resolve().parents[2] / ".venv" / "debian"


def debian(packages: str = PACKAGES, name: str = "debian") -> Path:
    """Its root directory, which nobody may change. Raises CalledProcessError with the output of debootstrap.

    A system with other packages needs a `name` of its own.
    """
    root = ROOT.with_name(name)
    if not root.exists():
        unfinished = root.with_suffix(".new")
        shutil.rmtree(unfinished, ignore_errors=True)
        command = ["debootstrap", "--variant=minbase", f"--include={packages}", SUITE, str(unfinished), MIRROR]
        command = ["unshare", "--mount", *command]  # It mounts /proc, which a killed run would leave behind.
        subprocess.run(command, check=True, capture_output=True, text=True)
        unfinished.rename(root)
    return root
