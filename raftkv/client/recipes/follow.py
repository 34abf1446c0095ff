"""Follow: the keys below a prefix, as a mapping that stays current.

It reads the keys at one revision and watches from the next one, so it misses nothing in between. If the history that
the watch needs is compacted, as after a long outage, it reads them again and reports the difference.

`_Following` does this for both clients. The two public classes differ in how they start, wait and end.
"""

from contextlib import suppress
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Generator,
    ItemsView,
    Iterator,
    Mapping,
    Self,
    ValuesView,
)

from raftkv.client.process import fork
from raftkv.client.process.pickling import Remade
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.recipes.base.adapter import ClientOperations, blocking, new_event, run, start
from raftkv.client.recipes.base.names import printable
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.common.units import Revision
from raftkv.errors import Compacted, InvalidRequest

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch


class _Reader:
    """One iteration over `changes`: the keys that it has not been told about, and the event that wakes it."""

    def __init__(self, kv: ClientOperations, keys: set[bytes]) -> None:
        self.keys = keys
        self.has_news = new_event(kv)
        self.has_news.set()  # the first step yields the current keys, even if there are none


class _Following(Remade, Mapping[Bytes, bytes]):
    """The base of AsyncFollow and Follow."""

    def __init__(self, kv: ClientOperations, prefix: Bytes) -> None:
        self._kv = kv
        self._prefix = as_bytes(prefix)
        self._what = f"the keys below {printable(self._prefix)!r}"
        self._values: dict[bytes, bytes] = {}
        self._revision: Revision = 0
        self._readers: list[_Reader] = []
        self._lock = SignalSafeLock()
        self._generation = fork.generation
        self._watch: AsyncWatch | None = None
        self._error: Exception | None = None
        self._is_started = self._is_closed = False

    @property
    def revision(self) -> Revision:
        """The revision of the cluster that the mapping shows."""
        self._check()
        return self._revision

    def copy(self) -> dict[bytes, bytes]:
        """All keys and values at one revision, as a dict that does not change."""
        self._check()
        with self._lock:
            return dict(self._values)

    def __getitem__(self, key: Bytes) -> bytes:
        self._check()
        with self._lock:  # so that a revision is seen whole or not at all
            return self._values[as_bytes(key)]

    def __len__(self) -> int:
        self._check()
        with self._lock:
            return len(self._values)

    # Iterations work on a copy, because the keys can change between their steps.

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.copy())

    def items(self) -> ItemsView[bytes, bytes]:
        """The keys and values at one revision."""
        return self.copy().items()

    def values(self) -> ValuesView[bytes]:
        """The values at one revision."""
        return self.copy().values()

    def __repr__(self) -> str:
        state = f": {len(self._values)} keys at revision {self._revision}" if self._is_started else ""
        return f"<{type(self).__name__} {printable(self._prefix)!r}{': closed' if self._is_closed else state}>"

    def _check(self) -> None:
        """Raise if the mapping is not followed: an old value must not pass for a current one."""
        if self._generation != fork.generation:
            self._start_in_this_process()
        if self._error is not None:
            raise self._error.with_traceback(None)
        if self._is_closed or not self._is_started:
            state = "are not followed any more: keep a `copy()`" if self._is_closed else "are not read yet: await it"
            raise InvalidRequest(f"{self._what} {state}")

    def _start_in_this_process(self) -> None:
        raise InvalidRequest(f"{self._what} are followed by the parent process: call `follow` in this one")

    async def _start(self) -> Any:
        """Read the keys, and go on in the background. Returns the task, if the client has tasks."""
        await self._read()
        # A watch opens nothing before its first use. This one is made so that the caller imports its modules: a fork
        # in the middle of an import by another thread would leave the child with half of a module.
        await self._kv.watch(prefix=self._prefix).__aexit__(None, None, None)
        self._is_started = True
        return start(self._kv, self._follow(), "raftkv-follow")

    async def _read(self) -> None:
        found = await self._kv.range(prefix=self._prefix)
        changes: dict[bytes, bytes | None] = dict.fromkeys(self._values)
        changes.update((kv.key, kv.value) for kv in found.kvs)
        self._apply(changes, found.revision)

    async def _follow(self) -> None:
        try:
            while not self._is_closed:
                try:
                    await through_outages(self._kv, Deadline(None), self._what, self._receive)
                except Compacted:
                    await through_outages(self._kv, Deadline(None), self._what, self._read)
        except Exception as error:  # such as a closed client, or a right that was taken away
            if not self._is_closed:
                self._error = error
        finally:
            self._wake_readers()

    async def _receive(self) -> None:
        """Apply the changes until the watch is closed. Once it has started, it goes on through outages by itself."""
        watch = self._watch = self._kv.watch(prefix=self._prefix, start_revision=self._revision + 1)
        async with watch:
            if self._is_closed:  # another thread has closed the previous watch
                return
            async for batch in watch.batches():
                changes = {event.key: event.value if event.type == "put" else None for event in batch.events}
                self._apply(changes, batch.revision)

    def _apply(self, changes: Mapping[bytes, bytes | None], revision: Revision) -> None:
        """`changes` has None for a deleted key."""
        with self._lock:
            changed = {key: value for key, value in changes.items() if self._values.get(key) != value}
            for key, value in changed.items():
                if value is None:
                    del self._values[key]
                else:
                    self._values[key] = value
            self._revision = revision
            for reader in list(self._readers) if changed else ():
                reader.keys.update(changed)
                reader.has_news.set()

    def _wake_readers(self) -> None:
        with self._lock:
            for reader in list(self._readers):
                reader.has_news.set()

    def _add_reader(self) -> _Reader:
        self._check()
        with self._lock:
            reader = _Reader(self._kv, set(self._values))
            self._readers.append(reader)
        return reader

    def _take_news(self, reader: _Reader) -> set[bytes] | None:
        """None: the iteration ends. Raises the error that has ended the following."""
        if self._is_closed:
            return None
        self._check()
        with self._lock:
            reader.has_news.clear()
            keys, reader.keys = reader.keys, set()
        if self._is_closed or self._error is not None:  # it has just ended, and nobody sets the event again
            reader.has_news.set()
        return keys

    def _remove_reader(self, reader: _Reader) -> None:
        # Without the lock, because the garbage collector ends an abandoned iteration in any thread and at any time.
        with suppress(ValueError):  # it is one of the parent process
            self._readers.remove(reader)


class AsyncFollow(_Following):
    """The keys below a prefix and their values, as a mapping that stays current; made by `kv.follow(prefix)`.

    Keys can be looked up as text or bytes. Reading it sends no request. During an outage it keeps the last values.
    """

    _task: Any = None

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._is_started:
            self._task = await self._start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def changes(self) -> AsyncIterator[set[bytes]]:
        """Yield all current keys, and then those whose values have changed or were deleted since the last step.

        It ends with `close`. Raises the error that has ended the following, such as PermissionDenied or ClientClosed.
        """
        reader = self._add_reader()
        try:
            while await reader.has_news.wait() and (keys := self._take_news(reader)) is not None:
                yield keys
        finally:
            self._remove_reader(reader)

    async def close(self) -> None:
        """Stop following. From then on, reading the mapping raises InvalidRequest."""
        import asyncio

        self._is_closed = True
        self._wake_readers()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])


class Follow(_Following):
    """The keys below a prefix and their values, as a mapping that stays current; made by `kv.follow(prefix)`.

    Keys can be looked up as text or bytes. Reading it sends no request. During an outage it keeps the last values.
    Its first use reads the keys. All threads can use it, and so can a forked child, which reads them again.
    """

    def __init__(self, kv: object, prefix: Bytes) -> None:
        super().__init__(blocking(kv), prefix)
        self._starting: dict[int, SignalSafeLock] = {}  # by process; setdefault is atomic between threads
        self._generation = -1  # no process follows it yet

    def __enter__(self) -> Self:
        self._check()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def changes(self) -> Iterator[set[bytes]]:
        """Yield all current keys, and then those whose values have changed or were deleted since the last step.

        It ends with `close`. Raises the error that has ended the following, such as PermissionDenied or ClientClosed.
        """
        reader = self._add_reader()
        try:
            while bool(reader.has_news.wait()) and (keys := self._take_news(reader)) is not None:
                yield keys
        finally:
            self._remove_reader(reader)

    def close(self) -> None:
        """Stop following, from any thread. From then on, reading the mapping raises InvalidRequest."""
        self._is_closed = True
        if self._generation != fork.generation:
            return  # there is no watch, or it belongs to the parent
        self._wake_readers()
        if self._watch is not None:
            run(self._watch.__aexit__(None, None, None))

    def _start_in_this_process(self) -> None:
        """At the first use, and at the first one in a forked child: the thread that follows stays in the parent."""
        with self._starting.setdefault(fork.generation, SignalSafeLock()):
            if self._generation != fork.generation:
                # A thread of the parent may have held the lock at the time of the fork.
                self._lock, self._watch, self._readers = SignalSafeLock(), None, []
                if not self._is_closed:
                    run(self._start())
                self._generation = fork.generation
