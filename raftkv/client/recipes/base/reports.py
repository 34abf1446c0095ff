"""Helpers for workers' reports: they turn any value into text, and classify the exception that aborted the work."""

import json
from typing import Final

from raftkv.errors import LockLost, RaftKVError

INTERRUPTS: Final = frozenset({"KeyboardInterrupt", "CancelledError", "GreenletExit"})
"""The exceptions that interrupt work from outside. They are matched by name, to avoid importing asyncio and gevent."""
ENDING_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT")


class StopCode(int):
    """Marks the SystemExit of a stop, which is no success. A subclass of it would make a thread print a traceback."""


def as_text(value: object) -> str:
    """Convert a report, a name or a label to text.

    Text and bytes stay as they are, None becomes "", an exception gets the name of its type, and anything else becomes
    JSON if possible. This never fails, because a job must not run again just because its result cannot be converted.
    """
    if isinstance(value, str):
        return str.__str__(value)
    if value is None:
        return ""
    if isinstance(value, BaseException):
        return f"{type(value).__name__}: {_safe_str(value)}".removesuffix(": ")
    try:
        if isinstance(value, (bytes, bytearray, memoryview)):
            return bytes(value).decode("utf-8", "surrogateescape")
        return json.dumps(value, ensure_ascii=False)
    except Exception:  # the value's own methods can raise anything
        return _safe_str(value)


def _safe_str(value: object) -> str:
    try:
        return str.__str__(str(value))
    except Exception:
        return f"<{type(value).__name__}>"


def is_success(error: BaseException | None) -> bool:
    """Whether the work has succeeded: it raised nothing, or called `sys.exit()` with 0 or None, as click does."""
    if isinstance(error, SystemExit) and not (is_interrupt(error) or isinstance(error.code, StopCode)):
        return error.code is None or (isinstance(error.code, int) and error.code == 0)
    return error is None


def must_raise(failure: RaftKVError, error: BaseException | None, *, is_given_up: bool) -> bool:
    """Whether the end of a block raises the `failure` of its release. `error` is the block's own exception, if any.

    A program that has failed has to see its own exception. `sys.exit(0)` is no failure, and must not hide a loss.
    But `kv.close()` before it is a usual way to exit, and a hold that `is_given_up` like that was not lost.
    """
    return error is None or (isinstance(failure, LockLost) and is_success(error) and not is_given_up)


def is_interrupt(error: BaseException | None) -> bool:
    """Whether the work was interrupted by Ctrl-C, a signal or a cancellation, which is not a failure of the work."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interrupt, error.exceptions))
    if error is None:
        return False
    if not isinstance(error, Exception) and any(kind.__name__ in INTERRUPTS for kind in type(error).__mro__):
        return True
    return _is_from_signal(error)


def _is_from_signal(error: BaseException) -> bool:
    """Whether a signal handler of the program raised the error, as `signal(SIGTERM, lambda *_: sys.exit(0))` does."""
    import signal

    handlers = [signal.getsignal(getattr(signal, name)) for name in ENDING_SIGNALS if hasattr(signal, name)]
    codes = [getattr(getattr(handler, "__func__", handler), "__code__", None) for handler in handlers]
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code in codes:
            return True
        trace = trace.tb_next
    return False


def failure(error: BaseException) -> str:
    """The error text to record for an attempt that has failed with this exception."""
    if isinstance(error, SystemExit):
        return f"exit code {error.code}" if isinstance(error.code, int) else as_text(error.code)
    return as_text(error)
