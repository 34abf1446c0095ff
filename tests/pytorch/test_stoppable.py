"""`raftkv.torch.stoppable`: who gets which signal, what the ranks save, and what torchrun and a job make of it."""

import asyncio
import faulthandler
import multiprocessing
import os
import re
import signal
import sys
from concurrent.futures import Future
from contextlib import suppress
from threading import Timer

import pytest

import raftkv
from raftkv_jepsen.machines.process import RAFTKV
from tests.support.shell import descendants
from tests.support.waiting import wait_until

from .agents import wait_for
from .programs import SCRIPTS, finish, output_of

TERM, USR1 = signal.SIGTERM, getattr(signal, "SIGUSR1", 0)
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
SAVING_SHELL = ("--no-python", "sh", "-c", "trap 'exit $CODE' TERM USR1; echo training; sleep 600 & wait")
BARE_RANK = """
import signal, torch.distributed as dist, raftkv.torch
dist.init_process_group("gloo")
with raftkv.torch.stoppable(save=print):
    if dist.get_rank() == 1:
        signal.raise_signal(signal.SIGTERM)
"""


@pytest.fixture
def torchrun(start, shared_cluster, tmp_path):
    """Starts a node in the test's folder. `before` are words in front of torchrun."""

    def run(*words, before=(), is_standalone=False, **environment):
        place = ("--rdzv-backend=raftkv", f"--rdzv-id={tmp_path.name}", "--local-addr=127.0.0.1")
        if is_standalone:
            place = ("--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1")
        command = ("env", "-C", str(tmp_path), *before, *TORCHRUN, *place, *words)
        return start(*command, RAFTKV_ENDPOINTS=shared_cluster.endpoints, **environment)

    (tmp_path / "hold").touch()
    return run


def send(node, number, target):
    rank = int(re.search(r"holds, pid (\d+);", output_of(node))[1])
    for pid in {"agent": [node.pid], "rank": [rank], "all": [*reversed(descendants(node.pid)), node.pid]}[target]:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def saved_steps(*nodes):
    return [step for node in nodes for step in re.findall(r"has saved step (\d+);", output_of(node))]


@pytest.mark.long
@pytest.mark.parametrize(("number", "target"), [(USR1, "all"), (TERM, "agent"), (TERM, "rank")])
def test_two_nodes_save_one_step_and_continue_with_a_replacement(torchrun, tmp_path, number, target):
    words = (
        "--nnodes=2",
        "--rdzv-conf=spares=1",
        f"--max-restarts={int(target == 'rank')}",
        str(SCRIPTS / "preempted.py"),
    )
    nodes = [torchrun(*words) for _ in range(2)]
    for node in nodes:
        wait_for(node, "holds")
    (tmp_path / "hold").unlink()
    send(nodes[0], number, target)
    if target != "rank":  # The agent of a single stopped rank restarts it.
        assert nodes[0].wait(120) == 75, output_of(nodes[0])
        nodes.append(torchrun(*words))
    said = finish(nodes[1]) + finish(nodes[0 if target == "rank" else 2])
    assert saved_steps(*nodes) == ["3", "3"] and said.count("after step 12;") == 2
    assert ("own handler;" in output_of(nodes[0])) == (number == USR1)
    assert re.search(r"saves, because it has got a signal\n(.*\n)*rank \d has saved in \d+\.\d s", output_of(nodes[0]))
    assert "saves, because another rank" in said and "this node has finished" not in output_of(nodes[1])


@pytest.mark.long
@pytest.mark.parametrize(("when", "exit_s"), [("this node has saved its work", ("5", "0")), ("is exiting", ("0", "5"))])
@pytest.mark.parametrize("number", [TERM, USR1])
def test_a_node_that_is_signalled_after_its_ranks_have_saved_exits_with_75(torchrun, when, exit_s, number):
    """Its ranks exit with 0, either before the signal or after it."""
    first, second = (torchrun("--nnodes=2", str(SCRIPTS / "preempted.py"), EXIT_S=seconds) for seconds in exit_s)
    for node in (first, second):
        wait_for(node, "holds")
    first.terminate()
    wait_for(second, when)
    second.send_signal(number)
    assert [first.wait(120), second.wait(120)] == [75, 75], output_of(second)
    assert "its ranks have saved, and can continue" in output_of(second)


@pytest.mark.long
@pytest.mark.parametrize("backend", ["c10d", "static"])
def test_under_another_backend_no_node_reports_success(torchrun, ports, backend):
    words = ("--nnodes=2", f"--rdzv-backend={backend}", f"--rdzv-endpoint=127.0.0.1:{ports.take()}")
    nodes = [
        torchrun(*words, f"--node-rank={rank}", f"--rdzv-conf=is_host={1 - rank}", str(SCRIPTS / "preempted.py"))
        for rank in range(2)
    ]
    for node in nodes:
        wait_for(node, "holds")
    nodes[1].terminate()
    assert [node.wait(120) for node in nodes] == [1, 1], output_of(nodes[0])
    assert saved_steps(*nodes) == ["3", "3"] and "exitcode  : 75" in output_of(nodes[0])


def test_without_torchrun_all_ranks_exit_with_75(fork, tmp_path, ports):
    (tmp_path / "train.py").write_text(BARE_RANK)
    place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports.take()), "RAFTKV_ROUND": "1"}
    ranks = [fork(tmp_path / "train.py", RANK=str(rank), **place) for rank in range(2)]
    assert [rank.wait(120) for rank in ranks] == [75, 75], [*map(output_of, ranks)]


@pytest.mark.long
def test_repeated_signals_do_not_end_the_save(torchrun):
    node = torchrun(str(SCRIPTS / "preempted.py"), SAVE_S="8")
    wait_for(node, "holds")
    for count in range(1, 5):
        node.terminate()
        wait_until(lambda: output_of(node).count("closing signal") == count, "the signal", deadline_s=60)  # noqa: B023
    assert node.wait(120) == 75 and saved_steps(node) == ["3"], output_of(node)


@pytest.mark.long
def test_a_save_that_outlasts_the_timeout_is_no_success(torchrun):
    node = torchrun("--shutdown-timeout=1", str(SCRIPTS / "preempted.py"), SAVE_S="600")
    wait_for(node, "holds")
    node.terminate()
    assert node.wait(120) == 1 and "raise --shutdown-timeout" in output_of(node), output_of(node)


class NoException(BaseException):
    """torch's CheckpointException is like this."""


def ended(error):
    future = Future()
    Timer(0.1, lambda: future.set_exception(error) if error else future.set_result(None)).start()
    return future


@pytest.mark.filterwarnings("ignore:coroutine")
@pytest.mark.parametrize(
    ("save", "outcome"),
    [
        (lambda: ended(None), "75"),
        (lambda: ended(OSError("full")), "without a complete save: OSError: full"),
        (lambda: ended(NoException("full")), "without a complete save: NoException: full"),
        (lambda: [ended(None), ended(OSError("full"))], "without a complete save: OSError: full"),
        (lambda: {"model": ended(OSError("full")), "step": 7}, "without a complete save: OSError: full"),
        (lambda: asyncio.sleep(0), "without a complete save: TypeError"),
        (lambda: ["any other result"], "75"),
        (lambda: sys.exit(0), "75"),
        (lambda: sys.exit(3), "3"),
    ],
)
def test_only_a_finished_save_exits_with_75(monkeypatch, save, outcome):
    from raftkv.torch import stoppable

    monkeypatch.setattr("atexit.register", lambda _: None)
    with pytest.raises(SystemExit, match=outcome), stoppable(save=save):
        signal.raise_signal(TERM)


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "target", "crash", "is_standalone", "code", "state"),
    [
        (TERM, "rank", "", False, 75, "queued"),
        (USR1, "agent", "", True, 75, "queued"),
        (TERM, "all", "", True, 75, "queued"),
        (TERM, "rank", "save", False, 1, "failed"),
        (0, "rank", "step", True, 1, "failed"),
    ],
)
def test_only_a_complete_save_keeps_the_attempt(
    torchrun, shared_cluster, tmp_path, number, target, crash, is_standalone, code, state
):
    claim = (*RAFTKV, "job", "claim", "--queue", tmp_path.name, "--")
    shell = ("sh", "-c", 'trap : TERM USR1; "$@"; code=$?; echo "torchrun: $code;"; exit $code', "sh")
    with raftkv.Client(shared_cluster.endpoints) as kv:
        jobs = kv.jobs(tmp_path.name)
        job = jobs.submit("train", attempts=1)
        words = ("--nproc-per-node=2", str(SCRIPTS / "preempted.py"))
        node = torchrun(*words, before=(*claim, *shell), is_standalone=is_standalone)
        wait_until(lambda: output_of(node).count("holds") == 2, "both ranks", deadline_s=120)
        (tmp_path / "crash").write_text(crash)
        send(node, number, target)
        node.wait(120)
        assert (f"torchrun: {code};" in output_of(node), jobs.show(job.id).state) == (True, state), output_of(node)
    assert crash or saved_steps(node) == ["3", "3"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "rank_code", "options", "code"),
    [
        (TERM, 1, (), 1),
        (TERM, 0, (), 1),
        (USR1, 1, (), 128 + USR1),
        (USR1, 75, ("--signals-to-handle=SIGTERM,SIGINT,SIGHUP,SIGQUIT",), -USR1),
        (USR1, 1, ("--signals-to-handle=SIGTERM,SIGUSR1",), 1),
    ],
)
def test_the_exit_codes_of_other_programs_stay(torchrun, number, rank_code, options, code):
    node = torchrun(*options, *SAVING_SHELL, CODE=str(rank_code))
    wait_for(node, "training\n")
    node.send_signal(number)
    assert node.wait(120) == code, output_of(node)


def test_a_handler_of_the_agent_is_kept(monkeypatch):
    from raftkv.torch.agent_exit import handle_sigusr1

    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT")
    former = signal.signal(USR1, print)
    try:
        handle_sigusr1()
    finally:
        signal.signal(USR1, former)
    assert "SIGUSR1" not in os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"]


def test_the_agent_keeps_dumping_its_stacks_at_sigusr1(monkeypatch):
    from raftkv.torch.agent_exit import handle_sigusr1

    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT")
    faulthandler.register(USR1, file=2)
    try:
        handle_sigusr1()
    finally:
        faulthandler.unregister(USR1)
    assert "SIGUSR1" not in os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"]


@pytest.mark.parametrize("leave", ["break", "except", "exit"])
def test_a_stop_is_no_success(raftkv_cluster, monkeypatch, leave):
    """Another rank has got the signal, so this one exits with 0, but must not complete its job."""
    from raftkv.torch import stoppable

    monkeypatch.setattr("atexit.register", lambda _: None)
    monkeypatch.setattr(stoppable, "_sum", lambda _, *numbers: [1] * len(numbers))
    saves = []
    with raftkv.Client() as kv:
        kv.jobs("x").submit("train", job_id="a", attempts=1)
        with pytest.raises(SystemExit, match="0"), kv.jobs("x").claim():  # noqa: PT012, SIM117
            with stoppable(save=lambda: saves.append(check())) as check:
                if leave == "exit":
                    sys.exit(0)
                if leave == "except":
                    with suppress(BaseException):
                        check()
        assert (kv.jobs("x").show("a").state, len(saves)) == ("queued", 1)


SERVED_LOADER = """
import multiprocessing, os, time, raftkv.torch
from torch.utils.data import DataLoader

def signal_all(batch):
    os.system("kill -TERM 0")
    time.sleep(0.1)
    return batch

if __name__ == "__main__":
    multiprocessing.set_start_method("forkserver")
    with raftkv.torch.stoppable(save=lambda: print("saved", batch)) as check:
        for batch in DataLoader(range(100), num_workers=1, collate_fn=signal_all):
            check()
"""


def test_a_loader_from_a_fork_server_survives_a_signal_to_all_processes(start, tmp_path):
    """That is the default from Python 3.14 on."""
    (tmp_path / "train.py").write_text(SERVED_LOADER)
    node = start(sys.executable, str(tmp_path / "train.py"))
    assert node.wait(120) == 75, output_of(node)
    assert "saved [0]" in output_of(node) and "Traceback" not in output_of(node)


def test_children_from_before_the_block_get_one_warning(monkeypatch, caplog):
    from raftkv.torch import stopping

    monkeypatch.setattr("multiprocessing.active_children", lambda: [multiprocessing.Process(name="loader")])
    stopping._warn_of_earlier_children.cache_clear()
    for _ in range(2):
        with stopping.stoppable(save=print) as check:
            check()
    assert ["loader" in message for message in caplog.messages] == [True]


@pytest.mark.long
def test_the_75_of_the_other_worker_uses_no_attempt(start, shared_cluster, tmp_path):
    """A job of two workers runs its ranks without torchrun, and one worker is stopped."""
    url = f"raftkv://{shared_cluster.endpoints}/{tmp_path.name}"
    script = (SCRIPTS / "preempted.py").read_text().replace('("gloo")', f'("gloo", "{url}")')
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "hold").touch()
    claim = ("env", "-C", str(tmp_path), *RAFTKV, "job", "claim", "--queue", tmp_path.name, "--")
    with raftkv.Client(shared_cluster.endpoints) as kv:
        jobs = kv.jobs(tmp_path.name)
        job = jobs.submit("train", attempts=1, workers=2)
        place = {"RAFTKV_ENDPOINTS": shared_cluster.endpoints, "WORLD_SIZE": "2"}
        workers = [start(*claim, sys.executable, "train.py", RANK=str(rank), **place) for rank in range(2)]
        for worker in workers:
            wait_for(worker, "holds")
        workers[0].terminate()
        for worker in workers:
            worker.wait(120)
        assert (saved_steps(*workers), jobs.show(job.id).state) == (["3", "3"], "queued"), output_of(workers[1])
