"""Builds the wheel of this checkout."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.replay import PROJECT


def build_wheel(directory: Path) -> Path:
    """Builds it in `directory`, from a copy of the sources and without a network. Returns its path."""
    source = directory / "source"
    source.mkdir()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(PROJECT / name, source / name)
    for name in ("raftkv", "cli", "tests/tidy", "docs", "examples"):
        shutil.copytree(PROJECT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    build = "import sys; from setuptools.build_meta import build_wheel; build_wheel(sys.argv[1])"  # as pip asks for it
    subprocess.run(
        [sys.executable, "-c", build, directory], cwd=source, check=True, stdout=subprocess.DEVNULL, timeout=120
    )
    (path,) = directory.glob("raftkv-*.whl")
    return path
