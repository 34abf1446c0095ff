"""A small Debian with systemd and Python for containers, made by debootstrap once and kept below .venv."""

import shutil
import subprocess
from pathlib import Path

SUITE, SUITE_PYTHON = "bookworm", (3, 11)
MIRROR = "http://deb.debian.org/debian"
PACKAGES = "systemd,systemd-sysv,dbus,python3,python3-venv,cron,openssl,iproute2"
ROOT = Path(__file__).resolve().parents[2] / ".venv" / "debian"


def debian(suite: str = SUITE, packages: str = PACKAGES) -> Path:
    """Its root directory, which nobody may change. Raises CalledProcessError with the output of debootstrap."""
    root = ROOT if suite == SUITE else ROOT.with_name(f"debian-{suite}")
    if not root.exists():
        unfinished = root.with_suffix(".new")
        shutil.rmtree(unfinished, ignore_errors=True)
        command = ["debootstrap", "--variant=minbase", f"--include={packages}", suite, str(unfinished), MIRROR]
        subprocess.run(command, check=True, capture_output=True, text=True)
        unfinished.rename(root)
    return root
