"""The cluster in memory, and the engines by which clients use it."""

import asyncio
import threading
from collections import deque
from contextlib import suppress
from functools import partial
from time import monotonic, sleep, time
from typing import Any, Callable, Final, Iterator, Sequence

import raftkv
from raftkv.client import engine_choice
from raftkv.client.aio.engine import AsyncBaseEngine
from raftkv.client.aio.home_loop import running_loop
from raftkv.client.aio.watch import Feed, Watches
from raftkv.client.client import AsyncClient
from raftkv.client.options import Options, Target
from raftkv.client.process import clock, pickling
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio.endpoints import ClusterView, parse_endpoints
from raftkv.client.sansio.lease_schedule import Renewal
from raftkv.client.sansio.watch_state import WatchState
from raftkv.client.threads.engine import BaseEngine
from raftkv.client.threads.watch import Watch
from raftkv.client.threads_client import Client
from raftkv.common.limits import MIB, Limits
from raftkv.errors import ClientClosed, DeadlineExceeded, RaftKVError, Unreachable, Unsupported
from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.server.store.watch.watcher import Batch
from raftkv.testing import earlier_clients, refusals
from raftkv.testing.pace import Pace
from raftkv.testing.upkeep import MemoryUpkeep
from raftkv.wire.commands import (
    CLIENT_WRITES,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TTL,
    OK,
    READS,
    RESERVED,
    WITH_KEYS,
    Answer,
    Command,
    encode_batch,
    error_of,
    failure,
)
from raftkv.wire.pools import POOL_TICK
from raftkv.wire.protocol import KEEP_ALIVE, MEMBERS, PING, STATUS, WAIT, WATCH_CREATE, WATCH_EVENTS
from raftkv.wire.validate import validate

STEP_S: Final = 0.001
"""How long a request takes."""
POLL_S: Final = 0.001
"""By the machine's clock: how often a thread checks what it waits for."""
ROUND_STEPS: Final = 100
"""Tasks let time pass in so many steps between two checks that the whole program waits."""
NEVER: Final = float("inf")
ENDPOINT: Final = "memory"
MEMBER: Final = {"id": 1, "name": "n1", "address": "127.0.0.1:2379", "peer_address": "127.0.0.1:2380"}


class Cluster:
    """A cluster in memory. The fixture `raftkv_cluster` makes one for a test.

    Without `upkeep`, only workers end the attempts of jobs and queue those that are due, as on etcd. Without `paced`,
    time passes fast whenever a client waits, whatever the rest of the program does.
    """

    def __init__(self, limits: Limits | None = None, *, upkeep: bool = True, paced: bool = True) -> None:
        self._limits = limits or Limits(map_bytes=64 * MIB)
        self._hub = WatchHub(self._limits)
        self.store = Store.open(MemoryKeyspace(), self._limits)
        self.store.attach_watch_hub(self._hub)
        self.lock = SignalSafeLock()
        self.now_s = 0.0
        """Seconds since its start."""
        self.started_at = time()
        self.on_write: Callable[[], None] = lambda: None
        """Called after each write."""
        self.is_connected = True
        self._disconnected: set[engine_choice.Factory] = set()  # each client has a factory of its own
        self._lines: dict[_Line, None] = {}
        self._deadlines: dict[int, float] = {}  # of leases
        self._next_event_s = NEVER  # or earlier
        self._upkeep = MemoryUpkeep(self._execute) if upkeep else None
        self._pace = Pace(follows_program=paced)
        self._fast_steps: dict[object, int] = {}  # left in this round, by event loop
        self._slow_until: dict[object, float] = {}  # by the machine's clock
        self._moved: list[Any] = []  # clients that are older than the test
        self._earlier_threads: set[threading.Thread] | None = None  # None: it has not taken over
        self._is_closed = False

    def connect(self, **options: Any) -> AsyncClient:
        """An asyncio client of this cluster, with the options of raftkv.connect."""
        # The client first gets a native engine, which opens nothing before a call.
        options.update(endpoints=ENDPOINT, tls=None)
        kv = AsyncClient(**options)
        kv._open_engine(_MemoryFactory(self, Target(ENDPOINT, None, None, "", None)), kv._options)
        return kv

    def advance(self, seconds: float) -> None:
        """Let time pass at once. Clients keep their leases alive meanwhile."""
        with self.lock:
            began_s, ends_s = self.now_s, self.now_s + seconds
            while self._next_event_s <= ends_s:
                self.now_s = max(self.now_s, self._next_event_s)
                self._run_due()
            self.now_s = ends_s
            if ends_s // 1 != began_s // 1:
                self._hub.tick(round(1000 * ends_s))  # for watches with `progress`

    def disconnect(self, kv: Client | AsyncClient | None = None) -> None:
        """From now on no call of this client (None: of any) is answered, and its leases end with their TTL.

        So others see what they see when its process fails.
        """
        self._set_connected(kv, False)

    def reconnect(self, kv: Client | AsyncClient | None = None) -> None:
        """End a `disconnect`."""
        self._set_connected(kv, True)

    def _set_connected(self, kv: Client | AsyncClient | None, is_connected: bool) -> None:
        with self.lock:
            if kv is None:
                self.is_connected = is_connected
            elif is_connected:
                self._disconnected.discard(kv._engine_factory)
            else:
                self._disconnected.add(kv._engine_factory)
            self.expect(self.now_s)  # leases that were dropped meanwhile
            self._pace.on_change()
            self._deliver()

    def take_over(self, patch: Callable[[object, str, object], None]) -> None:
        """Use it for all clients of this process, old and new. `patch` is `setattr` of pytest's monkeypatch."""
        self.set_clocks(patch)
        patch(engine_choice, "choose_engine", partial(_MemoryFactory, self))
        patch(pickling, "_make", refusals.remake)  # a pickle names the function that makes its client
        self._earlier_threads = set(threading.enumerate())
        factories: dict[object, _MemoryFactory] = {}  # a client shares its factory with the client of `kv.start`
        # Not `copy`: a garbage collection within it can remove a client, and leaves a damaged copy in Python 3.11.
        for kv in [each() for each in list(engine_choice.clients.values())]:
            if not hasattr(kv, "_kv_engine") or kv is None or kv._is_closed:  # its constructor may have failed
                continue
            former = kv._engine_factory
            is_real = not isinstance(former, _MemoryFactory)
            if is_real or former.cluster._is_closed:
                factory = factories.setdefault(former, _MemoryFactory(self, former.target))
                earlier_clients.move(kv, factory, patch, is_real=is_real)
                self._moved.append(kv)

    def set_clocks(self, patch: Callable[[object, str, object], None]) -> None:
        """Make all verbs, leases and recipes of this process use its time."""
        patch(clock, "source", _VirtualClock(self))

    def close(self) -> None:
        """End the calls that still wait, such as those of other threads. What clients still hold is lost."""
        with self.lock:
            self._is_closed = True
            for line in list(self._lines):
                line.end()
        while self._moved:
            for background in getattr(self._moved.pop(), "_backgrounds", {}).values():
                background.close()
        if self._earlier_threads is not None:
            refusals.left_running.update(set(threading.enumerate()) - self._earlier_threads)

    def end_lease(self, lease_id: int) -> int:
        """End a lease, with its keys. Returns how many there were. Its client does not know it yet."""
        self._deadlines.pop(lease_id, None)
        return int(self._apply([LEASE_REVOKE, 0, lease_id])[2]) if lease_id in self.store.leases else 0

    # For its clients.

    def add(self, line: "_Line") -> None:
        """A client was opened."""
        self._lines[line] = None
        line.is_closed = self._is_closed

    def remove(self, line: "_Line") -> None:
        """A client was closed."""
        self._lines.pop(line, None)

    def expect(self, at_s: float) -> None:
        """Something is due at this time."""
        self._next_event_s = min(self._next_event_s, at_s)

    def answer(self, command: Command) -> Answer:
        """Carry out a command that needs no waiting."""
        with self.lock:
            self.advance(STEP_S)
            return self._execute(command)

    def pass_time(self) -> None:
        """A thread waits: let a little time pass."""
        with self.lock:
            self.advance(self._pace.begin_pause())
        began_at = monotonic()
        try:
            sleep(POLL_S)
        finally:
            with self.lock:
                self.advance(self._pace.end_pause(began_at))
                self._pace.on_resumed()

    async def pass_time_async(self) -> None:
        """A task waits: let a little time pass. While that is fast, this does not suspend the task."""
        loop, began_at = asyncio.get_running_loop(), monotonic()
        with self.lock:
            if not self._fast_steps.get(loop) and began_at >= self._slow_until.get(loop, 0.0):
                if self._pace.may_loop_hurry():
                    self._fast_steps[loop] = ROUND_STEPS
                else:
                    self._slow_until[loop] = began_at + POLL_S  # its other tasks need not check again
            if self._fast_steps.get(loop):
                self._fast_steps[loop] -= 1
                self.advance(STEP_S)
                return
        paused = asyncio.Event()  # asyncio.sleep would count as a sleep of the program
        loop.call_later(POLL_S, paused.set)
        await paused.wait()
        with self.lock:
            self.advance(self._pace.elapsed_s(began_at))

    def wait(self, command: Command, take: Callable[[Answer], None]) -> Callable[[], None]:
        """Start a WAIT. Returns what ends it. Raises RaftKVError."""
        with self.lock:
            wait = self._hub.waits.add(command, take, 0)

        def end() -> None:
            with self.lock:
                if wait is not None:
                    self._hub.waits.remove(wait)

        return end

    def watch(self, state: WatchState, sink: "_Sink") -> Callable[[], None]:
        """Start a watch. Returns what ends it."""
        with self.lock:
            self._pace.on_request()
            try:
                watcher, revision = self._hub.create(state.command(), sink, 0)
            except RaftKVError as error:
                sink.take(failure(error))  # as an answer, which the client turns into the error of a watch
                return lambda: None
            sink.take([OK, WATCH_CREATE, revision])
            self._deliver()

        def end() -> None:
            with self.lock:
                self._hub.cancel(watcher)

        return end

    def _execute(self, command: Command) -> Answer:
        operation = command[0]
        if operation == KEEP_ALIVE:
            return [OK, self.store.revision, [self._renew(lease_id) for lease_id in command[1]]]
        if operation == LEASE_TTL:
            return self._time_to_live(command)
        if operation == PING:
            return [OK]
        if operation == MEMBERS:
            return [OK, [{**MEMBER, "version": raftkv.__version__}]]
        if operation == STATUS:
            return [OK, {**MEMBER, "role": "leader", "term": 1, "leader": "n1", "revision": self.store.revision}]
        if operation not in READS and operation not in CLIENT_WRITES:
            return failure(Unsupported("a cluster in memory has no such request"))
        try:
            validate(command, self.store.limits_in_force.native)
        except RaftKVError as error:
            return failure(error)
        if operation in READS:
            return self.store.read(command)
        return self._apply(list(command))

    def _apply(
        self, command: Command, session: bytes | None = None, register: bool = True, ack_below: int = 0
    ) -> Answer:
        at_ms = round(1000 * (self.started_at + self.now_s))
        data = encode_batch(at_ms, [[session, register, ack_below, None, 0, [command]]])
        ((answer,),) = self.store.apply(Entry(self.store.applied_index + 1, 1, ENTRY_COMMANDS, data))
        if (command[2] if command[0] == RESERVED else command)[0] == LEASE_GRANT and answer[0] == OK:
            self._renew(answer[2])
        if (pool_deadline_ms := self.store.pool_deadline_ms) is not None:
            self.expect(pool_deadline_ms / 1000 - self.started_at)
        if self._upkeep is not None and self.store.leases.lost_keys:
            self.expect(self.now_s)
        self._pace.on_change()
        self._deliver()
        self.on_write()
        return answer

    def _deliver(self) -> None:
        while self._hub.has_backlog:
            self._hub.step()

    # Leases, and what else is due at some time.

    def _run_due(self) -> None:
        self._next_event_s = NEVER
        for line in list(self._lines):
            line.renew_due()
        for lease_id, deadline_s in list(self._deadlines.items()):
            if deadline_s <= self.now_s:
                self.end_lease(lease_id)
            else:
                self.expect(deadline_s)
        pool_deadline_ms = self.store.pool_deadline_ms
        if pool_deadline_ms is not None and pool_deadline_ms <= 1000 * (self.started_at + self.now_s) + 1:
            self._apply([POOL_TICK, 0])
        if self._upkeep is not None:
            lost_keys = list(self.store.leases.lost_keys)
            self.store.leases.lost_keys.clear()
            self.expect(self._upkeep.look_at(lost_keys, self.now_s))

    def _renew(self, lease_id: int) -> int:
        """Returns the TTL in ms; 0 if there is no such lease."""
        lease = self.store.leases.get(lease_id)
        if lease is None:
            return 0
        self._deadlines[lease_id] = self.now_s + lease.ttl_ms / 1000
        self.expect(self._deadlines[lease_id])
        return lease.ttl_ms

    def _time_to_live(self, command: Command) -> Answer:
        _, flags, lease_id = command
        lease = self.store.leases.get(lease_id)
        if lease is None:
            return [OK, self.store.revision, -1, 0, []]
        remaining_ms = round(1000 * (self._deadlines[lease_id] - self.now_s))
        return [OK, self.store.revision, remaining_ms, lease.ttl_ms, list(lease.keys) if flags & WITH_KEYS else []]


class _VirtualClock(clock.Clock):
    """The time of a cluster in memory."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def monotonic(self) -> float:
        return self._cluster.now_s

    def time(self) -> float:
        return self._cluster.started_at + self._cluster.now_s

    def lease_clock(self) -> float:
        return self._cluster.now_s

    def sleep(self, seconds: float) -> None:
        ends_s = self._cluster.now_s + seconds
        while self._cluster.now_s < ends_s:
            self._cluster.pass_time()

    async def sleep_async(self, seconds: float) -> None:
        ends_s = self._cluster.now_s + seconds
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(0)
            await self._cluster.pass_time_async()


class _Line:
    """The way of one engine to the cluster. It is both the engine's dispatcher and its renewer of leases."""

    is_of_another_process: Final = False

    def __init__(self, factory: "_MemoryFactory", timeout_s: float) -> None:
        cluster = factory.cluster
        self.cluster = cluster
        self.lock = cluster.lock
        self.is_closed = False
        self._factory = factory
        self._timeout_s = timeout_s
        self._renewals: dict[Renewal, None] = {}
        self.newest_lease: Renewal | None = None
        self._dropped: deque[int] = deque()
        cluster.add(self)

    @property
    def is_connected(self) -> bool:
        """Whether calls are answered. Raises ClientClosed."""
        self.check_open()
        return self.cluster.is_connected and self._factory not in self.cluster._disconnected

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """Run one call to its end. Raises RaftKVError."""
        for answer in self.answers(command, timeout_s):
            if answer is not None:
                return answer
            self.cluster.pass_time()
        raise AssertionError("the last one is an answer")

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:
        """As `call`: there is one member."""
        return self.call(command, kind, timeout_s)

    def answers(self, command: Command, timeout_s: float | None) -> Iterator[Answer | None]:
        """Yields None whenever the caller has to let time pass, and then the answer. Raises RaftKVError."""
        cluster, timeout_s = self.cluster, self._timeout_s if timeout_s is None else timeout_s
        ends_s = cluster.now_s + timeout_s
        cluster._pace.on_request()
        while not self.is_connected:
            if cluster.now_s >= ends_s:
                raise Unreachable(f"no member answered within {timeout_s:g} s")
            yield None
        found: list[Answer] = []
        end = cluster.wait(command, found.append) if command[0] == WAIT else None
        if end is None:
            found.append(cluster.answer(command))
        try:
            while not (found and self.is_connected):
                if cluster.now_s >= ends_s:
                    failed: dict[str, Any] = {"endpoints": {} if self.is_connected else {"memory": "connection lost"}}
                    text = "the condition did not hold in time"
                    raise DeadlineExceeded(text, details=failed, may_have_happened=False)
                yield None
        finally:
            if end is not None:
                end()
        if found[0][0] != OK:
            raise error_of(found[0])
        yield found[0]

    def check_open(self) -> None:
        """Raises ClientClosed."""
        if self.is_closed:
            raise ClientClosed()

    def close(self) -> None:
        """Release what the client holds."""
        with self.lock:
            if self.is_closed:
                return
            is_connected, self.is_closed = self.is_connected, True
            if is_connected:
                for lease_id in [*self.unshared_ids(), *self._dropped]:
                    self.cluster.end_lease(lease_id)
            self.end()

    def end(self) -> None:
        """Refuse all further calls, and report the leases as lost."""
        self.is_closed = True
        self.cluster.remove(self)
        for renewal in list(self._renewals):
            with suppress(RuntimeError):  # a task still waits for the loss, in an event loop that is closed
                renewal.lose()
        self._renewals.clear()

    # Leases.

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""
        with self.lock:
            self.check_open()
            self._renewals[renewal] = None
            self.newest_lease = renewal
            self.cluster.expect(renewal.next_at)

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""
        self._renewals.pop(renewal, None)

    def drop(self, lease_id: int) -> None:
        """Revoke a lease when time next passes with a connection. The garbage collector may call this at any point."""
        self._dropped.append(lease_id)
        self.cluster.expect(self.cluster.now_s)

    def unshared_ids(self) -> list[int]:
        """The ids of the leases that are not shared."""
        return [renewal.lease_id for renewal in self._renewals if not renewal.shared and not renewal.released]

    def renew_due(self) -> None:
        """Renew the leases for which that is due, and report the others at risk or lost."""
        now = self.cluster.now_s
        while self._dropped and self.is_connected:
            self.cluster.end_lease(self._dropped.popleft())
        for renewal in [each for each in self._renewals if each.released or each.next_at <= now]:
            if renewal.released:
                self.remove(renewal)
            elif self.is_connected:
                if ttl_ms := self.cluster._renew(renewal.lease_id):
                    renewal.renewed(now, ttl_ms / 1000)
                else:
                    renewal.lose()
            else:
                renewal.update(now)
                renewal.failed(now)
            if renewal.lost:
                self.remove(renewal)
        for renewal in self._renewals:
            self.cluster.expect(renewal.next_at)


class _AsyncLine(_Line):
    """The same for asyncio."""

    def __init__(self, factory: "_MemoryFactory", timeout_s: float) -> None:
        super().__init__(factory, timeout_s)
        self.home: object = asyncio.get_running_loop()

    async def between(self) -> None:
        """Between two steps of time, and before each request, other tasks can go on."""
        await asyncio.sleep(0)

    async def submit(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """As `call`."""
        await self.between()
        for answer in self.answers(command, timeout_s):
            if answer is not None:
                return answer
            await self.between()
            await self.cluster.pass_time_async()
        raise AssertionError("the last one is an answer")

    async def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:  # type: ignore[override]
        """As `submit`."""
        return await self.submit(command, kind, timeout_s)

    async def close(self) -> None:  # type: ignore[override]
        """As that of _Line."""
        super().close()


class _Sink:
    """Receives the events of one watch."""

    def __init__(self, line: _Line, take: Callable[[Answer], None]) -> None:
        self._line = line
        self.take = take

    @property
    def takes_events(self) -> bool:
        return not self._line.is_closed and self._line.is_connected

    def on_events(self, tag: int, batch: Batch) -> None:
        self.take([OK, WATCH_EVENTS, batch.revision, batch.more, batch.items()])

    def on_progress(self, tag: int, revision: int) -> None:
        self.take([OK, WATCH_EVENTS, revision, False, []])

    def on_canceled(self, tag: int, error: RaftKVError) -> None:
        self.take(failure(error))


class _MemoryWatch(Watch):
    """A watch of a blocking client."""

    def __init__(
        self,
        line: _Line,
        state: WatchState,
        timeout_s: float,
        reconnect_timeout_s: float | None,
        on_closed: Callable[[Any], None],
    ) -> None:
        super().__init__(state, timeout_s, reconnect_timeout_s, on_closed)
        self._line = line
        self._now = lambda: line.cluster.now_s
        self._answers: deque[Answer] = deque()
        self._cancel: Callable[[], None] | None = None
        self._unserved_since_s = NEVER

    def _step(self, timeout_s: float) -> None:
        try:
            if self._answers:
                self._batches.extend(self._state.receive(self._answers.popleft()))
            elif not self._line.is_connected:
                self._unserved_since_s = min(self._unserved_since_s, self._now())
                limit_s = self._reconnect_timeout_s if self._state.began else self._timeout_s
                if self._now() - self._unserved_since_s > limit_s:
                    raise _unserved_error(limit_s)
                self._line.cluster.pass_time()
            elif self._cancel is None:
                self._cancel = self._line.cluster.watch(self._state, _Sink(self._line, self._answers.append))
            else:
                self._unserved_since_s = NEVER
                self._line.cluster.pass_time()
        except RaftKVError as error:
            self._end(error, quietly=False)

    def _release(self) -> None:
        if self._cancel is not None:
            self._cancel()


def _unserved_error(limit_s: float) -> Unreachable:
    return Unreachable(f"no member served the watch within {limit_s:.3g} s: no answer in time")


class _MemoryWatches(Watches):
    """The watches of an asyncio client."""

    def __init__(self, line: _AsyncLine) -> None:
        self._line = line
        self.home = line.home
        self._cancels: dict[Feed, Callable[[], None] | None] = {}  # None: it has not reached the cluster yet
        self._answers: deque[tuple[Feed, Answer]] = deque()
        self._ticking: asyncio.Task[None] | None = None
        self._limits: dict[asyncio.Timeout, float] = {}

    def time_limit(self, seconds: float) -> asyncio.Timeout:
        limit = asyncio.timeout(None)
        self._limits[limit] = self._line.cluster.now_s + seconds
        return limit

    async def _tick(self) -> None:
        """Let time pass while a task waits for a watch."""
        cluster = self._line.cluster
        while self._cancels:
            await self._line.between()
            self._receive()
            for watch in list(self._cancels):
                self._serve(watch)
            if any(not each.state.began or (each.wake is not None and not each.wake.done()) for each in self._cancels):
                await cluster.pass_time_async()
            for limit in [limit for limit, ends_s in self._limits.items() if ends_s <= cluster.now_s]:
                del self._limits[limit]
                with suppress(RuntimeError):  # its event came in time
                    limit.reschedule(0)

    def add(self, watch: Feed) -> None:
        self._cancels[watch] = None
        self._serve(watch)
        if self._ticking is None or self._ticking.done():
            self._ticking = asyncio.get_running_loop().create_task(self._tick())

    def _serve(self, watch: Feed) -> None:
        """Start a watch when its client is connected, and end one whose client was disconnected for too long."""
        cluster = self._line.cluster
        try:
            if self._line.is_connected:
                watch.lost_at = None
                if self._cancels[watch] is None:
                    self._cancels[watch] = cluster.watch(watch.state, _Sink(self._line, partial(self._take, watch)))
            elif watch.lost_at is None:
                watch.lost_at = cluster.now_s
            elif watch.is_lost_too_long(cluster.now_s):
                raise _unserved_error(watch.reconnect_timeout_s)
        except RaftKVError as error:
            watch.fail(error)
        if watch.error is not None:
            self.remove(watch)

    def _take(self, watch: Feed, answer: Answer) -> None:
        self._answers.append((watch, answer))
        if running_loop() is self.home:  # any thread can write, but only this one may wake the consumer
            self._receive()

    def _receive(self) -> None:
        while self._answers:
            watch, answer = self._answers.popleft()
            try:
                watch.receive(answer)
            except RaftKVError as error:
                watch.fail(error)

    def remove(self, watch: Feed) -> None:
        if (cancel := self._cancels.pop(watch, None)) is not None:
            cancel()

    async def close(self) -> None:
        for watch in list(self._cancels):
            self.remove(watch)
            watch.fail(ClientClosed())
        if self._ticking is not None:
            self._ticking.cancel()


class _MemoryEngine(BaseEngine[_Line]):
    """The engine of a blocking client."""

    def close(self, idle_leases: Sequence[int]) -> None:
        self._close_renewer(idle_leases)  # first, because the line revokes leases only while it is open
        super().close(())

    def _new_watch(self, state: WatchState, timeout_s: float, reconnect_timeout_s: float | None) -> Watch:
        return _MemoryWatch(self._dispatcher, state, timeout_s, reconnect_timeout_s, self._forget_watch)

    def _new_renewer(self) -> _Line:
        return self._dispatcher


class _AsyncMemoryEngine(AsyncBaseEngine[_AsyncLine]):
    """The engine of an asyncio client."""

    def __init__(self, factory: "_MemoryFactory", options: Options) -> None:
        super().__init__(parse_endpoints(ENDPOINT), options)
        self._factory = factory

    def _new_dispatcher(self) -> _AsyncLine:
        return _AsyncLine(self._factory, self.options.timeout_s)

    def _new_watches(self, dispatcher: _AsyncLine) -> Watches:
        return _MemoryWatches(dispatcher)

    def _new_renewer(self, dispatcher: _AsyncLine) -> _AsyncLine:
        return dispatcher


class _MemoryFactory:
    """Makes the engines of one client, whatever its endpoints: its own, and that of `kv.start`."""

    def __init__(self, cluster: Cluster, target: Target) -> None:
        self.cluster = cluster
        self.target = target._replace(endpoints=ENDPOINT, tls=None)

    def open_async(self, options: Options) -> _AsyncMemoryEngine:
        engine = _AsyncMemoryEngine(self, options)
        engine.cluster_view.was_reached = True  # it has no address that could be wrong
        return engine

    def open(self, options: Options) -> _MemoryEngine:
        engine = _MemoryEngine(ClusterView(parse_endpoints(ENDPOINT)), options, _Line(self, options.timeout_s))
        engine.cluster_view.was_reached = True
        return engine
