"""An earlier release in an environment of its own."""

import sysconfig
from pathlib import Path

import pytest

from . import old_version
from .version import Version


def installed(commit):
    try:
        folder = old_version.install(commit)
    except old_version.NotInHistory as error:
        pytest.fail(str(error), pytrace=False)
    python, raftkv = str(folder / "bin" / "python"), str(folder / "bin" / "raftkv")
    packages = Path(sysconfig.get_path("platlib", vars={"platbase": str(folder)}))
    # With the PYTHONPATH of the tests, its processes would import the code of this checkout.
    version = Version(packages, python, (raftkv,), {"PYTHONPATH": ""})
    imported = Path(version.run(python, "-P", "-c", "import raftkv; print(raftkv.__file__)").strip())
    assert imported.is_relative_to(packages), f"the old version imports {imported}"
    return version
