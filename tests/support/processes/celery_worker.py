"""A Celery worker in a process of its own."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.waiting import wait_until

PAGE = Path(__file__).resolve().parents[3] / "docs" / "celery.md"


class Worker:
    """A program of Celery with its child processes."""

    def __init__(self, cluster, directory, *arguments, application="tests.integration.celery_tasks"):
        environment = raftkv_environment({"TEST_ENDPOINTS": cluster.endpoints, "PYTHONWARNINGS": "ignore"})
        chosen = ["-A", application] if application else []
        command = [sys.executable, "-m", "celery", *chosen, *arguments]
        self.log = Path(directory, f"celery-{time.time_ns()}.log")
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                command,
                env=environment,
                cwd=PAGE.parents[1] if application else None,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_ready(self, text=" ready."):
        wait_until(lambda: text in self.log.read_text(), f"{text} in the log", deadline_s=60, seen=self.log.read_text)
        return self

    def kill(self):
        """With all its children: the machine has failed."""
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def stop(self):
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(30)
            except subprocess.TimeoutExpired:
                self.kill()
                raise AssertionError(f"it did not stop:\n{self.log.read_text()[-5_000:]}") from None
