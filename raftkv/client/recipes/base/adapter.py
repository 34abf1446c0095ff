"""How one recipe serves both clients.

A recipe is written as coroutines on the asyncio client. For the blocking client, SyncAdapter wraps each blocking method
in a coroutine that is done when it returns. A recipe on it never suspends, so `run` completes it in one step, without
an event loop. Leases and watches have an adapter of their own. Nothing here imports asyncio.
"""

import os
from contextlib import contextmanager
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
    Self,
    TypeAlias,
    TypeVar,
    cast,
)

from raftkv.client.process.fork import inherited_error
from raftkv.client.process.pickling import Remade
from raftkv.client.results import TxnResult
from raftkv.client.sansio import tracing
from raftkv.client.sansio.requests import Bytes
from raftkv.client.sansio.txn import Txn
from raftkv.client.threads.dispatcher import run as run
from raftkv.common.units import Revision
from raftkv.errors import LockLost, RaftKVError
from raftkv.wire.commands import Command

if TYPE_CHECKING:
    import asyncio

    from raftkv.client.kept_lease import AsyncKeptLease
    from raftkv.client.sansio.watch_state import Event, WatchBatch
    from raftkv.client.verbs import AsyncGuarded, AsyncVerbs

T = TypeVar("T")

_tasks: "set[asyncio.Task[None]]" = set()
"""Those that `start` has made and that still run. An event loop has only weak references to its tasks."""


# What recipes use. SyncAdapter takes the place of these classes for the blocking client.
if TYPE_CHECKING:
    ClientOperations: TypeAlias = AsyncVerbs
    GuardedOperations: TypeAlias = AsyncGuarded
else:
    ClientOperations = GuardedOperations = Any


def run_or_abandon(kv: ClientOperations, coroutine: Coroutine[Any, Any, T]) -> T:
    """As `run`, for a call that takes or gives up the one thing that a thread holds through a recipe object.

    An exception out of a signal handler can end it anywhere. Then the lease is not renewed any more, so that what it
    holds becomes free, although neither the object nor the program may know of it.
    """
    try:
        return run(coroutine)
    except RaftKVError:
        raise
    except BaseException:
        adapter: Any = kv
        # Another thread may have acquired what this one releases.
        lease = getattr(adapter.own, "lease", adapter.last_lease)
        if lease is not None:
            lease._abandon()
        raise


def iterate(items: AsyncIterator[T]) -> Iterator[T]:
    """Iterate over an asynchronous iterator of a recipe on SyncAdapter.

    Each step blocks until the next item is there.
    """
    stream: Any = items
    try:
        while True:
            try:
                yield run(stream.__anext__())
            except StopAsyncIteration:
                return
    finally:
        run(stream.aclose())


class BlockingHold:
    """The base of what a recipe of the blocking client gives: a claim, for example.

    Its methods run those of the asyncio one to their end.
    """

    _recipe: Callable[..., Any]

    def __init__(self, held: Any, kv: object) -> None:
        self._async = held
        self._kv = kv

    @classmethod
    def _open(cls, kv: object, *args: Any) -> Self:
        recipe: Any = cls._recipe
        return cls(recipe._open(blocking(kv), *args), kv)


class Blocking(Remade):
    """The base of the recipes of the blocking client."""

    _recipe: Callable[..., Any]

    def __init__(self, kv: object, *args: Any, **options: Any) -> None:
        self._kv = kv
        self._async = type(self)._recipe(blocking(kv), *args, **options)

    @property
    def _timeout(self) -> float | None:
        return cast("float | None", self._async._timeout)


@contextmanager
def entered(block: Any, kv: ClientOperations) -> Iterator[None]:
    """The block of an asynchronous context manager of a recipe on SyncAdapter."""
    run_or_abandon(kv, block.__aenter__())
    try:
        yield
    except BaseException as error:
        if not run_or_abandon(kv, block.__aexit__(type(error), error, error.__traceback__)):
            raise
    else:
        run_or_abandon(kv, block.__aexit__(None, None, None))


def new_event(kv: ClientOperations) -> "asyncio.Event":
    """An event of threading for the blocking client, or else of asyncio."""
    if is_blocking(kv):
        from raftkv.client.threads.lease_keepalive import Event as ThreadsEvent

        return cast("asyncio.Event", ThreadsEvent())
    from raftkv.client.aio import lease_keepalive

    return lease_keepalive.Event()


async def let_tasks_run(kv: ClientOperations, turns: int = 1) -> None:
    """Let other tasks go first, for so many turns of the event loop. The threads of the blocking client need none."""
    if not is_blocking(kv):
        import asyncio

        for _ in range(turns):
            await asyncio.sleep(0)


def start(kv: ClientOperations, coroutine: Coroutine[Any, Any, None], name: str) -> Any:
    """Run it in the background. Returns the task; the blocking client has none, but a thread."""
    context = None if tracing.tracer is None else tracing.tracer.background_context()
    if is_blocking(kv):
        import threading

        def target() -> None:
            return run(coroutine) if context is None else context.run(run, coroutine)

        threading.Thread(target=target, name=name, daemon=True).start()
        return None
    import asyncio

    task = asyncio.get_running_loop().create_task(coroutine, context=context)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


class LeaseHandle:
    """A kept lease of either client, as recipes use it. A recipe ends its own lease, and leaves the caller's alone.

    The caller's may be of a class of the program, which has only `id`, `lost` and `valid_for`. `what`: whose lease it
    is, for errors.
    """

    def __init__(self, kv: ClientOperations, lease: "AsyncKeptLease", what: str, *, is_own: bool) -> None:
        self.kv = kv
        self.kept = lease
        self.what = what
        self.is_own = is_own
        self.id = lease.id
        self.lost: asyncio.Event = lease.lost

    @classmethod
    async def enter(cls, kv: ClientOperations, lease: Any, what: str) -> Self:
        """Keep a lease from `kv.lease` alive, as the recipe's own."""
        return cls(kv, lease.__enter__() if is_blocking(kv) else await lease.__aenter__(), what, is_own=True)

    @property
    def valid_for(self) -> float:
        return self.kept.valid_for

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child of the process that holds the lease."""
        return getattr(self.lost, "is_inherited", False)

    def new_name(self) -> str:
        """A name for a key of this lease that no other key has."""
        return f"{self.id:x}-{os.urandom(4).hex()}"

    def check(self) -> None:
        """Raise LockLost if the lease is lost, or may have expired."""
        if self.valid_for <= 0 or (not self.is_own and self.lost.is_set()):  # that of an own lease is 0 then
            raise LockLost(f"{self.what}: its lease has ended")

    def check_process(self) -> None:
        """Raise NotHeld in a forked child."""
        if self.is_inherited:
            raise inherited_error(self.what)

    def check_owner(self) -> None:
        """As `check_process`, before an object forgets what it holds.

        Raises InvalidRequest in another event loop than the client's.
        """
        self.check_process()
        self.kv._check_loop()

    async def end(self, key: bytes = b"", create_revision: Revision = 0) -> int | None:
        """End it if it is the recipe's own. Arguments and result are those of KeptLease._end."""
        if not self.is_own:
            return None
        ended = self.kept._end(key, create_revision)
        return cast("int | None", ended) if is_blocking(self.kv) else await ended


class _BlockingWatch:
    """Adapts a Watch of the blocking client to AsyncWatch. A new iteration continues where the last one stopped."""

    def __init__(self, watch: Any) -> None:
        self._watch = watch

    async def __aenter__(self) -> "_BlockingWatch":
        self._watch.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._watch.__exit__(kind, error, trace)

    def __aiter__(self) -> "_BlockingWatch":
        return self

    async def __anext__(self) -> "Event":
        for event in self._watch:
            received: Event = event
            return received
        raise StopAsyncIteration

    async def batches(self) -> AsyncIterator["WatchBatch"]:
        for batch in self._watch.batches():
            yield batch


class SyncAdapter(Remade):
    """Adapts a blocking client, or its guarded writes, to ClientOperations.

    Its coroutines never suspend: use them with `run`.
    """

    def __init__(self, kv: Any) -> None:
        import threading  # the blocking client has loaded it

        self.kv = kv
        self.last_lease: object = None
        self.own = threading.local()
        """`lease` is the last one of this thread."""

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.kv, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            return method(*args, **kwargs)

        setattr(self, name, call)
        return call

    @property
    def _timeout_s(self) -> float:
        """The default timeout of a call, in seconds."""
        return float(self.kv._timeout_s)

    @property
    def _user_name(self) -> str:
        """As the client's property."""
        return str(self.kv._user_name)

    @property
    def _was_reached(self) -> bool:
        """As the client's property."""
        return bool(self.kv._was_reached)

    @property
    def _finds_changes_quickly(self) -> bool:
        """As the client's property."""
        return bool(self.kv._finds_changes_quickly)

    def _check_loop(self) -> None:
        """A blocking client works everywhere."""

    def txn(self) -> Txn[Awaitable[TxnResult]]:
        """As the client's method. `commit` returns a coroutine."""

        async def commit(command: Command, timeout: float | None) -> TxnResult:
            result: TxnResult = self.kv._commit(command, timeout)
            return result

        return Txn(commit)

    def guarded(self, key: Bytes, create_revision: Revision) -> "SyncAdapter":
        """As the client's method."""
        return SyncAdapter(self.kv.guarded(key, create_revision))

    def lease(self, ttl: float, **options: Any) -> Any:
        """As the client's method. LeaseHandle adapts the lease."""
        lease = self.kv.lease(ttl, **options)
        self.last_lease = self.own.lease = lease
        return lease

    def watch(self, *args: Any, **kwargs: Any) -> _BlockingWatch:
        """As the client's method."""
        return _BlockingWatch(self.kv.watch(*args, **kwargs))


def is_blocking(kv: object) -> bool:
    """Whether a recipe serves the blocking client."""
    return isinstance(kv, SyncAdapter)


def blocking(kv: object) -> ClientOperations:
    """ClientOperations of a blocking client."""
    adapter: Any = SyncAdapter(kv)
    operations: ClientOperations = adapter
    return operations
