"""What the ranks of an init method log after a pause."""

import pytest

import raftkv
from raftkv.torch.meeting import _who_is_missing, report_alive
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("step", "count", "expected"),
    [
        ("came", 1, "1 of 2 ranks: 1; have come: 0"),
        ("came", 2, "all 2 ranks have come"),
        ("confirmed", 1, "1 of 2 ranks are ready"),
        ("confirmed", 2, "all 2 ranks are ready"),
    ],
)
def test_ranks_are_reported_as_missing_only_if_some_are(raftkv_cluster, step, count, expected):
    with raftkv.Client() as kv, kv.rendezvous("run", 0) as store:
        for rank in range(count):
            store.set(f"rank/{rank}", "host")
        store.add(f"{step}/count", count)
        assert expected in _who_is_missing(store, step, 2)


@pytest.mark.parametrize("other_leases", [0, 1])
def test_the_loss_of_the_lease_for_the_display_is_not_logged(fake_cluster, caplog, suspend, other_leases):
    with raftkv.Client(fake_cluster.endpoints, timeout=20) as kv:
        report_alive(kv, "run", 0, 0, 300)
        wait_until(lambda: kv.get_kv("rdzv/run/alive/0/0"), "the rank's key", deadline_s=30)
        others = [kv.lease(600).__enter__() for _ in range(other_leases)]
        suspend(900)
    assert [line.split()[1] for line in caplog.messages if "is lost" in line] == [f"{one.id:x}" for one in others]
