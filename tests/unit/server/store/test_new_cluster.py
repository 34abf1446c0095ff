"""A restored cluster gives out no revision and no lease id of an earlier one, and marks the leases of its backup."""

from typing import Any

import pytest

from raftkv.common.limits import MIB, Limits
from raftkv.server.store.keyspace.keyspace import META, TableChange
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.meta import STATE_KEY, load_state
from raftkv.server.store.new_cluster import REVISION_STEP, reset_to_new_cluster
from raftkv.server.store.store import Store
from raftkv.wire.commands import CHECKPOINT_LEASES, LEASE_GRANT, LEASE_REVOKE
from raftkv.wire.settings import Settings
from tests.unit.server.store.stores import Driver, put

LIMITS = Limits(map_bytes=64 * MIB)
NOW_US = 1_800_000_000_000_000
SECOND_US = 1_000_000
YEAR_US = 365 * 86_400 * SECOND_US
REVISION_NOW = 3_277_440_000_000
REVISIONS_PER_SECOND = 100_000
SAVED_LEASE = 7


def backup() -> Driver:
    driver = Driver(MemoryKeyspace(), LIMITS)
    driver.apply([LEASE_GRANT, 0, SAVED_LEASE, 60_000])
    return driver


def restored(driver: Driver, **options: Any) -> Driver:
    driver.apply(put(b"key", b"value"))
    driver.commit()
    keyspace = driver.store.keyspace
    reset_to_new_cluster(
        keyspace, Settings(), cluster_id=5, cluster_name="c", node_id=1, name="n1", address="", **options
    )
    return Driver(keyspace, LIMITS)


def test_revisions_rise_in_the_order_of_the_restores_whichever_backup_is_used() -> None:
    first = restored(backup(), now_us=NOW_US)
    revisions = [first.store.revision]
    revisions.append(restored(first, now_us=NOW_US + SECOND_US).store.revision)
    revisions.append(restored(backup(), now_us=NOW_US + 2 * SECOND_US).store.revision)
    assert revisions == [REVISION_NOW + seconds * REVISIONS_PER_SECOND for seconds in range(3)]


@pytest.mark.parametrize("years", [0, 10, 30])
def test_lua_prints_the_revision_exactly_for_decades(years: int) -> None:
    revision = restored(backup(), now_us=NOW_US + years * YEAR_US).store.revision
    assert f"{revision + 1:.14g}" == str(revision + 1)


@pytest.mark.parametrize("known", [NOW_US - SECOND_US, 5 * 10**13])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_revisions_far_ahead_of_the_clock_still_rise_with_each_restore(known: int, is_replaced: bool) -> None:
    def revision_at(now_us: int) -> int:
        keyspace = restored(backup(), now_us=NOW_US).store.keyspace
        if not is_replaced:
            state = load_state(keyspace)
            state.revision = known
            keyspace.commit([TableChange(META, [(STATE_KEY, state.pack())])])
            keyspace.renew()
        return restored(Driver(keyspace, LIMITS), now_us=now_us, replaced_revision=known * is_replaced).store.revision

    assert [revision_at(NOW_US), revision_at(NOW_US + SECOND_US)] == [NOW_US, NOW_US + SECOND_US]


def test_the_index_from_which_lease_ids_come_exceeds_that_of_a_restore_by_an_earlier_release() -> None:
    assert restored(backup(), now_us=NOW_US).store.applied_index == NOW_US


@pytest.mark.parametrize("now_us", [0, 5 * SECOND_US, NOW_US - SECOND_US])
def test_with_a_clock_that_is_behind_the_revision_exceeds_all_known_data(now_us: int) -> None:
    assert restored(backup(), now_us=now_us).store.revision > REVISION_STEP
    assert restored(backup(), now_us=now_us, replaced_revision=NOW_US).store.revision == NOW_US + REVISION_STEP
    twice = restored(restored(backup(), now_us=NOW_US), now_us=now_us)
    assert twice.store.revision == REVISION_NOW + 1 + REVISION_STEP


def test_no_lease_id_of_an_earlier_cluster_is_granted_again() -> None:
    clusters = [backup(), restored(backup(), now_us=NOW_US), restored(backup(), now_us=NOW_US + SECOND_US)]
    ids = [cluster.apply([LEASE_GRANT, 0, 0, 60_000])[0][2] for cluster in clusters for _ in range(5)]
    assert len(set(ids)) == len(ids)


def test_a_lease_counts_as_restored_until_it_ends() -> None:
    def is_restored() -> bool:
        driver.apply(put(b"key", b"value"))
        driver.commit()
        lease = Store.open(driver.store.keyspace, LIMITS).leases.get(SAVED_LEASE)
        assert lease is not None
        return lease.is_restored

    driver = restored(backup(), now_us=NOW_US)
    assert is_restored()
    assert driver.apply([CHECKPOINT_LEASES, 0, 1, [[SAVED_LEASE, 5_000]]])[0][2] == 1
    assert is_restored()
    driver.apply([LEASE_REVOKE, 0, SAVED_LEASE])
    driver.apply([LEASE_GRANT, 0, SAVED_LEASE, 60_000])
    assert not is_restored()


def test_a_state_with_all_writes_keeps_its_revision_and_its_leases() -> None:
    store = restored(backup(), now_us=NOW_US, keeps_revision=True).store
    lease = store.leases.get(SAVED_LEASE)
    assert store.revision == 2
    assert lease is not None and not lease.is_restored
