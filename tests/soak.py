"""`python -m tests.soak --minutes 60`: all tests that draw, from fresh seeds, on all cores.

Exit code 1 when one of them failed.

Each job is a command with a seed of its own, and its output goes to a file. A failure prints the command that replays
it. Where real processes take part, the same requests and faults come in the same order; the rest is the machine's.
"""

import argparse
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

from tests.support.replay import PROJECT, replay

JOB_MINUTES_MAX = 1.0  # of jobs that can be told how long to take
FAULTS_SECONDS = 40
OVERTIME_SECONDS = 90.0  # for jobs that run when the time is over: a difference that was found is still being shrunk
GRACE_SECONDS = 10.0  # in which a job that is interrupted ends what it started
REPLAYS_SHOWN_MAX = 5  # of one job


class JobTemplate(NamedTuple):
    name: str
    words: Callable[[int, float], list[object]]  # what follows `python`, for a seed and so many minutes


def simulator(*flags: str, module: str = "tests.sim") -> JobTemplate:
    return JobTemplate(
        " ".join((module, *flags)),
        lambda seed, minutes: ["-m", module, "--seed", seed, "--minutes", minutes, *flags],
    )


def differential(kind: str = "") -> JobTemplate:
    module = ["tests.differential.protocols", kind] if kind else ["tests.differential"]
    return JobTemplate(
        f"beside etcd, {kind or 'store'}",
        lambda seed, minutes: ["-m", *module, "--seed", seed, "--minutes", minutes],
    )


def tests(name: str, *words: str) -> JobTemplate:
    return JobTemplate(
        name,
        lambda seed, minutes: ["-m", "pytest", "-q", "-p", "no:cacheprovider", f"--seed={seed % 10**9 + 1}", *words],
    )


COMPUTING = (
    simulator(),
    simulator("--data"),
    simulator("--leases"),
    tests("properties", "-m", "hypothesis", "tests/unit", "tests/properties"),
    simulator("--pools"),
    simulator("--takes"),
    tests("random walks", "tests/properties/test_raft_safety.py"),
    simulator("--users"),
    simulator(module="tests.sim.networks"),
    simulator(module="tests.sim.slow"),
    simulator(module="tests.sim.overload"),
    simulator(module="tests.sim.fleet"),
    simulator("--leases", "--data", "--pools", "--users"),
    differential(),
)
FAULTS = JobTemplate("faults", lambda seed, minutes: ["jepsen-like", "--seed", seed, "--time", FAULTS_SECONDS])
REAL = (
    FAULTS,
    differential("either"),
    differential("streams"),
    tests("fuzzed connections", "tests/integration/test_fuzz_protocols.py"),
    differential("auth"),
    tests("recipes under faults", "-m", "not long", "tests/integration/test_recipes_faults.py"),
    FAULTS,
    tests("flipped bits", "--tier", "long", "tests/integration/test_flipped_bits.py"),
    differential("grpc"),
    differential("gateway"),
)
"""Clusters of real processes: one at a time, for they measure time."""


class Job:
    """One command, running."""

    def __init__(self, kind: JobTemplate, minutes: float, folder: Path) -> None:
        self.kind = kind
        self.words = kind.words(random.SystemRandom().randrange(1_000_000_000), round(minutes, 2))
        self.folder = Path(tempfile.mkdtemp(prefix=kind.name.replace(" ", "-") + "-", dir=folder))
        self.log = self.folder / "output.txt"
        self.was_stopped = False
        words = [*self.words, "--out", self.folder] if kind is FAULTS else self.words
        setpriv = shutil.which("setpriv")  # it ends with us, however we end
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [*([setpriv, "--pdeathsig", "TERM"] if setpriv else []), sys.executable, *map(str, words)],
                cwd=PROJECT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**os.environ, "PYTHONUNBUFFERED": "1"},
                start_new_session=True,  # Ctrl-C is for us
            )

    @property
    def is_over(self) -> bool:
        return self._process.poll() is not None

    def stop(self) -> None:
        """As Ctrl-C does."""
        if not self.is_over:
            self.was_stopped = True
            self._process.send_signal(signal.SIGINT)

    def kill(self) -> None:
        """With its process group."""
        if not self.is_over:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def failures(self) -> list[str]:
        """The lines that replay what failed; none for a job that passed, as far as it came."""
        code = self._process.returncode
        found = list(dict.fromkeys(re.findall(r"replay: .*", self.log.read_text(errors="replace"))))
        # A job that was stopped may fail while it cleans up. What it had found by then is in its output, or in the
        # harness' verdict.
        failed = code == 1 if self.was_stopped and self.kind is FAULTS else code != 0 and not self.was_stopped
        return found or ([replay(*self.words)] if failed else [])

    def last_line(self) -> str:
        lines = self.log.read_text(errors="replace").split("\n")
        return next((line for line in reversed(lines) if line.strip()), "").strip(" =")


class Soak:
    """So many jobs at once as there are cores."""

    def __init__(self, minutes: float) -> None:
        self._began = time.monotonic()
        self._ends_at = self._began + minutes * 60
        self._job_minutes = min(JOB_MINUTES_MAX, minutes / len(COMPUTING))
        self._folder = Path(tempfile.mkdtemp(prefix="raftkv-soak-"))
        computing = cycle(COMPUTING)
        others = max(1, (os.cpu_count() or 1) - 1)
        self._lanes: list[Iterator[JobTemplate]] = [cycle(REAL), *[computing] * others]
        self._jobs: dict[int, Job] = {}  # by the number of the lane
        self._done: Counter[str] = Counter()
        self._replays: list[str] = []

    def run(self) -> int:
        """The exit code."""
        interrupted = False
        try:
            for number, lane in enumerate(self._lanes):
                self._jobs[number] = self._next(lane)
            while self._jobs and time.monotonic() < self._ends_at + OVERTIME_SECONDS:
                for number, job in list(self._jobs.items()):
                    if job.is_over:
                        self._report(self._jobs.pop(number))
                        if time.monotonic() < self._ends_at:
                            self._jobs[number] = self._next(self._lanes[number])
                time.sleep(0.1)
        except KeyboardInterrupt:
            interrupted = True
        self._stop()
        print(f"{sum(self._done.values())} jobs in {self._minutes():.1f} minutes, {len(self._replays)} failures")
        for line in self._replays:
            print(line)
        if not self._replays:
            shutil.rmtree(self._folder, ignore_errors=True)
        return 1 if self._replays else 130 if interrupted else 0

    def _next(self, lane: Iterator[JobTemplate]) -> Job:
        left = max(0.05, (self._ends_at - time.monotonic()) / 60)
        return Job(next(lane), min(self._job_minutes, left), self._folder)

    def _stop(self) -> None:
        """The jobs end what they started; whoever takes too long is killed, and so is everybody at a second Ctrl-C."""
        jobs = self._jobs.values()
        for job in jobs:
            job.stop()
        ends_at = time.monotonic() + GRACE_SECONDS
        try:
            while time.monotonic() < ends_at and not all(job.is_over for job in jobs):
                time.sleep(0.05)
        except KeyboardInterrupt:
            pass
        for job in jobs:
            job.kill()
            self._report(job)

    def _report(self, job: Job) -> None:
        self._done[job.kind.name] += 1
        replays = job.failures()
        word = "FAILED" if replays else "stopped" if job.was_stopped else "ok"
        print(f"{self._minutes():6.1f} min  {word:7}  {job.kind.name:42} {job.last_line()[:100]}", flush=True)
        for line in replays[:REPLAYS_SHOWN_MAX]:
            print(f"    {line}")
        if replays:
            print(f"    {len(replays)} failures; output: {job.log}", flush=True)
            self._replays += replays
        else:
            shutil.rmtree(job.folder, ignore_errors=True)

    def _minutes(self) -> float:
        return (time.monotonic() - self._began) / 60


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description="All tests that draw, from fresh seeds.")
    parser.add_argument(
        "--minutes", type=float, default=60.0, metavar="M", help="for how long new jobs begin (default 60)"
    )
    arguments = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM):  # also where the shell has us ignore them
        signal.signal(number, signal.default_int_handler)
    return Soak(arguments.minutes).run()


if __name__ == "__main__":
    sys.exit(main())
