"""Lines of the logger `raftkv.client`. Those at debug level show new and lost connections, retries, and changes of the
member that is asked.
"""

import sys
from typing import TYPE_CHECKING, Final

from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    import logging

DEBUG: Final = 10  # of `logging`

_logger: "logging.Logger | None" = None
"""Kept, because getLogger takes a lock of the whole program, which an exception out of a signal handler can leave
locked.
"""


def debug(text: str, *values: object) -> None:
    """Log one line at debug level. `values` are figures, addresses and errors, never keys, values or passwords.

    `logging` is not imported for it, because the command line would have to wait for that. A program that has not
    imported it reads no logs.
    """
    global _logger
    if _logger is None:
        if "logging" not in sys.modules:
            return
        import logging

        _logger = logging.getLogger("raftkv.client")
    if _logger.isEnabledFor(DEBUG):
        line = text % tuple(_described(value) for value in values)
        _logger.debug("%s", " ".join(line.split()))  # an address may come from a member, with anything in it


def warn(text: str, *values: object) -> None:
    """Log a warning. A program that has not set up `logging` gets it on standard error."""
    import logging

    logging.getLogger("raftkv.client").warning(text, *values)


def _described(value: object) -> object:
    """An error by its code: its message may quote a request. That of Unreachable is the client's own."""
    return value.code if isinstance(value, RaftKVError) and value.code != "unreachable" else value
