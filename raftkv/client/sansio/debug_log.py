"""Writes to the logger `raftkv.client`.

At debug level it shows new and lost connections, retries, and switches to another member.
"""

import sys
from typing import TYPE_CHECKING, Final

from raftkv.common.printable import printable
from raftkv.common.warning_output import WRITERS
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    import logging

DEBUG: Final = 10  # of `logging`

_logger: "logging.Logger | None" = None
"""The cached logger. getLogger takes a global lock, which an exception from a signal handler can leave locked."""


def debug(text: str, *values: object) -> None:
    """Log one line at debug level. `values` may be numbers, addresses and errors, but never keys, values or passwords.

    This does not import `logging`, which would delay the command line. A program that has not imported `logging`
    cannot have enabled debug output anyway.
    """
    global _logger
    if _logger is None:
        if "logging" not in sys.modules:
            return
        import logging

        _logger = logging.getLogger("raftkv.client")
    if _logger.isEnabledFor(DEBUG):
        line = text % tuple(_described(value) for value in values)
        # Collapse whitespace, because an address that a member has sent may contain line breaks.
        _logger.debug("%s", " ".join(line.split()))


def warn(text: str, *values: object) -> None:
    """Log a warning. A program that has not set up `logging` gets it on standard error.

    The values may be users' text, such as the id of a job, so their control characters are escaped.
    """
    shown = tuple(value if str(value).isprintable() else printable(str(value)) for value in values)
    if writers := tuple(WRITERS):
        for write in writers:
            write(text, shown)
        return
    import logging  # imported late, so that it does not slow the start of the command line

    logging.getLogger("raftkv.client").warning(text, *shown)


def _described(value: object) -> object:
    """Replace an error with its code, because its message may quote a request.

    Unreachable keeps its message, which the client itself has written.
    """
    return value.code if isinstance(value, RaftKVError) and value.code != "unreachable" else value
