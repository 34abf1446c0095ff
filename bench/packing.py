"""How well the placement of jobs uses the GPUs of a mixed fleet, on a production trace, beside simple rules.

python bench/packing.py FOLDER [--seeds 30] [--replays 2]

FOLDER has the CSV files of `cluster-trace-gpu-v2023` from github.com/alibaba/clusterdata (Weng et al., "Beware of
Fragmentation", USENIX ATC 2023). A part of a GPU counts as a whole one, and of several acceptable models the first.
Each seed draws a fleet from the trace's machines. "The first machine" is the one that was drawn first.
"""

import argparse
import csv
import math
from collections import Counter, defaultdict, deque
from heapq import heappop, heappush
from itertools import accumulate, pairwise, product
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any, Callable, Iterator, Mapping, NamedTuple, Sequence, TypeAlias

from raftkv.jobs.model.resources import GPU_MODEL
from raftkv.jobs.placement.amounts import GPU, Amounts, fits, numbers_of, used_by, without
from raftkv.jobs.placement.plan import Candidate, Fleet, plan
from raftkv.jobs.placement.records import Kind, MachineRecord

MACHINES = 60
FILLED_LISTS = ("default", "multigpu50", "gpuspec33")
REPLAYED_LISTS = ("default", "gpuspec33")
"""`multigpu50` has no times."""
RUN_MAX_MINUTES = 24 * 60
"""Some services of the trace run for months, which is much longer than a replay."""
GAP_MAX_S = 3_600
"""Longer gaps between arrivals are cut to this, because the first months of the trace have almost no tasks."""
LARGE_GPUS = 8


class Task(NamedTuple):
    kind: Kind
    amounts: Amounts
    model: str
    created_s: float
    run_minutes: int
    """0 if the trace does not say how long the task ran."""

    @property
    def gpus(self) -> float:
        return self.amounts.get(GPU, 0)


def read_rows(folder: Path, name: str) -> list[dict[str, str]]:
    with (folder / f"openb_{name}.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def resources_of(row: Mapping[str, str], gpus: str, model: str) -> dict[str, Any]:
    amounts = {"cpu": int(row["cpu_milli"]) / 1000, "mem_gb": int(row["memory_mib"]) / 1024, GPU: int(gpus)}
    return {name: round(amount, 3) for name, amount in amounts.items() if amount} | (
        {GPU_MODEL: model} if model else {}
    )


def read_tasks(folder: Path, name: str) -> list[Task]:
    tasks = []
    for row in read_rows(folder, f"pod_list_{name}"):
        model = row.get("gpu_spec", "").partition("|")[0]
        resources = resources_of(row, row["num_gpu"], model)
        kind = Kind("", "", 1, tuple(sorted(resources.items())), ())
        run_s = float(row["deletion_time"]) - float(row["scheduled_time"]) if row.get("scheduled_time") else 0
        run_minutes = min(math.ceil(run_s / 60), RUN_MAX_MINUTES)
        tasks.append(Task(kind, used_by(resources), model, float(row.get("creation_time", 0)), run_minutes))
    return tasks


class Cluster:
    """The machines that a seed draws, and the tasks that wait for them. A task is known by its place in `tasks`."""

    def __init__(self, machines: Sequence[Mapping[str, Any]], tasks: Sequence[Task], chance: Random) -> None:
        self.machines = {
            number: MachineRecord(f"m{number:04}:1", resources, numbers_of(resources), ["q"], "")
            for number, resources in enumerate(machines)
        }
        self.tasks = tasks
        self.chance = chance
        self.gpus = sum(resources[GPU] for resources in machines)
        self.waiting: dict[Kind, deque[int]] = {}
        self.offered: dict[str, Sequence[int]] = {}
        self.asked_for: Counter[str] = Counter()
        for task in tasks:
            self.asked_for[task.model] += task.gpus

    def fitting(self, task: Task) -> list[int]:
        return [
            number
            for number, record in self.machines.items()
            if task.model in ("", record.resources[GPU_MODEL]) and fits(task.amounts, record.free)
        ]

    def submit(self, job: int) -> None:
        self.waiting.setdefault(self.tasks[job].kind, deque()).append(job)

    def start(self, job: int, machine: int) -> None:
        task, record = self.tasks[job], self.machines[machine]
        assert fits(task.amounts, record.free)
        self.machines[machine] = record._replace(free=without(record.free, [task.amounts]))
        self.waiting[task.kind].remove(job)
        if not self.waiting[task.kind]:
            del self.waiting[task.kind]

    def end(self, job: int, machine: int) -> None:
        record, returned = self.machines[machine], {name: -amount for name, amount in self.tasks[job].amounts.items()}
        self.machines[machine] = record._replace(free=without(record.free, [returned]))


Rule: TypeAlias = Callable[[Cluster], Iterator[tuple[int, int]]]
"""Yields the tasks that start now, each with its machine. The caller starts each one before it takes the next."""


def by_plan(cluster: Cluster) -> Iterator[tuple[int, int]]:
    candidates = {kind: (Candidate((job,), str(job)) for job in jobs) for kind, jobs in cluster.waiting.items()}
    placements = plan(Fleet(cluster.machines), candidates, cluster.offered)
    cluster.offered = {one.offer.job_id: one.machines for one in placements}
    return ((int(one.offer.job_id), one.machines[0]) for one in placements if one.fits_now)


def simple_rule(key: Callable[[Cluster, MachineRecord], Any]) -> Rule:
    """Starts each task that fits, oldest first, on the first machine with the lowest key. No room is reserved."""

    def starts(cluster: Cluster) -> Iterator[tuple[int, int]]:
        heads = sorted(jobs[0] for jobs in cluster.waiting.values())
        while heads:
            task = cluster.tasks[job := heappop(heads)]
            if fitting := cluster.fitting(task):
                yield job, min(fitting, key=lambda number: key(cluster, cluster.machines[number]))
                if task.kind in cluster.waiting:
                    heappush(heads, cluster.waiting[task.kind][0])

    return starts


RULES: dict[str, Rule] = {
    "raftkv": by_plan,
    "first fit": simple_rule(lambda cluster, record: 0),
    "at random": simple_rule(lambda cluster, record: cluster.chance.random()),
    # Best fit on the model that the tasks of the whole list ask for least, which no real scheduler knows in advance.
    "least asked for": simple_rule(
        lambda cluster, record: (cluster.asked_for[record.resources[GPU_MODEL]], record.free[GPU], record.free["cpu"])
    ),
}


def fill(machines: Sequence[Mapping[str, Any]], tasks: Sequence[Task], rule: Rule, seed: int) -> float:
    """The share of the GPUs in use after tasks in random order have asked for all of them.

    No task ends, and one that does not fit is left out.
    """
    chance = Random(seed)
    cluster = Cluster(chance.sample(machines, MACHINES), tasks, chance)
    asked = used = 0.0
    for job in chance.sample(range(len(tasks)), len(tasks)):
        if asked >= cluster.gpus:
            break
        asked += tasks[job].gpus
        cluster.submit(job)
        for _, machine in rule(cluster):
            cluster.start(job, machine)
            used += tasks[job].gpus
        cluster.waiting.clear()
    return used / cluster.gpus


def replay(
    machines: Sequence[Mapping[str, Any]], tasks: Sequence[Task], rule: Rule, seed: int
) -> tuple[float, list[tuple[Task, int]]]:
    """Run the tasks in steps of a minute. Their arrivals are sped up until they ask for all GPUs on average.

    Returns the share of the GPUs in use until the last arrival, and each task with its wait in minutes. Tasks that no
    drawn machine can run are left out.
    """
    chance = Random(seed)
    drawn = chance.sample(machines, MACHINES)
    idle = Cluster(drawn, (), chance)
    tasks = sorted((one for one in tasks if one.run_minutes and idle.fitting(one)), key=lambda one: one.created_s)
    cluster = Cluster(drawn, tasks, chance)
    gaps_s = (min(later.created_s - earlier.created_s, GAP_MAX_S) for earlier, later in pairwise(tasks))
    times_s = list(accumulate(gaps_s, initial=0))
    last = sum(task.gpus * task.run_minutes for task in tasks) / cluster.gpus
    arrivals = [int(time_s / times_s[-1] * last) for time_s in times_s]

    # An event is the arrival of a task, or its end on a machine.
    events: defaultdict[int, list[tuple[int, int | None]]] = defaultdict(list)
    for job, minute in enumerate(arrivals):
        events[minute].append((job, None))
    used, waits = 0.0, []
    while events:
        for job, machine in events.pop(now := min(events)):
            if machine is None:
                cluster.submit(job)
            else:
                cluster.end(job, machine)
        for job, machine in rule(cluster):
            cluster.start(job, machine)
            task = tasks[job]
            events[now + task.run_minutes].append((job, machine))
            used += task.gpus * max(min(task.run_minutes, last - now), 0)
            waits.append((task, now - arrivals[job]))
    assert not cluster.waiting
    return used / (last * cluster.gpus), waits


def percentiles(waits: Sequence[int]) -> str:
    """The median and the 99th percentile."""
    ordered = sorted(waits)
    return "".join(f"{ordered[int(part * len(ordered))]:9,}" for part in (0.5, 0.99))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--seeds", type=int, default=30, help="how many fleets are filled (default: 30)")
    parser.add_argument("--replays", type=int, default=2, help="on how many fleets the trace is replayed (default: 2)")
    options = parser.parse_args()
    try:
        rows = read_rows(options.folder, "node_list_gpu_node")
        lists = {name: read_tasks(options.folder, name) for name in FILLED_LISTS}
    except OSError as error:
        parser.error(f"cannot read {error.filename}: {error.strerror}. Name the folder with the trace's CSV files.")
    machines = [resources_of(row, row["gpu"], row["model"]) for row in rows]

    if options.seeds > 0:
        print(f"Filling {MACHINES} machines: GPUs in use, mean of {options.seeds} fleets")
        print(f"{'':12}" + "".join(f"{name:>17}" for name in RULES))
        for name, tasks in lists.items():
            shares = (fmean(fill(machines, tasks, rule, n) for n in range(options.seeds)) for rule in RULES.values())
            print(f"{name:12}" + "".join(f"{share:17.1%}" for share in shares), flush=True)
    if options.replays > 0:
        print(f"Replay on {options.replays} fleets of {MACHINES} machines: waits in minutes")
        print(f"{'':35}{'all tasks':>18}{f'with {LARGE_GPUS} GPUs':>18}")
        print(f"{'':23}{'GPUs in use':>12}" + f"{'median':>9}{'p99':>9}" * 2)
        for name, rule in product(REPLAYED_LISTS, ("raftkv", "first fit")):
            runs = [replay(machines, lists[name], RULES[rule], seed) for seed in range(options.replays)]
            waits = [one for _, each in runs for one in each]
            of_all = percentiles([wait for _, wait in waits])
            of_large = percentiles([wait for task, wait in waits if task.gpus >= LARGE_GPUS])
            print(f"{name:12}{rule:11}{fmean(share for share, _ in runs):12.1%}{of_all}{of_large}", flush=True)


if __name__ == "__main__":
    main()
