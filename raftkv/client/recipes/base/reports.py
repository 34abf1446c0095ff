"""What workers report: any value as text, and what an exception means for the work that it ends."""

import json
from typing import Final

INTERRUPTS: Final = frozenset({"KeyboardInterrupt", "CancelledError", "GreenletExit"})
"""The exceptions that end work from outside, by name: those of asyncio and gevent are not imported for this."""
ENDING_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT")


def as_text(value: object) -> str:
    """Text and bytes as they are, None as no text, an exception with its type, and all else as JSON if possible.

    Never fails: nobody should do a job again because of what its worker has said at the end.
    """
    if isinstance(value, str):
        return str.__str__(value)
    if value is None:
        return ""
    if isinstance(value, BaseException):
        return f"{type(value).__name__}: {_described(value)}".removesuffix(": ")
    try:
        if isinstance(value, (bytes, bytearray, memoryview)):
            return bytes(value).decode("utf-8", "surrogateescape")
        return json.dumps(value, ensure_ascii=False)
    except Exception:  # also out of methods of the value
        return _described(value)


def _described(value: object) -> str:
    try:
        return str.__str__(str(value))
    except Exception:
        return f"<{type(value).__name__}>"


def is_success(error: BaseException | None) -> bool:
    """Whether the work has ended well: without an exception, or by `sys.exit()`, as programs with click end."""
    if isinstance(error, SystemExit) and not is_interrupt(error):
        return error.code is None or (isinstance(error.code, int) and error.code == 0)
    return error is None


def is_interrupt(error: BaseException | None) -> bool:
    """Whether the work was ended from outside, by Ctrl-C, a signal or a cancelled task,
    which is no fault of the work.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interrupt, error.exceptions))
    if error is None:
        return False
    if not isinstance(error, Exception) and any(kind.__name__ in INTERRUPTS for kind in type(error).__mro__):
        return True
    return _is_from_signal(error)


def _is_from_signal(error: BaseException) -> bool:
    """Whether a handler of the program has raised it, as `signal(SIGTERM, lambda *_: sys.exit(0))` does."""
    import signal

    handlers = [signal.getsignal(getattr(signal, name)) for name in ENDING_SIGNALS if hasattr(signal, name)]
    codes = [getattr(getattr(handler, "__func__", handler), "__code__", None) for handler in handlers]
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code in codes:
            return True
        trace = trace.tb_next
    return False


def warn(text: str, *values: object) -> None:
    """Log what has become of a report, where no exception can say it."""
    import logging  # only now, because the command line would have to wait for it

    logging.getLogger("raftkv.client").warning(text, *values)


def failure(error: BaseException) -> str:
    """The error of an attempt that an exception has ended."""
    if isinstance(error, SystemExit):
        return f"exit code {error.code}" if isinstance(error.code, int) else as_text(error.code)
    return as_text(error)
