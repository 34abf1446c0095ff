"""The noisy program of overload.py.

Small requests reach etcd by etcd_h2.py, because grpcio cannot saturate it. On both products, watchers read their
sockets without decoding.
"""

import asyncio
import gc
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import cycle
from time import monotonic, process_time

import msgpack

import raftkv
from drivers.etcd_h2 import EtcdH2Error, TimedConnection, stream_opening
from drivers.etcd_messages import PUT_PATH, RANGE_PATH, put_request
from drivers.steps import connect, is_etcd, serve
from raftkv.wire import builders, protocol
from raftkv.wire.etcd import rpc_pb2

KEYS = 50_000
VALUE = b"v" * 128
COUNTED = b"counted/"  # Each put and transaction raises the version of exactly one key with this prefix.
TRANSACTION_KEYS = [COUNTED, *(b"other/%d" % number for number in range(49))]
PATIENT_S = 30.0
DEFAULT_TIMEOUT_S = 5.0
STEADY_SHARE = 0.4  # Goodput is that of this last part of a flood, when the queues have filled.
STARTS_PER_TURN_MAX = 500  # A generator that is behind its schedule must still read answers.

Call = Callable[[float], Awaitable[object]]
"""Makes one request with a timeout in seconds."""


async def outcome_of(call: Awaitable[object]) -> str:
    try:
        await call
    except (raftkv.RaftKVError, EtcdH2Error) as error:
        return "unknown" if error.may_have_happened else "not done"
    return "ok"


async def closed_loop(call: Call, in_flight: int, seconds: float) -> tuple[float, int]:
    """The successes per second, and the number of failures."""
    began, outcomes = monotonic(), Counter[str]()

    async def repeat() -> None:
        while monotonic() < began + seconds:
            outcome = await outcome_of(call(PATIENT_S))
            outcomes[outcome] += 1

    await asyncio.gather(*(repeat() for _ in range(in_flight)))
    return outcomes["ok"] / (monotonic() - began), outcomes.total() - outcomes["ok"]


def _raftkv_call(endpoints: str, work: str) -> Call:
    kv, keys = connect(endpoints), cycle(range(1000))
    if work == "puts":
        return lambda timeout_s: kv.put(b"%b%d" % (COUNTED, next(keys)), VALUE, timeout=timeout_s)
    if work == "transactions":
        puts = [raftkv.Put(key, b"v") for key in TRANSACTION_KEYS]
        return lambda timeout_s: kv.txn().then(*puts).commit(timeout=timeout_s)
    return lambda timeout_s: kv.range(prefix="k/", limit=10, sort_by="mod", descending=True, timeout=timeout_s)


async def _etcd_call(host: str, port: int, work: str) -> Call:
    if work == "puts":
        path, messages = PUT_PATH, [put_request(b"%b%d" % (COUNTED, number), VALUE) for number in range(1000)]
    elif work == "transactions":
        puts = [rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=b"v")) for key in TRANSACTION_KEYS]
        path, messages = "/etcdserverpb.KV/Txn", [rpc_pb2.TxnRequest(success=puts).SerializeToString()]
    else:
        newest = rpc_pb2.RangeRequest(key=b"k/", range_end=b"k0", limit=10, sort_order="DESCEND", sort_target="MOD")
        path, messages = RANGE_PATH, [newest.SerializeToString()]
    _, connection = await asyncio.get_running_loop().create_connection(lambda: TimedConnection(path, host), host, port)
    repeated = cycle(messages)
    return lambda timeout_s: connection.call(next(repeated), timeout_s)


class Flood:
    """The steps. Those that return text describe what the flood itself has achieved."""

    def __init__(self, endpoints: str) -> None:
        self._endpoints, self._kv = endpoints, connect(endpoints)
        host, port = endpoints.removeprefix("etcd://").split(",")[0].split(":")
        self._leader = (host, int(port))
        self._calls = cycle(list[Call]())
        self._watchers: list[socket.socket] = []
        gc.disable()  # With tens of thousands of waiting calls, collections would take much of the generator's time.

    async def connect(self, work: str, clients: int) -> None:
        """Make the clients that send "puts", "transactions" or "scans" round-robin."""
        calls = [
            await _etcd_call(*self._leader, work) if is_etcd(self._endpoints) else _raftkv_call(self._endpoints, work)
            for _ in range(clients)
        ]
        await asyncio.gather(self._kv.put("hello", "", timeout=PATIENT_S), *(call(PATIENT_S) for call in calls))
        self._calls = cycle(calls)

    def _call(self, timeout_s: float) -> Awaitable[object]:
        return next(self._calls)(timeout_s)

    async def fill(self) -> None:
        for first in range(0, KEYS, 5000):
            batches = (range(start, start + 100) for start in range(first, first + 5000, 100))
            writes = (self._kv.txn().then(*(raftkv.Put(b"k/%06d" % n, VALUE) for n in batch)) for batch in batches)
            await asyncio.gather(*(write.commit(timeout=PATIENT_S) for write in writes))

    async def open_watches(self) -> None:
        end = COUNTED[:-1] + b"0"
        if is_etcd(self._endpoints):
            request = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=COUNTED, range_end=end))
            opening = stream_opening("/etcdserverpb.Watch/Watch", self._leader[0], request.SerializeToString())
        else:
            requests = [(1, 0, builders.hello({"protocol": 1})), (2, 0, builders.watch(COUNTED, end))]
            opening = protocol.PREFACE + b"".join(map(msgpack.packb, requests))
        for _ in range(1000):
            self._watchers.append(watcher := socket.create_connection(self._leader))
            watcher.sendall(opening)
            watcher.setblocking(False)

    async def applied(self) -> int:
        """How many puts or transactions the cluster has applied so far."""
        return sum(each.version for each in (await self._kv.range(prefix=COUNTED, timeout=PATIENT_S)).kvs)

    async def capacity(self, in_flight: int, seconds: float) -> float:
        return (await closed_loop(self._call, in_flight, seconds))[0]

    async def offer(self, per_s: float, seconds: float, timeout_s: float) -> dict[str, float]:
        """Start calls at a fixed rate, whether answers come or not, and repeat none. Returns when all have returned."""
        began, cpu_before_s, started, steady = monotonic(), process_time(), 0, 0
        outcomes = dict.fromkeys(("ok", "not done", "unknown"), 0)

        async def call() -> None:
            nonlocal steady
            outcome = await outcome_of(self._call(timeout_s))
            outcomes[outcome] += 1
            steady += outcome == "ok" and 1 - STEADY_SHARE < (monotonic() - began) / seconds <= 1

        async with asyncio.TaskGroup() as calls:
            while (elapsed_s := monotonic() - began) < seconds:
                due = min(STARTS_PER_TURN_MAX, int(elapsed_s * per_s) - started)
                for _ in range(due):
                    calls.create_task(call())
                started += due
                await asyncio.sleep(0 if due == STARTS_PER_TURN_MAX else 0.005)
            cores = (process_time() - cpu_before_s) / elapsed_s
        return {**outcomes, "offered": started / seconds, "goodput": steady / (STEADY_SHARE * seconds), "cores": cores}

    async def gather(self, _seconds: float) -> str:
        began = monotonic()
        outcomes = Counter(await asyncio.gather(*(outcome_of(self._call(DEFAULT_TIMEOUT_S)) for _ in range(KEYS))))
        return f"{monotonic() - began:.1f} s, {outcomes['not done']:,} not done, {outcomes['unknown']:,} unknown"

    async def lists(self, seconds: float) -> str:
        per_s, failed = await closed_loop(lambda timeout_s: self._kv.get_prefix("k/", timeout=timeout_s), 1, seconds)
        return f"{per_s:.1f} lists/s, {failed} failed"

    async def watches(self, seconds: float) -> str:
        writing, events = asyncio.create_task(self.offer(100, seconds, DEFAULT_TIMEOUT_S)), 0
        while not writing.done():
            await asyncio.sleep(0.2)
            for watcher in self._watchers:
                with suppress(BlockingIOError):
                    events += watcher.recv(1 << 16).count(COUNTED)
                await asyncio.sleep(0)
        return f"{events / (100 * seconds * len(self._watchers)) * 100:.0f} % of the events delivered"

    async def large(self, seconds: float) -> str:
        value, keys = os.urandom(1_000_000), cycle(range(100))
        per_s, failed = await closed_loop(
            lambda timeout_s: self._kv.put(f"large/{next(keys)}", value, timeout=timeout_s), 16, seconds
        )
        return f"{per_s:.0f} MB/s, {failed} failed"

    async def jobs(self, seconds: float) -> str:
        queue, payloads = self._kv.jobs("flood"), [{"n": number} for number in range(10_000)]
        per_s, failed = await closed_loop(lambda _: queue.submit_all(payloads), 1, seconds)
        return f"{per_s * len(payloads):,.0f} jobs/s, {failed} calls failed"


if __name__ == "__main__":
    serve(Flood)
