"""A week of a training platform, with days of one minute: `make test-week`.

Three teams keep eight machines busy with `raftkv job work`, and a chain runs each night. Every day a worker is killed
and a machine loses power, and every other day a member is killed.
"""

import os
import random
import signal
import time
from collections import Counter
from functools import partial
from itertools import pairwise

import pytest

import raftkv
from raftkv_cli.supervision.supervisor import MARK_VARIABLE, Supervisor
from raftkv_jepsen.machines.process import RAFTKV, Process, raftkv_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.crowd]

DAY_S, DAYS = 60, 7
MACHINES, GPUS = [f"m{number}" for number in range(8)], 8
WEIGHTS = {"speech": 3, "vision": 2, "search": 1}
QUOTAS = {"speech": 40, "vision": 28, "search": 16}
CHAIN = ("prepare", "train", "evaluate")
QUEUES = [*WEIGHTS, "nightly"]

# The kernel says whether a device is in use: its lock ends with the last process of the job.
COMMAND = """
descriptor=3
for device in $(echo "$CUDA_VISIBLE_DEVICES" | tr , ' '); do
    eval "exec $descriptor>>$MACHINE.$device"
    flock -n $descriptor || echo "$MACHINE $device $RAFTKV_JOB_ID" >> twice
    descriptor=$((descriptor + 1))
done
note() { echo "$1 $MACHINE.$$ $RAFTKV_JOB_QUEUE $RAFTKV_JOB_ID $((descriptor - 3)) $(date +%s.%N)" >> events; }
trap 'note end; exit 1' TERM
note begin; sleep $1 & wait; note end
"""


class Platform:
    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        self.workers = {}
        self.power_cuts = {machine: [] for machine in MACHINES}
        self._marks = {machine: os.urandom(8).hex() for machine in MACHINES}
        (folder / "job.sh").write_text(COMMAND)

    def start(self, machine):
        words = ["job", "work", "--queue", ",".join(QUEUES), "--pool", "gpus", "--name", machine, "--logs", "logs"]
        words += ["--resources", f"gpu={GPUS}", "--address", "127.0.0.1", "--ttl", "15", "--grace", "1"]
        variables = {
            "RAFTKV_ENDPOINTS": self.cluster.endpoints,
            "XDG_STATE_HOME": str(self.folder),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(GPUS))),
            "MACHINE": machine,
            MARK_VARIABLE: self._marks[machine],
        }
        log = self.folder / f"{machine}.log"
        self.workers[machine] = Process([*RAFTKV, *words], log, environment=raftkv_environment(variables))

    def kill_worker(self, machine):
        assert self.workers[machine].exit_code is None, self.workers[machine].log_text()
        self.workers.pop(machine).kill()

    def power_off(self, machine):
        self.workers.pop(machine).kill()
        while Supervisor(0, self._marks[machine]).send(signal.SIGKILL):
            time.sleep(0.02)
        # A command can still begin until its supervisor is killed, so the time is taken last.
        self.power_cuts[machine].append(time.time())

    def job(self, seconds, **options):
        return raftkv.NewJob(["bash", "job.sh", seconds], directory=self.folder, attempts=10, **options)

    def uses(self):
        """What the commands have said: (team, GPUs, begin, end) for each of them."""
        begun, found = {}, []
        for line in (self.folder / "events").read_text().splitlines():
            what, process, queue, job_id, gpus, when = line.split()
            if what == "begin":
                begun[process, job_id] = queue, int(gpus), float(when)
            elif (process, job_id) in begun:
                found.append((*begun.pop((process, job_id)), float(when)))
        for (process, _), (queue, gpus, begin) in begun.items():
            cuts = [cut for cut in self.power_cuts[process.partition(".")[0]] if cut > begin]
            found.append((queue, gpus, begin, min(cuts, default=begin)))
        return found


def sweep(platform, team, chance):
    """More work than the team gets done in the week: most jobs are small, some need a machine or two."""
    sizes = chance.choices([(1, 1), (2, 1), (4, 1), (8, 1), (2, 2)], weights=[70, 22, 3, 2, 3], k=450 * WEIGHTS[team])
    return [
        platform.job(round(chance.uniform(6, 18), 1), tenant=team, resources={"gpu": gpus}, workers=machines)
        for gpus, machines in sizes
    ]


def is_at_quota(pool, team):
    return any(request.tenant == team and "over the quota" in (request.reason or "") for request in pool.queue())


def live_a_day(platform, day, chance, begins_at):
    def at(fraction):
        time.sleep(max(0.0, begins_at + fraction * DAY_S - time.time()))

    killed, off = chance.sample(MACHINES, 2)
    at(chance.uniform(0.0, 0.2))  # while the chain runs
    platform.kill_worker(killed)
    platform.start(killed)
    at(chance.uniform(0.2, 0.4))
    platform.power_off(off)
    at(0.7)
    platform.start(off)
    if day % 2 == 0:
        member = platform.cluster.leader() if day % 4 == 0 else chance.choice(platform.cluster.followers())
        at(chance.uniform(0.95, 1.0))  # just before the chain is due
        member.kill()
        at(1.1)
        member.start()


def attempts_of(job):
    """The GPU seconds of each attempt, by its history."""
    return [
        (end["when"] - begin["when"]) * job.resources["gpu"] * job.workers
        for begin, end in pairwise(job.history)
        if begin["state"] == "running"
    ]


def test_a_week(real_cluster, tmp_path):
    chance, platform = random.Random(7), Platform(real_cluster, tmp_path)
    with raftkv.Client(real_cluster.endpoints, timeout=30) as kv:
        queues, pool = {name: kv.jobs(name) for name in QUEUES}, kv.pool("gpus")
        quotas = {team: {"gpu": gpus} for team, gpus in QUOTAS.items()}
        pool.create(
            {"gpu": GPUS * len(MACHINES)}, share=True, tenant_weights=WEIGHTS, quotas=quotas, classes={"nightly": 100}
        )
        try:
            for machine in MACHINES:
                platform.start(machine)
            # Each team is alone at first, so that only its quota stops it.
            for team in WEIGHTS:
                queues[team].pause()
                queues[team].submit_all(sweep(platform, team, chance))
            for team in WEIGHTS:
                queues[team].resume()
                wait_until(partial(is_at_quota, pool, team), f"{team} to reach its quota", deadline_s=60, interval_s=1)
                queues[team].pause()
            for team in WEIGHTS:
                queues[team].resume()

            time.sleep((10 - time.time()) % DAY_S)  # the chain is submitted well before its first time
            night = {"cron": "* * * * *", "tenant": "nightly", "priority_class": "nightly", "resources": {"gpu": 1}}
            queues["nightly"].submit_all(
                platform.job(2, job_id=step, needs=CHAIN[max(number - 1, 0) : number], **night)
                for number, step in enumerate(CHAIN)
            )
            first = queues["nightly"].show(CHAIN[0]).next_run
            for day in range(DAYS):
                live_a_day(platform, day, chance, first + day * DAY_S)
            wait_until(lambda: queues["nightly"].show(f"{CHAIN[-1]}.{DAYS}").has_ended, "the last chain", deadline_s=60)

            for step in CHAIN:
                queues["nightly"].cancel(step)
            for jobs in queues.values():
                jobs.pause()
            wait_until(
                lambda: not any(jobs.list(state="running") for jobs in queues.values()) and not pool.queue(),
                "the last jobs and their grants to end",
                deadline_s=60,
                interval_s=0.5,
            )
            assert all(worker.exit_code is None for worker in platform.workers.values())
        finally:
            for machine in list(platform.workers):
                platform.power_off(machine)
        done = {name: jobs.list() for name, jobs in queues.items()}
        usage = {name: jobs.usage() for name, jobs in queues.items()}

    assert not (tmp_path / "twice").exists(), (tmp_path / "twice").read_text()
    for machine in MACHINES:
        assert "Traceback" not in (tmp_path / f"{machine}.log").read_text()

    uses = platform.uses()
    steps = sorted(step for team, gpus, begin, end in uses for step in ((begin, gpus, team), (end, -gpus, team)))
    held, most = Counter(), Counter()
    for _, gpus, team in steps:
        held[team] += gpus
        most[team] = max(most[team], held[team])
    print("most GPUs at once:", most)
    assert all(most[team] <= QUOTAS[team] for team in QUOTAS)

    week = Counter()
    for team, gpus, begin, end in uses:
        week[team] += gpus * max(0.0, min(end, first + DAYS * DAY_S) - max(begin, first))
    shares = {team: week[team] / sum(week[each] for each in WEIGHTS) for team in WEIGHTS}
    print(f"shares: {shares}; in use: {week.total() / (DAYS * DAY_S * GPUS * len(MACHINES)):.0%}")
    assert shares == pytest.approx({team: weight / sum(WEIGHTS.values()) for team, weight in WEIGHTS.items()}, rel=0.1)
    assert all(any(job.state == "queued" for job in done[team]) for team in WEIGHTS), "each team had work all the time"

    nights = [first + day * DAY_S for day in range(DAYS)]
    ends = {}
    for step in CHAIN:
        runs = [job for job in done["nightly"] if job.id.startswith(f"{step}.") and job.scheduled <= nights[-1]]
        assert [(job.scheduled, job.state) for job in runs] == [(night, "succeeded") for night in nights]
        for job in runs:
            started = next(line["when"] for line in job.history if line["state"] == "running")
            assert started >= ends.get(job.scheduled, job.scheduled), "it waited for its time and the step before"
            ends[job.scheduled] = job.history[-1]["when"]

    for name in QUEUES:
        attempts = [seconds for job in done[name] for seconds in attempts_of(job)]
        assert {(row.tenant, row.resource) for row in usage[name]} == {(name, "gpu")}
        assert sum(row.seconds for row in usage[name]) == pytest.approx(sum(attempts), abs=0.001 * len(attempts))
        assert {job.state for job in done[name]} <= {"succeeded", "queued", "cancelled", "submitted"}
    lost = sum("lost" in line.get("note", "") for jobs in done.values() for job in jobs for line in job.history)
    print(f"{sum(len(attempts_of(job)) for jobs in done.values() for job in jobs)} attempts, {lost} of them lost")
    assert lost >= DAYS
