"""Runs a story at two servers over the same protocol, and also compares headers, HTTP status and JSON texts.

Both servers start a story empty and at the same revision, with everything before it compacted. The one with the lower
revision catches up by puts. So servers need no restart between stories.
"""

from random import Random
from typing import Any, Callable

from raftkv.wire.etcd import rpc_pb2 as rpc
from tests.differential.compare import LENGTH, Difference, Pair, run_seed, shown
from tests.differential.protocols.clients import COMPACT, DELETE, PUT, Client, GatewayClient, GrpcClient, MixedClient
from tests.differential.stories import operations_of

PROTOCOLS: dict[str, Callable[[str], Client]] = {"grpc": GrpcClient, "gateway": GatewayClient, "either": MixedClient}


class ServerPair(Pair):
    """A real etcd and a real raftkv, each with a client of the same protocol."""

    def __init__(self, real: Client, ours: Client, seed: int) -> None:
        align(real, ours)
        self._seed = seed
        self._asked = 0
        self.is_behind = False  # whether raftkv's member is a follower that may be behind
        self._etcd: Any = real
        self.twin: Any = ours
        self._base = real.compact_revision - 1
        self._is_full = False
        self._watches = []

    def ask(self, method: Any, request: Any, where: str) -> tuple[Any, Any]:
        self._seed_clients()
        if self.is_behind:
            request = linearizable(request)
        both = super().ask(method, request, where)
        if self._etcd.seen != self.twin.seen:
            lines = [
                f"{where}: {method.path}",
                shown(request),
                f"etcd:   {self._etcd.seen}",
                f"raftkv: {self.twin.seen}",
            ]
            raise Difference("\n".join(lines))
        return both

    def _watch(self, request: rpc.WatchCreateRequest, where: str) -> None:
        self._seed_clients()
        super()._watch(request, where)

    def _seed_clients(self) -> None:
        """Let both clients make the same random choices for the next request."""
        self._asked += 1
        for client in (self._etcd, self.twin):
            client.use_random(Random(self._seed * 1_000_003 + self._asked))


def linearizable(request: Any) -> Any:
    """A copy without serializable ranges, which a follower could answer from old data."""
    copy = type(request)()
    copy.CopyFrom(request)
    ranges = [copy] if isinstance(copy, rpc.RangeRequest) else []
    if isinstance(copy, rpc.TxnRequest):
        ranges = [each.request_range for each in operations_of(copy) if each.HasField("request_range")]
    for each in ranges:
        each.serializable = False
    return copy


def align(*clients: Client) -> None:
    """Empty the servers, and bring them to one revision with everything before it compacted."""
    for client in clients:
        client.empty()
    target = max(client.revision for client in clients) + 2
    for client in clients:
        while client.revision < target - 1:
            client.call(PUT, rpc.PutRequest(key=b"align"))
        client.call(DELETE, rpc.DeleteRangeRequest(key=b"align"))
        assert client.revision == target
        client.call(COMPACT, rpc.CompactionRequest(revision=target))
        assert client.compact_revision == target


class Pairs:
    """Creates new clients for each story. A context manager that closes them."""

    def __init__(
        self, real_endpoint: str, our_endpoint: str, protocol: str, seed: int, *, is_behind: bool = False
    ) -> None:
        self._endpoints, self._protocol, self._seed = (real_endpoint, our_endpoint), protocol, seed
        self._is_behind = is_behind
        self._clients: list[Client] = []

    def __call__(self) -> ServerPair:
        self.close()
        self._clients = [PROTOCOLS[self._protocol](endpoint) for endpoint in self._endpoints]
        real, ours = self._clients
        pair = ServerPair(real, ours, self._seed)
        pair.is_behind = self._is_behind
        return pair

    def __enter__(self) -> "Pairs":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        while self._clients:
            self._clients.pop().close()


def run_protocol_seed(
    real_endpoint: str, our_endpoint: str, protocol: str, seed: int, length: int = LENGTH, *, is_behind: bool = False
) -> None:
    """Raises Difference with the shortest story that still shows one, and how to run it again.

    `is_behind`: ours is a follower.
    """
    with Pairs(real_endpoint, our_endpoint, protocol, seed, is_behind=is_behind) as make_pair:
        run_seed(make_pair, seed, length, module=("-m", "tests.differential.protocols", protocol))
