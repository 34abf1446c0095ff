"""Pools with machines: which one a request gets, what waits for which, and that pools without machines stay as they
were.
"""

import json
from typing import Any

import msgpack
import pytest

from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.pools.model import Pool, Request, unpack_pool, unpack_request
from raftkv.server.store.store import Store
from raftkv.wire.pools import (
    CREATE,
    POOL_ASK,
    POOL_DELETE,
    POOL_QUEUE,
    POOL_RELEASE,
    POOL_REQUEST,
    POOL_SET,
    POOL_SET_MACHINES,
    POOL_TICK,
    POOLS,
    grant_key,
    request_key,
)
from tests.unit.server.store.pool_bench import Bench
from tests.unit.server.store.stores import LIMITS

MACHINES = {"small": {"mem": 64, "merge": 1}, "large": {"mem": 512, "merge": 2}}


class Merges(Bench):
    """A store with a pool of two machines beside that of GPUs."""

    def __init__(self, machines: Any = None, **settings: Any) -> None:
        super().__init__()
        self.done([POOL_SET_MACHINES, 0, "merge", CREATE, settings, machines or MACHINES])

    def merge(self, name: str, mem: int, lease: int = 1, **options: Any) -> str:
        """The machine, or an empty text while it waits."""
        demand = {"merge": {"mem": mem, "merge": 1}}
        command = POOL_ASK if "avoid" in options else POOL_REQUEST
        token, *machines = self.done([command, 0, name, lease, demand, options])
        assert bool(machines) == bool(token)
        return machines[0]["merge"] if machines else ""

    def machine(self, name: str) -> str:
        kv = self.key(grant_key(name))
        return json.loads(kv[5])["machines"]["merge"] if kv else ""

    def end(self, name: str) -> None:
        self.done([POOL_RELEASE, 0, name, self.token(name)])

    def machines(self, **changes: Any) -> None:
        self.done([POOL_SET_MACHINES, 0, "merge", 0, {}, changes])


@pytest.fixture
def bench() -> Merges:
    return Merges()


def test_a_request_gets_the_smallest_machine_on_which_it_fits(bench: Merges) -> None:
    assert bench.merge("a", 60) == "small"
    assert bench.merge("b", 4) == "large", "the small one has no place for a second merge, whatever its memory"
    assert bench.merge("c", 500) == "large"
    assert bench.merge("d", 10) == ""
    assert bench.why("d") == (
        "first in line, does not fit yet",
        {"pool": "merge", "machine": "large", "resource": "mem", "wants": 10, "free": 8},
    )
    bench.end("a")
    assert bench.machine("d") == "small"
    (pool,) = [row for row in bench.store.read([POOLS, 0])[2] if row["name"] == "merge"]
    assert pool["capacity"] == {"mem": 576, "merge": 3}
    assert pool["machines"] == MACHINES
    assert pool["machines_used"] == {"small": {"mem": 10, "merge": 1}, "large": {"mem": 504, "merge": 2}}


def test_memory_is_that_of_one_machine_and_not_of_all(bench: Merges) -> None:
    answer = bench.do([POOL_REQUEST, 0, "a", 1, {"merge": {"mem": 513}}, {}])
    assert answer[1] == "demand_too_large"
    assert "no machine" in answer[3]


def test_a_request_that_waits_keeps_only_machines_that_are_large_enough(bench: Merges) -> None:
    assert bench.merge("a", 400) == "large"
    assert bench.merge("b", 400) == ""
    assert bench.merge("c", 100) == "", "it would take the place that b waits for"
    assert bench.why("c") == ("behind another one", {"head": "b"})
    assert bench.merge("d", 64) == "small", "b cannot use that one"
    bench.end("a")
    assert (bench.machine("b"), bench.machine("c")) == ("large", "large")


def test_backfill_on_the_machine_that_another_one_waits_for() -> None:
    bench = Merges(backfill=True)
    bench.merge("a", 400, max_run_ms=1_000)
    assert bench.merge("b", 400) == ""
    assert bench.merge("c", 100, max_run_ms=1_001) == "", "it could still run when b can start"
    assert bench.merge("d", 100, max_run_ms=1_000) == "large"


def test_the_next_attempt_gets_another_machine(bench: Merges) -> None:
    assert bench.merge("a", 10) == "small"
    bench.end("a")
    assert bench.merge("a", 10, avoid=["small"]) == "large"
    assert bench.merge("b", 10, avoid=["small", "large", "gone"]) == "small", "better than never"
    assert bench.merge("c", 300, avoid=["large"]) == "large", "no other one is large enough"
    assert bench.merge("d", 10, avoid=["large"]) == "", "it waits for the other one"
    assert bench.do([POOL_ASK, 0, "x", 1, {"gpus": {"gpu": 1}}, {"avoid": ["small"]}])[1] == "invalid_request"


def test_machines_are_added_and_removed_while_the_pool_is_used(bench: Merges) -> None:
    bench.merge("a", 10)
    bench.merge("b", 400)
    assert bench.merge("c", 400) == ""
    bench.machines(small=None, other={"mem": 400, "merge": 1})
    assert bench.machine("c") == "other"
    assert bench.machine("a") == "small", "its grant has not ended"
    (pool,) = [row for row in bench.store.read([POOLS, 0])[2] if row["name"] == "merge"]
    assert pool["machines"].keys() == {"large", "other"}
    assert pool["machines_used"]["small"] == {"mem": 10, "merge": 1}
    bench.machines(small={"mem": 64, "merge": 1})
    assert bench.merge("d", 5) == "large", "the small one is still used"
    for command in (
        [POOL_SET_MACHINES, 0, "merge", 0, {}, {"large": None, "other": None, "small": None}],
        [POOL_SET_MACHINES, 0, "merge", 0, {}, {}],
        [POOL_SET_MACHINES, 0, "merge", 0, {"capacity": {"mem": 1}}, {"new": {"mem": 1}}],
        [POOL_SET_MACHINES, 0, "merge", 0, {}, {"a b": {"mem": 1}}],
        [POOL_SET_MACHINES, 0, "new", CREATE, {}, {"m1": None}],
        [POOL_SET, 0, "merge", 0, {"capacity": {"mem": 1}}],
    ):
        assert bench.do(command)[1] == "invalid_request", command
    assert bench.do([POOL_DELETE, 0, "merge"])[1] == "pool_busy"


def test_a_pool_gets_machines_when_nobody_uses_it(bench: Merges) -> None:
    token = bench.ask("a")
    change = [POOL_SET_MACHINES, 0, "gpus", 0, {"threshold": 0}, {"m1": {"gpu": 1}}]
    assert bench.do(change)[1] == "pool_busy"
    bench.release("a", token)
    bench.done(change)
    assert bench.do([POOL_REQUEST, 0, "b", 1, {"gpus": {"gpu": 2}}, {}])[1] == "demand_too_large"


def test_over_several_pools_at_once(bench: Merges) -> None:
    bench.done([POOL_SET_MACHINES, 0, "disks", CREATE, {}, {"d1": {"gb": 5}, "d2": {"gb": 9}}])
    demand = {"merge": {"mem": 1}, "disks": {"gb": 6}, "gpus": {"gpu": 2}}
    assert bench.done([POOL_REQUEST, 0, "a", 1, demand, {}])[1] == {"merge": "small", "disks": "d2"}
    assert bench.done([POOL_REQUEST, 0, "b", 1, demand, {}]) == [0]
    assert bench.why("b")[1]["pool"] in demand


def test_a_later_call_changes_what_a_request_asks_for(bench: Merges) -> None:
    demand = {"merge": {"merge": 1, "mem": 64}}
    for name in "abc":
        bench.merge(name, 64)
    first, second = ([POOL_ASK, 0, name, 1, demand, {"weight": 1}] for name in ("first", "second"))
    assert bench.done(first) == bench.done(second) == [0]
    revision = bench.store.revision
    assert bench.done(second) == [0]
    assert bench.store.revision == revision, "the same again changes nothing"
    assert bench.done([POOL_ASK, 0, "second", 1, demand, {"weight": 5, "max_run_ms": 900}]) == [0]
    assert json.loads(bench.key(request_key("second"))[5])["weight"] == 5
    bench.end("a")
    assert (bench.machine("first"), bench.machine("second")) == ("", "small")
    token = bench.token("second")
    assert bench.done([POOL_ASK, 0, "second", 1, demand, {"max_run_ms": 5_000}]) == [token, {"merge": "small"}]
    assert json.loads(bench.key(grant_key("second"))[5])["max_run_ms"] == 5_000
    bench.done([POOL_TICK, 0], after_ms=4_999)
    assert bench.token("second") == token, "it has more time, and the same token"
    bench.done([POOL_TICK, 0], after_ms=1)
    assert not bench.token("second")
    assert bench.done([POOL_ASK, 0, "late", 1, demand, {}]) == [0]
    bench.done([POOL_TICK, 0], after_ms=50)
    assert bench.done([POOL_ASK, 0, "late", 1, demand, {"max_wait_ms": 40}]) == [0]
    assert bench.key(request_key("late")) is None, "it has waited for longer than that"
    assert bench.do([POOL_ASK, 0, "first", 2, demand, {}])[1] == "pool_request_exists"


def test_a_request_with_a_new_weight_is_as_old_as_before(bench: Merges) -> None:
    for name in "abc":
        bench.merge(name, 64)
    for name in ("old", "young"):
        bench.done([POOL_ASK, 0, name, 1, {"merge": {"merge": 1}}, {"weight": int(name == "young")}])
    bench.done([POOL_ASK, 0, "old", 1, {"merge": {"merge": 1}}, {"weight": 1}])
    bench.end("a")
    assert (bench.machine("old"), bench.machine("young")) == ("small", "")


def test_a_restarted_member_knows_the_machines() -> None:
    bench = Merges()
    bench.merge("a", 10)
    bench.merge("b", 10, avoid=["small"])
    bench.merge("c", 510)
    bench.commit()
    before = bench.store.read([POOL_QUEUE, 0, "merge"])
    keyspace = bench.store.keyspace
    assert isinstance(keyspace, MemoryKeyspace)
    bench.store = Store.open(keyspace, LIMITS)
    assert bench.store.read([POOL_QUEUE, 0, "merge"]) == before
    assert bench.merge("d", 60) == ""


def test_records_without_machines_are_stored_as_by_version_0_1() -> None:
    """Members of both versions compare digests of these records, and send them to each other in snapshots."""
    pool = [{"gpu": 2}, 1, 2, 3, {"a": 1}, {"*": {"gpu": 1}}, True, 4, 5, 6]
    request = ["r", 7, {"p": {"gpu": 1}}, "ann", "a", 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
    assert msgpack.unpackb(Pool(*pool).pack()) == pool
    assert msgpack.unpackb(Request(*request).pack()) == request
    assert unpack_pool(msgpack.packb(pool)).machines == {}
    assert unpack_request(msgpack.packb(request)).avoid == []
    with_machines = Pool(*pool, {"m1": {"gpu": 2}})
    assert unpack_pool(with_machines.pack()) == with_machines
    placed = Request(*request, [], {"p": "m1"})
    assert unpack_request(placed.pack()) == placed
