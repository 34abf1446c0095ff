"""The cluster in memory, and the engines that connect clients to it."""

import asyncio
import threading
import time as machine
from collections import deque
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from time import sleep, time
from types import BuiltinFunctionType
from typing import Any, AsyncIterator, Callable, Final, Iterator, Sequence

import raftkv
from raftkv.api.client import AsyncClient
from raftkv.api.threads_client import Client
from raftkv.client import engine_choice
from raftkv.client.aio.engine import AsyncBaseEngine
from raftkv.client.aio.home_loop import running_loop
from raftkv.client.aio.watch import Feed, Watches
from raftkv.client.options import Options, Target
from raftkv.client.process import clock, pickling
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio.denial import with_subject
from raftkv.client.sansio.endpoints import ClusterView, parse_endpoints
from raftkv.client.sansio.lease_schedule import Renewal
from raftkv.client.sansio.watch_state import WatchState
from raftkv.client.threads.engine import BaseEngine
from raftkv.client.threads.watch import Watch
from raftkv.common.limits import MIB, Limits
from raftkv.errors import ClientClosed, DeadlineExceeded, RaftKVError, Unreachable, Unsupported
from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.server.store.watch.watcher import Batch
from raftkv.testing import earlier_clients, refusals
from raftkv.testing.pace import Pace, monotonic
from raftkv.testing.upkeep import MemoryUpkeep
from raftkv.wire import builders
from raftkv.wire.commands import (
    CLIENT_WRITES,
    LEASE_GRANT,
    LEASE_TTL,
    LEASED_TXN,
    OK,
    READS,
    WITH_KEYS,
    Answer,
    Command,
    encode_batch,
    error_of,
    failure,
    unwrap,
)
from raftkv.wire.key_leases import is_key_lease
from raftkv.wire.layouts import KeepAliveCommand, LeaseGrantAnswer, LeaseTtlCommand, NumberAnswer, view
from raftkv.wire.leased_txn import joined_answer, put_of, split
from raftkv.wire.protocol import KEEP_ALIVE, MEMBERS, PING, STATUS, WAIT, WATCH_CREATE, WATCH_EVENTS
from raftkv.wire.validate import validate

STEP_S: Final = 0.001
"""The virtual time that one request takes."""
POLL_S: Final = 0.001
"""How often a waiting thread checks its condition, in real time."""
ROUND_STEPS: Final = 100
"""Tasks advance time by this many steps before they check again that the whole program is waiting."""
CATCH_UP_S_MAX: Final = 2.0
"""The most real time for which `advance` waits for the threads that read watches."""
PASS_ON_S_MAX: Final = 0.05
"""The same for all other threads, to which those may have passed an event. Some of them never wait."""
NEVER: Final = float("inf")
ENDPOINT: Final = "memory"
MEMBER: Final = {"id": 1, "name": "n1", "address": "127.0.0.1:2379", "peer_address": "127.0.0.1:2380"}


class Cluster:
    """A cluster in memory, with virtual time. The fixture `raftkv_cluster` creates one for each test.

    Args:
        limits: The limits of the store. None means a member's defaults, with a store of 64 MiB.
        upkeep: Whether the cluster does the leader's upkeep of jobs. If False, only workers finish the attempts of
            jobs and queue the jobs that are due, as on etcd.
        paced: Whether time passes fast only while the whole program waits. If False, it does so whenever a client
            waits, whatever the rest of the program does.

    Attributes:
        now_s: The virtual seconds since the cluster was created.
    """

    def __init__(self, limits: Limits | None = None, *, upkeep: bool = True, paced: bool = True) -> None:
        self._limits = limits or Limits(map_bytes=64 * MIB)
        self._hub = WatchHub(self._limits)
        self.store = Store.open(MemoryKeyspace(), self._limits)
        self.store.attach_watch_hub(self._hub)
        self.lock = SignalSafeLock()
        self.now_s = 0.0
        """The virtual seconds since the cluster was created."""
        self.started_at = time()
        self.on_write: Callable[[], None] = lambda: None
        """Called after each write."""
        self.is_connected = True
        # Since when each client is disconnected. Each client has a factory of its own, and None stands for all.
        self._disconnected_at_s: dict[engine_choice.Factory | None, float] = {}
        self.watch_readers: dict[object, threading.Thread] = {}
        """The thread that has last read each open watch of a blocking client."""
        self._lines: dict[_Line, None] = {}
        self._deadlines: dict[int, float] = {}  # when each lease expires, by its id
        self._next_event_s = NEVER  # nothing is due before this time
        self._upkeep = MemoryUpkeep(self._execute) if upkeep else None
        self._pace = Pace(follows_program=paced)
        self._fast_steps: dict[object, int] = {}  # the steps left in this round, by event loop
        self._slow_until: dict[object, float] = {}  # until when each event loop follows real time
        self._moved: list[Any] = []  # clients that were created before the test
        self._earlier_threads: set[threading.Thread] | None = None  # None until `take_over`
        self._is_closed = False

    def connect(self, **options: Any) -> AsyncClient:
        """Create an asyncio client of this cluster.

        Args:
            **options: The options of `raftkv.connect`. `endpoints` and `tls` are ignored.

        Returns:
            A new client.
        """
        # The client first gets a native engine, which opens nothing before a call.
        options.update(endpoints=ENDPOINT, tls=None)
        kv = AsyncClient(**options)
        kv._open_engine(_MemoryFactory(self, Target(ENDPOINT, None, None, "", None)), kv._options)
        return kv

    def advance(self, seconds: float) -> None:
        """Advance virtual time at once.

        Everything that is due meanwhile happens in order. Connected clients keep their leases alive, and other leases
        expire. When this returns, mappings of `follow` and threads that read watches have caught up. Tasks of asyncio
        go on only when the test awaits something.

        Args:
            seconds: How far to advance the time.
        """
        self._advance(seconds)
        self._let_readers_catch_up()

    def _let_readers_catch_up(self) -> None:
        """Wait until the threads that read watches have handled their events."""
        # The thread of a new `follow` may not have opened its watch yet.
        following = [each for each in threading.enumerate() if each.name == "raftkv-follow"]
        with self.lock:
            readers = {*self.watch_readers.copy().values(), *following} - {threading.current_thread()}
            if not readers:
                return
            self._pace.on_change()
        began_at = monotonic()
        while readers and monotonic() - began_at < CATCH_UP_S_MAX:
            sleep(POLL_S)
            with self.lock:
                readers = {each for each in readers if not self._pace.is_waiting(each)}
        began_at = monotonic()
        while monotonic() - began_at < PASS_ON_S_MAX:
            with self.lock:
                if self._pace.others_wait():
                    return
            sleep(POLL_S)

    def _advance(self, seconds: float) -> None:
        with self.lock:
            began_s, ends_s = self.now_s, self.now_s + seconds
            while self._next_event_s <= ends_s:
                self.now_s = max(self.now_s, self._next_event_s)
                self._run_due()
            self.now_s = ends_s
            if ends_s // 1 != began_s // 1:
                self._hub.tick(round(1000 * ends_s))  # for watches with `progress`

    def disconnect(self, kv: Client | AsyncClient | None = None) -> None:
        """Cut a client off from the cluster, until `reconnect`.

        Its calls get no answer, its watches get no events, and its leases expire after their TTL. To other clients it
        looks as if its process had failed.

        Args:
            kv: The client to disconnect. None disconnects all clients.
        """
        self._set_connected(kv, False)

    def reconnect(self, kv: Client | AsyncClient | None = None) -> None:
        """Undo a `disconnect` with the same argument.

        Args:
            kv: The client to reconnect. None undoes `disconnect()`, but clients that were disconnected
                individually stay disconnected.
        """
        self._set_connected(kv, True)

    def _set_connected(self, kv: Client | AsyncClient | None, is_connected: bool) -> None:
        with self.lock:
            who = None if kv is None else kv._engine_factory
            if is_connected:
                self._disconnected_at_s.pop(who, None)
            else:
                self._disconnected_at_s.setdefault(who, self.now_s)
            if kv is None:
                self.is_connected = is_connected
            self.expect(self.now_s)  # revoke the leases that were dropped while disconnected
            self._pace.on_change()
            self._deliver()

    def take_over(self, patch: Callable[[object, str, object], None]) -> None:
        """Make all existing and future clients of this process use this cluster. `patch` is `monkeypatch.setattr`."""
        self.set_clocks(patch)
        patch(engine_choice, "choose_engine", partial(_MemoryFactory, self))
        patch(pickling, "_make", refusals.remake)  # pickles then name `remake` as their constructor
        self._earlier_threads = set(threading.enumerate())
        factories: dict[object, _MemoryFactory] = {}  # a client shares its factory with the client of `kv.start`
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
        """Make all verbs, leases and recipes of this process use the cluster's virtual time."""
        patch(clock, "source", _VirtualClock(self))

    def close(self) -> None:
        """Fail the calls that are still waiting, for example in other threads.

        Leases that clients still hold are lost.
        """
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
        """Revoke a lease without notifying its client. Returns the number of keys that were deleted."""
        self._deadlines.pop(lease_id, None)
        if lease_id not in self.store.leases:
            return 0
        return int(view(NumberAnswer, self._apply(builders.lease_revoke(lease_id))).number)

    # Methods for the engines.

    def add(self, line: "_Line") -> None:
        """Register a client that was opened."""
        self._lines[line] = None
        line.is_closed = self._is_closed

    def remove(self, line: "_Line") -> None:
        """Unregister a client that was closed."""
        self._lines.pop(line, None)

    def expect(self, at_s: float) -> None:
        """Note that something is due at this virtual time, so that `advance` stops there."""
        self._next_event_s = min(self._next_event_s, at_s)

    def answer(self, command: Command) -> Answer:
        """Execute a command that does not wait, and return its answer. That takes STEP_S of virtual time."""
        with self.lock:
            self._advance(STEP_S)
            return self._execute(command)

    def pass_time(self) -> None:
        """Let a little time pass. A waiting thread calls this between two checks of its condition."""
        with self.lock:
            self._advance(self._pace.begin_pause())
        began_at = monotonic()
        try:
            sleep(POLL_S)
        finally:
            with self.lock:
                self._advance(self._pace.end_pause(began_at))
                self._pace.on_resumed()

    async def pass_time_async(self) -> None:
        """Let a little time pass for a waiting task. While time passes fast, this does not suspend the task."""
        loop, began_at = asyncio.get_running_loop(), monotonic()
        with self.lock:
            if not self._fast_steps.get(loop) and began_at >= self._slow_until.get(loop, 0.0):
                if self._pace.may_loop_hurry():
                    self._fast_steps[loop] = ROUND_STEPS
                else:
                    self._slow_until[loop] = began_at + POLL_S  # the loop's other tasks need not check again
            if self._fast_steps.get(loop):
                self._fast_steps[loop] -= 1
                self._advance(STEP_S)
                return
        if not isinstance(machine.monotonic, BuiltinFunctionType):  # freezegun has stopped the loop's timers
            sleep(POLL_S)  # noqa: ASYNC251 (the other tasks run in the next line)
            await asyncio.sleep(0)
        else:
            paused = asyncio.Event()  # asyncio.sleep would count as a sleep of the program
            loop.call_later(POLL_S, paused.set)
            await paused.wait()
        with self.lock:
            self._advance(self._pace.elapsed_s(began_at))

    def wait(self, command: Command, take: Callable[[Answer], None]) -> Callable[[], None]:
        """Start a WAIT, whose answer is passed to `take`. Returns a function that cancels it. Raises RaftKVError."""
        with self.lock:
            wait = self._hub.waits.add(command, take, 0)
            self._deliver()  # A large answer is left to the next step.

        def end() -> None:
            with self.lock:
                if wait is not None:
                    self._hub.waits.remove(wait)

        return end

    def watch(self, state: WatchState, sink: "_Sink") -> Callable[[], None]:
        """Start a watch. Returns a function that cancels it."""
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
            return [OK, self.store.revision, [self._renew(lease_id) for lease_id in KeepAliveCommand(*command).leases]]
        if operation == LEASE_TTL:
            return self._time_to_live(command)
        if operation == PING:
            return [OK]
        if operation == MEMBERS:
            return [OK, [{**MEMBER, "version": raftkv.__version__}]]
        if operation == STATUS:
            status = {**MEMBER, "role": "leader", "term": 1, "leader": "n1", "revision": self.store.revision}
            status["cluster_id"] = "1"
            return [OK, {**status, "exposures": [], "exposures_with_users": []}]  # It has no ports.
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
        if command[0] == LEASED_TXN:
            return self._apply_leased(command, session, register, ack_below)
        at_ms = round(1000 * (self.started_at + self.now_s))
        data = encode_batch(at_ms, [[session, register, ack_below, None, 0, [command]]])
        ((answer,),) = self.store.apply(Entry(self.store.applied_index + 1, 1, ENTRY_COMMANDS, data))
        if answer[0] == OK and unwrap(command)[0] == LEASE_GRANT:
            self._renew(view(LeaseGrantAnswer, answer).lease)
        if (pool_deadline_ms := self.store.pool_deadline_ms) is not None:
            self.expect(pool_deadline_ms / 1000 - self.started_at)
        if self._upkeep is not None and self.store.leases.lost_keys:
            self.expect(self.now_s)
        self._pace.on_change()
        self._deliver()
        self.on_write()
        for lease_id, _ in self.store.leases.take_granted_or_ended():
            lease = self.store.leases.get(lease_id)
            if lease is not None and lease.has_lost_key:
                self.end_lease(lease_id)
        return answer

    def _apply_leased(self, command: Command, session: bytes | None, register: bool, ack_below: int) -> Answer:
        put = put_of(command)
        grant, write = split(command, put.lease)
        granted = self._apply(grant)
        written = self._apply(write, session, register, ack_below)
        lease = self.store.leases.get(put.lease)
        if lease is not None and not lease.keys and is_key_lease(put.lease, put.key):
            self.end_lease(put.lease)
        return joined_answer(command, granted, written, self.store.cluster.settings.lease_ttl_ms_min)

    def _deliver(self) -> None:
        while self._hub.has_backlog:
            self._hub.waits.step()
            self._hub.step()

    # Leases and other timed events.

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
            self._apply(builders.pool_tick())
        elif pool_deadline_ms is not None:
            self.expect(pool_deadline_ms / 1000 - self.started_at)
        if self._upkeep is not None:
            lost_keys = list(self.store.leases.lost_keys)
            self.store.leases.lost_keys.clear()
            self.expect(self._upkeep.look_at(lost_keys, self.now_s))

    def _renew(self, lease_id: int) -> int:
        """Renew a lease. Returns its TTL in milliseconds, or 0 if there is no such lease."""
        lease = self.store.leases.get(lease_id)
        if lease is None:
            return 0
        self._deadlines[lease_id] = self.now_s + lease.ttl_ms / 1000
        self.expect(self._deadlines[lease_id])
        return lease.ttl_ms

    def _time_to_live(self, command: Command) -> Answer:
        asked = LeaseTtlCommand(*command)
        lease = self.store.leases.get(asked.lease)
        if lease is None:
            return [OK, self.store.revision, -1, 0, []]  # LeaseTtlAnswer
        remaining_ms = round(1000 * (self._deadlines[asked.lease] - self.now_s))
        keys = list(lease.keys) if asked.flags & WITH_KEYS else []
        return [OK, self.store.revision, remaining_ms, lease.ttl_ms, keys]  # LeaseTtlAnswer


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
    """The connection of one engine to the cluster. It is both the engine's dispatcher and its lease renewer."""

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
        self._granting: set[int] = set()
        self._dropped: deque[int] = deque()
        self._abandoned: list[int] = []
        cluster.add(self)

    @property
    def is_connected(self) -> bool:
        """Whether calls are answered. Raises ClientClosed."""
        self.check_open()
        return self.cluster.is_connected and self._factory not in self.cluster._disconnected_at_s

    @property
    def disconnected_at_s(self) -> float:
        """Since when a disconnected client is so."""
        times_s = self.cluster._disconnected_at_s
        return min(times_s.get(None, NEVER), times_s.get(self._factory, NEVER), self.cluster.now_s)

    def call(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """Run one call to completion. Raises RaftKVError."""
        for answer in self.answers(command, timeout_s):
            if answer is not None:
                return answer
            self.cluster.pass_time()
        raise AssertionError("the last one is an answer")

    def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:
        """The same as `call`, because there is only one member."""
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
            raise with_subject(error_of(found[0]), command, None)
        yield found[0]

    def check_open(self) -> None:
        """Raises ClientClosed."""
        if self.is_closed:
            raise ClientClosed()

    def close(self) -> None:
        """Close the client, and revoke its unshared leases if it is connected."""
        with self.lock:
            if self.is_closed:
                return
            is_connected, self.is_closed = self.is_connected, True
            if is_connected:
                for lease_id in [*self.unshared_ids(), *self._dropped, *self._granting.copy(), *self._abandoned]:
                    self.cluster.end_lease(lease_id)
            self.end()

    def end(self) -> None:
        """Refuse all further calls, and report the leases as lost."""
        self.is_closed = True
        self.cluster.remove(self)
        for renewal in list(self._renewals):
            with suppress(RuntimeError):  # a task may still wait for the loss in an event loop that is closed
                renewal.lose()
        self._renewals.clear()

    # Leases.

    @contextmanager
    def granting(self, lease_id: int) -> Iterator[None]:
        """Have `close` revoke this lease, whose grant is in flight during the block."""
        self._granting.add(lease_id)
        try:
            yield
        finally:
            self._granting.discard(lease_id)

    def add(self, renewal: Renewal) -> None:
        """Keep a lease alive from now on. Raises ClientClosed."""
        with self.lock:
            self.check_open()
            self._renewals[renewal] = None
            self.newest_lease = renewal
            self.cluster.expect(renewal.next_at)

    def keep_while_blocked(self, renewal: Renewal) -> None:
        """Do nothing: a cluster in memory is blocked together with its program."""

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease."""
        self._renewals.pop(renewal, None)

    def drop(self, lease_id: int) -> None:
        """Revoke a lease the next time that the clock advances while the client is connected.

        The garbage collector may call this at any point.
        """
        self._dropped.append(lease_id)
        self.cluster.expect(self.cluster.now_s)

    def revoke_at_close(self, lease_id: int) -> None:
        """Have `close` revoke this lease, which is no longer renewed."""
        self._abandoned.append(lease_id)

    def unshared_ids(self) -> list[int]:
        """The ids of the leases that are not shared."""
        return [renewal.lease_id for renewal in self._renewals if not renewal.shared and not renewal.released]

    def renew_due(self) -> None:
        """Renew the leases that are due. If that is not possible, report them as at risk or lost."""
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
    """The connection of an asyncio engine to the cluster."""

    def __init__(self, factory: "_MemoryFactory", timeout_s: float) -> None:
        super().__init__(factory, timeout_s)
        self.home: object = asyncio.get_running_loop()

    async def between(self) -> None:
        """Let other tasks run. Called before each request, and between two steps of time."""
        await asyncio.sleep(0)

    async def submit(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        """The asyncio version of `call`."""
        await self.between()
        for answer in self.answers(command, timeout_s):
            if answer is not None:
                return answer
            await self.between()
            await self.cluster.pass_time_async()
        raise AssertionError("the last one is an answer")

    async def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:  # type: ignore[override]
        """The same as `submit`, because there is only one member."""
        return await self.submit(command, kind, timeout_s)

    async def close(self) -> None:  # type: ignore[override]
        """The asyncio version of `close`."""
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
        self.take([OK, WATCH_EVENTS, batch.revision, batch.more, batch.items()])  # WatchEvents

    def on_progress(self, tag: int, revision: int) -> None:
        self.take([OK, WATCH_EVENTS, revision, False, []])  # WatchEvents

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
        self._made_at_s = line.cluster.now_s
        self._name = object()  # the cluster must not keep a dropped watch alive

    def _step(self, timeout_s: float) -> None:
        self._line.cluster.watch_readers[self._name] = threading.current_thread()
        try:
            if self._answers:
                self._batches.extend(self._state.receive(self._answers.popleft()))
            elif not self._line.is_connected:
                limit_s = self._reconnect_timeout_s if self._state.began else self._timeout_s
                if self._now() - max(self._made_at_s, self._line.disconnected_at_s) > limit_s:
                    raise _unserved_error(limit_s)
                self._line.cluster.pass_time()
            elif self._cancel is None:
                self._cancel = self._line.cluster.watch(self._state, _Sink(self._line, self._answers.append))
            else:
                self._line.cluster.pass_time()
        except RaftKVError as error:
            self._end(error, quietly=False)

    def _release(self) -> None:
        self._line.cluster.watch_readers.pop(self._name, None)
        if self._cancel is not None:
            self._cancel()


def _unserved_error(limit_s: float) -> Unreachable:
    return Unreachable(f"no member served the watch within {limit_s:.3g} s: no answer in time")


class _MemoryWatches(Watches):
    """The watches of an asyncio client."""

    def __init__(self, line: _AsyncLine) -> None:
        self._line = line
        self.home = line.home
        # The function that cancels each watch, or None if the watch has not reached the cluster yet.
        self._cancels: dict[Feed, Callable[[], None] | None] = {}
        self._answers: deque[tuple[Feed, Answer]] = deque()
        self._ticking: asyncio.Task[None] | None = None
        self._limits: dict[asyncio.Timeout, float] = {}

    def time_limit(self, seconds: float) -> asyncio.Timeout:
        limit = asyncio.timeout(None)
        self._limits[limit] = self._line.cluster.now_s + seconds
        return limit

    @asynccontextmanager
    async def start_limit(self, watch: Feed, seconds: float) -> AsyncIterator[None]:
        async with self.time_limit(seconds):  # Starting other watches takes no virtual time.
            yield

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
                with suppress(RuntimeError):  # the consumer has already left the timeout's block
                    limit.reschedule(0)

    def add(self, watch: Feed) -> None:
        self._cancels[watch] = None
        self._serve(watch)
        if self._ticking is None or self._ticking.done():
            self._ticking = asyncio.get_running_loop().create_task(self._tick())

    def _serve(self, watch: Feed) -> None:
        """Start a watch when its client is connected, and fail one whose client was disconnected for too long."""
        cluster = self._line.cluster
        try:
            if self._line.is_connected:
                watch.lost_at = None
                if self._cancels[watch] is None:
                    self._cancels[watch] = cluster.watch(watch.state, _Sink(self._line, partial(self._take, watch)))
            elif watch.lost_at is None:
                watch.lost_at = self._line.disconnected_at_s
            elif watch.is_lost_too_long(cluster.now_s):
                raise _unserved_error(watch.reconnect_timeout_s)
        except RaftKVError as error:
            watch.fail(error)
        if watch.error is not None:
            self.remove(watch)

    def _take(self, watch: Feed, answer: Answer) -> None:
        self._answers.append((watch, answer))
        if running_loop() is self.home:  # any thread can write a key, but only the loop's thread may wake the consumer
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
    """Creates the engines of one client, whatever its endpoints: the main engine, and the engine of `kv.start`."""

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
