"""Signals: SIGTERM hands leadership over, a second one ends at once, SIGUSR2 changes how much is logged."""

import os
import re
import signal
import time
from pathlib import Path

import pytest

from raftkv.errors import RaftKVError
from raftkv.wire import commands, protocol
from raftkv_jepsen.machines.native import ConnectionEnded
from raftkv_jepsen.machines.node import Node
from tests.support.processes.ledger import UNKNOWN, check_everywhere
from tests.support.processes.terms import is_too_slow, leading_term, one_transfer
from tests.support.processes.workload import LibraryWorkload, gap_s
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

EXIT_MAX_S = 5.0
EXIT_DEADLINE_S = 60.0
# etcd needs 0.11 to 0.23 s. An election by timeout would take at least 1 s: below that, leadership was handed over.
HANDOVER_GAP_MAX_S = 0.9
LOG_LEVEL_LINE = re.compile(r"log level\W+(?:is |now |set to )*(\w+)", re.IGNORECASE)


@pytest.fixture
def exit_s(is_timed):
    """How long a member may take to exit."""
    return EXIT_MAX_S if is_timed else EXIT_DEADLINE_S


def test_sigterm_of_the_leader_hands_leadership_over(stable, is_timed, exit_s):
    """Exit code 0 within the grace period, no election timeout for the clients, nothing lost."""
    with LibraryWorkload(stable.endpoints) as workload:
        workload.wait_acknowledged(200)
        leader = stable.leader()
        with one_transfer(stable):
            terminated_at_s = time.monotonic()
            assert leader.terminate(exit_s) == 0
            workload.wait_acknowledged(200)
        if is_timed:
            assert gap_s(workload, terminated_at_s) < HANDOVER_GAP_MAX_S
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(stable, ledger)


def test_sigterm_of_a_follower_costs_nothing(stable, is_timed, exit_s):
    """Exit code 0, no election and no gap."""
    with LibraryWorkload(stable.endpoints) as workload:
        workload.wait_acknowledged(100)
        follower, term = stable.followers()[0], leading_term(stable)
        terminated_at_s = time.monotonic()
        assert follower.terminate(exit_s) == 0
        workload.wait_acknowledged(100)
        if is_timed:
            assert gap_s(workload, terminated_at_s) < HANDOVER_GAP_MAX_S
        ledger = workload.stop()
    assert leading_term(stable) == term
    check_everywhere(stable, ledger)


def test_all_members_end_cleanly_and_come_back(healthy, exit_s):
    """The last one has nobody to hand over to, and still ends within the grace period with exit code 0.

    Ctrl-C does the same as SIGTERM.
    """
    with healthy.leader().connect() as connection:
        connection.put(b"kept", b"1")
    for node, number in zip(healthy.nodes, (signal.SIGTERM, signal.SIGINT, signal.SIGTERM), strict=True):
        node.daemon.send(number)
    assert [node.daemon.wait_exit(exit_s + 1) for node in healthy.nodes] == [0, 0, 0]
    healthy.start()
    with healthy.leader().connect() as connection:
        assert connection.get(b"kept") == b"1"


def test_second_sigterm_ends_at_once(healthy):
    """With both followers paused the first one waits for a successor that cannot come."""
    leader = healthy.leader()
    with leader.connect() as connection:
        for follower in healthy.others(leader):
            follower.pause()
        connection.send([commands.PUT, 0, b"pending", b"x", 0, 0])
        leader.daemon.send(signal.SIGTERM)
        leader.daemon.wait_logged("SIGTERM: shutting down")
        leader.daemon.send(signal.SIGTERM)
        leader.daemon.wait_exit(EXIT_DEADLINE_S)
        assert "second signal SIGTERM: exiting at once" in leader.daemon.log_text()


def test_leadership_moves_around_under_load(stable, is_timed):
    """Asked for, six times in a row: each transfer is one election, without a pause worth the name."""
    with LibraryWorkload(stable.endpoints) as workload:
        workload.wait_acknowledged(100)
        for step in range(6):
            leader = stable.leader()
            target = stable.others(leader)[step % 2]
            with one_transfer(stable):
                asked_at_s = wait_until(lambda: asked_to_hand_over(leader, target), f"{target.name} to take over")  # noqa: B023 - used at once
            assert stable.leader() is target
            workload.wait_acknowledged(50)
            if is_timed:
                assert gap_s(workload, asked_at_s) < HANDOVER_GAP_MAX_S
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(stable, ledger)


def asked_to_hand_over(leader: Node, target: Node) -> float | None:
    """When the leader was asked; None if the target was too slow, and nothing has changed."""
    asked_at_s = time.monotonic()
    with leader.connect(timeout_s=10) as connection:
        outcome = connection.outcome([protocol.MOVE_LEADER, target.name])
    if isinstance(outcome, RaftKVError):
        assert is_too_slow(outcome.message), outcome
        return None
    return asked_at_s


def test_sigterm_right_after_the_start(make_cluster, exit_s):
    """A member that has found nobody yet ends as cleanly."""
    cluster = make_cluster()
    node = cluster.nodes[0]
    node.start()
    wait_until(lambda: node.http_get("/livez")[0] == 200, "the member to live")
    assert node.terminate(exit_s) == 0


def test_requests_in_flight_are_answered_before_the_end(healthy, exit_s):
    """What was taken before SIGTERM is finished or refused, never dropped silently while others are served."""
    leader = healthy.leader()
    with leader.connect() as connection:
        ids = connection.send(*[[commands.PUT, 0, b"flight/%d" % number, b"x", 0, 0] for number in range(500)])
        leader.daemon.send(signal.SIGTERM)
        answers = []
        for request_id in ids:
            try:
                answers.append(connection.answer(request_id, timeout_s=10))
            except ConnectionEnded:
                break
    assert leader.daemon.wait_exit(exit_s) == 0
    assert len(answers) == len(ids), f"{len(ids) - len(answers)} requests were dropped"
    acknowledged = [number for number, answer in enumerate(answers) if answer[0] == 0]
    with healthy.leader(healthy.others(leader)).connect() as connection:
        assert all(connection.get(b"flight/%d" % number) == b"x" for number in acknowledged)


def test_sigusr2_changes_the_log_level(healthy):
    """It says the new level, and goes on serving."""
    node = healthy.nodes[0]
    assert len({asked_log_level(node) for _ in range(3)}) >= 2
    assert node.http_get("/readyz")[0] == 200


def asked_log_level(node: Node) -> str:
    """The level that it says to have after one SIGUSR2."""
    logged_before = len(node.daemon.log_text())
    node.daemon.send(signal.SIGUSR2)
    line = wait_until(
        lambda: LOG_LEVEL_LINE.search(node.daemon.log_text(), logged_before),
        "the new log level to be said",
        seen=lambda: node.daemon.log_text()[-500:],
    )
    return line.group(1).lower()


@pytest.mark.parametrize("launcher", [("env", "--block-signal=TERM"), ("unshare", "--pid", "--fork", "--kill-child")])
def test_sigterm_before_the_member_runs(make_cluster, launcher):
    """The image starts it like this, because the kernel drops signals to process 1 that have no handler yet."""
    if launcher[0] == "unshare" and os.geteuid() != 0:
        pytest.skip("a process namespace needs root")
    node = make_cluster(size=1).nodes[0]
    node.launcher = (*launcher, "env", "--block-signal=TERM")
    daemon = node.start()
    pid = wait_until(lambda: pid_of(node, daemon.pid), "the program to be started", deadline_s=20)
    os.kill(pid, signal.SIGTERM)
    assert daemon.wait_exit(15) == 0, daemon.log_text()


def pid_of(node: Node, pid: int) -> int | None:
    """The process below `pid` that runs the member, from /proc."""
    while True:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        if b"--block-signal=TERM" not in words:
            return pid if node.name.encode() in words else None
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        if not children:
            return None
        pid = int(children[0])
