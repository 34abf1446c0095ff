"""Three members with the manual's 512 MiB take the most expensive legal requests: `make test-expensive`.

No member is killed, there is no election, and another client keeps its lock with the default TTL.
"""

import contextlib
import http.client
import json
import os
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import msgpack
import pytest
from google.protobuf.json_format import MessageToDict

import raftkv
from raftkv.client.etcd.messages import txn_request
from raftkv.common.limits import MIB, Limits
from raftkv.wire import commands, pools
from raftkv.wire.commands import GUARDED, LEASE_GRANT, LEASE_REVOKE, OK, PUT, READ_TXN, RESERVED, TXN
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.protocol import WAIT, WATCH_CREATE
from raftkv.wire.watching import UNTIL_CHANGED, WATCH_PREV_KV
from tests.support.expensive_requests import GUARD, Data, one_of_each
from tests.support.processes.cgroups import start_with_memory
from tests.support.processes.loop_probe import LoopProbe

pytestmark = [pytest.mark.integration, pytest.mark.long]

LIMITS = Limits()
MEMORY_BYTES = 512 * MIB
RESERVE_BYTES = MEMORY_BYTES // 16  # With less than this left, a member refuses writes and transfers its leadership.
SEED = int(os.environ.get("SEED") or 1)
TIMEOUT_S = 120
VALUE = b"v" * LIMITS.value_bytes_max
LEASE_TTL_MS = 600_000
# A request may be refused for its size, and a write's answer may be dropped. Any other error fails the test.
REFUSALS = {"request_too_large", "answer_dropped", "value_too_large"}

# A process of its own, so that the test's work does not delay the renewals.
LOCK_HOLDER = """
import sys, raftkv
with raftkv.Client(sys.argv[1]) as kv, kv.lock("unrelated") as lock:
    print("holding", flush=True)
    sys.stdin.read()
    lock.check()
"""


def memory_bytes(node, field):
    status = Path(f"/proc/{node.daemon.pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) * 1024


@contextlib.contextmanager
def peak_memory(nodes):
    """The most that each member has had resident, without the pages of files, which the kernel can take back."""
    peaks, ended = dict.fromkeys((node.name for node in nodes), 0), threading.Event()

    def sample():
        while not ended.wait(0.01):
            for node in nodes:
                with contextlib.suppress(OSError, IndexError):  # The test reports a member that has exited.
                    peaks[node.name] = max(peaks[node.name], memory_bytes(node, "RssAnon"))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield peaks
    finally:
        ended.set()
        thread.join()


@pytest.fixture
def members(make_cluster, make_group):
    """The cluster, and afterwards the proof that it was not harmed."""
    cluster = start_with_memory(make_cluster, make_group, size=3, limit_bytes=MEMORY_BYTES)
    term = cluster.leader().status()["term"]
    words = [sys.executable, "-c", LOCK_HOLDER, cluster.endpoints]
    with contextlib.ExitStack() as stack:
        holder = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        stack.callback(holder.kill)
        assert holder.stdout.readline() == b"holding\n"
        peaks = stack.enter_context(peak_memory(cluster.nodes))
        probes = [stack.enter_context(LoopProbe(node)) for node in cluster.nodes]
        yield cluster
        assert [node.name for node in cluster.nodes if not node.running] == [], "members were killed"
        cluster.wait_applied_equal(deadline_s=TIMEOUT_S)
        for node, probe in zip(cluster.nodes, probes, strict=True):
            print(
                f"{node.name}: peak {peaks[node.name] // MIB} MiB, with the pages of files "
                f"{memory_bytes(node, 'VmHWM') // MIB} MiB; longest pause {probe.longest_s:.2f} s of CPU time"
            )
        assert max(peaks.values()) < MEMORY_BYTES - RESERVE_BYTES, peaks
        assert {status["term"] for status in cluster.statuses().values()} == {term}, "there was an election"
        holder.communicate(timeout=TIMEOUT_S)
        assert holder.returncode == 0, "the lock was lost"
        for node in cluster.nodes:
            assert "Traceback" not in node.daemon.log_text()


def call_all(connection, requests, burst=1_000):
    """Send the requests in bursts. All must succeed."""
    requests = list(requests)
    for start in range(0, len(requests), burst):
        for request_id in connection.send(*requests[start : start + burst]):
            answer = connection.answer(request_id)
            assert answer[0] == OK, answer


# Transactions, deletes and reads.


def over_native(node, request):
    with node.connect(timeout_s=TIMEOUT_S) as connection:
        for request_id in connection.send(*request.commands):
            answer = connection.answer(request_id)
            assert answer[0] == OK or answer[1] in REFUSALS, (request.kind, answer)


def etcd_txns(request):
    """The commands that etcd's API can express, each as a transaction."""
    inner = [command[-1] if command[0] in (GUARDED, RESERVED) else command for command in request.commands]
    txns = [[TXN, 0, [], [one], []] if one[0] in (PUT, commands.DELETE_RANGE) else one for one in inner]
    return [txn_request(txn) for txn in txns if txn[0] in (TXN, READ_TXN)]


def open_channel(node):
    options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    return grpc.insecure_channel(node.client_endpoint, options=[*options, ("grpc.enable_http_proxy", 0)])


def is_refusal(text):
    """Whether an error of etcd's API is about the size, or about that API's own limit of a few seconds per request."""
    return any(words in text for words in ("too large", "larger than", "request timed out"))


def over_grpc(node, request):
    with open_channel(node) as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Txn", rpc.TxnRequest.SerializeToString, len)
        for future in [call.future(txn, timeout=TIMEOUT_S) for txn in etcd_txns(request)]:
            error = future.exception()
            assert error is None or is_refusal(error.details()), (request.kind, error)


def over_gateway(node, request):
    def post(txn):
        with contextlib.closing(http.client.HTTPConnection(node.client_endpoint, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/v3/kv/txn", json.dumps(MessageToDict(txn)))
            response = connection.getresponse()
            body = response.read()
            assert response.status == 200 or is_refusal(body.decode()), (request.kind, body)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(post, etcd_txns(request)))


# etcd's API takes fewer items in a request, and so fewer operations.
@pytest.mark.parametrize(
    ("send", "operations_max"),
    [(over_native, 4_000), (over_grpc, 800), (over_gateway, 800)],
    ids=["native", "gRPC", "gateway"],
)
def test_the_most_expensive_requests(members, send, operations_max):
    data, chance = Data(LIMITS, operations_max=operations_max), random.Random(SEED)
    with members.leader().connect(timeout_s=TIMEOUT_S) as connection:
        call_all(connection, data.puts(), burst=8)
        requests = one_of_each(chance, data, connection.call([commands.GET, 0, GUARD])[2][1])
        chance.shuffle(requests)
        for request in requests:
            if send is not over_native and not etcd_txns(request):
                continue
            began_s = time.monotonic()
            # Over the native protocol, only the leader takes writes.
            needs_leader = send is over_native and request.commands[0][0] in commands.CLIENT_WRITES
            send(members.leader() if needs_leader else chance.choice(members.nodes), request)
            members.wait_applied_equal(deadline_s=TIMEOUT_S)
            print(f"{request.kind}: {time.monotonic() - began_s:.1f} s")
            if request.destroys:
                call_all(connection, data.puts(), burst=8)


def test_a_transaction_that_would_copy_more_than_the_memory(members):
    keys = [b"kept/%d" % number for number in range(MEMORY_BYTES // len(VALUE))]
    rewrites = [[PUT, 0, key, b"", 0, commands.IGNORE_VALUE] for key in keys]
    parts = [[TXN, 0, [], rewrites[start : start + 32], []] for start in range(0, len(keys), 32)]
    with members.leader().connect(timeout_s=TIMEOUT_S) as connection:
        call_all(connection, ([PUT, 0, key, VALUE, 0, 0] for key in keys), burst=8)
        (request_id,) = connection.send([TXN, 0, [], parts, []])
        assert connection.answer(request_id)[1] == "request_too_large"
        call_all(connection, parts[:4], burst=1)


# Pools.


def test_the_largest_decision_of_a_pool(members):
    """One command grants all requests, and the end of their lease drops them."""
    count = LIMITS.pool_requests_max * 3 // 4
    with members.leader().connect(timeout_s=TIMEOUT_S) as connection:
        connection.call([LEASE_GRANT, 0, 7, LEASE_TTL_MS])
        connection.call([pools.POOL_CONFIGURE, 0, "p", pools.CREATE, {"machines": {"first": {"cpu": 1}}}])
        call_all(connection, ([pools.POOL_ASK, 0, f"r{n}", 7, {"p": {"cpu": 1}}, {}] for n in range(count)))
        for listing in connection.send(*[[pools.POOL_QUEUE, 0, "p"]] * 3):
            assert len(connection.answer(listing)[2]) == count
        machines = {f"m{number}": {"cpu": 20} for number in range(1_000)}
        connection.call([pools.POOL_CONFIGURE, 0, "p", 0, {"machines": machines}])
        assert connection.call([pools.POOLS, 0])[2][0]["granted"] == count
        assert connection.call([LEASE_REVOKE, 0, 7])[2] == count
        assert connection.call([pools.POOLS, 0])[2][0]["granted"] == 0


# Leases, watches and waits.


def read_events(connection, count):
    """Read `count` events of a native watch, and return the size of their values and previous values."""
    size_bytes, unpacker = 0, msgpack.Unpacker()
    connection.socket.settimeout(TIMEOUT_S)
    while count:
        data = connection.socket.recv(MIB)
        assert data, "the member has closed the connection"
        unpacker.feed(data)
        for _, answer in unpacker:
            assert answer[0] == OK, answer
            count -= len(answer[4])
            size_bytes += sum(len(kv[5]) + (len(prev[5]) if prev else 0) for _, kv, prev in answer[4])
    return size_bytes


@contextlib.contextmanager
def grpc_watch(node, **fields):
    """The responses of a watch that has started, on a connection of its own."""
    request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**fields))
    with open_channel(node) as channel:
        path = "/etcdserverpb.Watch/Watch"
        call = channel.stream_stream(path, rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString)
        responses = call(iter([request]), timeout=TIMEOUT_S)
        assert next(responses).created
        yield responses


@contextlib.contextmanager
def gateway_watch(node, **fields):
    """As `grpc_watch`, with a line of JSON for each response."""
    request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**fields))
    with contextlib.closing(http.client.HTTPConnection(node.client_endpoint, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", "/v3/watch", json.dumps(MessageToDict(request)))
        response = connection.getresponse()
        assert json.loads(response.readline())["result"]["created"]
        yield response


def test_the_end_of_a_lease_with_the_most_keys(members):
    """Its large values alone exceed the memory, and watches ask for them as previous values."""
    large, leader = MEMORY_BYTES // len(VALUE), members.leader()
    span = {"key": b"leased/", "range_end": b"leased0", "prev_kv": True}
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(leader.connect(timeout_s=TIMEOUT_S))
        writer.call([LEASE_GRANT, 0, 7, LEASE_TTL_MS])
        call_all(writer, ([PUT, 0, b"leased/large/%d" % n, VALUE, 7, 0] for n in range(large)), burst=8)
        call_all(writer, ([PUT, 0, b"leased/tiny/%d" % n, b"", 7, 0] for n in range(LIMITS.lease_keys_max - large)))
        kv = stack.enter_context(raftkv.Client(members.endpoints, timeout=TIMEOUT_S))
        watch = stack.enter_context(kv.watch(prefix="leased/", prev_kv=True))
        follower, other = members.followers()
        for opened in (grpc_watch(follower, **span), gateway_watch(other, **span)):
            stack.enter_context(opened)
        began_s = time.monotonic()
        _, revision, count = writer.call([LEASE_REVOKE, 0, 7])
        print(f"the revocation took {time.monotonic() - began_s:.1f} s")
        # A member that applies one entry for seconds sends its watches to another member, where clients resume them.
        events = next(watch.batches()).events
        assert len(events) == count == LIMITS.lease_keys_max
        assert sum(len(event.prev_kv.value) for event in events) == large * len(VALUE)
        members.wait_applied_equal(deadline_s=TIMEOUT_S)
        # etcd's API sends a revision as a whole.
        with grpc_watch(follower, **span, start_revision=revision) as responses:
            assert "watch without prev_kv" in next(responses).cancel_reason
        with gateway_watch(other, **span, start_revision=revision) as lines:
            assert "watch without prev_kv" in json.loads(lines.readline())["result"]["cancel_reason"]


def test_many_watches_and_waits_of_one_large_value(members):
    """Their events and answers together exceed the memory several times, and the clients begin to read late."""
    leader, (follower, other), clients = members.leader(), members.followers(), 300
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(leader.connect(timeout_s=TIMEOUT_S))
        revision = writer.put(b"key", VALUE)
        watchers = [stack.enter_context(leader.connect(timeout_s=TIMEOUT_S)) for _ in range(clients)]
        for number, connection in enumerate(watchers):  # Each has its own range, so they share no encoded event.
            connection.call([WATCH_CREATE, b"key", b"key%d" % number, 0, WATCH_PREV_KV])
        waiter = stack.enter_context(leader.connect(timeout_s=TIMEOUT_S))
        wait_ids = waiter.send(*([WAIT, UNTIL_CHANGED, False, [b"key", b"%d" % n], revision] for n in range(1_000)))
        streams = [stack.enter_context(grpc_watch(follower, key=b"key", prev_kv=True)) for _ in range(clients)]
        bodies = [stack.enter_context(gateway_watch(other, key=b"key", prev_kv=True)) for _ in range(clients)]
        writer.put(b"key", VALUE)
        members.wait_applied_equal(deadline_s=TIMEOUT_S)
        time.sleep(2)  # The members fill their buffers meanwhile.

        def read_waits():
            return all(waiter.answer(wait_id)[2][0][5] == VALUE for wait_id in wait_ids)

        # All read at once: a member disconnects a client that reads nothing while others wait for memory.
        with ThreadPoolExecutor(3 * clients + 1) as pool:
            reads = [pool.submit(read_waits)]
            reads += [pool.submit(lambda one: read_events(one, 1) == 2 * len(VALUE), one) for one in watchers]
            reads += [pool.submit(lambda one: next(one).events[0].prev_kv.value == VALUE, one) for one in streams]
            reads += [pool.submit(lambda one: len(one.readline()) > 2 * len(VALUE), one) for one in bodies]
            assert all(read.result() for read in reads)
