"""A small Debian with systemd and Python for containers, made by debootstrap once and kept below .venv."""

import shutil
import subprocess
from pathlib import Path

SUITE, SUITE_PYTHON = "bookworm", (3, 11)
MIRROR = "http://deb.debian.org/debian"
PACKAGES = "systemd,systemd-sysv,dbus,python3,python3-venv,cron,openssl,iproute2"
ROOT = Path(__file__).resolve().parents[2] / ".venv" / "debian"


def debian(suite: str = SUITE, packages: str = PACKAGES, name: str = "") -> Path:
    """Its root directory, which nobody may change. Raises CalledProcessError with the output of debootstrap.

    A second system of one suite needs a `name`.
    """
    root = ROOT.with_name(name or ("debian" if suite == SUITE else f"debian-{suite}"))
    if not root.exists():
        unfinished = root.with_suffix(".new")
        shutil.rmtree(unfinished, ignore_errors=True)
        command = ["debootstrap", "--variant=minbase", f"--include={packages}", suite, str(unfinished), MIRROR]
        command = ["unshare", "--mount", *command]  # It mounts /proc, which a killed run would leave behind.
        subprocess.run(command, check=True, capture_output=True, text=True)
        unfinished.rename(root)
    return root
