"""The system and the wheels that all machines share."""

from pathlib import Path

import pytest

from .machines import copy_checkout, install, make_wheels


@pytest.fixture(scope="session")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    install()
    source, folder = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheels")
    copy_checkout(source)
    make_wheels(source, folder)
    return folder
