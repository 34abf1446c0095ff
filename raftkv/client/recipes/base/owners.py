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
from typing import Any, Callable, Final, Generic, Iterator, Protocol, TypeVar
from weakref import WeakSet, ref

from raftkv.client.sansio import own_entries
from raftkv.client.sansio.debug_log import warn
from raftkv.common.units import Revision

HOLDS_MAX: Final = 10_000
"""A hold that is never released stays listed. So the list starts again at this length, which only costs a warning."""
BLOCKS_MAX: Final = 32
"""How many enclosing blocks a context remembers. One that ends in another context is not removed."""
BETWEEN_PROGRAM_AND_RECIPE: Final = (
    *(f"raftkv.{package}." for package in ("api", "jobs", "rendezvous", "locks", "client")),
    "contextlib",
)
"""The modules whose frames can lie between a program's `with` statement and the code of a recipe."""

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
    """The value of `_mark`. Only its context refers to it, so it is freed with the call that a pool runs there."""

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


def running_work_items() -> Iterator[Any]:
    """The calls that any thread runs now for a ThreadPoolExecutor."""
    for innermost in sys._current_frames().values():
        for frame in stack(innermost):
            if frame.f_code.co_qualname == "_WorkItem.run" and (item := frame.f_locals.get("self")) is not None:
                yield item


def current_task() -> Any:
    """The asyncio task that this thread runs now, or None."""
    asyncio = sys.modules.get("asyncio")
    # No loop runs yet in `asyncio.run(lock.acquire())`. `getattr`: another thread may still be importing the module.
    loop = getattr(asyncio, "_get_running_loop", lambda: None)()
    return None if asyncio is None or loop is None else asyncio.current_task(loop)


def stack(frame: FrameType | None = None) -> Iterator[FrameType]:
    """This frame, or that of the caller, and the frames that have called it."""
    frame = frame or sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def program_frame() -> FrameType | None:
    """The innermost frame of the program. At the start and at the end of a block, it has the `with` statement."""
    for frame in stack():
        if not str(frame.f_globals.get("__name__")).startswith(BETWEEN_PROGRAM_AND_RECIPE):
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


class _Lease(Protocol):
    @property
    def is_inherited(self) -> bool: ...


class _Watch(Protocol):
    @property
    def is_lost(self) -> bool: ...


class Place(Protocol):
    """What PlacesByOwner needs to know about one owner's hold (OwnerPlace in holding.py)."""

    owner: object
    thread: Thread

    @property
    def lease(self) -> _Lease: ...

    @property
    def watch(self) -> _Watch: ...


P = TypeVar("P", bound=Place)

_enclosing: ContextVar[tuple[tuple["PlacesByOwner[Any]", Any], ...]] = ContextVar("raftkv_blocks", default=())
"""The `with` blocks that the caller is in, or in which its task was started, outermost first."""


class PlacesByOwner(Generic[P]):
    """Tracks what each task or thread holds through one recipe object, which they can share like a threading.Lock.

    A task or thread holds only what it has acquired itself, with one exception: a caller that has never tried to
    acquire through the object can inspect and release the place of the only owner. Examples are a thread that waits for
    `lost`, and the teardown of a test fixture. A caller that has tried cannot do so, because it would write and release
    under the token of another owner.

    A task that was started inside a `with` block acts for that block alone. So it cannot use the token of the next
    holder when it outlives the block.

    `caller_id` returns the identity of the calling task or thread.
    """

    def __init__(self, caller_id: Callable[[], object]) -> None:
        self.caller_id = caller_id
        self._held: dict[object, P] = {}
        self._blocks: dict[object, list[FrameType | None]] = {}
        """The `with` blocks that each owner is in, by the frames that have their statements."""
        self._owners: WeakSet[object] = WeakSet()
        """The tasks or threads that have tried to acquire something."""

    def enter(self) -> object:
        """Record that the caller tries to acquire something, and return its identity as an owner."""
        caller = self.caller_id()
        if caller is not None:
            self._owners.add(caller)
        return caller

    def of(self, owner: object) -> P | None:
        """The place that this owner holds in this process, or None."""
        held = self._held.get(owner)
        return None if held is None or held.lease.is_inherited else held

    def take_lost(self, owner: object) -> P | None:
        """Remove and return the owner's place if it is lost, so that the owner can acquire again.

        Inside a `with` block the place is kept, because the end of the block has to report the loss.
        """
        held = self.of(owner)
        if held is None or owner in self._blocks or not held.watch.is_lost:
            return None
        return self._held.pop(owner, None)

    def find(self, *, to_release: bool = False) -> tuple[object, P] | None:
        """Return the caller and its place, or None if it holds nothing.

        A caller that has never tried to acquire anything gets the owner that it acts for, if there is just one.
        """
        caller = self.caller_id()
        held = self._held.get(caller)
        if held is not None:
            return caller, held
        if caller is not None and caller in self._owners:
            return None
        for holdings, place in reversed(_enclosing.get()):
            if holdings is self:
                return (place.owner, place) if self._held.get(place.owner) is place else None
        places = list(self._held.copy().values())
        if len(places) > 1:
            places = self._likely_places(places, to_release=to_release)
        return (places[0].owner, places[0]) if len(places) == 1 else None

    def _likely_places(self, places: list[P], *, to_release: bool) -> list[P]:
        """Choose among the places of several owners for a call of a pool that continues the work of an earlier call."""
        frame = program_frame()
        if in_block := [place for place in places if frame in self._blocks.get(place.owner, ())]:
            return in_block  # a generator goes on inside its `with` block
        left = [place for place in places if is_ended_call(place.owner) and place.owner not in self._blocks]
        # Releasing a lost place first never takes a lock from a holder that still works.
        if lost := [place for place in left if place.watch.is_lost]:
            return lost[:1] if to_release else []
        # Django gives each request a pool with one thread. Otherwise, as with threading.Semaphore, any share will do.
        in_thread = [place for place in left if place.thread is Thread.current()]
        return (in_thread or left)[:1] if to_release else in_thread

    @property
    def who(self) -> str:
        """The end of the error message "... is not held by"."""
        advice = "; if several hold it at once, give each an object of its own" if len(self._held) > 1 else ""
        return f"this thread or task, but by another one{advice}" if self._held else "this object"

    def add(self, owner: object, held: P) -> None:
        """Record the owner's place, and forget the places that were inherited from a parent process."""
        for other, inherited in list(self._held.items()):
            if inherited.lease.is_inherited:
                self._held.pop(other, None)
        self._held[owner] = held

    def remove(self, owner: object) -> None:
        """Forget the owner's place."""
        self._held.pop(owner, None)

    def enter_block(self) -> None:
        """Record that a `with` block of the caller begins."""
        caller = self.caller_id()
        self._blocks.setdefault(caller, []).append(program_frame())
        # The calls of an executor's thread can share one context, so the next call would seem to be inside this block.
        if (place := self._held.get(caller)) is not None and not is_work_item(caller):
            _enclosing.set((*_enclosing.get()[-BLOCKS_MAX:], (self, place)))

    def exit_block(self) -> tuple[object, P] | None:
        """Record the end of a `with` block. Returns the owner and its place, or None if the block has released it.

        Web frameworks and test fixtures can leave a block in another thread or task than the one that began it. The
        frame of the `with` statement then identifies the block. A program that calls the two methods itself has no such
        statement, so its block is attributed to an owner that has lost its place, or else to the first owner.
        """
        owner = self.caller_id()
        if owner not in self._blocks:
            frame, blocks = program_frame(), self._blocks.copy()
            candidates = [each for each, frames in blocks.items() if frame in frames] or blocks
            owner = min(candidates, key=self._exit_order, default=owner)
        enclosing = _enclosing.get()
        if own := [at for at, (holdings, place) in enumerate(enclosing) if holdings is self and place.owner is owner]:
            _enclosing.set(enclosing[: own[-1]] + enclosing[own[-1] + 1 :])
        frames = self._blocks.get(owner, [])
        del frames[-1:]
        if not frames:
            self._blocks.pop(owner, None)
        held = self._held.get(owner)
        return None if held is None else (owner, held)

    def _exit_order(self, owner: object) -> int:
        """The sort key for `exit_block`: 0 if the owner has lost its place, 1 if it holds it, 2 if it has none."""
        held = self._held.get(owner)
        return 2 if held is None else not held.watch.is_lost
