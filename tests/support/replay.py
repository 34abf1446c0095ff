"""The line that runs something again. It can be pasted into a shell at the top of the checkout."""

import shlex
import sys
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]


def python() -> str:
    """The running interpreter: by its short name when it is that of the checkout."""
    path = Path(sys.executable)
    return str(path.relative_to(PROJECT) if path.is_relative_to(PROJECT) else path)


def replay(*words: object) -> str:
    """`words` follow `python`."""
    return "replay: " + shlex.join([python(), *map(str, words)])
