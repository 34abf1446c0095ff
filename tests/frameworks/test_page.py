"""The commands and scripts of docs/preemption.md, with the real packages, on two nodes that fail.

`make test-frameworks` installs the packages, and names their folder in FRAMEWORKS. Only the nodes import them.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from raftkv.common.processes import read_processes
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.shell import descendants
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
PAGE = HERE.parents[1] / "docs" / "preemption.md"
PACKAGES = Path(os.environ.get("FRAMEWORKS", HERE.parents[1] / ".venv" / "frameworks")).absolute()
HOSTS = ("127.0.0.2", "127.0.0.3")  # The lower address gets rank 0.
FIRST_CHECKPOINT, LAST_STEP = 100, 300
DEADLINE_S = 400

pytestmark = pytest.mark.skipif(not PACKAGES.exists(), reason="the frameworks are not installed: make test-frameworks")


def block(language, text):
    """The page's only block in that language that contains the text."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    (found,) = (one for one in blocks if text in one)
    return found


class Job:
    """The nodes of one job, with one rank each. `nodes` has the latest process of each rank's host."""

    def __init__(self, folder, command, endpoints):
        self.folder, self.command, self.nodes = folder, command, {}
        self.environment = raftkv_environment() | {
            "PATH": f"{PACKAGES / 'bin'}:{os.defpath}",
            "PYTHONPATH": f"{raftkv_environment()['PYTHONPATH']}:{PACKAGES}",
            "RAFTKV_ENDPOINTS": endpoints,
            "JOB_NAME": folder.name,
            "GPUS": "1",
            "ACCELERATE_USE_CPU": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": str(folder),
        }

    def start(self, rank):
        environment = self.environment | {"HOST_IP": HOSTS[rank]}
        with (self.folder / f"{rank}.log").open("a") as log:
            self.nodes[rank] = subprocess.Popen(
                ["sh", "-ec", self.command], cwd=self.folder, env=environment, stdout=log, stderr=log
            )

    def output(self, rank):
        return (self.folder / f"{rank}.log").read_text(errors="replace")

    def tails(self):
        return "\n".join(f"--- rank {rank}\n{self.output(rank)[-3000:]}" for rank in self.nodes)

    def rounds(self, rank):
        """The steps that the rank has begun, in one list for each round in which it has trained."""
        found = {}
        for number, step in re.findall(rf"round (\d+), rank {rank} of 2, step (\d+);", self.output(rank)):
            found.setdefault(number, []).append(int(step))
        return list(found.values())

    def wait_for(self, *, rounds, step):
        def is_reached():
            assert all(node.poll() is None for node in self.nodes.values()), self.tails()
            return all(len(seen) == rounds and seen[-1][-1] >= step for seen in map(self.rounds, self.nodes))

        wait_until(is_reached, f"step {step} after {rounds} starts", deadline_s=DEADLINE_S, seen=self.tails)

    def close(self):
        for node in self.nodes.values():
            node.kill()  # Its rank is killed with it.
            node.wait()


@pytest.fixture(params=["transformers", "lightning", "accelerate"])
def job(request, healthy, tmp_path):
    script = block("python", f"{request.param} import" if request.param != "lightning" else "lightning").replace(
        "save_steps=100", "save_steps=100, use_cpu=True"
    )
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "checkpoints.py").write_text(block("python", "# checkpoints.py"))
    shutil.copy(HERE / "project.py", tmp_path)
    launcher = "accelerate launch" if request.param == "accelerate" else "torchrun"
    command = block("sh", launcher).replace("accelerate launch", "exec accelerate launch")
    command = command.replace("preemptible.py", "train.py")
    with closing(PortReservations()) as ports:
        # accelerate refuses to start if another program listens on its default port.
        command = command.replace("--same_network", f"--same_network --main_process_port={ports.take()}")
        with closing(Job(tmp_path, command, healthy.endpoints)) as made:
            yield made


def test_children_survive_a_signal_to_every_process_and_can_still_be_stopped():
    environment = os.environ | {"PYTHONPATH": str(PACKAGES)}
    command = [sys.executable, HERE / "children.py"]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True) as rank:
        try:
            _, errors = rank.communicate(timeout=DEADLINE_S)  # Each child holds the pipe until it exits.
        finally:
            with suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
    assert rank.returncode == 75 and "Traceback" not in errors, errors


def test_a_job_survives_a_killed_leader_a_lost_node_a_preemption_and_a_requeue(job, healthy):
    code_after_sigterm = 75 if "torchrun" in job.command else 143
    job.start(0)
    job.start(1)
    job.wait_for(rounds=1, step=FIRST_CHECKPOINT + 1)

    healthy.leader().kill()
    job.wait_for(rounds=1, step=job.rounds(0)[0][-1] + 3)

    # The node of rank 0 is lost, and leaves a newer checkpoint whose files are still empty.
    job.nodes[0].kill()
    job.nodes[0].wait()
    incomplete = job.folder / "checkpoints" / "checkpoint-200"
    shutil.copytree(incomplete.with_name(f"checkpoint-{FIRST_CHECKPOINT}"), incomplete)
    (incomplete / "complete").unlink()
    for path in incomplete.iterdir():
        path.write_bytes(b"")
    job.start(0)
    job.wait_for(rounds=2, step=FIRST_CHECKPOINT + 2)

    # Rank 0 writes the model, and gets no signal.
    job.nodes[1].terminate()
    assert job.nodes[1].wait(DEADLINE_S) == code_after_sigterm, job.tails()
    job.start(1)
    job.wait_for(rounds=3, step=job.rounds(0)[1][-1] + 2)

    # Slurm warns of a requeue: it signals every process of both nodes.
    parents_first = [pid for node in job.nodes.values() for pid in (node.pid, *descendants(node.pid))]
    names = {each.pid: each.name for each in read_processes(parents_first)}
    assert [*names.values()].count("pt_data_worker") == 4, names
    for pid in reversed(names):
        os.kill(pid, signal.SIGUSR1)
    for node in job.nodes.values():
        assert node.wait(DEADLINE_S) == (75 if "torchrun" in job.command else 128 + signal.SIGUSR1), job.tails()
    assert (incomplete.with_name(f"checkpoint-{job.rounds(0)[2][-1]}") / "complete").exists(), job.tails()
    (job.folder / "hurry").touch()
    job.start(0)
    job.start(1)

    for rank, node in job.nodes.items():
        assert node.wait(DEADLINE_S) == 0, job.tails()
        _, after_loss, after_preemption, after_requeue = job.rounds(rank)
        steps = after_loss + after_preemption + after_requeue
        assert steps == [*range(FIRST_CHECKPOINT + 1, LAST_STEP + 1)], "each step runs once"
    assert (incomplete / "complete").exists()
