"""A node whose ranks have finished before the others: its listener, its preemption, and its replacement."""

import os
import signal

import pytest

from .agents import wait_for
from .programs import SCRIPTS, output_of

long = pytest.mark.long


@pytest.fixture
def node(fork, shared_cluster, tmp_path):
    def start(host, *words, launcher=str(SCRIPTS / "short_barrier.py")):
        return fork(
            *(launcher, "--rdzv-backend=raftkv", f"--rdzv-endpoint={shared_cluster.endpoints}"),
            *(f"--rdzv-id={tmp_path.name}", "--nnodes=2", f"--local-addr=127.0.0.{host}", *words),
        )

    return start


def late_rank(end):
    return "--run-path", "--start-method=fork", str(SCRIPTS / "late_rank.py"), str(end)


def without_store(end):
    return "--no-python", "sh", "-c", f"until [ $RANK = 0 ] || [ -e {end} ]; do sleep 0.1; done"


def succeed(*nodes):
    assert [node.wait(60) for node in nodes] == [0] * len(nodes), [output_of(node) for node in nodes]


@pytest.mark.parametrize("is_preempted", [pytest.param(False, marks=long), True])
def test_the_node_of_rank_0_stays_while_its_listener_is_used(node, end, is_preempted):
    first, late = (node(host, *late_rank(end)) for host in (2, 3))
    wait_for(first, "through its listener")
    if is_preempted:
        first.terminate()
        wait_for(first, "--shutdown-timeout=SECONDS")
    end.touch()
    succeed(first, late)


@long
def test_it_leaves_if_no_rank_uses_its_listener(node, end):
    first, late = (node(host, *without_store(end)) for host in (2, 3))
    succeed(first)
    end.touch()
    succeed(late)


@long
def test_nodes_at_the_loopback_address_share_a_listener(node, tmp_path):
    words = "--no-python", "sh", "-c", f"touch {tmp_path}/port-$MASTER_PORT"
    succeed(node(1, *words), node(1, *words))
    assert len([*tmp_path.glob("port-*")]) == 1


@long
def test_a_preempted_node_that_a_restart_needs_is_replaced(node, end):
    words = "--max-restarts=1", *without_store(end)
    first, late = (node(host, *words) for host in (2, 3))
    wait_for(first, "could not restart without it")
    first.terminate()
    assert first.wait(120) == 75 and "Traceback" not in output_of(first), output_of(first)
    wait_for(new := node(4, *words), "replaces 127.0.0.2")
    end.touch()
    succeed(late, new)


@long
@pytest.mark.parametrize(("signal_name", "code"), [("SIGTERM", 0), ("SIGINT", 1)])
def test_a_signal_to_a_node_that_is_not_needed(node, end, signal_name, code):
    words = without_store(end)
    first, late = (node(host, *words, launcher="torchrun") for host in (2, 3))
    wait_for(first, "has finished, and waits")
    os.kill(first.pid, getattr(signal, signal_name))
    assert first.wait(60) == code, output_of(first)
    end.touch()
    succeed(late)


@long
def test_nodes_with_different_scripts_warn_and_succeed(node):
    succeed(*(nodes := [node(2, "--no-python", "true"), node(3, "--no-python", "echo")]))
    assert all("different scripts: echo on [127.0.0.3" in output_of(one) for one in nodes)
