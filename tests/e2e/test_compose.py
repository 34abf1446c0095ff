"""The image and the compose file for real: three containers, a leader that is stopped, a cable that is pulled.

Needs a Docker engine; without one RAFTKV_E2E_ENGINE=1 (as root) has one installed and started for the test, and without
that it is skipped. There is no registry in it: the base image comes from debootstrap, wheels are built outside.
"""

import time
from typing import Iterator

import pytest

from raftkv_jepsen.machines.waiting import wait_until

from .harness.compose import MEMBERS, ComposeCluster
from .harness.writing import Writing

# An election takes up to two timeouts of 1 to 2 s after a silent loss, and an attempt that hangs has a deadline of its
# own.
LEAVE_SECONDS_MAX = 10.0
# The contract is 5 s; the rest is for an engine on a busy machine. The grace period of the file is 15 s.
SHUTDOWN_SECONDS_MAX = 8.0


@pytest.fixture(scope="module")
def cluster(built: ComposeCluster) -> Iterator[ComposeCluster]:
    """Up; at the end without containers, volumes and network."""
    built.up()
    yield built
    built.compose("down", "--volumes")


@pytest.fixture(autouse=True)
def whole(cluster: ComposeCluster) -> None:
    """Every test begins with three healthy members, whatever the one before did."""
    cluster.compose("up", "-d")
    cluster.wait_healthy()


def read_back(cluster: ComposeCluster, writing: Writing, member: str) -> set[int]:
    """The numbers of `writing` that this member's port shows, with their values checked."""
    lines = cluster.cli("get", "--prefix", writing.prefix, members=(member,)).splitlines()
    found = dict(zip(lines[::2], lines[1::2], strict=True))
    assert all(key == f"{writing.prefix}{value}" for key, value in found.items()), "every key has its own value"
    return {int(value) for value in found.values()}


def test_members_write_through_any_published_port(cluster: ComposeCluster) -> None:
    for member in MEMBERS:
        assert cluster.cli("put", f"from-{member}", member, members=(member,)).strip() == "OK"
    for member in MEMBERS:
        for writer in MEMBERS:
            assert cluster.cli("get", f"from-{writer}", members=(member,)).strip() == writer


def test_container_is_as_small_in_rights_as_promised(cluster: ComposeCluster) -> None:
    container = cluster.container("n1")
    assert cluster.engine.docker("exec", container, "id", "-u") == "10001"
    assert cluster.engine.docker("exec", container, "cat", "/proc/1/comm").startswith(("raftkv", "python")), (
        "no init process"
    )
    assert cluster.engine.docker("exec", container, "raftkv", "put", "from-inside", "yes") == "OK"
    assert int(cluster.engine.docker("exec", container, "sh", "-c", "ulimit -n")) == cluster.open_files_max
    tools = cluster.engine.docker("exec", container, "sh", "-c", "command -v gcc make pip || true")
    assert "/opt/raftkv" not in tools, "nothing in the environment builds or installs"


def test_stopped_leader_is_replaced_and_catches_up(cluster: ComposeCluster) -> None:
    leader = cluster.leader()
    with Writing.outside(cluster, cluster.endpoints(), "stop/") as writing:
        writing.wait_more()
        cluster.compose("stop", leader)
        writing.wait_more(50)
        survivors = tuple(member for member in MEMBERS if member != leader)
        assert read_back(cluster, writing, survivors[0]), "reads go on"
        assert cluster.leader() in survivors
        cluster.compose("start", leader)
        cluster.wait_healthy(leader)
        writing.wait_more()
    cluster.wait_caught_up(leader)
    for member in MEMBERS:
        assert read_back(cluster, writing, member) >= writing.numbers(), f"{member} shows every acknowledged write"


def test_client_leaves_a_disconnected_leader(cluster: ComposeCluster) -> None:
    lost = cluster.leader()
    # The only endpoint that the client was given is the one that goes away; the others it learned from it.
    with Writing.inside(cluster, f"{lost}:2379", "cable/") as writing:
        writing.wait_more()
        cluster.disconnect(lost)
        pause_seconds = writing.wait_more(50, deadline_s=2 * LEAVE_SECONDS_MAX)
        assert pause_seconds < LEAVE_SECONDS_MAX, f"the client hung for {pause_seconds:.1f} s"
        wait_until(lambda: cluster.health(lost) == "unhealthy", f"{lost} unhealthy without a quorum", deadline_s=60.0)
        writing.wait_more()
        cluster.connect(lost)
        cluster.wait_healthy(lost)
        writing.wait_more()
    cluster.wait_caught_up(lost)
    assert read_back(cluster, writing, lost) >= writing.numbers(), "nothing acknowledged is missing after the return"


def test_outside_client_leaves_a_disconnected_follower(cluster: ComposeCluster) -> None:
    leader = cluster.leader()
    lost = next(member for member in MEMBERS if member != leader)
    preferred_first = (lost, *(member for member in MEMBERS if member != lost))
    with Writing.outside(cluster, cluster.endpoints(*preferred_first), "port/") as writing:
        writing.wait_more()
        cluster.disconnect(lost)
        assert writing.wait_more(50) < LEAVE_SECONDS_MAX
        cluster.connect(lost)
        cluster.wait_healthy(lost)
        writing.wait_more()
    cluster.wait_caught_up(lost)
    assert read_back(cluster, writing, lost) >= writing.numbers()


def test_down_is_clean_and_volumes_keep_the_data(cluster: ComposeCluster) -> None:
    with Writing.outside(cluster, cluster.endpoints(), "kept/") as writing:
        writing.wait_more(100)
    revision = max(row["revision"] for row in cluster.status().values())
    asked = time.time()
    cluster.down()
    endings = cluster.endings_since(asked)
    assert {member: ending.exit_code for member, ending in endings.items()} == dict.fromkeys(MEMBERS, 0)
    slowest_seconds = max(ending.seconds for ending in endings.values())
    assert slowest_seconds < SHUTDOWN_SECONDS_MAX, f"a member took {slowest_seconds:.1f} s to shut down"
    cluster.up()
    for member in MEMBERS:
        assert read_back(cluster, writing, member) >= writing.numbers(), f"{member} kept everything"
    assert max(row["revision"] for row in cluster.status().values()) >= revision, "it is the same store"
