"""Saves that go on after their function has returned. Both `stoppable` blocks wait for them before they report a save.

A function either returns a Future, or has called `raftkv.torch.Checkpoints.save`, which registers here.
"""

import os
import sys
import threading
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from typing import Any, Callable


class _Unfinished(threading.local):
    """Each thread has its own, because the handlers of `Jobs.work` must not get each other's errors."""

    def __init__(self) -> None:
        self.saves: dict[Future[Any], Callable[[], None]] = {}


_unfinished = _Unfinished()


def register(future: Future[Any], conclude: Callable[[], None]) -> None:
    """Have this thread's block wait for the Future, and then call `conclude`, which raises the save's error."""
    _unfinished.saves[future] = conclude


def forget(future: Future[Any]) -> None:
    _unfinished.saves.pop(future, None)


def forget_all() -> None:
    """Each block calls this at its end, so that the thread's next job does not get the error of an abandoned save."""
    _unfinished.saves.clear()


def wait_quietly() -> None:
    """Wait for this thread's saves, and leave their errors to `conclude_all`."""
    if _unfinished.saves:
        wait(_unfinished.saves)


def conclude_all() -> None:
    """Wait for this thread's saves, and raise the first error."""
    while _unfinished.saves:
        _, conclude = _unfinished.saves.popitem()
        conclude()


def parts_of(result: object) -> list[Any]:
    """The values in the result of a function that saves. It may return one Future for each of its files."""
    if isinstance(result, dict):
        return [*result.values()]
    return [*result] if isinstance(result, (list, tuple, set)) else [result]


def waiter_of(result: object) -> Callable[[], None] | None:
    """If a function that saves has returned Futures, return a function that waits for them and raises their error."""
    waits: list[Callable[[], object]] = []
    for part in parts_of(result):
        future: Any = part
        with suppress(Exception):  # The `__getattr__` of a program's own object may raise any error.
            future = part.upload_completion  # torch's `async_save` can return two Futures in one.
        torch_future = getattr(sys.modules.get("torch"), "Future", None)  # A test may have replaced torch by a mock.
        is_of_torch = isinstance(torch_future, type) and isinstance(future, torch_future)
        if is_of_torch or isinstance(future, Future):
            waits.append(getattr(future, "wait" if is_of_torch else "result"))

    def wait_for_all() -> None:
        with ExitStack() as stack:  # After an error the others are still awaited, because they still write.
            for each in waits:
                stack.callback(each)

    return wait_for_all if waits else None


def call_and_wait(save: Callable[[], object]) -> object:
    """Call `save`, and wait for what it has left running. Returns its result, or raises the first error."""
    result = save()
    if waiter := waiter_of(result):
        waiter()
    conclude_all()
    return result


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(after_in_child=forget_all)  # The child lacks the threads that save.
