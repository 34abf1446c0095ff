"""The compose commands for a restore, pasted as one block, on hosts that have lost more or less of the cluster."""

import re
from contextlib import closing
from subprocess import CalledProcessError
from typing import Iterator

import pytest

from raftkv_jepsen.machines.ports import PortReservations
from tests.support.runbook import block
from tests.support.runbook_commands import ComposeRunbook
from tests.support.waiting import wait_until

from .harness.compose import HEALTHY_SECONDS_MAX, MEMBERS, ComposeCluster


@pytest.fixture
def backed_up(built: ComposeCluster) -> Iterator[ComposeCluster]:
    """A running cluster, and `backup.rkv` beside its compose file. The key `state` has changed since the backup."""
    try:
        built.up()
        built.cli("put", "state", "saved")
        built.type(ComposeRunbook().save)
        built.cli("put", "state", "changed")
        yield built
    finally:
        built.compose("down", "--volumes", "--timeout", "0")
        built.type("rm -rf backup.rkv .restore")


def restore_commands(project: str) -> str:
    return block("Restore a backup", after="Compose:").replace("PROJECT", project)


def wait_all_vote_with(cluster: ComposeCluster, state: str) -> None:
    cluster.wait_healthy()
    wait_until(lambda: cluster.voters() == set(MEMBERS), "all members to vote", deadline_s=HEALTHY_SECONDS_MAX)
    for member in MEMBERS:
        cluster.wait_caught_up(member)
        assert cluster.cli("get", "state", "--stale", members=(member,)) == f"{state}\n"


def test_restore_over_the_old_volumes(backed_up: ComposeCluster) -> None:
    backed_up.type(restore_commands(backed_up.project))
    wait_all_vote_with(backed_up, "saved")


def test_restore_without_volumes(backed_up: ComposeCluster) -> None:
    backed_up.compose("down", "--volumes")
    backed_up.type(restore_commands(backed_up.project))
    wait_all_vote_with(backed_up, "saved")


def test_restore_without_volumes_and_image(backed_up: ComposeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    backed_up.compose("down", "--volumes")
    with closing(PortReservations()) as ports:
        # Compose tries to pull a missing image before it builds it. With this name, it asks no real registry.
        image = f"127.0.0.1:{ports.take()}/{backed_up.image}"
        monkeypatch.setitem(backed_up.engine.environment, "RAFTKV_IMAGE", image)
        try:
            backed_up.type(restore_commands(backed_up.project))
            wait_all_vote_with(backed_up, "saved")
        finally:
            backed_up.compose("down", "--timeout", "0")
            if backed_up.engine.docker("images", "--quiet", image):
                backed_up.engine.docker("rmi", image)


def test_a_misspelt_project_stops_the_restore_before_any_member_starts(backed_up: ComposeCluster) -> None:
    with pytest.raises(CalledProcessError) as failed:
        backed_up.type(restore_commands(f"{backed_up.project}-misspelt"))
    assert "no such volume" in failed.value.stdout.lower()
    running = backed_up.engine.docker("ps", "--quiet", f"--filter=label=com.docker.compose.project={backed_up.project}")
    assert running == ""

    # The page says to correct the cause, and to continue with the command that has failed.
    corrected = restore_commands(backed_up.project)
    backed_up.type(corrected[corrected.index("docker volume rm") :])
    wait_all_vote_with(backed_up, "saved")


def test_recover_when_the_other_volumes_are_gone(backed_up: ComposeCluster) -> None:
    """docs/troubleshooting.md uses the same commands, without the backup and with `recover`."""
    backed_up.wait_caught_up("n1")
    backed_up.compose("rm", "--stop", "--force", "n2", "n3")
    backed_up.engine.docker("volume", "rm", f"{backed_up.project}_n2", f"{backed_up.project}_n3")
    recover = ComposeRunbook().recover.removeprefix("raftkv ")
    commands = re.sub(r" *install .*\n", "", restore_commands(backed_up.project))
    backed_up.type(re.sub(r"-v \S+ n1 snapshot[^&]*", f"n1 {recover} ", commands), given="n1\n")
    wait_all_vote_with(backed_up, "changed")
