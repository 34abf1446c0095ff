"""The counters of a member's stores."""

from raftkv.common.limits import Limits
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.commands import EXPIRE_LEASES, LEASE_GRANT, LEASE_REVOKE
from tests.unit.server.store.stores import Driver, delete, get, put, ranged, txn


def test_only_successful_operations_are_counted() -> None:
    driver, hub = Driver(MemoryKeyspace()), WatchHub(Limits())
    driver.store.attach_watch_hub(hub)
    stats = hub.stats
    driver.apply(put(b"a"), put(b"b"), put(b""), put(b"c", lease=9), delete(b"missing"))
    assert (stats.puts, stats.deletes) == (2, 0)
    driver.apply(txn([], [put(b"d"), delete(b"a", b"c")], []), txn([], [put(b"e", lease=9)], []))
    assert (stats.puts, stats.deletes, stats.txns) == (3, 2, 1)
    driver.store.read(get(b"d"))
    driver.store.range_cursor(ranged())
    driver.store.read(ranged())
    assert stats.ranges == 3


def test_expired_leases_are_also_counted_as_revoked() -> None:
    driver, hub = Driver(MemoryKeyspace()), WatchHub(Limits())
    driver.store.attach_watch_hub(hub)
    stats = hub.stats
    driver.apply(*([LEASE_GRANT, 0, lease, 60_000] for lease in (1, 2, 3, 3)))
    driver.apply(put(b"a", lease=1), put(b"b", lease=2))
    driver.apply([LEASE_REVOKE, 0, 1], [LEASE_REVOKE, 0, 9])
    driver.apply([EXPIRE_LEASES, 0, 1, [2, 3]], [EXPIRE_LEASES, 0, 7, [3]])
    assert (stats.leases_granted, stats.leases_revoked, stats.leases_expired) == (3, 3, 2)
    assert stats.deletes == 2


def test_the_counters_survive_a_replaced_store() -> None:
    one, other, hub = Driver(MemoryKeyspace()), Driver(MemoryKeyspace()), WatchHub(Limits())
    one.store.attach_watch_hub(hub)
    one.apply(put(b"a"))
    other.apply(put(b"a"))
    assert hub.stats.puts == 1, "the other store is not attached yet"
    other.store.replace(one.store)
    other.apply(put(b"b"))
    assert hub.stats.puts == 2
