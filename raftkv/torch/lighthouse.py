"""A lighthouse for torchft without a single point of failure: one on each host, which meet in the cluster.

Each serves the replicas on its host, on the loopback interface. It writes down which of them send heartbeats, and which
wait for a quorum. One of the lighthouses is elected to form quorums (client/recipes/rendezvous/torchft_quorum.py). All
of them watch the last quorum, and answer the calls in it. What a lighthouse has written belongs to its lease, so a lost
host is like replicas that have stopped.
"""

import asyncio
import logging
import os
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from socket import gethostname
from typing import Any, Coroutine, Final

from raftkv.client.client import AsyncClient, connect
from raftkv.client.kept_lease import AsyncKeptLease
from raftkv.client.recipes.base.names import process_name
from raftkv.client.recipes.rendezvous.round import REASON, Round, RoundIncarnation
from raftkv.client.recipes.rendezvous.store import OPERATIONS_PER_TXN
from raftkv.client.recipes.rendezvous.torchft_quorum import (
    CALL_BYTES,
    LEAD,
    QUORUM,
    REPLICA,
    SUFFIX,
    Options,
    Quorum,
    Replica,
    job_prefix,
    next_quorum,
    read_fields,
    read_member,
)
from raftkv.client.sansio.txn import Delete, Operation, Put, Value, missing
from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import InvalidRequest, LeaseNotFound, LockLost, MissingExtra, RaftKVError

try:
    from raftkv.torch.lighthouse_calls import HEARTBEAT, ClientConnection, LighthouseCall
    from raftkv.wire.http2.grpc import Failure
except ModuleNotFoundError as error:
    raise MissingExtra(f"a lighthouse needs {error.name}: pip install 'raftkv[torchft]'") from None

HOST: Final = "127.0.0.1"
LEASE_S_MIN: Final = 2.0  # the cluster grants no shorter ones
JOB_TTL_S: Final = 30.0  # then the job's keys are deleted when its last lighthouse has stopped
CHECK_S: Final = 0.1
RETRY_S: Final = 0.5
REPLICA_ID_BYTES_MAX: Final = 1024
_ABORTED: Final = 10

logger = logging.getLogger(__name__)


class Lighthouse:
    """A lighthouse for the replicas on this host: `with Lighthouse("a:2379,b:2379", "job-7", 2) as lighthouse:`.

    Start one on each host with the same `job`, and pass `address()` to torchft as TORCHFT_LIGHTHOUSE. The options are
    those of torchft's LighthouseServer, and have to be the same on all hosts. Further arguments are those of
    `raftkv.Client`. Raises InvalidRequest if the hosts of the job have other options.
    """

    def __init__(
        self,
        endpoints: str,
        job: str,
        min_replicas: int,
        *,
        join_timeout_ms: int = 60_000,
        quorum_tick_ms: int = 100,
        heartbeat_timeout_ms: int = 5_000,
        port: int = 0,
        **client: Any,
    ) -> None:
        """`port` 0: a free one."""
        self.lost = threading.Event()
        """Set when it has stopped by itself: the job was closed, or its hosts have other options. `error` says why."""
        self.error: Exception | None = None
        self._options = Options(min_replicas, join_timeout_ms, quorum_tick_ms, heartbeat_timeout_ms)
        for name, value in self._options._asdict().items():
            if type(value) is not int or not 0 < value < 1 << 31:
                raise InvalidRequest(f"{name} must be a whole number above 0, not {value!r}")
        self._job = job
        self._prefix = job_prefix(job)
        self._port = port
        self._replicas: dict[str, _LocalReplica] = {}
        self._clients: set[ClientConnection] = set()
        self._unwritten: set[str] = set()
        """The replicas whose keys are not up to date."""
        self._has_unwritten = asyncio.Event()
        self._started: Future[int] = Future()
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self._run(endpoints, client))
        self._thread = threading.Thread(target=self._run_loop, name="raftkv-lighthouse", daemon=True)
        self._thread.start()
        try:
            self._port = self._started.result()
        except BaseException:
            self.shutdown()
            raise

    def address(self) -> str:
        """The value for TORCHFT_LIGHTHOUSE."""
        return f"http://{HOST}:{self._port}"

    def shutdown(self) -> None:
        """Stop. The replicas on this host count as lost."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()

    def __enter__(self) -> "Lighthouse":
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.shutdown()

    # All else runs in the thread.

    def _run_loop(self) -> None:
        with suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)
        self._loop.close()

    async def _run(self, endpoints: str, client: dict[str, Any]) -> None:
        """Serve until the task is cancelled, or until this host cannot take part in the job any more."""
        try:
            server = await self._loop.create_server(lambda: ClientConnection(self), HOST, self._port)
            self._port = server.sockets[0].getsockname()[1]
            try:
                async with connect(endpoints, **client) as kv:
                    await _until_one_ends(self._serve(kv), self._find_silent())
            finally:
                server.close()
                for connection in tuple(self._clients):
                    connection.close()
        except Exception as error:
            self.error = error
            if not self._started.done():
                self._started.set_exception(error)
        finally:
            self.lost.set()

    async def _serve(self, kv: AsyncClient) -> None:
        """Take part in the job, again after each outage."""
        new_round = partial(Round, kv, self._job + SUFFIX, 0, JOB_TTL_S)
        round_, lease_id, reported = new_round(), 0, ""
        while True:
            try:
                if lease_id:
                    if (ended := await round_.ended()).details:
                        raise ended  # somebody has closed the job
                    await round_.leave()
                    with suppress(LeaseNotFound):  # its place in the election would stay until it expires
                        await kv.lease_revoke(lease_id)
                    round_ = new_round()
                current = await round_.incarnation()
                await self._revoke_ended(kv)
                async with kv.lease(max(LEASE_S_MIN, self._options.heartbeat_timeout_ms / 1000)) as lease:
                    lease_id = lease.id
                    await self._agree(kv, current)
                    if not self._started.done():
                        self._started.set_result(self._port)
                    await _until_one_ends(
                        self._follow(kv, round_),
                        self._publish(kv, lease),
                        self._lead(kv, lease, current),
                        _lost(lease),
                    )
            except RaftKVError as error:
                if isinstance(error, InvalidRequest) or error.details.get(REASON) or not self._started.done():
                    raise
                if error.message != reported:
                    reported = error.message
                    logger.warning("job %r: this lighthouse joins again: %s", self._job, reported)
                await asyncio.sleep(RETRY_S)

    async def _revoke_ended(self, kv: AsyncClient) -> None:
        """End the leases of lighthouses that were killed on this host, so that nobody waits for their replicas."""
        for entry in await kv.lock(self._prefix + LEAD).queue():
            process, _, place = entry.owner.decode(errors="replace").partition(" ")
            if place and place == _place() and not _is_running(int(process.rpartition(":")[2])):
                with suppress(LeaseNotFound):
                    await kv.lease_revoke(entry.lease)

    async def _agree(self, kv: AsyncClient, current: RoundIncarnation) -> None:
        """Store the options of the job, or compare them with the stored ones. Raises InvalidRequest."""
        key = self._prefix + QUORUM
        first = Quorum(current.token, 0, {}, {})  # a revision: larger than all numbers under an earlier token
        put = Put(key, first.changes(self._options, {})[QUORUM], lease=current.lease.id)
        if (await current.kv.txn().if_(missing(key)).then(put).commit()).succeeded:
            return
        values, _ = await self._read_quorum(kv)
        options, last = Quorum.read(values)
        if options == self._options:
            return
        if (await kv.range(prefix=self._prefix + LEAD, count_only=True)).count:
            raise self._other_options(options)
        # All hosts have stopped. The job starts again, with other options.
        put = Put(key, last.changes(self._options, values)[QUORUM], lease=current.lease.id)
        await current.kv.txn().if_(Value(key) == values[QUORUM]).then(put).commit()

    async def _read_quorum(self, kv: AsyncClient) -> tuple[dict[bytes, bytes], Revision]:
        """The keys of the last quorum, and the revision of the read."""
        found = await kv.range(prefix=self._prefix + QUORUM)
        return {pair.key.removeprefix(self._prefix): pair.value for pair in found.kvs}, found.revision

    def _other_options(self, others: Options) -> InvalidRequest:
        values = zip(Options._fields, self._options, others, strict=True)
        different = ", ".join(f"{name} {mine} here, {other} there" for name, mine, other in values if mine != other)
        return InvalidRequest(f"job {self._job!r} has other options on other hosts: {different}")

    async def _follow(self, kv: AsyncClient, round_: Round) -> None:
        """Answer the calls in each new quorum."""
        values, revision = await self._read_quorum(kv)
        self._on_quorum(values)
        async with kv.watch(prefix=self._prefix + QUORUM, start_revision=revision + 1) as watch:
            async for batch in watch.batches():
                for event in batch.events:
                    if event.type == "delete":
                        raise await round_.ended()
                    values[event.key.removeprefix(self._prefix)] = event.value
                self._on_quorum(values)

    def _on_quorum(self, values: dict[bytes, bytes]) -> None:
        options, quorum = Quorum.read(values)
        if options != self._options:
            raise self._other_options(options)
        message = b""
        for name, replica in self._replicas.items():
            if replica.waiting is not None and quorum.calls.get(name) == replica.call:
                message = message or quorum.message()
                replica.waiting.answer(message)
                replica.waiting = None

    async def _publish(self, kv: AsyncClient, lease: AsyncKeptLease) -> None:
        """Write down which replicas send heartbeats, and which wait for a quorum."""
        self._unwritten |= self._replicas.keys()
        while True:
            while names := list(self._unwritten)[:OPERATIONS_PER_TXN]:
                self._unwritten.difference_update(names)
                await kv.txn().then(*(self._write_of(name, lease) for name in names)).commit()
            self._has_unwritten.clear()
            await self._has_unwritten.wait()

    def _write_of(self, name: str, lease: AsyncKeptLease) -> Operation:
        replica, key = self._replicas.get(name), self._prefix + REPLICA + name.encode()
        if replica is None or replica.is_silent:
            return Delete(key)
        return Put(key, b"" if replica.waiting is None else replica.call, lease=lease.id)

    async def _lead(self, kv: AsyncClient, lease: AsyncKeptLease, current: RoundIncarnation) -> None:
        """Wait to be elected, then form quorums."""
        election = kv.election(self._prefix + LEAD, lease=lease)
        await election.campaign(f"{process_name()} {_place()}")
        values, _ = await self._read_quorum(kv)  # nobody else writes it now
        _, last = Quorum.read(values)
        start = self._prefix + REPLICA
        found = await kv.range(prefix=start)
        replicas = {pair.key[len(start) :].decode(): Replica(pair.value, _now_ms()) for pair in found.kvs}
        changed = asyncio.Event()

        async def read_changes() -> None:
            async with kv.watch(prefix=start, start_revision=found.revision + 1) as watch:
                async for event in watch:
                    name = event.key[len(start) :].decode()
                    if event.type == "delete":
                        replicas.pop(name, None)
                    else:
                        replicas[name] = Replica(event.value, _now_ms())
                    changed.set()

        async def form_quorums() -> None:
            nonlocal last
            while True:
                changed.clear()
                following = next_quorum(replicas, last, self._options, _now_ms(), round(time.time() * 1000))
                if isinstance(following, Quorum):
                    changes = following.changes(self._options, values)
                    puts = (Put(self._prefix + key, value, lease=current.lease.id) for key, value in changes.items())
                    await election.guard(current.kv).txn().then(*puts).commit()
                    last = following
                    values.update(changes)
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._options.quorum_tick_ms / 1000):
                        await changed.wait()

        await _until_one_ends(read_changes(), form_quorums())

    # The replicas on this host.

    def on_connect(self, client: ClientConnection) -> None:
        """So that it is closed at the end."""
        self._clients.add(client)

    def on_disconnect(self, client: ClientConnection) -> None:
        """The processes of its replicas have ended."""
        self._clients.discard(client)
        for name in [name for name, replica in self._replicas.items() if replica.client is client]:
            del self._replicas[name]
            self._write(name)

    def on_call(self, call: LighthouseCall) -> None:
        """A heartbeat, or a replica that waits for the next quorum. Raises InvalidRequest."""
        message = read_fields(call.request).get(1, b"")
        if not isinstance(message, bytes):
            raise InvalidRequest("the request has no replica")
        if call.path == HEARTBEAT:
            self._on_heartbeat(call.client, message.decode(errors="replace"))
            call.answer()
            return
        name = read_member(message).replica_id
        replica = self._on_heartbeat(call.client, name)
        if replica.waiting is not None:
            replica.waiting.fail(Failure(_ABORTED, "a later call of this replica has taken its place"))
        replica.call, replica.waiting = os.urandom(CALL_BYTES) + message, call
        self._write(name)

    def on_cancel(self, call: LighthouseCall) -> None:
        """The replica does not wait any more."""
        for name, replica in self._replicas.items():
            if replica.waiting is call:
                replica.waiting = None
                self._write(name)

    def _on_heartbeat(self, client: ClientConnection, name: str) -> "_LocalReplica":
        if not 0 < len(name.encode()) <= REPLICA_ID_BYTES_MAX:
            raise InvalidRequest(f"a replica id must have 1 to {REPLICA_ID_BYTES_MAX} bytes")
        replica = self._replicas.get(name)
        if replica is None:
            replica = self._replicas[name] = _LocalReplica()
            self._write(name)
        elif replica.is_silent:
            replica.is_silent = False
            # A quorum that was formed before the silence must not answer this call any more: others have gone on.
            replica.call = os.urandom(CALL_BYTES) + replica.call[CALL_BYTES:]
            self._write(name)
        replica.client, replica.heard_s = client, time.monotonic()
        return replica

    async def _find_silent(self) -> None:
        """Find replicas that hang or are stopped. One that has ended has closed its connection."""
        timeout_s, checked_s = self._options.heartbeat_timeout_ms / 1000, time.monotonic()
        while True:
            await asyncio.sleep(CHECK_S)
            now_s = time.monotonic()
            was_stopped, checked_s = now_s - checked_s > CHECK_S + timeout_s / 2, now_s
            for name, replica in self._replicas.items():
                if was_stopped:  # this process, so it has to listen first
                    replica.heard_s = now_s
                elif now_s - replica.heard_s > timeout_s and not replica.is_silent:
                    replica.is_silent = True
                    self._write(name)

    def _write(self, name: str) -> None:
        self._unwritten.add(name)
        self._has_unwritten.set()


class _LocalReplica:
    """A replica on this host."""

    def __init__(self) -> None:
        self.client: ClientConnection | None = None
        self.heard_s = 0.0
        self.is_silent = False
        self.call = b""
        """Its last call, as in its key."""
        self.waiting: LighthouseCall | None = None
        """That call, until it is answered."""


async def _until_one_ends(*parts: Coroutine[Any, Any, None]) -> None:
    """Run all of them until the first one ends, and raise its error."""
    tasks = [asyncio.ensure_future(part) for part in parts]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _lost(lease: AsyncKeptLease) -> None:
    await lease.lost.wait()
    raise LockLost("the cluster did not answer in time")


def _place() -> str:
    """Where a process id means one process: this machine since it was started, and this container. Empty if unknown."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{gethostname()} {boot_id} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        pass  # it belongs to another user
    return True


def _now_ms() -> Milliseconds:
    return round(time.monotonic() * 1000)


__all__ = ["Lighthouse"]
