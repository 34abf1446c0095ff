"""An extension of griffe, which reads the docstrings for mkdocstrings: the reference has only what programs use."""

import sys
from pathlib import Path
from typing import Any

import griffe

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tests.support.public import NOT_FOR_PROGRAMS


class PublicMembers(griffe.Extension):
    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Leave out the methods that only raftkv calls."""
        for name in NOT_FOR_PROGRAMS.get(cls.name, "").split():
            cls.members.pop(name, None)
