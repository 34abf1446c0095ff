"""How ranks end: with their checkpoint after SIGTERM, and at once with an agent that is killed."""

import os
import re
import sys
from pathlib import Path

import pytest

import raftkv
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.rendezvous.runs import show_run
from raftkv_jepsen.machines.process import RAFTKV
from tests.support.waiting import wait_until

from .agents import fails, states, wait_for
from .programs import SCRIPTS, output_of


def is_running(pid):
    try:
        return ") Z" not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


def test_ranks_and_their_children_end_with_an_agent_that_is_killed(shell):
    node = shell("killed", "sleep 600 & sleep 1; echo pids $$$$ $!; wait", 1)
    wait_for(node, "\npids ")
    pids = re.search(r"^pids (\d+) (\d+)", output_of(node), re.MULTILINE).groups()
    os.kill(node.pid, 9)
    wait_until(lambda: not any(map(is_running, pids)), "the ranks to end")


def test_a_node_is_leaving_until_the_script_below_a_shell_has_saved(shell, shared_cluster, tmp_path):
    script = (
        "trap 'until test -e saved; do sleep 0.1; done; echo has saved; exit' TERM; echo training; sleep 600 & wait"
    )
    node = shell("saves", f'sh -c "{script}"; true', 1)
    wait_for(node, "\ntraining")
    node.terminate()
    wait_until(lambda: states(shared_cluster, "saves") == ["leaving"], "the state", seen=lambda: output_of(node))
    (tmp_path / "saved").touch()
    said = fails(node)
    assert "\nhas saved" in said and "Traceback" not in said


def test_sigterm_while_the_ranks_start_reaches_those_that_run_already(fork, shared_cluster):
    first = "trap 'echo has saved; exit' TERM; kill $PPID"
    node = fork(
        *("torchrun", "--rdzv-backend=raftkv", f"--rdzv-endpoint={shared_cluster.endpoints}", "--rdzv-id=starting"),
        *("--nnodes=1", "--nproc-per-node=32", "--local-addr=127.0.0.1", "--no-python", "sh", "-c"),
        f"test $LOCAL_RANK = 0 || exec sleep 60; {first}; for second in `seq 60`; do sleep 1; done",
    )
    said = fails(node)
    assert "has saved\n" in said and "Traceback" not in said


@pytest.mark.long
@pytest.mark.parametrize("how", ["kill", "terminate"])
def test_ranks_have_30_s_after_a_vanished_node_and_their_whole_time_after_a_preempted_one(fork, shared_cluster, how):
    def node(line):
        return fork(
            *("torchrun", "--rdzv-backend=raftkv", f"--rdzv-endpoint={shared_cluster.endpoints}", f"--rdzv-id={how}"),
            *("--nnodes=2", "--shutdown-timeout=110", "--rdzv-conf=spares=1,keep_alive_interval=2"),
            *("--local-addr=127.0.0.1", "--no-python", "sh", "-c", f"{line}; echo training; sleep 600 & wait"),
        )

    stays, lost = node("trap 'sleep 38; echo has saved; exit' TERM"), node("true")
    wait_for(stays, "\ntraining"), wait_for(lost, "\ntraining")
    getattr(lost, how)()
    wait_for(node("true"), "\ntraining")
    assert ("\nhas saved" in output_of(stays)) == (how == "terminate")


def test_sigterm_before_the_first_round_leaves_at_once(agent, end, shared_cluster):
    node = agent("early", end, nodes="2", conf="keep_alive_interval=60")
    wait_until(lambda: "waiting" in states(shared_cluster, "early"), "the node", deadline_s=60)
    node.terminate()
    fails(node)
    assert "waiting" not in states(shared_cluster, "early")


def test_a_wrong_port_gives_one_line_and_no_password(start, ports):
    conf = "join_timeout=1,client_timeout=1,user=ann,password=hunter2"
    place = f"--rdzv-endpoint=127.0.0.1:{ports.take()}", f"--rdzv-conf={conf}"
    node = start(
        sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=raftkv", *place, "x.py", LOGLEVEL="INFO"
    )
    said = fails(node)
    assert "'password': '***'" in said and "hunter2" not in said and "Traceback" not in said
    assert "no member could be reached" in said.splitlines()[-1]


@pytest.mark.parametrize(
    ("launcher", "save_s"),
    [
        pytest.param("", 1, marks=pytest.mark.long),
        ("-m torch.distributed.run", 1),
        pytest.param("-m torch.distributed.run", 36, marks=pytest.mark.long),
    ],
)
def test_under_job_work_a_script_with_a_loader_saves(start, shared_cluster, tmp_path, launcher, save_s):
    name = f"saving-{len(launcher)}-{save_s}"
    with raftkv.Client(shared_cluster.endpoints) as kv:
        kv.pool(name).create({"cpu": 8}, notice=70)
        folders = "--logs", str(tmp_path / "logs"), "--state-dir", str(tmp_path / "state")
        options = "--queue", name, "--name", name, "--pool", name, "--grace", "60", "--address", "127.0.0.1", *folders
        worker = start(*RAFTKV, "job", "work", *options, RAFTKV_ENDPOINTS=shared_cluster.endpoints)
        job = kv.jobs(name).submit(f"{sys.executable} {launcher} {SCRIPTS / 'saving.py'} {save_s}; true")

        def said():
            return "".join(path.read_text() for path in tmp_path.glob("logs/*/*.log"))

        wait_until(lambda: "training with 70" in said(), "the job", deadline_s=120, seen=said)
        kv.jobs(name).cancel(job.id)
        wait_until(lambda: "was stopped" in output_of(worker), "its end", deadline_s=90)
    assert "saved after signals: 1" in said() and "DataLoader worker" not in said()


def test_a_rank_of_the_init_method_waits_for_the_cluster_and_is_shown_while_it_runs(real_cluster):
    from concurrent.futures import ThreadPoolExecutor, wait

    from raftkv.torch import rendezvous

    def join(rank):
        store, _, _ = next(
            rendezvous(f"raftkv://{real_cluster.endpoints}/shown?rank={rank}&world_size=2&client_timeout=1")
        )
        store.set("here", "")
        return store

    def shown():
        (found,) = run(show_run(blocking(kv), "shown"))
        return [found.state, *(one.state for one in found.participants)]

    for node in real_cluster.nodes:
        node.kill()
    with ThreadPoolExecutor(2) as pool, raftkv.Client(real_cluster.endpoints, timeout=30) as kv:
        joining = [pool.submit(join, rank) for rank in (0, 1)]
        assert not wait(joining, timeout=2.5).done
        real_cluster.start()
        stores = [each.result(60) for each in joining]
        wait_until(lambda: shown() == ["running", "present", "present"], "both ranks", seen=shown)
        stores[1].close()
        assert shown() == ["running", "present", "missing"]
        stores[0].close()
        assert shown() == ["gone", "missing", "missing"]


def test_the_store_refuses_what_torch_refuses():
    from raftkv.torch import RaftKVStore

    store = RaftKVStore("127.0.0.1:1", "refuses", 0)
    for call in (
        lambda: store.check("ready"),
        lambda: store.wait("ready"),
        lambda: store.wait(["ready"], 5),
        lambda: store.multi_get("ready"),
        lambda: store.multi_set("ab", "12"),
        lambda: store.add("count", 1.0),
        lambda: store.add("count", "1"),
    ):
        with pytest.raises(TypeError):
            call()
    store.close()
