"""Shows the progress of a long-running verb on a terminal."""

import sys
from contextlib import suppress
from time import monotonic
from typing import Self

from raftkv_cli.output import is_terminal

PROGRESS_SECONDS = 0.25


class ProgressLine:
    """A progress line on stderr, which is erased at the end. Nothing is shown unless stderr is a terminal."""

    def __init__(self) -> None:
        self._is_wanted = is_terminal()
        self._next_at = monotonic() + PROGRESS_SECONDS
        self._width = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._width:
            self._replace("")

    def show(self, text: str) -> None:
        if self._is_wanted and monotonic() >= self._next_at:
            self._next_at = monotonic() + PROGRESS_SECONDS
            self._replace(text)

    def _replace(self, text: str) -> None:
        with suppress(OSError):  # losing the terminal must not fail the verb
            sys.stderr.write(f"\r{text.ljust(self._width)}\r")
            sys.stderr.flush()
        self._width = len(text)
