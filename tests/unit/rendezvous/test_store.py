"""Calls of a rendezvous store that need several writes: if a later write fails, the error says that something may have
happened.

Otherwise a rank would repeat a call that has already changed the store, and take a second number for example.
"""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.errors import DeadlineExceeded, InvalidRequest, LeaseNotFound, LockLost, RaftKVError
from raftkv.rendezvous.round import Round, RoundIncarnation
from raftkv.rendezvous.store import OPERATIONS_PER_TXN, AsyncStore


class FailingClient:
    """The first `good` writes succeed, and the later ones fail before they are sent."""

    def __init__(self, error: RaftKVError, good: int = 0) -> None:
        self._error = error
        self._good = good

    async def increment(self, name: bytes, amount: int = 1, **options: Any) -> int:
        await self.commit()
        return amount

    async def append(self, name: bytes, tail: bytes, **options: Any) -> int:
        await self.commit()
        return len(tail)

    async def put(self, *arguments: Any, **options: Any) -> None:
        await self.commit()

    async def get_kv(self, key: bytes, *, timeout: float) -> None:
        """Nobody has closed the round."""

    def txn(self) -> "FailingClient":
        return self

    def if_(self, *conditions: Any) -> "FailingClient":
        return self

    def then(self, *operations: Any) -> "FailingClient":
        return self

    async def commit(self, timeout: float | None = None) -> None:
        if not self._good:
            raise self._error
        self._good -= 1


def store(error: RaftKVError, good: int = 0) -> AsyncStore:
    client: Any = FailingClient(error, good)
    lease: Any = SimpleNamespace(id=7)

    async def incarnation() -> RoundIncarnation:
        return RoundIncarnation(lease, 5, client)

    round_: Any = Round(client, "r", 1, 30.0)
    round_.incarnation = incarnation
    return AsyncStore(round_)


KEYS = [b"%d" % number for number in range(OPERATIONS_PER_TXN + 1)]


@pytest.mark.parametrize(
    ("call", "good"),
    [
        (lambda store: store.barrier(b"all", 1), 1),
        (lambda store: store.multi_set(KEYS, KEYS), 1),
    ],
)
@pytest.mark.parametrize("error", [DeadlineExceeded, LeaseNotFound])
async def test_a_failure_after_the_first_write_may_have_happened(call, good, error):
    with pytest.raises((DeadlineExceeded, LockLost)) as raised:
        await call(store(error("never sent", may_have_happened=False), good))
    assert raised.value.may_have_happened


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.set(b"key", b"value"),
        lambda store: store.multi_set(KEYS[:2], KEYS[:2]),
        lambda store: store.add(b"ranks", 1),
        lambda store: store.append(b"text", b"ab"),
        lambda store: store.barrier(b"all", 1),
    ],
)
async def test_a_failure_of_the_first_write_has_not_happened(call):
    with pytest.raises(DeadlineExceeded) as raised:
        await call(store(DeadlineExceeded("never sent", may_have_happened=False)))
    assert not raised.value.may_have_happened


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_a_second_start_finds_no_old_address_of_gloo(kv, caplog, order):
    first = kv.rendezvous("again", 0)
    await first.set("dataset", "v3")
    for rank in order:
        await first.set(f"/0//cpu//0/{rank}", "old")
    assert not caplog.messages
    second, (early, late) = kv.rendezvous("again", 0), [f"/0//cpu//0/{rank}" for rank in order]
    await second.set(early, "new")
    assert not await second.check([late])
    await second.set(late, "new")
    assert await second.multi_get([early, late, "dataset"]) == [b"new", b"new", b"v3"]
    (message,) = caplog.messages
    assert "round 0 of run 'again' had the addresses" in message and "a round of its own" in message


@pytest.mark.parametrize("name", ["progress", "meta", "cpus", "mycuda"])
@pytest.mark.parametrize("key", ["3/0", "3/rank_0", "3"])
async def test_a_second_set_of_an_own_key_deletes_nothing(kv, caplog, name, key):
    store = kv.rendezvous("own", 0).prefixed(f"default_pg/0//{name}/")
    await store.multi_set(["best", "3/1"], ["epoch-2.pt", "begun"])
    for value in ("begun", "done"):
        await store.set(key, value)
    assert await store.multi_get(["best", "3/1", key], timeout=0) == [b"epoch-2.pt", b"begun", b"done"]
    assert not caplog.messages


@pytest.mark.parametrize("device", ["cpu", "cuda", "xpu", "mps", "hpu", "npu"])
async def test_a_second_group_gets_new_addresses_on_any_device(kv, device):
    store = kv.rendezvous("again", 0).prefixed(f"default_pg/0//{device}/")
    for key in ("0/0", "0/1", "0/0"):
        await store.set(key, "address")
    assert await store.list_keys() == [b"0/0"]


async def test_a_second_start_is_told_of_the_old_id_of_nccl(kv, caplog):
    for starts in (0, 1):
        await kv.rendezvous("again", 0).set("0//cuda//0", "id")
        assert len(caplog.messages) == starts


async def test_a_store_needs_a_round(kv):
    with pytest.raises(InvalidRequest, match=r"give `round_`.*RAFTKV_JOB_START"):
        kv.rendezvous("run")


def ranks(kv, count, round_=0):
    return [kv.rendezvous("run", round_) for _ in range(count)]


async def meet(stores, size=None):
    await asyncio.gather(*(store.barrier("b", size or len(stores)) for store in stores))


async def waits(store, size):
    with pytest.raises(DeadlineExceeded, match="timed out at barrier"):
        await store.barrier("b", size, timeout=1)


async def test_a_second_start_in_the_same_round_does_not_pass_the_old_barrier(kv):
    await meet(ranks(kv, 2))
    for store in ranks(kv, 2):
        for _ in range(2):
            with pytest.raises(InvalidRequest, match="a round of its own"):
                await store.barrier("b", 2)
    await meet(ranks(kv, 2, round_=1))


async def test_a_rank_may_come_again_after_its_timeout(kv):
    early, late = ranks(kv, 2)
    await waits(early, 2)
    await late.barrier("b", 2)
    await early.barrier("b", 2)


async def test_a_barrier_whose_key_is_deleted_waits_again(kv):
    first, second = ranks(kv, 2)
    for _ in range(3):
        await meet([first, second])
        assert [await first.delete_key("b"), await second.delete_key("b")] == [True, False]
    await waits(first, 2)


async def test_a_deletion_right_after_the_opening_strands_no_rank(kv):
    """The slow rank has been counted, but has not begun to wait."""
    slow, fast = ranks(kv, 2)
    _, gate = await slow._arrive("b", 2, slow._round.arrivals)
    await fast.barrier("b", 2)
    await fast.delete_key("b")
    assert await slow._wait_until_open("b", gate, slow._deadline(1))


async def test_simultaneous_deletions_reset_a_barrier_once(kv):
    stores = ranks(kv, 3)
    await meet(stores)
    await asyncio.gather(*(store.delete_key("b") for store in stores))
    await meet(stores)


async def test_a_barrier_waits_again_for_a_larger_size(kv):
    stores = ranks(kv, 2)
    await meet(stores)
    await waits(stores[0], 4)
    await stores[1].barrier("b", 4)
