"""Exits a child process that a handler has created with `os.fork()`, as soon as the child leaves the handler.

The child must not return into the worker's loop. The claim belongs to the parent, and the threads that the worker waits
for do not exist in the child.
"""

import os
import sys
from contextlib import contextmanager, suppress
from typing import Iterator, NoReturn


@contextmanager
def ending_children() -> Iterator[None]:
    """A block that only the process which entered it can leave. A forked child exits at the end of the block."""
    process_id = os.getpid()
    try:
        yield
    except BaseException as error:
        if os.getpid() != process_id:
            _exit(error)
        raise
    if os.getpid() != process_id:
        _exit(None)


def _exit(error: BaseException | None) -> NoReturn:
    """Exit with the code and the output that Python gives a program which ends with `error`.

    The `atexit` functions do not run, because they belong to the parent.
    """
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            sys.excepthook(type(error), error, error.__traceback__)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            sys.stderr.write(f"{error.code}\n")
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # the stream is None, broken or closed
                stream.flush()
    finally:
        os._exit(code)
