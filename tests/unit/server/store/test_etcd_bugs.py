"""The 13 consistency bugs that etcd's robustness tests list, and its four advisories of 2026 on permissions: none is
here.

Those that need failing processes are also what tests/integration and the simulator look for, with random faults.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.errors import PermissionDenied, UserEmpty
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.snapshot import write
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.commands import COMPACT, LEASE_GRANT, PREV_KV, PUT, RANGE
from raftkv.wire.protocol import WATCH_CREATE
from raftkv.wire.users import (
    READ,
    ROLE_ADD,
    ROLE_GRANT_PERMISSION,
    ROLE_REVOKE_PERMISSION,
    USER_ADD,
    USER_GRANT_ROLE,
    WRITE,
)
from tests.unit.hashes import HASH
from tests.unit.server.store.auth_driver import AuthDriver
from tests.unit.server.store.stores import LIMITS, Driver, delete, keyspace_of, put, ranged, txn
from tests.unit.server.store.watch_bench import Bench
from tests.unit.server.store.watching import RecordingSink


@pytest.fixture
def bench() -> Bench:
    return Bench()


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[AuthDriver]:
    """On disk."""
    made = AuthDriver(keyspace_of("lmdb", tmp_path))
    yield made
    made.store.close()


def restarted(driver: Driver) -> Store:
    """What a new process makes of the last commit and the log."""
    store = Store.open(driver.store.keyspace, LIMITS)
    for entry in driver.log[store.applied_index :]:
        store.apply(entry)
    return store


def state_of(store: Store) -> tuple[int, int, int, Any]:
    return store.applied_index, store.revision, store.digest, store.read(ranged())


def compact_all(driver: Driver, revision: int) -> None:
    driver.apply([COMPACT, 0, revision])
    driver.commit()
    while driver.store.compaction.has_work:
        driver.store.compaction.step()
    driver.commit()


# Crashes: data and applied index are one commit.


def test_13766_a_crash_under_load_leaves_the_revision_consistent(driver: AuthDriver) -> None:
    for number in range(60):
        driver.apply(put(b"k%d" % (number % 7)), delete(b"k%d" % (number % 3)))
        if number % 5 == 0:
            driver.commit()
        if number % 7 == 0:
            assert state_of(restarted(driver)) == state_of(driver.store)


def test_14370_a_single_member_loses_no_write(driver: AuthDriver) -> None:
    """A write is answered once the log has it, whatever the store has committed."""
    driver.apply(put(b"a"))
    driver.commit()
    driver.apply(put(b"acknowledged"))
    assert [item[0] for item in restarted(driver).read(ranged())[2]] == [b"a", b"acknowledged"]


def test_14571_enabling_authentication_keeps_members_equal(driver: AuthDriver) -> None:
    """One restarts right after it, and applies what follows: the same is refused as on the others."""
    driver.found()
    driver.commit()
    assert driver.do(PUT, b"k", b"v", 0, 0)[0] != 0, "without a login"
    driver.do(PUT, b"k", b"v", 0, 0, user="root")
    assert state_of(restarted(driver)) == state_of(driver.store)


def test_14685_a_crash_during_a_defragmentation(driver: AuthDriver, tmp_path: Path) -> None:
    """The copy has an applied index of its own, which fits to its data."""
    driver.apply(put(b"k"), put(b"l"))
    driver.commit()
    driver.apply(put(b"k"), delete(b"l"))
    copy_path = tmp_path / "copy"
    copy_path.mkdir()
    write(driver.store.keyspace, str(copy_path / "store.mdb"))
    copy = Driver(keyspace_of("lmdb", copy_path))
    copy.log = driver.log
    assert state_of(restarted(copy)) == state_of(driver.store)
    copy.store.close()


def test_17780_a_crash_during_a_compaction_takes_no_revision_back(driver: AuthDriver) -> None:
    for _ in range(50):
        driver.apply(put(b"k"), delete(b"k"))
    driver.apply([COMPACT, 0, driver.store.revision])
    driver.commit()
    while driver.store.compaction.has_work:
        assert restarted(driver).revision == driver.store.revision
        driver.store.compaction.step()
        if driver.store.start_commit() is not None:
            break
    assert restarted(driver).revision == driver.store.revision == 101


# Watches.


def test_15220_progress_comes_after_all_events_before_it(bench: Bench) -> None:
    told: list[int] = []
    bench.watch(b"k")
    bench.sink.open = False
    bench.driver.apply(put(b"k"))
    bench.hub.request_progress(bench.sink, lambda revision: told.append(revision))
    bench.hub.step()
    assert told == []
    bench.sink.open = True
    bench.settle()
    assert (bench.sink.revisions(1), told) == ([2], [2])


def test_15271_a_watch_that_moves_to_a_member_that_is_behind_does_not_go_back(bench: Bench) -> None:
    """The client has seen revision 4 elsewhere, and continues after it. This member has applied two of these."""
    bench.apply(put(b"k"), put(b"k"))
    tag = bench.watch(b"k", start=5)
    bench.apply(put(b"k"), put(b"k"), put(b"k"))
    assert bench.sink.revisions(tag) == [5, 6]


def test_17247_a_transaction_gives_each_event_once(bench: Bench) -> None:
    past, live = bench.watch(b"k", start=2), bench.watch(b"k")
    bench.apply(txn([], [put(b"k"), txn([], [put(b"other")], [])], []))
    again = bench.watch(b"k", start=2)
    bench.settle()
    assert [bench.sink.revisions(tag) for tag in (past, live, again)] == [[2]] * 3


def test_17529_a_client_that_reads_slowly_loses_no_event(bench: Bench) -> None:
    tag = bench.watch(b"k")
    for number in range(100):
        bench.sink.open = number % 10 == 0
        bench.driver.apply(put(b"k"))
        bench.hub.step()
    bench.sink.open = True
    bench.settle()
    assert bench.sink.revisions(tag) == list(range(2, 102))


@pytest.mark.parametrize("is_open", [True, False], ids=["18089: an open watch", "19179: a new watch"])
def test_a_delete_at_the_compacted_revision_arrives(bench: Bench, is_open: bool) -> None:
    bench.apply(put(b"k"))
    tag = 0
    if is_open:
        tag = bench.watch(b"k")
        bench.sink.open = False
    bench.driver.apply(delete(b"k"))
    compact_all(bench.driver, 3)
    bench.sink.open = True
    tag = tag or bench.watch(b"k", start=3)
    bench.settle()
    assert [(event[0], event[1][2]) for event in bench.sink.events[tag]] == [(1, 3)]


def test_20221_a_watch_on_a_future_revision_hears_nothing_before_it(bench: Bench) -> None:
    bench.apply(put(b"k"))
    tag = bench.watch(b"k", start=6, flags=1)
    bench.apply(put(b"k"))
    bench.hub.tick(10_000)
    assert bench.sink.revisions(tag) == []
    assert all(revision >= 5 for number, revision in bench.sink.progress if number == tag)
    bench.apply(put(b"k"), put(b"k"), put(b"k"))
    assert bench.sink.revisions(tag) == [6]


# Reads of compacted revisions.


def test_18667_a_compacted_revision_in_a_transaction_is_refused_everywhere() -> None:
    """Also by a member that has already deleted the history, and by one that has not. Nothing of it is done."""
    slow, quick = Driver(MemoryKeyspace()), Driver(MemoryKeyspace())
    for member in (slow, quick):
        member.apply(put(b"k"), put(b"k"), put(b"k"))
    slow.apply([COMPACT, 0, 3])
    compact_all(quick, 3)
    command = txn([], [put(b"new"), [RANGE, 0, b"k", b"", 0, 2, 0, 0, 0, 0, 0, 0]], [])
    answers = [member.apply(command) for member in (slow, quick)]
    assert answers[0] == answers[1]
    assert answers[0][0][1] == "compacted"
    assert state_of(slow.store) == state_of(quick.store)
    assert slow.keys() == [b"k"]


# Permissions.


@pytest.fixture
def guarded(driver: AuthDriver) -> AuthDriver:
    """Ann may write `open` and read `seen`."""
    driver.do(PUT, b"seen", b"s", 0, 0)
    driver.do(PUT, b"secret", b"s", 0, 0)
    driver.do(LEASE_GRANT, 7, 60_000)
    driver.do(PUT, b"leased", b"s", 7, 0)
    driver.found()
    driver.do(ROLE_ADD, "r", user="root")
    driver.do(ROLE_GRANT_PERMISSION, "r", WRITE, b"open", b"", user="root")
    driver.do(ROLE_GRANT_PERMISSION, "r", READ, b"seen", b"", user="root")
    driver.do(USER_ADD, "ann", HASH, False, user="root")
    driver.do(USER_GRANT_ROLE, "ann", "r", user="root")
    return driver


def check(driver: AuthDriver, command: list[Any], user: str | None = "ann") -> None:
    driver.store.access.check(command, user, driver.auth_revision if user else 0)


def test_ghsa_q8m4_xhhv_38mg_calls_without_a_login(guarded: AuthDriver) -> None:
    """All methods, through every port: tests/integration/test_auth_protocols.py."""
    for command in (put(b"open"), ranged(), txn([], [], []), [LEASE_GRANT, 0, 8, 60_000], [COMPACT, 0, 2]):
        with pytest.raises(UserEmpty):
            check(guarded, command, user=None)


def test_ghsa_rfx7_8w68_q57q_nested_transactions(guarded: AuthDriver) -> None:
    check(guarded, txn([], [txn([], [put(b"open")], [])], []))
    hidden: list[Callable[[], list[Any]]] = [lambda: put(b"secret"), lambda: ranged(b"secret", b"")]
    for make in hidden:
        for command in (txn([], [txn([], [make()], [])], []), txn([], [], [txn([], [], [make()])])):
            with pytest.raises(PermissionDenied):
                check(guarded, command)


def test_ghsa_x35m_3gp4_4fh5_previous_values_and_leases_in_transactions(guarded: AuthDriver) -> None:
    for operation in (put(b"open", flags=PREV_KV), delete(b"open", flags=PREV_KV), put(b"open", lease=7)):
        for command in (operation, txn([], [operation], [])):
            with pytest.raises(PermissionDenied):
                check(guarded, command)


def test_ghsa_xg4h_6gfc_h4m8_an_open_watch_with_the_right_to_one_key(guarded: AuthDriver) -> None:
    hub, sink = WatchHub(LIMITS), RecordingSink()
    guarded.store.attach_watch_hub(hub)
    for key, end in ((b"seen", b"\0"), (b"\0", b"\0"), (b"", b"\0"), (b"seen", b"seen\0\0")):
        with pytest.raises(PermissionDenied):
            hub.create([WATCH_CREATE, key, end, 0, 0], sink, 1, "ann", guarded.auth_revision)
    hub.create([WATCH_CREATE, b"seen", b"", 0, 0], sink, 2, "ann", guarded.auth_revision)
    guarded.do(ROLE_REVOKE_PERMISSION, "r", b"seen", b"", user="root")
    guarded.do(PUT, b"seen", b"new", 0, 0, user="root")
    for _ in range(5):
        hub.step()
    assert sink.keys(2) == []
    assert isinstance(sink.canceled[2], PermissionDenied)
