"""An entry that grants or drops many pool requests is applied in steps, with the outcome of one step."""

from typing import Any

import pytest

from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store import steps
from raftkv.server.store.pools.line import Line
from raftkv.server.store.pools.model import Request
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.commands import EXPIRE_LEASES, LEASE_REVOKE, encode_batch, prefix_range_end
from raftkv.wire.pools import (
    GRANT_PREFIX,
    KEY_PREFIX,
    POOL_CONFIGURE,
    POOL_QUEUE,
    POOL_RELEASE,
    POOL_REQUEST,
    POOL_SET,
    POOL_TICK,
    POOLS,
    REQUEST_PREFIX,
    request_key,
)
from raftkv.wire.protocol import WATCH_CREATE
from tests.support.cases import first_quick
from tests.unit.server.store.pool_bench import DEMAND, Bench
from tests.unit.server.store.stores import UPGRADE_FORMAT, delete, put, ranged
from tests.unit.server.store.watching import RecordingSink

WAITING = 20
PER_STEP = 2
HOLDER_TOKEN = 2

# The time of an entry, and its commands. The holder has the whole pool for 1 s, and the others wait for up to 5 s.
ENTRIES: dict[str, tuple[int, list[Any]]] = {
    "set": (0, [[POOL_SET, 0, "gpus", 0, {"capacity": {"gpu": 2 * WAITING}}]]),
    "configure": (0, [[POOL_CONFIGURE, 0, "gpus", 0, {"capacity": {"gpu": 2 * WAITING}, "share": True}]]),
    "release": (0, [[POOL_RELEASE, 0, "holder", HOLDER_TOKEN]]),
    "the holder's lease is revoked": (0, [[LEASE_REVOKE, 0, 1]]),
    "the holder's lease expires": (0, [[EXPIRE_LEASES, 0, 1, [1]]]),
    "the holder's key is deleted": (0, [delete(GRANT_PREFIX, prefix_range_end(GRANT_PREFIX))]),
    "the run limit ends": (1_000, [[POOL_TICK, 0]]),
    "the wait limits end": (5_000, [[POOL_TICK, 0]]),
    "the waiters' lease is revoked": (0, [[LEASE_REVOKE, 0, 2]]),
    "the waiters' keys are deleted": (0, [delete(REQUEST_PREFIX, prefix_range_end(REQUEST_PREFIX))]),
    "the waiters' keys are overwritten": (0, [put(request_key(f"w{n}")) for n in range(WAITING)]),
    "many requests": (0, [[POOL_REQUEST, 0, f"new{n}", 3, DEMAND, {}] for n in range(WAITING)]),
}


def crowded(has_teams: bool) -> Bench:
    bench = Bench(capacity={"gpu": WAITING}, grace_ms=0)
    if has_teams:
        bench.done(UPGRADE_FORMAT)
    assert bench.ask("holder", 1, {"gpus": {"gpu": WAITING}}, max_run_ms=1_000) == HOLDER_TOKEN
    options = [{"max_wait_ms": 5_000, "tenant": f"t{n % 7}", "weight": n % 3} for n in range(WAITING)]
    bench.apply(*([POOL_REQUEST, 0, f"w{n}", 2, DEMAND, options[n]] for n in range(WAITING)))
    return bench


def count_changes(monkeypatch) -> list[int]:
    """The last number of the result counts each time that a pool's queue or usage changes."""
    changes = [0]

    def counted(method):
        def call(*arguments):
            changes[-1] += 1
            return method(*arguments)

        return call

    for name in ("add", "remove", "use"):
        monkeypatch.setattr(Line, name, counted(getattr(Line, name)))
    return changes


@pytest.mark.parametrize("has_teams", first_quick([False, True]))
@pytest.mark.parametrize("name", ENTRIES)
def test_a_step_works_on_few_requests_and_the_outcome_is_that_of_one_step(name, has_teams, monkeypatch):
    whole, store = crowded(has_teams).store, crowded(has_teams).store
    at_ms, commands = ENTRIES[name]
    data = encode_batch(at_ms, [[None, True, 0, None, 0, commands]])
    entry = Entry(store.applied_index + 1, 1, ENTRY_COMMANDS, data)
    monkeypatch.setattr(steps, "POOL_REQUESTS_PER_STEP", 10**9)
    wanted = whole.apply(entry)
    assert all(answer[0] == 0 for answer in wanted[0])

    monkeypatch.setattr(steps, "POOL_REQUESTS_PER_STEP", PER_STEP)
    hub, sink = WatchHub(store.limits_in_force.native), RecordingSink()
    store.attach_watch_hub(hub)
    hub.create([WATCH_CREATE, KEY_PREFIX, prefix_range_end(KEY_PREFIX), 0, 0], sink, 1)
    changes = count_changes(monkeypatch)
    while (answers := store.apply_step(entry)) is None:
        assert store.is_applying, "reads wait"
        assert store.start_commit() is None
        hub.step()
        assert not sink.events
        changes.append(0)
    assert sum(changes) >= WAITING
    assert max(changes) <= 2 * PER_STEP + 1, "a grant leaves the queue and takes its resources"
    assert (answers, store.digest, store.revision) == (wanted, whole.digest, whole.revision)
    for read in (ranged(), [POOLS, 0], [POOL_QUEUE, 0, ""]):
        assert store.read(read) == whole.read(read)
    hub.step()
    assert len(sink.keys(1)) >= WAITING


@pytest.mark.parametrize("settings", [{"age_weight": 7}, {"grace_ms": 7}])
def test_a_setting_that_sorts_the_queue_again_is_applied_in_steps(settings, monkeypatch):
    monkeypatch.setattr(steps, "POOL_REQUESTS_PER_STEP", PER_STEP)
    store = crowded(True).store
    data = encode_batch(0, [[None, True, 0, None, 0, [[POOL_SET, 0, "gpus", 0, settings]]]])
    entry = Entry(store.applied_index + 1, 1, ENTRY_COMMANDS, data)
    assert all(store.apply_step(entry) is None for _ in range(WAITING // PER_STEP))
    assert store.apply(entry)[0][0][0] == 0


def test_the_start_of_a_commit_packs_no_request(monkeypatch):
    pools = crowded(True).store.pools
    wanted = {request.pack() for request in pools.requests.values()}
    monkeypatch.delattr(Request, "pack")
    assert wanted <= {record for _, record in pools.take_changes().puts}


def test_an_ordinary_entry_takes_one_step():
    bench = Bench()
    for number in range(2 * steps.POOL_REQUESTS_PER_STEP):
        data = encode_batch(0, [[None, True, 0, None, 0, [[POOL_REQUEST, 0, f"r{number}", 1, DEMAND, {}]]]])
        assert bench.store.apply_step(Entry(bench.store.applied_index + 1, 1, ENTRY_COMMANDS, data)) is not None
