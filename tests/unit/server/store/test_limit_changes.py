"""LIMITS_SET and the format of the store: what is accepted, what stays usable, and what survives."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftkv import Put
from raftkv.common.limits import KIB, MIB, Limits
from raftkv.errors import TooManyOperations, Unsupported
from raftkv.server.api.limit_conflicts import limit_conflicts
from raftkv.server.store.keyspace.keyspace import META, TableChange
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.meta import STATE_KEY, StoredState, load_state
from raftkv.server.store.new_cluster import reset_to_new_cluster
from raftkv.server.store.snapshot import write
from raftkv.server.store.store import Store
from raftkv.testing import Cluster
from raftkv.wire import builders
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import FAILED, GUARDED, LEASE_GRANT, LEASE_REVOKE, LIMITS_SET, OK, TAKE
from raftkv.wire.commands import LIMITS as READ_LIMITS
from raftkv.wire.limit_changes import RULES
from raftkv.wire.settings import NAMES, LimitsInForce, Settings, settings_of
from raftkv.wire.validate import validate
from raftkv.wire.versions import FIRST_FORMAT, NEWEST_FORMAT, TEAMS_FORMAT
from tests.unit.server.store.stores import LIMITS, SESSION, UPGRADE_FORMAT, Driver, delete, get, keyspace_of, put, txn


def founded(keyspace: Any = None, limits: Limits = LIMITS) -> Driver:
    driver = Driver(keyspace or MemoryKeyspace(), limits)
    driver.apply(builders.create_cluster(7, "c", [[1, "n1", "h:1"]], settings_of(limits.with_etcd_values()).to_items()))
    return driver


def change(driver: Driver, **limits: Any) -> str:
    """The message of the refusal; empty if the change was made."""
    (answer,) = driver.apply([LIMITS_SET, 0, limits])
    return answer[3] if answer[0] == FAILED else ""


def shown(store: Store) -> dict[str, int]:
    return store.read([READ_LIMITS, 0])[2]


def test_a_new_cluster_shows_the_defaults_and_stores_only_what_older_versions_store():
    store = founded().store
    assert shown(store) == {name: getattr(Limits(), name) for name in RULES}
    assert tuple(store.cluster.settings.to_items()) == NAMES == tuple(RULES)
    assert store.limits_in_force.any_protocol.value_bytes_max == 1536 * KIB
    assert store.cluster.format == FIRST_FORMAT


@pytest.mark.parametrize("name", NAMES)
def test_each_limit_can_be_raised_during_an_alarm_and_survives_a_restart(name: str):
    driver, value = founded(), getattr(LIMITS, name) + 1
    driver.apply(builders.alarm(1, NOSPACE, is_on=True))
    assert change(driver, **{name: value}) == ""
    driver.commit()
    for store in (driver.store, Store.open(driver.store.keyspace, LIMITS)):
        assert shown(store)[name] == getattr(store.limits_in_force.any_protocol, name) == value
        assert store.cluster.format == TEAMS_FORMAT


@pytest.mark.parametrize(
    ("limits", "told"),
    [
        ({}, "at least one limit"),
        ({"leases_max": 5, "lease_max": 5}, "there is no limit 'lease_max'"),
        ({"value_is_set": 1}, "there is no limit"),
        ({"quota_bytes": 5}, "RAFTKV_LIMITS_QUOTA_BYTES"),
        *(({"leases_max": bad}, "positive integer") for bad in (0, -1, "5", 1.5, True, None, 2**63)),
        ({"value_bytes_max": 2 * MIB}, "value_bytes_max=2MiB must not be above request_bytes_max=1536KiB"),
        ({"key_bytes_max": 16 * KIB - 1}, "the lowest is key_bytes_max=16KiB"),
        ({"value_bytes_max": MIB - 1}, "the lowest is value_bytes_max=1MiB"),
        ({"request_bytes_max": 1536 * KIB - 1}, "the lowest is request_bytes_max=1536KiB"),
        ({"request_bytes_max": 17 * MIB}, "the highest is request_bytes_max=16MiB"),
        ({"session_window": 16}, "the lowest is session_window=1024"),
        ({"leases_max": 5, "session_ttl_ms": 1000}, "cannot be lowered"),
    ],
)
def test_a_refused_change_changes_nothing(limits: dict[str, Any], told: str):
    driver = founded()
    before = driver.store.cluster.pack()
    assert told in change(driver, **limits)
    assert driver.store.cluster.pack() == before


def test_a_limit_that_was_founded_below_its_range_can_be_raised_a_little():
    assert change(founded(limits=replace(LIMITS, txn_operations_max=4)), txn_operations_max=8) == ""


def test_a_request_that_was_founded_small_must_hold_four_keys():
    driver = founded(limits=replace(LIMITS, value_bytes_max=KIB, request_bytes_max=64 * KIB))
    assert "four times" in change(driver, key_bytes_max=32 * KIB)


def test_long_keys_can_be_read_compared_and_deleted_after_the_limit_was_lowered(tmp_path: Path):
    driver = founded(keyspace_of("lmdb", tmp_path))
    first, second = b"a" * 64 * KIB, b"b" * 64 * KIB
    assert change(driver, key_bytes_max=64 * KIB) == ""
    revision = driver.apply(put(first), put(second))[0][1]
    assert change(driver, key_bytes_max=32 * KIB) == change(driver, key_bytes_max=16 * KIB) == ""
    driver.commit()
    driver.store.close()
    driver = Driver(keyspace_of("lmdb", tmp_path))
    assert driver.store.read(get(first))[2][5] == b"v"
    assert "`raftkv limits set key_bytes_max=...`" in driver.apply(put(b"c" * (16 * KIB + 1)))[0][3]
    answers = driver.apply([GUARDED, 0, [[first, revision]], delete(first)], [TAKE, 0, [], second, 1, b""])
    assert [answer[0] for answer in answers] == [OK, OK]
    assert driver.keys() == []
    driver.store.close()


def test_leases_and_sessions_beyond_lowered_limits_go_on():
    driver = founded()
    driver.apply([LEASE_GRANT, 0, 1, 9000], [LEASE_GRANT, 0, 2, 9000], put(b"a", lease=1), put(b"b", lease=1))
    assert change(driver, session_window=2048) == ""
    first = driver.apply(put(b"late", seq=2000), session=SESSION)
    driver.apply(put(b"other", seq=1), session=SESSION[::-1])
    assert change(driver, leases_max=1, lease_keys_max=1, sessions_max=1, session_window=1024) == ""
    assert driver.apply(put(b"late", seq=2000), session=SESSION) == first
    answers = driver.apply(put(b"a", lease=1), put(b"c", lease=1), [LEASE_GRANT, 0, 3, 9000], [LEASE_REVOKE, 0, 1])
    assert [answer[0] and answer[1] for answer in answers] == [OK, "too_many_keys", "too_many_leases", OK]
    assert driver.keys() == [b"late", b"other"]


def test_many_operations_do_not_allow_deeper_nesting_than_the_log_can_hold():
    nested = put(b"k")
    for _ in range(300):
        nested = txn([], [nested], [])
    with pytest.raises(TooManyOperations, match="nested at most 128"):
        validate(nested, LimitsInForce(LIMITS, Settings(txn_operations_max=1000)).native)


def test_only_limits_that_the_configuration_names_are_conflicts():
    in_force = LimitsInForce(LIMITS, Settings(leases_max=5, request_bytes_max=8 * MIB)).native
    assert limit_conflicts(LIMITS, {"key_bytes_max", "quota_bytes"}, in_force) == []
    ((text, repair),) = limit_conflicts(LIMITS, {"leases_max"}, in_force)
    assert "the cluster has leases_max=5" in text
    assert "`raftkv limits set leases_max=100000`" in repair
    ((text, _),) = limit_conflicts(replace(LIMITS, pending_writes_bytes_max=4 * MIB), (), in_force)
    assert "pending_writes_bytes_max=4MiB, and the cluster has request_bytes_max=8MiB" in text


@pytest.mark.parametrize(
    ("at_least", "leases_max", "store_format"),
    [({}, 100_000, 1), ({"leases_max": 5, "quota_bytes": 5}, 100_000, 1), ({"leases_max": 200_000}, 200_000, 2)],
)
def test_a_restore_only_raises_limits(at_least: dict[str, int], leases_max: int, store_format: int):
    driver = founded()
    driver.commit()
    keyspace = driver.store.keyspace
    reset_to_new_cluster(
        keyspace, Settings(), cluster_id=5, cluster_name="new", node_id=1, name="n1", address="h:1", at_least=at_least
    )
    store = Store.open(keyspace, LIMITS)
    assert shown(store)["leases_max"] == leases_max
    assert store.cluster.format == load_state(keyspace).format == store_format


def test_the_format_is_in_the_digest_and_in_snapshots(tmp_path: Path):
    driver, other = founded(keyspace_of("lmdb", tmp_path)), founded()
    driver.apply(UPGRADE_FORMAT)
    other.apply([LIMITS_SET, 0, {"unknown": 1}])
    assert driver.store.digest != other.store.digest
    driver.commit()
    driver.store.close()
    (tmp_path / "copy").mkdir()
    write(str(tmp_path / "store.mdb"), str(tmp_path / "copy" / "store.mdb"))
    for folder in (tmp_path, tmp_path / "copy"):
        store = Store.open(keyspace_of("lmdb", folder), LIMITS)
        assert store.cluster.format == load_state(store.keyspace).format == TEAMS_FORMAT
        store.close()


def test_an_unknown_format_is_refused():
    keyspace = MemoryKeyspace()
    keyspace.commit([TableChange(META, [(STATE_KEY, StoredState(format=NEWEST_FORMAT + 1).pack())], [])])
    with pytest.raises(Unsupported, match="upgrade this member"):
        Store.open(keyspace, LIMITS)


async def test_the_cluster_in_memory_takes_new_limits():
    cluster = Cluster()
    async with cluster.connect() as kv:
        await kv.limits_set({"txn_operations_max": 300})
        assert (await kv.limits())["txn_operations_max"] == 300
        assert (await kv.txn().then(*(Put(f"key/{number}", "") for number in range(300))).commit()).succeeded
    cluster.close()
