"""`raftkv usage` shows teams or their users, and says why it has nothing to show."""

import json
from datetime import UTC, datetime

import pytest

from tests.contract.messages import mentions


def test_an_unknown_queue_is_named(cli, recording_cluster):
    recording_cluster.kv.jobs("train").submit("x")
    code, stdout, stderr = cli("usage", "--queue", "train", "--queue", "typo")
    assert (code, stdout) == (3, b"")
    assert mentions(stderr, "queue", "'typo'")
    code, _, stderr = cli("usage", "--queue", "train", "--resource", "gpu")
    assert code == 0
    assert "nothing was counted" in stderr


def test_an_unknown_resource_is_answered_with_the_known_ones(cli, recording_cluster):
    sums = {"day": datetime.now(UTC).date().isoformat(), "tenant": "ann", "seconds": {"cpu": 1, "gpu": 2}}
    recording_cluster.kv.put(f"train/raftkv.usage/day/{sums['day']}/0", json.dumps(sums))
    stderr = cli("usage", "--queue", "train", "--resource", "gpus").stderr
    assert mentions(stderr, "resource", "'gpus'")
    assert "only 'gpu', 'cpu'" in stderr


def test_a_team_is_one_row_or_one_for_each_owner(cli, recording_cluster):
    day = datetime.now(UTC).date().isoformat()
    for owner, hours in {"ann": 1, "bob": 3}.items():
        sums = {"day": day, "tenant": "speech", "owner": owner, "seconds": {"gpu": 3600 * hours}}
        recording_cluster.kv.put(f"train/raftkv.usage/day/{day}/{owner}", json.dumps(sums))

    def rows(*flags):
        return [line.split()[1:3] for line in cli("usage", "--queue", "train", *flags).stdout.decode().splitlines()]

    assert rows() == [["TENANT", "GPU"], ["speech", "100%"]]
    assert rows("--by", "owner") == [["OWNER", "GPU"], ["bob", "75%"], ["ann", "25%"]]


def test_unused_hours_refer_to_what_was_measured(cli, recording_cluster):
    day = datetime.now(UTC).date().isoformat()
    for owner, (asked, measured, idle) in {"ann": (10, 5, 4), "bob": (900, 0, 0), "cy": (1000, 1, 0)}.items():
        names = {"day": day, "tenant": "speech", "owner": owner}
        sums = {"day": {"gpu": asked}, "unused/day": {"measured gpu": measured, "unused gpu": idle}}
        for table, hours in sums.items():
            value = json.dumps(names | {"seconds": {name: 3600 * amount for name, amount in hours.items()}})
            recording_cluster.kv.put(f"train/raftkv.usage/{table}/{day}/{owner}", value)

    def rows(*flags):
        return [line.split() for line in cli("usage", "--unused", *flags).stdout.decode().splitlines()[1:]]

    assert rows() == [["1", "speech", "4.0", "67%", "1910.0", "<1%"]]
    assert rows("--by", "owner") == [
        ["1", "ann", "4.0", "80%", "10.0", "50%"],
        ["2", "cy", "0", "0%", "1000.0", "<1%"],
        ["-", "bob", "unknown", "unknown", "900.0", "none"],
    ]
    recording_cluster.kv.delete_prefix("train/raftkv.usage/unused/")
    assert "no use of gpu was measured" in cli("usage", "--unused").stderr


@pytest.mark.parametrize("flags", [("--by", "day"), ("--resource", "licences")])
def test_unused_refuses_what_it_cannot_rank(bad_usage, flags):
    bad_usage("usage", "--unused", *flags)
