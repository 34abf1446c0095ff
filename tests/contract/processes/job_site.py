"""Runs `raftkv job work` in real processes on one queue."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from tests.contract.support import RAFTKV, SUPERVISOR, Process, raftkv_environment, wait_until


class Site:
    """A queue and its workers."""

    def __init__(self, cluster, kv, folder, prefix="work"):
        self.cluster, self.folder, self.queue = cluster, folder, f"{prefix}/{folder.name}"
        self.jobs = kv.jobs(self.queue)
        self.workers = []

    def worker(self, *more, name="m1", launcher=(), gpus=2, grace=0.3, is_forked=True, **variables):
        words = ["job", "work", "--queue", self.queue, "--logs", "logs", "--name", name, "--address", "127.0.0.1"]
        words += ["--resources", f"cpu=8,gpu={gpus}", "--grace", str(grace), *more]
        variables |= {"RAFTKV_ENDPOINTS": self.cluster.endpoints, "XDG_STATE_HOME": str(self.folder)}
        if "PATH" not in variables and shutil.which("nvidia-smi"):  # a real one would not list GPU-a and GPU-b
            hiding = self.folder / "no-driver"
            if not hiding.exists():
                hiding.mkdir()
                (hiding / "nvidia-smi").symlink_to(shutil.which("false"))
            variables["PATH"] = f"{hiding}:{os.environ['PATH']}"
        environment = raftkv_environment({"CUDA_VISIBLE_DEVICES": "GPU-a,GPU-b", **variables})
        log = self.folder / f"worker{len(self.workers)}"
        self.workers.append(Process([*launcher, *RAFTKV, *words], log, environment=environment, is_forked=is_forked))
        return self.workers[-1]

    def pretend_gpus(self):
        """Returns a PATH whose nvidia-smi lists two GPUs, or only the second one once the file `lost` exists."""
        first, second = (f"echo '{n}, GPU-{name}{os.getpid()}, [N/A], P0, RTX 4090'" for n, name in enumerate("ab"))
        tool = self.folder / "nvidia-smi"
        tool.write_text(f"#!/bin/sh\n[ -e {self.folder}/lost ] || {first}\n{second}\n")
        tool.chmod(0o755)
        return f"{self.folder}:{os.environ['PATH']}"

    def submit(self, payload, **options):
        return self.jobs.submit(payload, **{"directory": self.folder, **options}).id

    def ended(self, job_id, deadline_s=60):
        wait_until(lambda: self.jobs.show(job_id).has_ended, f"the end of {job_id}", deadline_s=deadline_s)
        return self.jobs.show(job_id)

    def pid(self, name):
        path = self.folder / name
        return int(wait_until(lambda: path.exists() and path.read_text(), f"the file {name}", deadline_s=60))

    def supervisors(self):
        """The pids of the supervisors of its jobs, also of those whose worker has ended."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # it has ended, or belongs to another user
                is_here = (process / "cwd").readlink() == self.folder.resolve()
                if is_here and SUPERVISOR.encode() in (process / "cmdline").read_bytes():
                    found.append(int(process.name))
        return found

    def close(self):
        for worker in self.workers:
            worker.kill()
            print(worker.log_text())
        # A job that is still ending needs its files, and keeps its worker's name from the next test.
        wait_until(lambda: not self.supervisors(), "the end of the jobs", seen=self.supervisors)


@pytest.fixture
def site(healthy, kv, tmp_path):
    made = Site(healthy, kv, tmp_path)
    yield made
    made.close()
