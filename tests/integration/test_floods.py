"""A client that sends garbage, half requests and floods by each protocol: it costs a member little memory, and others
hardly any time.
"""

import contextlib
import json
import random
import socket
import threading
import time

import msgpack
import pytest

from raftkv.common.limits import MIB
from raftkv.wire import commands, protocol
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.http2 import frames
from raftkv.wire.http2.grpc import prefixed
from raftkv.wire.protocol import hello_options
from tests.support.processes.loop_probe import LoopProbe
from tests.support.processes.raw_http2 import GREETING, body, head

pytestmark = pytest.mark.integration

GROWTH_BYTES_MAX = 64 * MIB
HELD_UP_S_MAX = 0.1
SEED = 7

HELLO = protocol.PREFACE + msgpack.packb(
    [1, 0, [protocol.HELLO, hello_options(cluster_name=None, session=None, client="flood")]]
)
SMALL_ITEMS = (b"\x90", b"\x80", b"\x01", b"\xa0", b"\xc0", b"\x91\x90", b"\xcb" + bytes(8))


def requests(*makes):
    return b"".join(msgpack.packb([number + 2, 1000, command]) for number, command in enumerate(makes))


def http(path, content, *, method="POST", length=None):
    data = content if isinstance(content, bytes) else json.dumps(content).encode()
    head = f"{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(data) if length is None else length}\r\n\r\n".encode() + data


def calls(path, message, count, **fields):
    data = prefixed(message.SerializeToString())
    return b"".join(head(2 * n + 1, path, **fields) + body(2 * n + 1, data) for n in range(count))


# What one connection sends. `draw` is a random.Random.

NATIVE = {
    "garbage": lambda draw: draw.choice((b"", protocol.PREFACE, HELLO)) + draw.randbytes(draw.randrange(200_000)),
    "half a request": lambda draw: HELLO + b"\x93\x02\x00\x96\x01\x00\xc4\x01k\xc6\x00\x0f\xff\xff" + bytes(900_000),
    "small items": lambda draw: HELLO + b"\x93\x02\x00" + b"\xdc\xff\xff" * 3 + draw.choice(SMALL_ITEMS) * 400_000,
    "small items in one read": lambda draw: HELLO + requests([98, [[]] * 100_000], [98, [{}] * 50_000]),
    "status": lambda draw: HELLO + requests(*[[protocol.STATUS]] * 5_000),
    "pings": lambda draw: HELLO + requests(*[[protocol.PING]] * 20_000),
    "refused requests": lambda draw: HELLO + requests(*[[commands.PUT, 0, b"", b"", 0, 0]] * 10_000),
    "unknown requests": lambda draw: HELLO + requests(*[[draw.randrange(200, 300), 0]] * 10_000),
    "watches": lambda draw: HELLO + requests(*[[protocol.WATCH_CREATE, b"k", b"", 0, 0]] * 3_000),
    "reads": lambda draw: HELLO + requests(*[[commands.GET, 0, b"large"]] * 300),
}
HTTP = {
    "garbage": lambda draw: b"GET " + draw.randbytes(draw.randrange(100_000)),
    "half a head": lambda draw: b"GET / HTTP/1.1\r\n" + b"x: y\r\n" * draw.randrange(100),
    "half a body": lambda draw: http("/v3/kv/put", b"{" + b" " * 500_000, length=900_000),
    "small items": lambda draw: http("/v3/kv/txn", b'{"compare":[' + b"{}," * 600_000 + b"{}]}"),
    "small messages": lambda draw: http("/v3/lease/keepalive", b"{}" * 20_000),
    "metrics": lambda draw: http("/metrics", b"", method="GET") * 200,
    "status": lambda draw: http("/v3/maintenance/status", {}) * 500,
    "reads": lambda draw: http("/v3/kv/range", {"key": "bGFyZ2U="}) * 100,
    "members": lambda draw: http("/members", b"[" * 60_000),
    "console": lambda draw: http("/api/v1/session", b"", method="GET") * 200,
}
GRPC = {
    "garbage": lambda draw: GREETING + draw.randbytes(draw.randrange(100_000)),
    "half frames": lambda draw: GREETING + head(1) + frames.frame(frames.DATA, 0, 1, bytes(16_000))[:-1],
    "half messages": lambda draw: GREETING
    + b"".join(head(2 * n + 1) + body(2 * n + 1, b"\0\0\x0f\xff\xff" + bytes(300_000), 0) for n in range(10)),
    "small items": lambda draw: GREETING + calls(
        b"/etcdserverpb.KV/Txn", rpc.TxnRequest(compare=[rpc.Compare()] * 400_000), 1
    ),
    "status": lambda draw: GREETING + calls(b"/etcdserverpb.Maintenance/Status", rpc.StatusRequest(), 3_000),
    "reads": lambda draw: GREETING + calls(b"/etcdserverpb.KV/Range", rpc.RangeRequest(key=b"large"), 200),
    "resets": lambda draw: GREETING
    + b"".join(head(2 * n + 1) + frames.rst_stream(2 * n + 1, frames.CANCEL) for n in range(5_000)),
}  # fmt: skip
PEER = {
    "garbage": lambda draw: draw.randbytes(draw.randrange(10_000)),
    "a large frame": lambda draw: (2**31).to_bytes(4, "big") + bytes(100_000),
}
FLOODS = {"native": NATIVE, "http": HTTP, "grpc": GRPC, "peer": PEER}


def send(endpoint, data, seconds):
    """One connection that sends as much as is taken, and reads nothing or little."""
    host, _, port = endpoint.rpartition(":")
    with contextlib.suppress(OSError), socket.create_connection((host, int(port)), timeout=seconds) as connection:
        connection.sendall(data)
        connection.recv(1000)
        time.sleep(seconds / 10)


def flood(node, seconds):
    """A connection of each protocol at a time, as running threads.

    Each flood comes once, then in random order until the time is up. The floods of reads take turns: each fills its
    connection's allowance of unread answers, and whether they met would depend on the machine's speed.
    """
    draw = random.Random(SEED)
    # Made before the first ping: this process cannot receive its answer meanwhile.
    floods = {name: [(kind, make(draw)) for kind, make in makes.items()] for name, makes in FLOODS.items()}
    turn_of_reads = threading.Lock()
    ends_s = time.monotonic() + seconds

    def run(name, draw):
        def send_one(kind, data):
            with turn_of_reads if kind == "reads" else contextlib.nullcontext():
                send(node.peer_endpoint if name == "peer" else node.client_endpoint, data, 0.3)

        for each in draw.sample(floods[name], len(floods[name])):
            send_one(*each)
        while time.monotonic() < ends_s:
            send_one(*draw.choice(floods[name]))

    return [threading.Thread(target=run, args=(name, random.Random(f"{SEED} {name}"))) for name in floods]


@pytest.fixture
def node(make_cluster):
    """A member after ordinary use. What it keeps and imports for that is no cost of a flood."""
    (node,) = make_cluster(size=1).start().nodes
    with node.connect() as connection:
        connection.put(b"large", bytes(MIB - 100))
        for _ in range(20):
            connection.get(b"large")
    for path in ("/status", "/metrics", "/api/v1/session"):
        node.http_get(path)
    send(node.client_endpoint, http("/v3/maintenance/status", {}), 10)
    return node


def growth_during(node, threads):
    before_bytes, grown_bytes = node.daemon.resident_bytes(), 0
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        grown_bytes = max(grown_bytes, node.daemon.resident_bytes() - before_bytes)
        time.sleep(0.01)
    return grown_bytes


def test_unread_answers_by_all_protocols_at_once(node):
    reads = [makes["reads"](None) for makes in (NATIVE, HTTP, GRPC)]
    threads = [threading.Thread(target=send, args=(node.client_endpoint, data, 10)) for data in reads]
    grown_bytes = growth_during(node, threads)
    assert grown_bytes < GROWTH_BYTES_MAX, f"it grew by {grown_bytes // MIB} MiB"


def test_floods_by_each_protocol(node, is_timed):
    with node.connect() as connection:
        term = connection.status()["term"]
    threads = flood(node, 60 if is_timed else 2)
    with LoopProbe(node) as probe:
        grown_bytes = growth_during(node, threads)
    waits_s = sorted(probe.waits_s)
    assert grown_bytes < GROWTH_BYTES_MAX, f"it grew by {grown_bytes // MIB} MiB"
    if is_timed:
        assert waits_s[int(len(waits_s) * 0.99)] < HELD_UP_S_MAX, waits_s[-10:]
    with node.connect() as connection:
        assert connection.status()["term"] == term
    assert "Traceback" not in node.daemon.log_text()
