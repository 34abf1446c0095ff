"""Prints the client library's warnings, such as those about an outage, as the command line's messages on stderr.

Only verbs that wait for or hold something import this module, because importing `logging` would slow the others down.
"""

import logging
from contextlib import contextmanager
from typing import Iterator

from raftkv_cli.output import write_message

WAITING, TRYING = "still waiting", "still trying"
"""How the lines about an outage begin (OutageLog in raftkv/client/recipes/base/waiting.py)."""


class Lines(logging.Handler):
    """Prints log records on stderr. Of the repeated outage warnings, only the first of each kind is printed.

    The two kinds are waiting through an outage, and retrying a report or a release.
    """

    def __init__(self, verb: str) -> None:
        super().__init__(logging.WARNING)
        self._verb = verb
        self._printed: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        match record.args:
            case (str(doing), code, message) if doing.startswith((WAITING, TRYING)):
                kind = WAITING if doing.startswith(WAITING) else TRYING
                if kind not in self._printed:
                    self._printed.add(kind)
                    write_message(self._verb, f"{code}: {message}; {WAITING if kind == WAITING else doing}")
            case _:
                write_message(self._verb, text_of(record))


def text_of(record: logging.LogRecord) -> str:
    """The message without the sentence that recommends a lease process: the command line uses none (see connect.py)."""
    return ". ".join(each for each in record.getMessage().split(". ") if "lease_process" not in each)


@contextmanager
def warnings_on_stderr(verb: str) -> Iterator[None]:
    logger, lines = logging.getLogger("raftkv.client"), Lines(verb)
    logger.addHandler(lines)
    try:
        yield
    finally:
        logger.removeHandler(lines)
