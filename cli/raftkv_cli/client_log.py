"""Writes the warnings of the client library, such as that it waits through an outage, as lines of the command line.

Only verbs that wait or hold something import this, because `logging` would slow down the others.
"""

import logging
from contextlib import contextmanager
from typing import Iterator

from raftkv_cli.output import write_message

WAITING, TRYING = "still waiting", "still trying"
"""How the lines about an outage begin (OutageLog in raftkv/client/recipes/base/waiting.py)."""


class Lines(logging.Handler):
    """Says once that the verb waits through an outage, and once that it repeats a report or a release."""

    def __init__(self, verb: str) -> None:
        super().__init__(logging.WARNING)
        self._verb = verb
        self._said: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        match record.args:
            case (str(doing), code, message) if doing.startswith((WAITING, TRYING)):
                kind = WAITING if doing.startswith(WAITING) else TRYING
                if kind not in self._said:
                    self._said.add(kind)
                    write_message(self._verb, f"{code}: {message}; {WAITING if kind == WAITING else doing}")
            case _:
                # Without the advice to use a lease process, which the command line does not have (connect.py).
                sentences = record.getMessage().split(". ")
                write_message(self._verb, ". ".join(each for each in sentences if "lease_process" not in each))


@contextmanager
def warnings_on_stderr(verb: str) -> Iterator[None]:
    logger, lines = logging.getLogger("raftkv.client"), Lines(verb)
    logger.addHandler(lines)
    try:
        yield
    finally:
        logger.removeHandler(lines)
