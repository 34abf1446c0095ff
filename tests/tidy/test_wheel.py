"""What an installation puts into site-packages: two packages, the marker of types, one script, and nothing called cli
or tests.
"""

import zipfile
from pathlib import Path

import pytest

from tests.support.wheel import build_wheel

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> zipfile.ZipFile:
    return zipfile.ZipFile(build_wheel(tmp_path_factory.mktemp("wheel")))


def test_only_our_two_packages_are_installed(wheel: zipfile.ZipFile) -> None:
    top_level = {name.split("/")[0] for name in wheel.namelist()}
    assert {name for name in top_level if not name.endswith(".dist-info")} == {"raftkv", "raftkv_cli"}


def test_every_source_file_is_in_it(wheel: zipfile.ZipFile, project: Path) -> None:
    names = set(wheel.namelist())
    expected = {
        str(path.relative_to(root))
        for root, package in ((project, "raftkv"), (project / "cli", "raftkv_cli"))
        for path in (root / package).rglob("*.py")
    }
    assert {name for name in names if name.endswith(".py")} == expected
    assert {"raftkv/py.typed", "raftkv_cli/py.typed"} <= names
    pages = (project / "raftkv" / "server" / "console" / "static").rglob("*")
    assert {str(path.relative_to(project)) for path in pages if path.is_file()} <= names


def test_the_script_and_the_licence_are_in_it(wheel: zipfile.ZipFile) -> None:
    texts = {name.rpartition("/")[2]: name for name in wheel.namelist() if ".dist-info/" in name}
    assert "raftkv = raftkv_cli.start:entry" in wheel.read(texts["entry_points.txt"]).decode()
    assert "Apache License" in wheel.read(texts["LICENSE"]).decode()
    metadata = wheel.read(texts["METADATA"]).decode()
    required = [line for line in metadata.splitlines() if line.startswith("Requires-Dist:") and "extra ==" not in line]
    names = [line.removeprefix("Requires-Dist: ").partition(">=")[0] for line in required]
    assert names == ["msgpack", "webencodings"], "the client and the command line need nothing else"
