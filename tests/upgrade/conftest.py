"""The old version and this one."""

import sys
import sysconfig
from pathlib import Path

import pytest

from raftkv_jepsen.machines.process import RAFTKV

from . import old_version
from .installation import installed
from .version import Version


@pytest.fixture(scope="session")
def new():
    """The version of this checkout."""
    return Version(Path(sysconfig.get_path("platlib")), sys.executable, RAFTKV)


@pytest.fixture(scope="session")
def old():
    """The version that the variable OLD names, installed."""
    return installed(old_version.wanted_commit())
