"""`raftkv usage` shows teams or their users, and says why it has nothing to show."""

import json
from datetime import UTC, datetime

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
