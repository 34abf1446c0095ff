"""torchrun with the raftkv backend: the same command again, nodes that join and leave."""

import os
import re
import signal
import subprocess
import sys
from unittest import mock

import pytest

import raftkv
from raftkv_jepsen.machines.process import RAFTKV
from tests.support.waiting import wait_until

from .agents import fails, states, wait_for
from .programs import finish, output_of

SUCCEEDS_IN_ROUND_2 = """
import os, torch.distributed as dist
store, _, size = next(dist.rendezvous("env://"))
store.barrier("here", size)
assert os.environ["RAFTKV_ROUND"] == "2"
"""


def test_the_same_command_runs_again_at_once_after_an_interrupt(agent, end):
    conf = "keep_alive_interval=60"  # a node that only vanished would be missed after 180 s
    first = agent("interrupted", end, conf=conf)
    wait_for(first, "rank 0 of 1")
    os.kill(first.pid, signal.SIGINT)
    assert first.wait(60) != 0
    end.touch()
    assert "rank 0 has finished" in finish(agent("interrupted", end, conf=conf), 90)


def test_a_second_job_under_the_same_id_is_refused_and_the_first_goes_on(agent, end):
    first = agent("twice", end, conf="keep_alive_interval=3")
    wait_for(first, "rank 0 of 1")
    assert "run 'twice' is already running on 127.0.0.1" in fails(agent("twice", end))
    end.touch()
    assert "rank 0 has finished" in finish(first)


def test_a_node_joins_a_running_job(agent, end):
    """The variable is the advice for c10d, and does no harm."""
    conf = "last_call_timeout=1"
    first = agent("grows", end, nodes="1:2", conf=conf, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")
    wait_for(first, "rank 0 of 1")
    second = agent("grows", end, nodes="1:2", conf=conf)
    wait_for(first, "of 2")
    wait_for(second, "of 2")
    end.touch()
    said = finish(first) + finish(second)
    assert "rank 0 has finished" in said and "rank 1 has finished" in said
    assert "run 'grows', round 2: this node is" in said and "cause: nodes joined" in said


def test_master_addr_is_the_host_of_rank_0(agent, end):
    """Hosts are addresses of the loopback interface; the script connects to a socket that its rank 0 opens there."""
    end.touch()
    hosts = [agent("master", end, nodes="2", address=f"127.0.0.{number}") for number in (3, 2)]
    said = "".join(map(finish, hosts))
    assert set(re.findall(r"at ([\d.]+)", said)) == {"127.0.0.2"}
    assert "rank 1 has finished" in said


@pytest.mark.long
def test_the_state_of_a_finished_run_is_deleted(agent, end, shared_cluster):
    end.touch()
    finish(agent("gone", end, conf="ttl=3"))
    with raftkv.Client(shared_cluster.endpoints) as kv:
        wait_until(
            lambda: (
                not kv.get("rdzv-state/gone")
                and [entry.key for entry in kv.get_prefix("rdzv/gone.")] == [b"rdzv/gone.nodes/round"]
            ),
            "all keys of the run but the number of its last round to be deleted",
            deadline_s=60,
        )


@pytest.mark.long
def test_a_run_of_two_nodes_starts_after_its_agents_were_killed(agent, end):
    pair = [agent("nightly", end, nodes="2") for _ in range(2)]
    for one in pair:
        wait_for(one, "of 2")
    for one in pair:
        one.kill()
    end.touch()
    for one in [agent("nightly", end, nodes="2") for _ in range(2)]:
        assert "has finished" in finish(one)


def test_a_node_that_dies_while_ranks_are_assigned_uses_no_restart(agent, end, shared_cluster):
    """The handler of rank 1 has joined, and its agent is gone before it says how many workers it has."""
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    from raftkv.torch.elastic import create

    first = agent("assigning", end, nodes="2")
    lost = create(RendezvousParameters("raftkv", shared_cluster.endpoints, "assigning", 2, 2, local_addr="127.0.0.2"))
    try:
        with mock.patch.dict(os.environ):
            assert lost.next_rendezvous().rank == 1
    finally:
        lost.leave()
    wait_for(first, "joins again before it has started its workers")
    end.touch()
    for one in (first, agent("assigning", end, nodes="2")):
        assert "has finished" in finish(one)


def test_a_spare_ends_with_0_when_the_job_succeeds(agent, end, shared_cluster):
    first = agent("unneeded", end)
    wait_for(first, "rank 0 of 1")
    spare = agent("unneeded", end, conf="spares=1")
    wait_until(lambda: "spare" in states(shared_cluster, "unneeded"), "the spare", deadline_s=90)
    end.touch()
    finish(first)
    assert "This node was not needed" in finish(spare)


def test_a_failure_without_restarts_ends_the_job_on_all_nodes(agent, end, shared_cluster):
    healthy, failing = agent("fails", end, nodes="2"), agent("fails", end, nodes="2", options=["missing.py"])
    assert "missing.py" in fails(failing)
    assert "run 'fails' has failed: workers failed on 127.0.0.1" in fails(healthy)


def test_a_node_that_has_finished_starts_again_when_workers_of_another_fail(shell, shared_cluster, tmp_path):
    quick = shell("again", 'echo "done in round $RAFTKV_ROUND"', 2)
    failing = shell("again", "until test -e fail; do sleep 0.1; done; test $RAFTKV_ROUND = 2", 2)
    wait_until(lambda: "finished" in states(shared_cluster, "again"), "one node to finish", deadline_s=90)
    (tmp_path / "fail").touch()
    finish(failing)
    assert re.findall(r"^done in round (\d+)", finish(quick), re.MULTILINE) == ["1", "2"]


@pytest.mark.long
def test_with_stop_when_cut_off_workers_get_no_time_to_end(shell, real_cluster):
    line = "trap 'echo asked to end' TERM; echo worker $$$$; while :; do sleep 0.1; done"  # torch halves them
    node = shell("fenced", line, 1, "stop_when_cut_off=1,keep_alive_interval=2", real_cluster.endpoints)
    wait_for(node, "\nworker ")
    pid = int(re.findall(r"^worker (\d+)", output_of(node), re.MULTILINE)[-1])
    for member in real_cluster.nodes:
        member.kill()
    wait_until(lambda: not os.path.exists(f"/proc/{pid}"), "the worker to end", deadline_s=60)
    assert "the workers are killed" in output_of(node) and "asked to end" not in output_of(node)


@pytest.mark.long
def test_an_agent_ends_when_another_cluster_has_the_address_of_its_own(shell, start, ports, tmp_path):
    """As after a restore. Agents that start in the new cluster would form a second group."""

    def serve(name):
        return start(
            *(*RAFTKV, "serve", "--name", "n1", "--data-dir", str(tmp_path / name), "--cluster-name", name),
            *("--listen", client, "--listen-peer", peer, "--initial-cluster", f"n1={peer}"),
        )

    client, peer = (f"127.0.0.1:{ports.take()}" for _ in range(2))
    first = serve("first")
    node = shell("restored", "echo working; sleep 600", 1, endpoints=client)
    wait_for(node, "\nworking")
    first.kill()
    first.wait()
    serve("second")
    assert "another cluster answers at its addresses" in fails(node)


@pytest.mark.long
def test_a_lost_node_of_a_job_of_fixed_size_is_replaced(agent, end):
    pair = [agent("fixed", end, nodes="2", options=["--max-restarts=3"]) for _ in range(2)]
    for one in pair:
        wait_for(one, "of 2")
    lost = next(one for one in pair if "rank 0 of" in output_of(one))
    pair.remove(lost)
    lost.kill()
    pair.append(agent("fixed", end, nodes="2", options=["--max-restarts=3"]))
    wait_for(pair[-1], "of 2")
    end.touch()
    for one in pair:
        assert "has finished" in finish(one)


@pytest.mark.long
def test_a_command_that_starts_while_the_last_run_ends_runs(agent, end, shared_cluster):
    conf = "keep_alive_interval=60"  # so the second is not refused meanwhile
    first = agent("overlap", end, conf=conf)
    wait_for(first, "rank 0 of 1")
    second = agent("overlap", end, conf=conf)
    wait_until(lambda: "spare" in states(shared_cluster, "overlap"), "the second agent to arrive", deadline_s=60)
    end.touch()
    assert "rank 0 has finished" in finish(first)
    assert "rank 0 has finished" in finish(second)


@pytest.mark.long
def test_an_interrupt_ends_the_agent_without_the_cluster(agent, end, real_cluster):
    one = agent("alone", end, endpoints=real_cluster.endpoints, conf="client_timeout=3600")
    wait_for(one, "rank 0 of 1")
    for member in real_cluster.nodes:
        member.kill()
    os.kill(one.pid, signal.SIGINT)
    assert one.wait(90) != 0
    assert "this node could not leave" in output_of(one)


@pytest.mark.long
def test_a_spare_waits_for_a_place(agent, end):
    first = agent("spares", end, conf="spares=1")
    wait_for(first, "rank 0 of 1")
    spare = agent("spares", end, conf="spares=1")
    with pytest.raises(subprocess.TimeoutExpired):
        spare.wait(20)  # longer than it takes to refuse one
    assert "this node is rank" not in output_of(spare)
    first.terminate()
    wait_for(spare, "rank 0 of 1")
    end.touch()
    assert "rank 0 has finished" in finish(spare)


def test_single_nodes_without_an_id_stay_apart_and_leave_no_keys(agent, end, real_cluster):
    nodes = [agent("", end, conf="ttl=2", endpoints=real_cluster.endpoints) for _ in range(2)]
    for node in nodes:
        wait_for(node, "rank 0 of 1")
    end.touch()
    for node in nodes:
        finish(node)
    with raftkv.Client(real_cluster.endpoints) as kv:
        wait_until(lambda: not kv.count("rdzv"), "all keys to be deleted", deadline_s=60)


@pytest.mark.parametrize(
    ("run_id", "conf", "advice"), [("", "", "--rdzv-id=NAME"), ("typo", "spare=1", "write spares instead")]
)
def test_a_command_that_could_go_wrong_is_refused_at_once(agent, end, run_id, conf, advice):
    said = fails(agent(run_id, end, nodes="1:2", conf=conf))
    assert advice in said and "Traceback" not in said


@pytest.mark.long
def test_different_scripts_of_one_job_do_not_form_a_group(fork, shared_cluster):
    job = {"RAFTKV_JOB_QUEUE": "q", "RAFTKV_JOB_ID": "two", "RAFTKV_JOB_START": "17"}
    words = "--rdzv-backend=raftkv", f"--rdzv-endpoint={shared_cluster.endpoints}", "--local-addr=127.0.0.1"
    options = "--nnodes=2", "--rdzv-conf=join_timeout=30", "--no-python"
    nodes = [fork("torchrun", *words, *options, script, **job) for script in ("true", "echo")]
    assert "an --rdzv-id of its own" in "".join(map(fails, nodes))


def test_of_two_trainings_at_once_on_one_worker_of_a_job_the_second_needs_an_id(fork, shared_cluster):
    def node(rank):
        return fork("torchrun", *words, *options, **job, RAFTKV_JOB_RANK=rank)

    job = {"RAFTKV_JOB_QUEUE": "q", "RAFTKV_JOB_ID": "at-once", "RAFTKV_JOB_START": str(os.getpid())}
    words = "--rdzv-backend=raftkv", f"--rdzv-endpoint={shared_cluster.endpoints}", "--local-addr=127.0.0.1"
    options = "--nnodes=2", "--no-python", "true"
    for _ in range(2):  # One after the other, they need none.
        first = node("0")
        wait_for(first, "1 of 2 nodes")
        said = fails(node("0"))
        assert "an --rdzv-id of its own" in said and "Traceback" not in said
        finish(node("1"))
        finish(first)


@pytest.mark.long
def test_workers_of_a_fork_server_get_the_key_of_their_round(start, shared_cluster, tmp_path):
    (script := tmp_path / "second.py").write_text(SUCCEEDS_IN_ROUND_2)
    words = sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=raftkv", "--rdzv-id=served", "--nnodes=2"
    options = f"--rdzv-endpoint={shared_cluster.endpoints}", "--max-restarts=1", "--start-method=forkserver"
    for node in [start(*words, *options, f"--local-addr=127.0.0.{host}", "--run-path", str(script)) for host in (2, 3)]:
        finish(node, 200)
