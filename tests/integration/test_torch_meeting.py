"""Ranks that start again on the same URL meet each other, and never the addresses of an earlier run."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv
from raftkv.errors import DeadlineExceeded, InvalidRequest, LockLost
from raftkv.rendezvous.round import round_prefix, shared_lease_id
from raftkv.torch import meeting
from raftkv.torch.meeting import meet, report_alive
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

TIMEOUT_S = 60


@pytest.fixture
def start(healthy, request):
    """Starts a rank, in a thread. What it has written stays when it ends, as after os._exit."""

    def run(rank, world_size, timeout_s):
        with raftkv.Client(healthy.endpoints) as kv:
            return meet(kv, request.node.name, 0, rank, world_size, timeout_s=timeout_s)

    with ThreadPoolExecutor(16) as pool:
        yield lambda rank, world_size=3, timeout_s=TIMEOUT_S: pool.submit(run, rank, world_size, timeout_s)


@pytest.fixture
def came(healthy, request):
    """Waits until so many ranks have come, in all attempts."""
    with raftkv.Client(healthy.endpoints) as kv:

        def count():
            return sum(b"/rank/" in pair.key for pair in kv.get_prefix(f"rdzv/{request.node.name}."))

        yield lambda ranks: wait_until(lambda: count() >= ranks, f"{ranks} ranks")


def names(*ranks):
    return {rank.result(TIMEOUT_S) for rank in ranks}


def test_each_run_has_keys_of_its_own(start):
    runs = [names(*(start(rank) for rank in order)) for order in ((0, 1, 2), (2, 1, 0), (1, 0, 2), (0, 2, 1))]
    assert [len(run) for run in runs] == [1] * 4, "all ranks of a run agree"
    assert len(set.union(*runs)) == 4, "no run uses the keys of another"


def test_a_run_after_one_that_never_became_complete(start, came):
    """Rank 0 stopped while it waited. Rank 1 cannot know that until rank 0 starts again."""
    with pytest.raises(DeadlineExceeded, match=r"timeout.*waiting for 2 of 3 ranks: 1, 2"):
        start(0, timeout_s=0.5).result()
    others = [start(1), start(2)]
    came(3)
    assert len(names(start(0), *others)) == 1


def test_a_rank_that_stopped_before_all_came_is_missed(start):
    with pytest.raises(DeadlineExceeded):
        start(0, 2, timeout_s=0.5).result()
    with pytest.raises(DeadlineExceeded, match="1 of 2 ranks are ready"):
        start(1, 2, timeout_s=0.5).result()


def test_another_world_size_is_another_run(start):
    first = names(*(start(rank) for rank in range(3)))
    second = names(*(start(rank, 2) for rank in (1, 0)))
    third = names(*(start(rank, 4) for rank in (3, 1, 0, 2)))
    assert len(first | second | third) == 3


@pytest.mark.parametrize(("size", "message"), [(3, "another process takes part as rank 0.*round="), (2, "world size")])
def test_two_jobs_at_once_are_told(start, came, size, message):
    first = start(0)
    came(1)
    second = start(0, size)
    with pytest.raises(InvalidRequest, match=message):
        first.result(TIMEOUT_S)
    assert len(names(second, *(start(rank, size) for rank in range(1, size)))) == 1


def test_waiting_ranks_log_who_is_missing_and_few_of_them_list_the_ranks(start, monkeypatch, caplog):
    listers, who_is_missing = set(), meeting._who_is_missing

    def counted(*arguments):
        listers.add(threading.get_ident())
        return who_is_missing(*arguments)

    monkeypatch.setattr(meeting, "_who_is_missing", counted)
    monkeypatch.setattr(meeting, "FIRST_REPORT_S", 0.1)
    monkeypatch.setattr(meeting, "REPORT_S", 0.1)
    ranks = [start(0, 15)]
    alone = "round 0: waiting for 14 of 15 ranks: 1, 2, 3, 4, 5, 6, 7, 8, 9, 10 and 4 more; have come: 0"
    wait_until(lambda: alone in caplog.text, "the first line")
    ranks += [start(rank, 15) for rank in range(1, 7)]
    wait_until(lambda: len({one.thread for one in caplog.records if "8 of 15" in one.getMessage()}) == 7, "all lines")
    assert len(listers) == 3
    assert len(names(*ranks, *(start(rank, 15) for rank in range(7, 15)))) == 1


def lease_of(name):
    return shared_lease_id(round_prefix(name, 0))


@pytest.mark.parametrize(
    ("series", "timeout_s", "ttl_s"), [("0", 60, 1830), ("0", 7200, 7230), ("0", 1e8, 604_830), (None, 7200, 30)]
)
def test_the_store_outlasts_the_timeout_unless_it_has_a_ttl(healthy, request, series, timeout_s, ttl_s):
    with raftkv.Client(healthy.endpoints) as kv:
        name = meet(kv, request.node.name, 0, 0, 1, timeout_s=timeout_s, series=series)
        assert kv.lease_ttl(lease_of(name)).ttl == ttl_s


def test_a_start_deletes_only_the_idle_stores_of_its_series(healthy):
    with raftkv.Client(healthy.endpoints) as kv:
        stores = [meet(kv, "loop", 0, 0, 1, timeout_s=60, series=series) for series in (None, "1", "0", "0")]
        kv.put("rdzv/loop/stores/0/foreign", "", lease=lease_of(stores[1]))
        wait_until(lambda: kv.lease_ttl(lease_of(stores[3])).remaining < 1825, "the stores to be idle")
        with kv.rendezvous(stores[2], 0) as used:
            report_alive(kv, stores[2], 0, 0, 2, used)
            meet(kv, "loop", 0, 0, 1, ttl_s=4, series="0")
        assert [kv.count(round_prefix(name, 0)) > 0 for name in stores] == [True, True, True, False]


def test_a_waiting_rank_notices_the_loss_of_its_store_long_before_the_ttl(healthy):
    with raftkv.Client(healthy.endpoints) as kv:
        name = meet(kv, "revoked", 0, 0, 1, series="0")
        with kv.rendezvous(name, 0, ttl=2) as store:
            report_alive(kv, name, 0, 0, 2, store)
            kv.lease_revoke(lease_of(name))
            with pytest.raises(LockLost):
                store.get("never", 30)


def test_a_rank_arrives_again_if_its_meeting_has_expired(healthy, request, start, came):
    run_id = request.node.name
    with raftkv.Client(healthy.endpoints) as kv, ThreadPoolExecutor(1) as pool:
        first = pool.submit(meet, kv, run_id, 0, 0, 2, ttl_s=3, timeout_s=TIMEOUT_S)
        came(1)
        kv.lease_revoke(kv.get_prefix(f"rdzv/{run_id}.")[0].lease)
        came(1)
        assert len(names(first, start(1, 2))) == 1
