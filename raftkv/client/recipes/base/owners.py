"""Who calls a recipe, and so owns what the call acquires: a task, a thread, or one call that a thread pool runs.

A pool's thread serves one request after another, and a hold can outlast the call that took it. An example is a FastAPI
dependency with `yield`. If the thread were the owner, the next request would inherit the hold.

`concurrent.futures` runs each call as a work item, which is on the thread's stack. The pools of anyio and trio run each
call in a new copy of a context, so a context variable lasts for one call there, and for the life of any other thread.

The holds of all owners are listed here, so that an owner that waits for its own hold, as a repeated notebook cell does,
gets a warning. That is not an error, because another thread or task may release the first hold.
"""

import os
import sys
import threading
from contextvars import ContextVar
from socket import gethostname
from types import FrameType
from typing import Any, Final, Iterator
from weakref import ref

from raftkv.client.sansio import own_entries
from raftkv.client.sansio.debug_log import warn
from raftkv.common.units import Revision

HOLDS_MAX: Final = 10_000
"""A hold that is never released stays listed. So the list starts again at this length, which only costs a warning."""

_holds: dict[bytes, dict[bytes, tuple[int, Any]]] = {}
"""The process id and the owner of each hold, by the recipe's prefix and the key."""


def process_name() -> str:
    """HOST:PID of this process, which is the default name of the owner of a lock or the like."""
    return f"{gethostname()}:{os.getpid()}"


class Thread:
    """The identity of a thread as an owner. Unlike a thread id, it is never reused for a later thread."""

    _own = threading.local()

    @classmethod
    def current(cls) -> "Thread":
        """The identity of the calling thread."""
        own: Thread | None = getattr(cls._own, "thread", None)
        if own is None:
            own = cls._own.thread = cls()
        return own


class _InContext:
    """The identity of one thread while it runs in one context."""

    def __init__(self, mark: "_ContextMark") -> None:
        self.mark = ref(mark)


class _ContextMark:
    """The value of `_mark`. Only its context refers to it, so it ends with the call that a pool runs in the context."""

    def __init__(self, thread: Thread) -> None:
        self.thread = thread
        self.owner = _InContext(self)


_mark: ContextVar[_ContextMark | None] = ContextVar("raftkv_owner", default=None)


def blocking_caller() -> object:
    """The identity of the code that calls the blocking client."""
    thread = Thread.current()
    if threading.get_ident() == threading.main_thread().ident:
        return thread
    if (item := _work_item()) is not None:
        return item
    mark = _mark.get()
    if mark is not None and mark.thread is thread:  # a context can be the copy of another thread's
        return mark.owner
    if current_task() is not None:
        return thread  # a task that waited for another one of its thread would block the event loop for ever
    _mark.set(mark := _ContextMark(thread))
    return mark.owner


def is_work_item(owner: object) -> bool:
    """Whether the owner is a call that a ThreadPoolExecutor runs."""
    return hasattr(owner, "future")


def is_ended_call(owner: Any) -> bool:
    """Whether the owner is a call of a pool that has returned, and so cannot release anything itself."""
    return owner.mark() is None if isinstance(owner, _InContext) else is_work_item(owner) and bool(owner.future.done())


def _work_item() -> object:
    """The call that this thread runs for a ThreadPoolExecutor, or None."""
    if (executors := sys.modules.get("concurrent.futures.thread")) is not None:
        runs_item = executors._WorkItem.run.__code__
        for frame in stack():
            if frame.f_code is runs_item:
                return frame.f_locals["self"]
    return None


def current_task() -> Any:
    """The asyncio task that this thread runs now, or None."""
    asyncio = sys.modules.get("asyncio")
    # No loop runs yet in `asyncio.run(lock.acquire())`. `getattr`: another thread may still be importing the module.
    loop = getattr(asyncio, "_get_running_loop", lambda: None)()
    return None if asyncio is None or loop is None else asyncio.current_task(loop)


def stack() -> Iterator[FrameType]:
    """The frames of the caller, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def program_frame() -> FrameType | None:
    """The innermost frame of the program. At the start and at the end of a block, it has the `with` statement."""
    for frame in stack():
        if not str(frame.f_globals.get("__name__")).startswith(("raftkv.client.", "contextlib")):
            return frame
    return None


def add_hold(prefix: bytes, key: bytes, owner: object) -> None:
    """List a hold in the recipe with this prefix."""
    if len(_holds) >= HOLDS_MAX or len(_holds.get(prefix, ())) >= HOLDS_MAX:
        _holds.clear()
    _holds.setdefault(prefix, {})[key] = os.getpid(), owner


def remove_hold(prefix: bytes, key: bytes) -> None:
    """Take a hold off the list."""
    holds = _holds.get(prefix, {})
    holds.pop(key, None)
    if not holds:
        _holds.pop(prefix, None)


def keys_of(owner: Any, prefix: bytes) -> list[bytes]:
    """The keys that an owner holds in a recipe, or that the command runs under. Some may have been deleted since."""

    def is_earlier_cell(task: Any) -> bool:
        """A notebook can run each cell in a new task."""
        are_tasks = hasattr(task, "get_loop") and hasattr(owner, "get_loop")
        return are_tasks and task.done() and task.get_loop() is owner.get_loop()

    return [key for key in own_entries.INHERITED if key.startswith(prefix)] + [
        key
        for key, (process_id, holder) in _holds.get(prefix, {}).copy().items()
        if process_id == os.getpid() and (holder is owner or is_earlier_cell(holder))
    ]


def warn_of_own_hold(what: str, token: Revision) -> None:
    """Log that the caller begins to wait for its own hold, which has this fencing token."""
    warn("waiting for %s, which this program itself already holds: release it, or call break_hold(%d)", what, token)
