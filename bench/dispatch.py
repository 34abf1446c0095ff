"""`job dispatch` with a long queue: how soon it reports a killed job, and what a pass without changes costs.

The members are real. The executor is in memory, and takes as long for a start as sbatch does.
"""

import argparse
import time
from typing import Mapping

import raftkv
from raftkv.jobs.placement.dispatchers import SLURM, DispatcherRecord
from raftkv_cli.jobs.dispatch.daemon import INTERVAL_S, PENDING_MAX
from raftkv_cli.jobs.dispatch.executor import Avoided, Demand, Site
from raftkv_cli.jobs.dispatch.loop import Dispatcher, Limits
from raftkv_cli.jobs.dispatch.rule import Launch
from raftkv_jepsen.machines.cluster import Cluster

START_S = 0.05
NODES = 1_000


class Executor:
    grace_s = 0.0
    version = ""
    site = Site([f"node-{number}" for number in range(NODES)])

    def __init__(self) -> None:
        self.listed: dict[str, Launch] = {}

    def connect(self) -> str:
        return ""

    def survey(self) -> None:
        pass

    def demand(self, job: raftkv.Job) -> Demand:
        return Demand()

    def launches(self, scope: str, holders: Mapping[str, str]) -> list[Launch]:
        return list(self.listed.values())

    def start(self, job: raftkv.Job, scope: str, avoided: Avoided) -> None:
        time.sleep(START_S)
        self.listed[job.id] = Launch(f"{scope}/{job.order}", job.id, job.order, "pending", "pending", handle=job.id)

    def adjust(self, launch: Launch, job: raftkv.Job, avoided: Avoided) -> bool:
        return False

    def remove(self, handle: str) -> None:
        del self.listed[handle]


def measure(kv: raftkv.Client, count: int) -> None:
    jobs = kv.jobs("bench")
    jobs.submit_all(raftkv.NewJob("true", job_id=str(number), attempts=1) for number in range(count))
    executor = Executor()
    record = DispatcherRecord(SLURM, "0" * 8)
    dispatcher = Dispatcher(jobs, executor, record, Limits(PENDING_MAX, 0, INTERVAL_S), lambda _: None)
    dispatcher.run_pass()
    claim = kv.jobs("bench", worker=f"node:{executor.listed['0'].id}").claim(job_id="0")
    killed_at = time.time()  # At worst, a job is killed just after a pass has listed the launches.
    dispatcher.run_pass()
    executor.listed["0"] = executor.listed["0"]._replace(state="ended")
    time.sleep(max(0, killed_at + INTERVAL_S - time.time()))
    dispatcher.run_pass()
    job = jobs.show(claim.id)
    print(f"the killed job is {job.state} after {(job.history[-1]['when'] - killed_at) / INTERVAL_S:.2f} intervals")
    while not jobs.show(str(count - 1)).progress:
        dispatcher.run_pass()
    dispatcher.run_pass()
    revision = kv.put("mark", "").revision
    began_s = time.process_time()
    dispatcher.run_pass()
    cpu_s = time.process_time() - began_s
    print(f"a pass without changes: {kv.put('mark', '').revision - revision - 1} writes, {cpu_s:.2f} s of CPU time")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=20_000, help="queued jobs (default 20000)")
    options = parser.parse_args()
    with Cluster() as cluster, raftkv.Client(cluster.start().endpoints, timeout=60) as client:
        measure(client, options.jobs)
