"""The data that version 0.10 stores and 0.9 does not, and the work that shows that it acts in a later version.

The folders of `raftkv.torch.Checkpoints` have the form that the manual of 0.9 gave them, which tests/pytorch opens.
"""

import json
import os
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import Iterator

import raftkv
from tests.support import instant_slurm

from .common import KEPT, LAUNCHED, MEASURED, RAFTKV, READY_SECONDS_MAX, USERS, run, wait_until
from .contents import revoke_short_leases
from .contents_0_4 import connect

POINTER = f"{KEPT}model"
PARTITION = "--sbatch=partition=gpu"


def login(endpoints: str) -> list[str]:
    return ["--endpoints", endpoints, "--user", "root", "--password", USERS["root"]]


def use_0_10(root: raftkv.Client, endpoints: str) -> None:
    """The history of a pointer, a measured attempt, and a dispatcher that has stopped and has left a job."""
    leases_before = set(root.leases())
    with tempfile.TemporaryDirectory(prefix="raftkv-data-") as name:
        folder = Path(name)
        for inputs in ("a", "bc", "d"):
            publish(root, folder, inputs, keep=3)

        root.jobs(MEASURED).submit("sleep 0.1", job_id="idles", resources={"cpu": 2}, directory="/")
        words = ["--queue", MEASURED, "--name", "cpu-2", "--address", "127.0.0.1", "--resources", "cpu=2"]
        words += ["--idle-timeout", "1", "--logs", f"{name}/logs", "--state-dir", f"{name}/state"]
        run("job", "work", *words, *login(endpoints))

        submit = ("job", "submit", "true", PARTITION, "--directory", "/", "--queue", LAUNCHED, *login(endpoints))
        with dispatcher(endpoints, folder):
            run(*submit, "--id", "has-run")
            wait_for_success(root, "has-run")
        # Either version has to launch it. A dispatcher of 0.10.0 refuses the mark that a later `job submit` adds.
        root.jobs(LAUNCHED).submit(root.jobs(LAUNCHED).show("has-run").payload, job_id="waits", directory="/")
    revoke_short_leases(root, leases_before)


def publish(root: raftkv.Client, folder: Path, inputs: str, keep: int) -> list[str]:
    """Each letter is an input. Returns the keys of those that were merged."""
    merged: list[str] = []

    def merge(old: str | None, new: str, todo: list[str]) -> None:
        merged.extend(todo)
        Path(new).write_text("result")

    with root.lock(f"{KEPT}lock", timeout=READY_SECONDS_MAX) as lock:
        lock.publish(POINTER, merge, folder=folder, inputs=records(inputs), keep=keep)
    return merged


def records(inputs: str) -> list[str]:
    return [f"{KEPT}merged/{letter}" for letter in inputs]


@contextmanager
def dispatcher(endpoints: str, folder: Path) -> Iterator[None]:
    """`job dispatch` on a stand-in for Slurm."""
    instant_slurm.install(folder / "slurm")
    (folder / "header.sh").write_text("#!/bin/bash\n")
    words = ["job", "dispatch", "slurm", "header.sh", "--all-jobs", "--queue", LAUNCHED, "--interval", "0.2"]
    environment = {**os.environ, "PATH": f"{folder}/slurm{os.pathsep}{os.environ['PATH']}"}
    environment |= {"RAFTKV_ENDPOINTS": endpoints, "RAFTKV_USER": "root", "RAFTKV_PASSWORD": USERS["root"]}
    with subprocess.Popen([*RAFTKV, *words], cwd=folder, env=environment) as process:
        try:
            yield
        finally:
            process.terminate()
            process.wait(READY_SECONDS_MAX)
            instant_slurm.kill_all(folder / "slurm")


def wait_for_success(root: raftkv.Client, job_id: str) -> None:
    wait_until(lambda: root.jobs(LAUNCHED).show(job_id).state == "succeeded", f"the batch job of {job_id}")


def finish_0_10(endpoints: str) -> None:
    """Raises AssertionError for a wrong result."""
    with connect(endpoints) as root, tempfile.TemporaryDirectory(prefix="raftkv-data-") as name:
        finish_kept_results(root, Path(name, "results"))
        finish_measured_use(root, endpoints)
        finish_launched_job(root, endpoints, Path(name))


def finish_kept_results(root: raftkv.Client, folder: Path) -> None:
    """The history still says which inputs each result has, and which files may be deleted."""
    folder.mkdir()
    for record in records("abd"):
        (folder / root.get_text(record).partition("\n")[0]).write_text("result")
    with root.lock(f"{KEPT}lock", timeout=READY_SECONDS_MAX) as lock:
        assert lock.undo(POINTER, records("c")[0], folder=folder) == records("bcd")
    assert publish(root, folder, "abd", keep=1) == records("bd")
    assert len(os.listdir(folder)) == 2


def finish_measured_use(root: raftkv.Client, endpoints: str) -> None:
    """The sums outlive the job."""
    root.jobs(MEASURED).remove("idles")
    words = ("usage", "--unused", "--since", "2027-01-01", "--queue", MEASURED, "-o", "json")
    (row,) = json.loads(run(*words, *login(endpoints)))["tenants"]
    assert 0 < row["unused_seconds"] <= row["measured_seconds"], row


def finish_launched_job(root: raftkv.Client, endpoints: str, folder: Path) -> None:
    """The stopped dispatcher is the reason for the wait, and the next one passes the job's options to Slurm."""
    assert "is not answering" in root.jobs(LAUNCHED).explain("waits")
    with dispatcher(endpoints, folder):
        wait_for_success(root, "waits")
    assert "--partition=gpu" in (folder / "slurm/1.sh").read_text()
