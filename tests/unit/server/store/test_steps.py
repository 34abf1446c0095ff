"""Large commands are applied in steps. The result is that of one step, and nobody sees a part of it."""

from pathlib import Path
from typing import Any

import pytest

from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.commands import (
    COMPARE_VERSION,
    EXPIRE_LEASES,
    GREATER,
    GUARDED,
    LEASE_GRANT,
    LEASE_REVOKE,
    PREV_KV,
    Answer,
)
from raftkv.wire.watching import UNTIL_DELETED
from tests.support.cases import first_quick
from tests.unit.server.store.entries import entry_of
from tests.unit.server.store.stores import LIMITS, SESSION, TWINS, delete, keyspace_of, put, ranged, txn
from tests.unit.server.store.watching import RecordingSink

EXISTS = [GREATER, COMPARE_VERSION, b"k", 0, b"l"]
KEYS = [b"k%03d" % number for number in range(100)]

LARGE: dict[str, list[list[Any]]] = {
    "delete": [put(b"a"), delete(b"k", b"l"), put(b"k000", b"new")],
    "delete with previous values": [delete(b"k05", b"l", flags=PREV_KV)],
    "delete of everything": [delete(b"\0", b"\0")],
    "guarded delete": [[GUARDED, 0, [[b"guard", 2]], delete(b"k", b"l")]],
    "refused delete": [[GUARDED, 0, [[b"guard", 3]], delete(b"k", b"l")]],
    "transaction": [txn([EXISTS], [put(b"b"), ranged(b"k", b"l"), delete(b"k", b"k05"), ranged()], [put(b"c")])],
    "nested transaction": [txn([], [txn([EXISTS], [delete(b"k", b"l")], []), ranged(b"k", b"l")], [])],
    "end of a lease": [[LEASE_REVOKE, 0, 7], [LEASE_REVOKE, 0, 7]],
    "expired leases": [[EXPIRE_LEASES, 0, 1, [7, 8]]],
    "writes of a session": [put(b"a", seq=1), delete(b"k", b"l", seq=2), put(b"b", seq=3), delete(b"k", b"l", seq=2)],
}


def filled(store: Store) -> Store:
    store.apply(entry_of(store, [put(b"guard")]))
    store.apply(entry_of(store, [[LEASE_GRANT, 0, 7, 60_000], [LEASE_GRANT, 0, 8, 60_000]]))
    store.apply(entry_of(store, [put(key, b"v" * number, lease=7) for number, key in enumerate(KEYS)]))
    return store


def commit(store: Store) -> None:
    job = store.start_commit()
    if job is not None:
        job.run()
        store.finish_commit(job)


@pytest.mark.parametrize("twin", first_quick(TWINS))
@pytest.mark.parametrize("name", LARGE)
def test_steps_make_the_same_state_and_answers_as_one(name: str, twin: str, tmp_path: Path) -> None:
    session = SESSION if "session" in name else None
    whole = filled(Store.open(keyspace_of("memory", tmp_path), LIMITS))
    entry = entry_of(whole, LARGE[name], session)
    wanted = whole.apply(entry)

    store = filled(Store.open(keyspace_of(twin, tmp_path), LIMITS, keys_per_step=7))
    commit(store)
    steps = 0
    answers = store.apply_step(entry)
    while answers is None:
        steps += 1
        assert store.is_applying
        assert store.has_room, "nothing could be committed before it is complete"
        assert store.start_commit() is None, "a commit holds whole entries"
        answers = store.apply_step(entry)
    assert not store.is_applying
    assert (steps > 5) == (name != "refused delete")
    assert answers == wanted
    assert (store.digest, store.revision, store.applied_index) == (whole.digest, whole.revision, whole.applied_index)
    assert store.read(ranged()) == whole.read(ranged())
    commit(store)
    assert store.read(ranged(revision=whole.revision - 1)) == whole.read(ranged(revision=whole.revision - 1))
    store.close()


def test_a_commit_may_end_between_two_steps(tmp_path: Path) -> None:
    whole = filled(Store.open(keyspace_of("memory", tmp_path), LIMITS))
    store = filled(Store.open(keyspace_of("lmdb", tmp_path), LIMITS, keys_per_step=7))
    job = store.start_commit()
    assert job is not None
    job.run()
    entry = entry_of(store, [delete(b"k", b"l")])
    answers: list[list[Answer]] | None = None
    for number in range(1000):
        answers = store.apply_step(entry)
        if number == 3:
            store.finish_commit(job)
        if answers is not None:
            break
    assert answers == whole.apply(entry)
    assert store.digest == whole.digest
    store.close()


def test_watches_and_waits_see_the_whole_revision_at_once(tmp_path: Path) -> None:
    store = filled(Store.open(keyspace_of("memory", tmp_path), LIMITS, keys_per_step=7))
    hub = WatchHub(LIMITS)
    store.attach_watch_hub(hub)
    sink = RecordingSink()
    hub.create([0, b"k", b"l", 0, 0], sink, 1)
    answered: list[Answer] = []
    hub.waits.add([0, UNTIL_DELETED, True, [KEYS[0], KEYS[99]], 0], answered.append, 1 << 40)
    entry = entry_of(store, [delete(b"k", b"l")])
    while store.apply_step(entry) is None:
        hub.step()
        hub.tick(10_000)
        assert not sink.events
        assert not answered
    assert [answer[1] for answer in answered] == [store.revision]
    while hub.has_backlog:
        hub.step()
    assert sink.keys(1) == KEYS
