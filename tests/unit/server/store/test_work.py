"""Every write counts its work, so that neither a step of apply nor a turn of the replica reads much from disk."""

from dataclasses import replace

import pytest

from raftkv.common.limits import KIB
from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.replica import replica
from raftkv.server.replica.groups import Group
from raftkv.server.store import store as store_module
from raftkv.server.store.auth.commands import AUTH_HANDLERS
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc import mvcc
from raftkv.server.store.pools.commands import POOL_HANDLERS
from raftkv.server.store.steps import CHECKED_READ_WORK
from raftkv.wire import commands as wire
from raftkv.wire.protocol import KEEP_ALIVE
from tests.unit.server.replica.minicluster import MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group
from tests.unit.server.store.entries import entry_of
from tests.unit.server.store.stores import LIMITS, SESSION, Driver, append, delete, increment, put, ranged, txn

pytestmark = pytest.mark.plain_build

VALUE = b"v" * 16 * KIB
STEP_WORK = 64  # A step has room for four of the largest values, as with the real limits.
KEYS = [b"k/%02d" % number for number in range(60)]
GUARDS = [[key, 2] for key in KEYS]
FILL = [
    [wire.LEASE_GRANT, 0, 7, 60_000],
    [wire.LEASE_GRANT, 0, 8, 60_000],
    txn([], [put(key, VALUE, lease=7) for key in KEYS], []),
    txn([], [put(b"small/" + key) for key in KEYS], []),
]
PUTS = [put(key) for key in KEYS]
WRITES = {
    "plain puts": PUTS,
    "puts with a lease": [put(key, lease=8) for key in KEYS],
    "puts that keep the value": [put(key, b"", flags=wire.IGNORE_VALUE) for key in KEYS],
    "deletes": [delete(key) for key in KEYS],
    "a delete of a range": [delete(b"k/", b"k0")],
    "appends": [append(key, b"x") for key in KEYS],
    "refused appends": [append(key, b"too long") for key in KEYS],
    "refused increments": [increment(key) for key in KEYS],
    "a transaction of puts": [txn([], PUTS, [])],
    "a transaction of deletes": [txn([], [delete(key) for key in KEYS], [])],
    "a transaction of compares": [txn([[wire.GREATER, wire.COMPARE_VERSION, key, 0, b""] for key in KEYS], [], [])],
    "a transaction of past keys": [txn([], [ranged(key, b"", flags=wire.KEYS_ONLY, revision=2) for key in KEYS], [])],
    "a reserved transaction": [[wire.RESERVED, 0, txn([], PUTS, [])]],
    "many guards": [[wire.GUARDED, 0, GUARDS, put(b"a")]],
    "stale guards": [[wire.GUARDED, 0, [[key, 9]], put(b"a")] for key in KEYS],
    "takes": [[wire.TAKE, 0, [], key, 1, b""] for key in KEYS],
    "a take with many guards": [[wire.TAKE, 0, GUARDS, b"small/", 1, b""]],
    "a take that overwrites": [[wire.TAKE, 0, [], b"small/k/", len(KEYS), b"k/"]],
    "a revoked lease": [[wire.LEASE_REVOKE, 0, 7]],
    "an expired lease": [[wire.EXPIRE_LEASES, 0, 1, [7]]],
}
WITHOUT_KEYS = {
    *(wire.LEASE_GRANT, wire.CHECKPOINT_LEASES, wire.EXPIRE_SESSIONS, wire.COMPACT, wire.LIMITS_SET, wire.DOWNGRADE),
    *(wire.CREATE_CLUSTER, wire.PUBLISH_MEMBER, wire.RECORD_MEMBER, wire.FORGET_MEMBER, wire.ALARM, wire.SET_ALARM),
    *AUTH_HANDLERS,
    wire.LEASED_TXN,  # The log has a grant and a transaction in its place.
}


@pytest.fixture
def work_of(monkeypatch):
    """A function that makes a call, and returns the KiB that it has read from a keyspace or added to the digest."""
    sizes = []

    def count(owner, name, size_of):
        original = getattr(owner, name)

        def counted(*arguments):
            result = original(*arguments)
            sizes.append(size_of(arguments, result))
            return result

        monkeypatch.setattr(owner, name, counted)

    def work_of(call, *arguments):
        sizes.clear()
        call(*arguments)
        return sum(sizes) // KIB

    count(MemoryKeyspace, "get", lambda _, value: len(value or b""))
    count(MemoryKeyspace, "window", lambda _, window: sum(len(value) for _, value in window.items))
    count(store_module, "crc32", lambda arguments, _: len(arguments[0]))
    monkeypatch.setattr(mvcc, "_SLICE_BYTES_MAX", len(VALUE))
    return work_of


def shorten_steps(monkeypatch):
    for module in mvcc, store_module, replica:
        monkeypatch.setattr(module, "WORK_PER_STEP", STEP_WORK)


def filled():
    driver = Driver(MemoryKeyspace(), replace(LIMITS, value_bytes_max=len(VALUE) + 1))
    driver.apply(*FILL)
    driver.commit()
    return driver.store


def submit(leader, commands):
    sink = ResponseRecorder()
    leader.service.submit_writes(Group(sink, [0] * len(commands), commands, size_bytes=100, deadline_ms=1 << 40))
    return sink


def filled_cluster():
    cluster = MiniCluster()
    leader = cluster.elect()
    submit(leader, FILL)
    cluster.pass_time(200)
    for member in cluster.members.values():
        member.storage.commit()
    return cluster, leader


def test_the_table_has_every_write():
    """The steps of pools are tested in test_pool_steps.py."""
    tested = {commands[0][0] for commands in WRITES.values()}
    assert tested | WITHOUT_KEYS | POOL_HANDLERS.keys() == wire.CLIENT_WRITES | wire.SYSTEM_WRITES


@pytest.mark.parametrize("session", [None, SESSION])
@pytest.mark.parametrize("name", WRITES)
def test_each_step_does_little_work_and_the_result_is_the_same(name, session, work_of, monkeypatch):
    whole, store = filled(), filled()
    commands = [[command[0], number, *command[2:]] for number, command in enumerate(WRITES[name], 1)]
    entry = entry_of(store, commands if session else WRITES[name], session)
    wanted = whole.apply(entry)
    shorten_steps(monkeypatch)
    work, answers = [], []
    while store.applied_index < entry.index:
        work.append(work_of(lambda: answers.append(store.apply_step(entry))))
    assert sum(work) >= len(KEYS) * len(VALUE) // KIB
    assert max(work) <= 3 * STEP_WORK
    assert (answers[-1], store.digest) == (wanted, whole.digest)


@pytest.mark.parametrize("write", [put, delete, increment])
def test_small_keys_count_if_they_are_read_from_disk(write, monkeypatch):
    store, get = filled(), MemoryKeyspace.get

    def from_disk(keyspace, table, key):
        keyspace.checked_reads += 1
        return get(keyspace, table, key)

    monkeypatch.setattr(MemoryKeyspace, "get", from_disk)
    shorten_steps(monkeypatch)
    entry = entry_of(store, [write(b"small/" + key) for key in KEYS])
    while store.applied_index < entry.index:
        store.keyspace.checked_reads = 0
        store.apply_step(entry)
        assert store.keyspace.checked_reads * CHECKED_READ_WORK <= 2 * STEP_WORK


def test_a_full_batch_of_ordinary_puts_takes_one_step():
    """Reads would have to wait between the steps."""
    store = filled()
    assert store.apply_step(entry_of(store, [put(b"%d" % (number % 100), b"v" * 256) for number in range(1024)]))


def test_sessions_expire_in_steps(monkeypatch):
    driver = Driver(MemoryKeyspace())
    driver.apply_groups([[b"%016d" % number, True, 0, None, 0, []] for number in range(300)])
    shorten_steps(monkeypatch)
    data = wire.encode_batch(1 << 40, [[None, False, 0, None, 0, [[wire.EXPIRE_SESSIONS, 0]]]])
    while before := driver.store.sessions_count:
        driver.store.apply_step(Entry(2, 1, ENTRY_COMMANDS, data))
        assert 0 < before - driver.store.sessions_count <= STEP_WORK


def test_the_work_of_small_entries_is_added_up_within_a_turn(work_of, monkeypatch):
    cluster, leader = filled_cluster()
    follower = cluster.followers()[0]
    cluster.cut = {follower.node_id}
    for command in PUTS:
        submit(leader, [command])
        cluster.settle()
    shorten_steps(monkeypatch)
    work, turn = [], follower.turn
    follower.turn = lambda: work.append(work_of(turn))
    cluster.cut = set()
    cluster.pass_time(1000)
    assert follower.storage.store.digest == leader.storage.store.digest
    assert max(work) <= 3 * STEP_WORK


@pytest.mark.parametrize("name", ["plain puts", "a revoked lease", "many guards", "a take that overwrites"])
def test_another_lease_is_renewed_during_a_long_write(name, monkeypatch):
    cluster, leader = filled_cluster()
    shorten_steps(monkeypatch)
    written, renewed, turn = submit(leader, WRITES[name]), ResponseRecorder(), leader.turn
    answered_meanwhile = []

    def renewing_turn():
        turn()
        if leader.storage.store.is_applying:
            answered_meanwhile[:] = renewed.answers
            leader.service.submit_lease_request(Group(renewed, [1], [[KEEP_ALIVE, [8]]], deadline_ms=1 << 40))

    leader.turn = renewing_turn
    cluster.settle()
    assert written.answers
    assert {answer[2][0] for (answer,) in answered_meanwhile} == {60_000}


def test_a_read_is_answered_between_two_long_entries(monkeypatch):
    cluster, leader = filled_cluster()
    shorten_steps(monkeypatch)
    store, sink, turn = leader.storage.store, ResponseRecorder(), leader.turn
    last_index, seen = store.applied_index + 2, []

    def reading_turn():
        turn()
        if store.is_applying and not seen:
            leader.service.submit_reads(get_group(sink, "a"))
            submit(leader, WRITES["many guards"])
        if store.is_applying:
            seen.append(sink.ends)

    leader.turn = reading_turn
    submit(leader, WRITES["many guards"])
    cluster.settle()
    assert (store.applied_index, seen[-1]) == (last_index, 1)
