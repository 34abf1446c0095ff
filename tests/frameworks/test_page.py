"""The commands and scripts of docs/preemption.md, with the real packages, on two nodes that fail.

`make test-frameworks` installs the packages, and names their folder in FRAMEWORKS. Only the nodes import them.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from raftkv.common.processes import read_processes
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SmallDisk
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.shell import descendants
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
PAGE = HERE.parents[1] / "docs" / "preemption.md"
PACKAGES = Path(os.environ.get("FRAMEWORKS", HERE.parents[1] / ".venv" / "frameworks")).absolute()
HOSTS = ("127.0.0.2", "127.0.0.3")  # The lower address gets rank 0.
EXAMPLES = {
    "plain": "# preemptible.py",
    "FSDP2": "fully_shard",
    "accelerate": "Accelerator",
    "Trainer": "TrainerCallback",
    "Lightning": "lightning",
}
"""A text by which each example's block is found."""
LAST_STEP = 300
DEADLINE_S = 400
PHASE_S_MAX = 1200  # A test starts its framework eight times.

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
        self.has_loader = "project" in (folder / "train.py").read_text()
        self.environment = raftkv_environment() | {
            "PATH": f"{PACKAGES / 'bin'}:{os.defpath}",
            "PYTHONPATH": f"{raftkv_environment()['PYTHONPATH']}:{PACKAGES}",
            "RAFTKV_ENDPOINTS": endpoints,
            "JOB_NAME": f"{folder.parent.name}-{folder.name}",
            "GPUS": "1",
            "STEPS": str(LAST_STEP),
            "ACCELERATE_USE_CPU": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": str(folder),
        }

    def start(self, *ranks):
        for rank in ranks:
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
        """The steps that the rank has run, in one list for each round in which it has trained."""
        found = {}
        for number, step in re.findall(rf"round (\d+), rank {rank} of 2, step (\d+);", self.output(rank)):
            found.setdefault(number, []).append(int(step))
        return list(found.values())

    def evaluations(self):
        return [int(step) for step in re.findall(r"evaluation after step (\d+);", self.output(0))]

    def weights(self, rank):
        return re.findall(r"weights (\w+);", self.output(rank))[-1]

    def last_saved(self):
        return max(int(mark.parent.name.split("-")[1]) for mark in self.folder.glob("checkpoints/*/complete"))

    def hold_at(self, step):
        """Let the ranks go on until that step, or with 0 until the end."""
        (self.folder / "hold.new").write_text(str(step))
        (self.folder / "hold.new").replace(self.folder / "hold")

    def wait_for(self, text, *ranks):
        def is_said():
            assert all(node.poll() is None for node in self.nodes.values()), self.tails()
            return all(text in self.output(rank) for rank in ranks)

        wait_until(is_said, text, deadline_s=DEADLINE_S, seen=self.tails)

    def wait_for_hold(self, step):
        self.wait_for(f"holds in step {step};", 0, 1)

    def succeed(self):
        assert [node.wait(DEADLINE_S) for node in self.nodes.values()] == [0, 0], self.tails()

    def close(self):
        for node in self.nodes.values():
            node.kill()  # Its rank is killed with it.
            node.wait()


@pytest.fixture
def make_job(healthy, tmp_path):
    """Makes a job that runs an example of the page in a folder of its own."""
    with ExitStack() as undo, closing(PortReservations()) as ports:

        def make(example, name):
            folder = tmp_path / name
            folder.mkdir()
            script = block("python", EXAMPLES[example]).replace("10_000", "100")
            script = script.replace("save_steps=100", "save_steps=100, use_cpu=True, dataloader_num_workers=2")
            script = script.replace('"ddp",', '"ddp", val_check_interval=100, check_val_every_n_epoch=None,')
            (folder / "train.py").write_text(f"import probe\n{script}")
            for module in ("project.py", "probe.py"):
                shutil.copy(HERE / module, folder)
            launcher = "accelerate launch" if example == "accelerate" else "torchrun"
            command = block("sh", launcher).replace("accelerate launch", "exec accelerate launch")
            command = command.replace("preemptible.py", "train.py")
            # accelerate refuses to start if another program listens on its default port.
            command = command.replace("--same_network", f"--same_network --main_process_port={ports.take()}")
            return undo.enter_context(closing(Job(folder, command, healthy.endpoints)))

        yield make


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


@pytest.mark.parametrize("example", EXAMPLES)
def test_a_disturbed_run_ends_with_the_weights_of_an_undisturbed_one(make_job, healthy, example):
    calm, job = make_job(example, "calm"), make_job(example, "disturbed")
    calm.start(0, 1)
    calm.succeed()
    assert calm.rounds(0) == [[*range(1, LAST_STEP + 1)]]
    if example != "plain":
        assert calm.evaluations()[:2] == [100, 200]

    try:
        disk = SmallDisk(job.folder / "checkpoints", 2**23)
    except DiskFaultUnavailable as error:
        pytest.skip(str(error))
    try:
        disturb(job, healthy, disk)
        job.succeed()
        for rank in job.nodes:
            assert job.weights(rank) == calm.weights(rank)
        assert sorted({*job.evaluations()}) == calm.evaluations()
        names = sorted(each.name for each in disk.path.iterdir())
        assert len(names) == 3 and names[-1] == "checkpoint-300", "`keep` has worked, and nothing else is left"

        # A finished job that is started again trains no further.
        rounds = job.rounds(0)
        job.start(0, 1)
        job.succeed()
        assert job.rounds(0) == rounds and job.weights(0) == calm.weights(0)
    finally:
        job.close()
        disk.unmount()


def disturb(job, cluster, disk):
    is_torchrun = "torchrun" in job.command

    # SIGTERM reaches one node in the last step of an epoch, and the other in the last step before an evaluation.
    job.hold_at(64)
    job.start(0, 1)
    for rank, step, next_step in ((0, 64, 100), (1, 100, 110)):
        job.wait_for_hold(step)
        job.nodes[rank].terminate()
        job.wait_for(f"is signalled in step {step};", rank)
        job.hold_at(next_step)
        assert job.nodes[rank].wait(DEADLINE_S) == (75 if is_torchrun else 143), job.tails()
        assert job.last_saved() == job.rounds(0)[-1][-1]
        job.start(rank)

    # Slurm warns of a requeue: it signals every process of both nodes.
    job.wait_for_hold(110)
    cluster.leader().kill()
    parents_first = [pid for node in job.nodes.values() for pid in (node.pid, *descendants(node.pid))]
    names = {each.pid: each.name for each in read_processes(parents_first)}
    assert [*names.values()].count("pt_data_worker") == (4 if job.has_loader else 0), names
    for pid in reversed(names):
        os.kill(pid, signal.SIGUSR1)
    job.wait_for("is signalled in step 110;", 0, 1)
    job.hold_at(150)
    for node in job.nodes.values():
        assert node.wait(DEADLINE_S) == (75 if is_torchrun else 128 + signal.SIGUSR1), job.tails()
    saved = job.last_saved()
    job.start(0, 1)
    job.wait_for_hold(150)
    assert [step for steps in job.rounds(0) for step in steps] == [*range(1, 151)], "each step runs once"
    assert not any("has finished" in job.output(rank) for rank in job.nodes)

    # The node of rank 0 is killed during the next periodic save, and leaves files that are half written.
    (job.folder / "kill").touch()
    job.hold_at(0)
    job.nodes[0].wait(DEADLINE_S)
    assert job.last_saved() == saved and [*disk.path.glob("*/.incomplete-*")], job.tails()
    job.hold_at(160)
    job.start(0)
    job.wait_for_hold(160)
    assert job.rounds(0)[-1][0] == saved + 1

    # The disk is full when a node is preempted. What the save deletes beforehand is too little for it.
    for leftover in disk.path.glob("*/.incomplete-*"):
        for path in leftover.parent.iterdir():
            path.write_bytes(b"")
    disk.fill()
    job.nodes[0].terminate()
    job.wait_for("is signalled in step 160;", 0)
    job.hold_at(170)
    assert job.nodes[0].wait(DEADLINE_S) == (1 if is_torchrun else 143), job.tails()
    assert job.last_saved() == saved and "No space is left" in job.output(0), job.tails()
    disk.free()
    job.hold_at(0)
    job.start(0)
