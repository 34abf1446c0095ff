"""Celery on three raftkv members beside Celery on Redis, in turn: A B A B. Prints medians and their ratios.

    python bench/celery_broker.py [--rounds 3] [--tasks 600] [--processes 4,8]

Needs redis-server (Debian: apt install redis-server) and `pip install redis`. Redis keeps its data in memory only,
raftkv on the disks of a majority. Both listen on loopback, and are ended with this program. Trust the ratios of one run
only. "Unconfirmed" is raftkv with `confirm_publish` off.
"""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter, sleep
from typing import Callable, Iterator

from celery_app import new_app
from processes import HOST, Cluster, die_with_parent, free_ports, wait_until
from raftkv_cluster import RaftkvKind
from ratios import median_text

from raftkv.integrations.celery.sender import flush

HERE = Path(__file__).parent


@contextmanager
def redis(directory: str) -> Iterator[str]:
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", HOST, "--dir", directory, "--save", ""]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, preexec_fn=die_with_parent)

    def answers() -> bool:
        with socket.socket() as client:
            return client.connect_ex((HOST, port)) == 0

    try:
        wait_until(answers, "redis-server", 20)
        yield f"redis://{HOST}:{port}/0"
    finally:
        process.terminate()
        process.wait()


class System:
    """One broker, with its worker and a client."""

    def __init__(self, url: str, directory: str) -> None:
        self.url = url
        self.app = new_app(url)
        self.times = Path(directory, "times")

    @contextmanager
    def worker(self, processes: int) -> Iterator[subprocess.Popen[bytes]]:
        options = ["-c", str(processes), "-l", "error", "--without-gossip", "--without-mingle", "--without-heartbeat"]
        command = [sys.executable, "-m", "celery", "-A", "celery_app", "worker", *options]
        environment = {**os.environ, "BROKER": self.url, "TIMES": str(self.times), "PYTHONWARNINGS": "ignore"}
        process = subprocess.Popen(
            command, env=environment, cwd=HERE, stdout=subprocess.DEVNULL, preexec_fn=die_with_parent
        )
        try:
            self.app.tasks["with"].delay(0).get(timeout=120)
            yield process
        finally:
            process.terminate()
            process.wait()

    def submit(self, count: int) -> float:
        """Tasks per second, until the broker has them all."""
        begun = perf_counter()
        for number in range(count):
            self.app.tasks["without"].delay(number)
        flush()
        return self._rate_and_purge(count, begun)

    def submit_batches(self, count: int) -> float:
        begun = perf_counter()
        self._fill("without", count, "celery")
        return self._rate_and_purge(count, begun)

    def _rate_and_purge(self, count: int, begun: float) -> float:
        rate = count / (perf_counter() - begun)
        assert self.app.control.purge() == count
        return rate

    def _fill(self, task: str, count: int, queue: str) -> None:
        with self.app.producer_pool.acquire(block=True) as producer, producer.batch(100):
            for number in range(count):
                self.app.tasks[task].apply_async((number,), producer=producer, queue=queue)

    def execute(self, task: str, count: int) -> float:
        """Tasks per second between the first and the last tenth of the tasks, which were all submitted before."""
        self.times.write_text("")
        self._fill(task, count, "filled")
        self.app.control.add_consumer("filled")
        wait_until(lambda: self.times.read_text().count("\n") >= count, "all tasks", 300, poll_seconds=0.1)
        self.app.control.cancel_consumer("filled", reply=True, limit=1, timeout=60)
        self.app.tasks["with"].delay(0).get(timeout=60)  # so Redis' wait for the old queues is over
        stamps = sorted(map(float, self.times.read_text().split()))
        tenth = len(stamps) // 10
        return 8 * tenth / (stamps[9 * tenth] - stamps[tenth])

    def latency(self) -> float:
        """The median, in milliseconds."""
        times = []
        for number in range(50):
            begun = perf_counter()
            self.app.tasks["with"].delay(number).get(timeout=60)
            times.append(perf_counter() - begun)
            sleep(0.02)
        return 1000 * median(times)


def compare(measure: Callable[[System], float], systems: list[System], rounds: int) -> str:
    """A row: Redis, and each other system with its ratio.

    That is the median of the rounds, with its 90 % interval.
    """
    theirs, *others = zip(*([measure(system) for system in systems] for _ in range(rounds)), strict=True)
    row = f"{median(theirs):8.4g}"
    for ours in others:
        ratios = [value / redis_value for value, redis_value in zip(ours, theirs, strict=True)]
        row += f"{median(ours):12.4g}  {median_text(ratios)}"
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=600)
    parser.add_argument("--processes", default="4,8", help="of the worker, separated by commas")
    parser.add_argument("--only", default="", help="measurements that contain this text")
    given = parser.parse_args()

    def row(name: str, measure: Callable[[System], float]) -> None:
        if given.only in name:
            print(f"{name:48}{compare(measure, systems, given.rounds)}", flush=True)

    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = stack.enter_context(Cluster(RaftkvKind()))
        url = f"raftkv://{','.join(member.endpoint for member in cluster.members)}"
        urls = stack.enter_context(redis(directory)), url, f"{url}/unconfirmed"
        systems = [System(each, directory) for each in urls]
        for system in systems:
            system.submit(10)  # connects
        print(f"{'':48}{'redis':>8}{'raftkv':>12}{'ratio':>6}{'unconfirmed':>27}{'ratio':>6}")
        row("submit, one thread (tasks/s)", partial(System.submit, count=given.tasks))
        row("submit, in batches of 100 (tasks/s)", partial(System.submit_batches, count=given.tasks))
        for number, processes in enumerate(map(int, given.processes.split(","))):
            with ExitStack() as workers:
                for system in systems:
                    workers.enter_context(system.worker(processes))
                if number == 0:
                    row("from delay() to the result (ms)", System.latency)
                for task in ("with", "without"):
                    execute = partial(System.execute, task=task, count=given.tasks)
                    row(f"execute {task} results, {processes} processes (tasks/s)", execute)


if __name__ == "__main__":
    main()
