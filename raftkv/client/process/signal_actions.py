"""Reads and restores what the system does at a signal.

The module `signal` knows only the handlers that it has set. It reports SIG_DFL for a handler that C code has set, as
`faulthandler.register` does, so it can neither notice nor restore such a handler.
"""

import signal
import struct
import sys
from functools import cache
from typing import Any, Final

ACTION_BYTES_MAX: Final = 256
"""More than `struct sigaction` takes on any system."""


def is_default(number: int) -> bool:
    """Whether the signal is not ignored, and has no handler of Python or of C."""
    action = read_action(number)
    has_address = action is not None and struct.unpack_from("P", action)[0] != 0  # The handler is the first field.
    return not has_address and signal.getsignal(number) is signal.SIG_DFL


def read_action(number: int) -> bytes | None:
    """The signal's `struct sigaction`, or None if it cannot be read here."""
    if (sigaction := _sigaction()) is None:
        return None
    import ctypes

    action = ctypes.create_string_buffer(ACTION_BYTES_MAX)
    return action.raw if sigaction(number, None, action) == 0 else None


def write_action(number: int, action: bytes | None) -> None:
    """Restore a result of `read_action`."""
    if action is not None:
        _sigaction()(number, action, None)


@cache
def _sigaction() -> Any:
    if sys.platform == "win32":
        return None
    try:
        import ctypes

        return ctypes.PyDLL(None).sigaction
    except (ImportError, OSError, AttributeError):  # Python can be built without ctypes, or linked statically.
        return None
