"""The main job's judgement: planted losses, damage and double applications must be found,
or its OK would mean nothing.
"""

from typing import Any

import pytest

from raftkv.errors import NoQuorum, OutcomeUnknown
from raftkv.testing import Cluster
from stdlib_job.checking import agree, check_member
from stdlib_job.dataset import PART_BYTES, Part, source_files, split
from stdlib_job.loading import Ledger, load
from tests.contract.messages import mentions

PARTS = [Part(b"stdlib/a.py", b"a"), Part(b"stdlib/b.py", b"b"), Part(b"stdlib/c.py", b"c")]


@pytest.fixture
def kv():
    return Cluster().connect()


async def loaded(kv: Any) -> Ledger:
    ledger = Ledger()
    await load(kv, PARTS, ledger, lanes=2, counters=1, on_progress=lambda acknowledged: None)
    return ledger


async def test_a_healthy_cluster_is_ok(kv):
    ledger = await loaded(kv)
    verdict = await check_member(kv, ledger, stale=True)
    assert verdict.ok
    assert verdict.verified == len(PARTS)
    assert ledger.increments >= 1


async def test_a_loss_is_found(kv):
    ledger = await loaded(kv)
    await kv.delete("stdlib/b.py")
    verdict = await check_member(kv, ledger, stale=True)
    assert verdict.missing == ["stdlib/b.py"]
    assert not verdict.ok


async def test_damage_is_found(kv):
    ledger = await loaded(kv)
    await kv.delete("stdlib/b.py")
    await kv.put("stdlib/b.py", "B")
    await kv.put(b"stdlib/never.py", b"x")
    verdict = await check_member(kv, ledger, stale=True)
    assert [each.partition(":")[0] for each in verdict.damaged] == ["stdlib/b.py", "stdlib/never.py"]


async def test_a_double_application_is_found(kv):
    ledger = await loaded(kv)
    await kv.put(b"stdlib/b.py", b"b")
    await kv.increment("counter/0")
    verdict = await check_member(kv, ledger, stale=True)
    assert [fault.partition(":")[0] for fault in verdict.twice] == ["stdlib/b.py", "counter/0"]


async def test_a_lost_increment_is_found(kv):
    ledger = await loaded(kv)
    ledger.counters[0].acknowledged += 1
    verdict = await check_member(kv, ledger, stale=True)
    assert verdict.missing[0].startswith("counter/0")


async def test_an_increment_whose_answer_jumps_is_found(kv):
    await kv.put(b"counter/0", b"7")
    verdict = await check_member(kv, await loaded(kv), stale=True)
    assert any(mentions(fault, "answer", "8", "1") for fault in verdict.twice)


async def test_unknown_outcomes_are_not_counted_as_acknowledged_and_refusals_are_repeated(kv):
    errors, put = [OutcomeUnknown(), NoQuorum()], kv.put

    async def failing_put(key: bytes, value: bytes) -> None:
        if errors:
            raise errors.pop()
        await put(key, value)

    kv.put = failing_put
    ledger = await loaded(kv)
    assert len(ledger.unknown_keys) == 1
    assert len(ledger.digests) == len(PARTS) - 1
    assert (await check_member(kv, ledger, stale=True)).ok


def test_the_gap_is_the_longest_silence_after_the_kill():
    ledger = Ledger(acknowledged_at=[1.0, 5.0, 5.5, 9.0, 9.1])
    assert ledger.longest_gap_seconds(5.2) == pytest.approx(3.5)
    assert ledger.longest_gap_seconds(100.0) == 0.0


def test_members_agree_only_when_all_of_them_say_the_same():
    same = {"applied_index": 7, "revision": 3, "digest": 1, "term": 2}
    assert agree([same, dict(same)])
    assert not agree([same, {**same, "digest": 2}])
    assert not agree([same, {**same, "applied_index": None}])


def test_large_files_are_split_and_come_together_again():
    data = bytes(range(256)) * (PART_BYTES // 100)
    parts = list(split("stdlib/large.py", data))
    assert len(parts) > 1
    assert b"".join(part.value for part in sorted(parts)) == data
    assert all(len(part.value) <= PART_BYTES for part in parts)
    assert [part.key for part in split("stdlib/small.py", b"x")] == [b"stdlib/small.py"]


def test_source_files_are_found_without_what_was_installed(tmp_path):
    for name in ("b.py", "a.py", "json/decoder.py", "site-packages/pip.py", "json/__pycache__/x.py", "README"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert [str(path.relative_to(tmp_path)) for path in source_files(tmp_path)] == ["a.py", "b.py", "json/decoder.py"]
