"""The image and the compose file for real: three containers, a leader that is stopped, a cable that is pulled.

Needs a Docker engine; without one RAFTKV_E2E_ENGINE=1 (as root) has one installed and started for the test, and without
that it is skipped. There is no registry in it: the base image comes from debootstrap, wheels are built outside.
"""

import json
import time
from typing import Iterator

import pytest

from tests.support.waiting import wait_until

from .harness.compose import MEMBERS, ComposeCluster
from .harness.images import PYTHON_VERSION
from .harness.writing import Writing

# An election takes up to two timeouts of 1 to 2 s after a silent loss, and an attempt that hangs has a deadline of its
# own.
LEAVE_SECONDS_MAX = 10.0
# The contract is 5 s; the rest is for an engine on a busy machine. The grace period of the file is 15 s.
SHUTDOWN_SECONDS_MAX = 8.0


@pytest.fixture(scope="module")
def compose_cluster(built: ComposeCluster) -> Iterator[ComposeCluster]:
    """Up; at the end without containers, volumes and network."""
    built.up()
    yield built
    built.compose("down", "--volumes")


@pytest.fixture(autouse=True)
def whole(compose_cluster: ComposeCluster) -> None:
    """Every test begins with three healthy members, whatever the one before did."""
    compose_cluster.compose("up", "-d")
    compose_cluster.wait_healthy()


def read_back(cluster: ComposeCluster, writing: Writing, member: str) -> set[int]:
    """The numbers of `writing` that this member's port shows, with their values checked."""
    lines = cluster.cli("get", "--prefix", writing.prefix, members=(member,)).splitlines()
    found = dict(zip(lines[::2], lines[1::2], strict=True))
    assert all(key == f"{writing.prefix}{value}" for key, value in found.items()), "every key has its own value"
    return {int(value) for value in found.values()}


def test_members_write_through_any_published_port(compose_cluster: ComposeCluster) -> None:
    for member in MEMBERS:
        assert compose_cluster.cli("put", f"from-{member}", member, members=(member,)).strip() == "OK"
    for member in MEMBERS:
        for writer in MEMBERS:
            assert compose_cluster.cli("get", f"from-{writer}", members=(member,)).strip() == writer


def test_container_is_as_small_in_rights_as_promised(compose_cluster: ComposeCluster) -> None:
    container = compose_cluster.container("n1")
    assert compose_cluster.engine.docker("exec", container, "id", "-u") == "10001"
    assert compose_cluster.engine.docker("exec", container, "cat", "/proc/1/comm").startswith(("raftkv", "python")), (
        "no init process"
    )
    assert compose_cluster.engine.docker("exec", container, "raftkv", "put", "from-inside", "yes") == "OK"
    assert (
        int(compose_cluster.engine.docker("exec", container, "sh", "-c", "ulimit -n")) == compose_cluster.open_files_max
    )
    tools = compose_cluster.engine.docker("exec", container, "sh", "-c", "command -v gcc make pip || true")
    assert "/opt/raftkv" not in tools, "nothing in the environment builds or installs"


def test_members_run_compiled_on_the_python_of_the_dockerfile(compose_cluster: ComposeCluster) -> None:
    def run(*words: str) -> str:
        return compose_cluster.engine.docker("exec", compose_cluster.container("n1"), *words)

    assert run("python3", "-V").startswith(f"Python {PYTHON_VERSION}.")
    assert [row["build"].partition(",")[0] for row in json.loads(run("raftkv", "status", "-o", "json"))] == [
        "compiled"
    ] * 3


def test_stopped_leader_is_replaced_and_catches_up(compose_cluster: ComposeCluster) -> None:
    leader = compose_cluster.leader()
    with Writing.outside(compose_cluster, compose_cluster.endpoints(), "stop/") as writing:
        writing.wait_more()
        compose_cluster.compose("stop", leader)
        writing.wait_more(50)
        survivors = tuple(member for member in MEMBERS if member != leader)
        assert read_back(compose_cluster, writing, survivors[0]), "reads go on"
        assert compose_cluster.leader() in survivors
        compose_cluster.compose("start", leader)
        compose_cluster.wait_healthy(leader)
        writing.wait_more()
    compose_cluster.wait_caught_up(leader)
    for member in MEMBERS:
        assert read_back(compose_cluster, writing, member) >= writing.numbers(), (
            f"{member} shows every acknowledged write"
        )


def test_client_leaves_a_disconnected_leader(compose_cluster: ComposeCluster) -> None:
    lost = compose_cluster.leader()
    # The only endpoint that the client was given is the one that goes away; the others it learned from it.
    with Writing.inside(compose_cluster, f"{lost}:2379", "cable/") as writing:
        writing.wait_more()
        compose_cluster.disconnect(lost)
        pause_seconds = writing.wait_more(50, deadline_s=2 * LEAVE_SECONDS_MAX)
        assert pause_seconds < LEAVE_SECONDS_MAX, f"the client hung for {pause_seconds:.1f} s"
        wait_until(
            lambda: compose_cluster.health(lost) == "unhealthy", f"{lost} unhealthy without a quorum", deadline_s=60.0
        )
        writing.wait_more()
        compose_cluster.connect(lost)
        compose_cluster.wait_healthy(lost)
        writing.wait_more()
    compose_cluster.wait_caught_up(lost)
    assert read_back(compose_cluster, writing, lost) >= writing.numbers(), (
        "nothing acknowledged is missing after the return"
    )


def test_outside_client_leaves_a_disconnected_follower(compose_cluster: ComposeCluster) -> None:
    leader = compose_cluster.leader()
    lost = next(member for member in MEMBERS if member != leader)
    preferred_first = (lost, *(member for member in MEMBERS if member != lost))
    with Writing.outside(compose_cluster, compose_cluster.endpoints(*preferred_first), "port/") as writing:
        writing.wait_more()
        compose_cluster.disconnect(lost)
        assert writing.wait_more(50) < LEAVE_SECONDS_MAX
        compose_cluster.connect(lost)
        compose_cluster.wait_healthy(lost)
        writing.wait_more()
    compose_cluster.wait_caught_up(lost)
    assert read_back(compose_cluster, writing, lost) >= writing.numbers()


def test_down_is_clean_and_volumes_keep_the_data(compose_cluster: ComposeCluster) -> None:
    with Writing.outside(compose_cluster, compose_cluster.endpoints(), "kept/") as writing:
        writing.wait_more(100)
    revision = max(row["revision"] for row in compose_cluster.status().values())
    asked = time.time()
    compose_cluster.down()
    endings = compose_cluster.endings_since(asked)
    assert {member: ending.exit_code for member, ending in endings.items()} == dict.fromkeys(MEMBERS, 0)
    slowest_seconds = max(ending.seconds for ending in endings.values())
    assert slowest_seconds < SHUTDOWN_SECONDS_MAX, f"a member took {slowest_seconds:.1f} s to shut down"
    compose_cluster.up()
    for member in MEMBERS:
        assert read_back(compose_cluster, writing, member) >= writing.numbers(), f"{member} kept everything"
    assert max(row["revision"] for row in compose_cluster.status().values()) >= revision, "it is the same store"
