"""Runs of plain puts are applied in one loop. Random entries give the same answers, digest and content without it."""

from random import Random
from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store import apply
from raftkv.server.store.keyspace.keyspace import TABLE_NAMES
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.wire.commands import DELETE_RANGE, LEASE_GRANT, PREV_KV, PUT, encode_batch

pytestmark = pytest.mark.compiled

LIMITS = Limits(session_window=16, value_bytes_max=1000)
KEYS = [b"a", b"b", b"a/1", b"a/2", b"\0", b"k" * 481]
SESSIONS = [None, b"first-session-id", b"other-session-id"]


def random_command(random: Random, sequence: int) -> Any:
    """Mostly plain puts; the others are nearly plain, invalid, or change what a put finds."""
    key = random.choice(KEYS)
    value = b"v" * random.choice((0, 1, 100, 1000, 1001))
    put = [PUT, sequence, key, value, 0, 0]
    if random.random() < 0.8:
        return put
    return random.choice(
        (
            [PUT, sequence, key, value, 7, 0],
            [PUT, sequence, key, value, 0, PREV_KV],
            [PUT, sequence, b"", value, 0, 0],
            [PUT, sequence, key, value, 0],
            [PUT, sequence, key, "text", 0, 0],
            [PUT, sequence, key, value, False, 0],
            [True, sequence, key, value, 0, 0],
            [PUT, -1, key, value, 0, 0],
            [PUT, 2**63, key, value, 0, 0],
            [DELETE_RANGE, sequence, b"a", b"b", 0],
            [LEASE_GRANT, sequence, 7, 60_000],
            b"noise!",
            None,
        )
    )


def random_entries(random: Random) -> list[Entry]:
    entries = []
    sequence = 1
    for index in range(1, 60):
        groups = []
        for _ in range(random.randint(1, 3)):
            ack_below = max(0, sequence - random.randint(0, 20))
            commands = []
            for _ in range(random.randint(1, 12)):
                # Some are repeated, skipped, or outside of the window; 0 is not kept.
                chosen = random.choice((sequence, sequence, sequence, sequence - 1, sequence + 30, 0))
                commands.append(random_command(random, max(0, chosen)))
                sequence += 1
            groups.append([random.choice(SESSIONS), True, ack_below, None, 0, commands])
        entries.append(Entry(index, 1, ENTRY_COMMANDS, encode_batch(index * 10, groups)))
    return entries


def content(store: Store) -> list[Any]:
    """All tables, after a commit."""
    job = store.start_commit()
    if job is not None:
        job.run()
        store.finish_commit(job)
    tables = range(len(TABLE_NAMES))
    return [store.keyspace.window(table, b"\0", None, 10**6, 10**9).items for table in tables]


@pytest.mark.parametrize("seed", range(12))
def test_one_loop_gives_the_same_answers_digest_and_content(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    entries = random_entries(random)
    fast, general = (Store.open(MemoryKeyspace(), LIMITS) for _ in range(2))
    changed = 0
    for entry in entries:
        before = fast.revision
        answers = fast.apply(entry)
        changed += fast.revision > before
        with monkeypatch.context() as patched:
            patched.setattr(apply, "_next_plain_puts", lambda state, commands, start: [])
            patched.setattr(apply, "count_plain_puts", lambda *arguments: 0)
            assert general.apply(entry) == answers
        assert (fast.digest, fast.revision) == (general.digest, general.revision)
        if random.random() < 0.1:
            assert content(fast) == content(general)
    assert changed > len(entries) // 2, "most entries change something"
    assert content(fast) == content(general)
