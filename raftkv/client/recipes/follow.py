"""Follow: a local copy of the keys with a prefix, as a mapping that stays current.

The keys are read at one revision and watched from the next, so no change is missed. If the history that the watch needs
is compacted, or no member has served the watch for a while, the keys are read again and the difference is reported.

`_Copy` does this for both clients, in one process and on one cluster. A mapping needs a new `_Copy` after a fork, and
after raftkv.testing has moved its client. The two public classes differ in how they start, wait and close.
"""

import sys
from contextlib import suppress
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Final,
    Generator,
    ItemsView,
    Iterator,
    Mapping,
    Self,
    TypeVar,
    ValuesView,
    cast,
    overload,
)

from raftkv.client.process import fork
from raftkv.client.process.pickling import PickledByArguments
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.recipes.base.adapter import blocking, run, runtime_of
from raftkv.client.recipes.base.names import printable
from raftkv.client.recipes.base.operations import ClientOperations, Watching
from raftkv.client.recipes.base.outages import is_temporary, through_outages
from raftkv.client.recipes.base.text_keys import Key, KeyDict, KeySet
from raftkv.client.recipes.base.waiting import Deadline, OutageLog
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.common.units import Revision
from raftkv.errors import ClientClosed, ClusterMismatch, Compacted, InvalidRequest, ProtocolError, RaftKVError

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch
    from raftkv.client.sansio.watch_state import WatchBatch

STALE_AFTER_S: Final = 2.0
"""A copy is no longer current when its watch has had no member for this long. A change of leader takes less."""
FORKED_READ_S: Final = 0.5
"""How long the first use in a forked child waits for the cluster before it makes do with the parent's values."""

Default = TypeVar("Default")


class _Reader:
    """One iteration over `changes`: the changed keys that it has not yielded yet, and the event that wakes it."""

    def __init__(self, kv: ClientOperations, keys: set[bytes]) -> None:
        self.keys = keys
        self.has_changes = runtime_of(kv).event()
        self.has_changes.set()  # the first step yields the current keys, even if there are none


class _Copy:
    """The keys and values from one cluster, and the task or thread that keeps them current in one process."""

    def __init__(self, client: object, kv: ClientOperations, prefix: bytes, what: str) -> None:
        self._client = client
        self._kv = kv
        self._prefix = prefix
        self._what = what
        self._factory = _factory_of(client)
        self._has_left_cluster = False
        self.generation = fork.generation()
        self.values: dict[bytes, bytes] = {}
        self.revision: Revision = 0
        """0 before the first read, and while `values` is being changed."""
        self.is_current = False
        self.readers: list[_Reader] = []
        self.lock = SignalSafeLock()
        self.watch: Watching | None = None
        self.task: Any = None  # the blocking client has a thread instead
        self.error: Exception | None = None
        self.is_closed = False

    @property
    def is_usable(self) -> bool:
        """Whether this copy belongs to this process, and to the cluster that its client uses now."""
        is_moved = self._has_left_cluster or self._factory is not _factory_of(self._client)
        return self.generation == fork.generation() and not is_moved

    def check(self) -> None:
        """Raise the error that has stopped the updates, if there is one."""
        if self.error is not None:
            raise self.error.with_traceback(None)

    def close(self) -> None:
        """Stop the iterations. The caller closes the watch."""
        self.is_closed = True
        self._wake_readers()

    def _check_cluster(self) -> None:
        """Raise ClientClosed if the client has moved. The keys and revisions of two clusters must not be mixed."""
        if self._factory is not _factory_of(self._client):
            self._has_left_cluster = True  # this copy stays outdated even if the client moves back
            raise ClientClosed(f"{self._what} were followed on another cluster than the client is on now")

    async def start(self, former: "_Copy | None") -> None:
        """Read the keys, and start the task or thread that keeps them current.

        If the `former` copy is that of the parent process, its values serve while the cluster is unavailable.
        """
        is_inherited = former is not None and former._can_be_inherited_by(self)
        if former is not None and is_inherited:
            self.values, self.revision = dict(former.values), former.revision
        outage = None
        try:
            await self._read(FORKED_READ_S if is_inherited else None)
        except RaftKVError as error:
            if not (is_inherited and is_temporary(error)):
                raise
            outage = error
        # A watch opens nothing before its first use. This one is made so that the caller imports its modules: a fork
        # in the middle of an import by another thread would leave the child with half of a module.
        await self._kv.watch(prefix=self._prefix).__aexit__(None, None, None)
        self.task = runtime_of(self._kv).spawn(self._follow(outage), "raftkv-follow")

    def _can_be_inherited_by(self, child: "_Copy") -> bool:
        is_of_parent = self.generation != child.generation and self._factory is child._factory
        # The revision is 0 if the fork has interrupted a change.
        return is_of_parent and self.revision > 0 and self.error is None and not self._has_left_cluster

    async def _read(self, timeout: float | None = None) -> None:
        """Replace the copy by the current keys. A known key that the read does not return counts as deleted."""
        if self.is_closed:
            return
        found = await self._kv.range(prefix=self._prefix, timeout=timeout)
        self._check_cluster()
        changes: dict[bytes, bytes | None] = dict.fromkeys(self.values)
        changes.update((kv.key, kv.value) for kv in found.kvs)
        self._apply(changes, found.revision)
        self.is_current = True

    async def _follow(self, outage: RaftKVError | None) -> None:
        try:
            while not self.is_closed:
                if outage is not None:
                    await self._read_again(outage)
                try:
                    await self._receive()
                except RaftKVError as error:
                    # The last two can be the errors of a single member. If they are not, the read raises them.
                    if not (is_temporary(error) or isinstance(error, (Compacted, ProtocolError, ClusterMismatch))):
                        raise
                    outage = error
        except Exception as error:  # such as a closed client, or a permission that was revoked
            if not self.is_closed:
                self.error = error
        finally:
            self.is_current = False
            self._wake_readers()

    async def _read_again(self, cause: RaftKVError) -> None:
        """Read the keys as soon as the cluster answers. An outage gets one line in the log."""
        self.is_current = False
        deadline = Deadline(None)
        deadline.log = OutageLog(f"{self._what} are not current, and keep their last values")
        if not isinstance(cause, Compacted):
            deadline.log.on_failure(cause)
        await through_outages(self._kv, deadline, self._what, self._read)

    async def _receive(self) -> None:
        """Apply changes until the watch is closed. Raises the error of an outage that outlasts STALE_AFTER_S."""
        watch = self.watch = self._kv.watch(
            prefix=self._prefix, start_revision=self.revision + 1, reconnect_timeout=STALE_AFTER_S
        )
        self._check_cluster()
        if self.is_closed:  # another thread has closed the previous watch
            return
        async with watch:
            async for batch in watch.batches():
                self.apply_batch(batch)

    def apply_batch(self, batch: "WatchBatch") -> None:
        self._apply({event.key: event.value if event.type == "put" else None for event in batch.events}, batch.revision)

    def _apply(self, changes: Mapping[bytes, bytes | None], revision: Revision) -> None:
        """Update the copy and wake the readers. In `changes`, the value of a deleted key is None."""
        with self.lock:
            changed = {key: value for key, value in changes.items() if self.values.get(key) != value}
            self.revision = 0
            for key, value in changed.items():
                if value is None:
                    del self.values[key]
                else:
                    self.values[key] = value
            self.revision = revision
            for reader in list(self.readers) if changed else ():
                reader.keys.update(changed)
                reader.has_changes.set()

    def _wake_readers(self) -> None:
        with self.lock:
            for reader in list(self.readers):
                reader.has_changes.set()

    def add_reader(self) -> _Reader:
        self.check()
        with self.lock:
            reader = _Reader(self._kv, set(self.values))
            self.readers.append(reader)
        return reader

    def take_changes(self, reader: _Reader) -> set[bytes] | None:
        """Return and reset the reader's changed keys, or return None if the iteration is over.

        Raises the error that has stopped the updates, if there is one.
        """
        if self.is_closed:
            return None
        self.check()
        with self.lock:
            reader.has_changes.clear()
            keys, reader.keys = reader.keys, set()
        # The updates have just stopped, and `clear` may have erased the last wake-up.
        if self.is_closed or self.error is not None:
            reader.has_changes.set()
        return KeySet(map(Key, keys))

    def remove_reader(self, reader: _Reader) -> None:
        # Without the lock, because the garbage collector closes an abandoned iteration in any thread and at any time.
        with suppress(ValueError):  # the reader belongs to the parent process
            self.readers.remove(reader)


def _factory_of(client: object) -> object:
    """The client's engine factory, which changes when the client is moved to another cluster.

    The client that runs inside a member has none.
    """
    return getattr(client, "_engine_factory", None)


class _Following(PickledByArguments, Mapping[Bytes, bytes]):
    """The base of AsyncFollow and Follow."""

    def __init__(self, kv: ClientOperations, prefix: Bytes) -> None:
        self._client: object = kv
        self._kv = kv
        self._prefix = as_bytes(prefix)
        self._what = f"the keys below {printable(self._prefix)!r}"
        self._copies: list[_Copy] = []  # the mapping shows the last one; the others may still serve iterations
        self._is_closed = False

    @property
    def revision(self) -> Revision:
        """The revision of the cluster that the mapping shows at the moment."""
        shown = self._live_copy()
        with shown.lock:
            return shown.revision

    @property
    def is_current(self) -> bool:
        """Whether the mapping follows the cluster. It raises no error, so that a health check can use it.

        It turns False a few seconds after an outage has begun, which the logger `raftkv.client` reports once. The
        mapping then keeps its last values until it has caught up. It is also False if a lookup would raise an error.
        """
        try:
            return self._live_copy().is_current
        except RaftKVError:
            return False

    @overload
    def get_text(self, key: Bytes, default: None = None) -> str | None: ...

    @overload
    def get_text(self, key: Bytes, default: Default) -> str | Default: ...

    def get_text(self, key: Bytes, default: Any = None) -> Any:
        """Look up a value as text.

        Args:
            key: The whole key, with the prefix.
            default: What to return if the key does not exist.

        Returns:
            The value, decoded as UTF-8, or `default`.

        Raises:
            UnicodeDecodeError: The value is not UTF-8.
        """
        value = self.get(key)
        return default if value is None else value.decode()

    def copy(self) -> dict[bytes, bytes]:
        """Take a snapshot of the mapping, for example to read several keys consistently.

        Returns:
            A new dict with all keys and values at one revision. It is not updated, and also takes keys as text.

        Raises:
            InvalidRequest: The mapping is closed, or has not read its keys yet.
            RaftKVError: An error such as PermissionDenied has stopped the updates.
        """
        shown = self._live_copy()
        with shown.lock:
            return KeyDict(zip(map(Key, shown.values), shown.values.values(), strict=True))

    def __getitem__(self, key: Bytes) -> bytes:
        shown = self._live_copy()
        with shown.lock:  # so that the changes of a revision are seen all together or not at all
            return shown.values[as_bytes(key)]

    def __len__(self) -> int:
        shown = self._live_copy()
        with shown.lock:
            return len(shown.values)

    # Iterations work on a copy, because the keys can change between their steps.

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.copy())

    def items(self) -> ItemsView[bytes, bytes]:
        """List the keys with their values.

        Returns:
            The pairs of key and value at one revision. The view is not updated.
        """
        return self.copy().items()

    def values(self) -> ValuesView[bytes]:
        """List the values.

        Returns:
            The values at one revision. The view is not updated.
        """
        return self.copy().values()

    def __repr__(self) -> str:
        shown = self._current()
        state = "" if shown is None else f": {len(shown.values)} keys at revision {shown.revision}"
        return f"<{type(self).__name__} {printable(self._prefix)!r}{': closed' if self._is_closed else state}>"

    def _live_copy(self) -> _Copy:
        """Return the current copy. Raises if it will not be updated again."""
        shown = self._current()
        if shown is None and not self._is_closed:
            shown = self._start_at_use()
        if shown is not None:
            shown.check()
        if shown is None or self._is_closed:
            raise InvalidRequest(f"{self._what} are not followed any more: keep a `copy()`")
        return shown

    def _current(self) -> _Copy | None:
        copies = self._copies
        return copies[-1] if copies and copies[-1].is_usable else None

    def _start_at_use(self) -> _Copy:
        """Called when a use finds no current copy. The asyncio client cannot read the keys here, so it raises."""
        if self._copies and self._copies[-1].generation != fork.generation():
            raise InvalidRequest(f"{self._what} are followed by the parent process: call `follow` in this one")
        raise InvalidRequest(f"{self._what} are not read yet: await it")

    def _own_copies(self) -> list[_Copy]:
        """The copies of this process. Those of the parent are skipped: their locks may have been held at the fork."""
        return [each for each in self._copies if each.generation == fork.generation()]

    async def _start(self) -> _Copy:
        started = _Copy(self._client, self._kv, self._prefix, self._what)
        await started.start(self._copies[-1] if self._copies else None)
        running = [each for each in self._own_copies() if not each.is_closed and each.error is None]
        self._copies = [*running, started]
        return started


class AsyncFollow(_Following):
    """A read-only mapping of the keys with a prefix that stays current; made by `kv.follow(prefix)`.

    The mapping has to be awaited, or its block entered, before it is used. Keys can be looked up as text or bytes. A
    lookup sends no request. During an outage, the mapping keeps its last values, and `is_current` is False. The updates
    stop when the mapping is closed, or when the program drops it.

    The mapping shows one revision at a time, which is slightly behind the cluster, also for the program's own writes.
    Use `copy()` instead of `dict(mapping)`, which reads key by key. Its keys are bytes that also equal their text; in a
    dict or set of your own, that holds only for ASCII.
    """

    def __del__(self) -> None:
        with suppress(
            AttributeError, RuntimeError, TypeError
        ):  # `__init__` has failed, or the loop or Python has shut down
            for each in self._own_copies():
                each.is_closed = True
                each.task.get_loop().call_soon_threadsafe(each.task.cancel)  # the collector can run in any thread

    def _current(self) -> _Copy | None:
        """Also apply the changes that have arrived, without waiting for the task that does so."""
        shown = super()._current()
        if shown is not None and shown.watch is not None:
            for batch in cast("AsyncWatch", shown.watch)._received():
                shown.apply_batch(batch)
        return shown

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._current() is None and not self._is_closed:
            await self._start()
        if self._is_closed:  # another task may have closed it during the first read
            await self.close()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def changes(self) -> AsyncIterator[set[bytes]]:
        """Iterate over the changes of the mapping, until it is closed.

        Changes that happen between two steps are merged. Read the new values from the mapping.

        Yields:
            First the set of all current keys. After that, the set of keys that were added, changed or deleted since the
            previous step.

        Raises:
            InvalidRequest: The mapping was closed before the iteration began, or has not read its keys yet.
            RaftKVError: An error such as PermissionDenied or ClientClosed has stopped the updates.
        """
        shown = self._live_copy()
        reader = shown.add_reader()
        try:
            while await reader.has_changes.wait() and (keys := shown.take_changes(reader)) is not None:
                yield keys
        finally:
            shown.remove_reader(reader)

    async def close(self) -> None:
        """Stop the updates and all iterations over `changes`.

        This call raises no error. From then on, reading the mapping raises InvalidRequest.
        """
        import asyncio

        self._is_closed = True
        copies = self._own_copies()
        for each in copies:
            each.close()
        # The task of a copy from another cluster may run in another event loop. Such a task stops with that loop, or
        # with its client.
        if tasks := [each.task for each in copies if each.task.get_loop() is asyncio.get_running_loop()]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


class Follow(_Following):
    """A read-only mapping of the keys with a prefix that stays current; made by `kv.follow(prefix)`.

    The first use reads the keys. After that, a lookup sends no request. Keys can be looked up as text or bytes. During
    an outage, the mapping keeps its last values, and `is_current` is False. All threads can use it, and so can a forked
    child, which begins with its parent's values. The updates stop when the mapping is closed, or when the program drops
    it.

    The mapping shows one revision at a time, which is slightly behind the cluster, also for the program's own writes.
    Use `copy()` instead of `dict(mapping)`, which reads key by key. Its keys are bytes that also equal their text; in a
    dict or set of your own, that holds only for ASCII.
    """

    def __init__(self, kv: object, prefix: Bytes) -> None:
        super().__init__(blocking(kv), prefix)
        self._client = kv
        self._starting: dict[int, SignalSafeLock] = {}  # by process; setdefault is atomic between threads
        self._failure: RaftKVError | None = None
        """The error of the last read that has failed to start a copy."""

    def __del__(self) -> None:
        with suppress(AttributeError, TypeError):  # `__init__` has failed, or uWSGI has unloaded the modules
            # At interpreter shutdown, a daemon thread may have stopped while it held a lock that `close` needs.
            if not sys.is_finalizing():
                self.close()

    def __enter__(self) -> Self:
        self._live_copy()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def changes(self) -> Iterator[set[bytes]]:
        """Iterate over the changes of the mapping, until it is closed.

        Changes that happen between two steps are merged. Read the new values from the mapping.

        Yields:
            First the set of all current keys. After that, the set of keys that were added, changed or deleted since the
            previous step.

        Raises:
            InvalidRequest: The mapping was closed before the iteration began.
            RaftKVError: The first read has failed, or an error such as PermissionDenied or ClientClosed has stopped the
                updates.
        """
        shown = self._live_copy()
        reader = shown.add_reader()
        try:
            while bool(reader.has_changes.wait()) and (keys := shown.take_changes(reader)) is not None:
                yield keys
        finally:
            shown.remove_reader(reader)

    def close(self) -> None:
        """Stop the updates and all iterations over `changes`.

        Any thread can call this. From then on, reading the mapping raises InvalidRequest.
        """
        self._is_closed = True
        for each in self._own_copies():
            self._end(each)

    def _start_at_use(self) -> _Copy:
        """Start a copy at the first use in a process or on a cluster. A forked child lacks the parent's thread."""
        earlier_failure = self._failure
        with self._starting.setdefault(fork.generation(), SignalSafeLock()):
            shown = self._current()
            if shown is None and self._failure is not None and self._failure is not earlier_failure:
                raise self._failure  # this thread has waited for that read, so it shares the result
            try:
                shown = shown or run(self._start())
            except RaftKVError as error:
                self._failure = error
                raise
            self._failure = None  # its traceback refers to this object, which could then not be dropped
            for each in self._own_copies():
                # Close all copies if another thread has closed the mapping. Otherwise keep an older copy only while it
                # has readers: an iteration stays on its cluster, as a watch does.
                if self._is_closed or (each is not shown and not each.readers):
                    self._end(each)
            return shown

    @staticmethod
    def _end(ended: _Copy) -> None:
        ended.close()
        if ended.watch is not None:
            run(ended.watch.__aexit__(None, None, None))
