"""Ends a child that a handler has made by `os.fork()`, when the child leaves that handler.

It must not return into the worker: the claim is the parent's, and the threads that the worker waits for are not there.
"""

import os
import sys
from contextlib import contextmanager, suppress
from typing import Iterator, NoReturn


@contextmanager
def ending_children() -> Iterator[None]:
    """Only the process that has entered this block leaves it."""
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
    """With the exit code and output of a program that ends so. The functions of `atexit` are left to the parent."""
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
            with suppress(AttributeError, OSError, ValueError):  # it is None, broken or closed
                stream.flush()
    finally:
        os._exit(code)
