"""The eight promises of job placement, checked against the truth of world.py and without the placer's code.

Of the cluster, the oracle reads the jobs' states, the pool's grants, which machines are set aside or have a counted
failure, and for which jobs a machine keeps room. It accepts the last three as
excuses only if the truth justifies them.

Terms. A machine is *in service* if its worker runs and it is not drained. It is *healthy* if it also fails no good job.
Job A is *ahead* of job B by priority and then by age. With a pool the class comes first. Within a class, the pool's
shares may put either of two tenants ahead, and a job *keeps its precedence*: it stays ahead if it was given room
before the other job had both room and quota. A is *certainly ahead* if it needs neither of these two rules.
A wrong state counts once it has lasted for PATIENCE_S, which covers the election of a placer and all polls.

1. ROOM. No job waits while enough healthy machines have room for it. There are these exceptions, and no others:
   - Its tenant's quota or the pool's capacity forbids the start, or is needed by a job ahead that it stops.
   - The room is kept for a queued job that is ahead and can run there. Promise 2 makes that job start in the end.
     Of the equal jobs of a tenant that is over its quota, only one may keep room, even if their submitters differ.
   - The machine is *suspect*, and the job waits for machines that are not, or that are suspect too. It is suspect if
     it is set aside. For one minute after the job has lost an attempt, it is also suspect if the job or the queue's
     latest attempt has failed on it. That lasts longer only while there is *evidence* against the machine: a job
     that has failed there has succeeded elsewhere, or jobs have failed there twice while their sweep runs elsewhere.
     A later success on the machine ends the evidence.
   - A worker of its last attempt has not ended, or was killed and its lease has not expired.
2. PROGRESS. A *round* of a waiting job ends when all jobs have ended that ran on its machines or for its tenant at the
   round's start. The machines that keep room for a job ahead count too, if that job has room kept on the same machine
   or, with a pool, has the same tenant and queue. A job starts within ROUNDS_MAX rounds, unless a job that is certainly
   ahead competes with it or its machines change. With a pool, jobs of different queues, tenants and models alternate,
   so each such *stream* may take that many rounds. Every job ends once the faults are over. No grant is held without a
   running job, except within two TTLs after a machine has lost power. A round does not count if all its jobs are
   certainly ahead.
3. FAILURES. A good job does not fail for good after it has *returned* to a broken machine that had failed it, while
   enough healthy machines on which it had not failed were in service, however busy, and one of these held: the failure
   was less than a minute ago, a failure was counted against the machine, or the machine had failed twice in a row
   while a job of the same sweep ran well elsewhere. Otherwise nobody can tell a broken machine from a faulty job.
   A faulty job ends. A machine is set aside only after good jobs have failed on it three times, for at most an hour.
4. STOPS. An attempt counts only if the job or one of its machines had a fault. A stop or a drain is no fault.
   A job with one attempt starts only once, so it fails at a stop.
5. RECURRING. A run is not created or started before all other runs of that id have ended.
6. REASONS. Each sentence that explains a queued job is known here, and agrees with the truth. A job that is called the
   next one on a machine does not lose that room to a job behind it, as long as its machines stay in service and
   the fleet has not settled with its reservation on another machine.
7. PRIORITY. A job does not start in place of a job of its tenant, class and queue that has a higher priority, could
   have started in that room, and needs no more of the pool.
8. TENANTS. A job counts for its team if it names the team, or if the pool has a quota or a weight for the team.
   Otherwise it counts for its user. Usage shows the GPUs under these tenants, and by owner under the owners.
"""

import asyncio
import json
import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import product
from typing import Iterable, Iterator, Mapping

from raftkv.client.recipes.base.names import prefix_of
from raftkv.client.results import KeyValue
from raftkv.jobs.model.job import ONE_ATTEMPT, Job, unpack_job
from raftkv.jobs.storage.keys import DOCUMENT_TABLE, MACHINE_FAILURE_TABLE, MEASURED_TABLES, SET_ASIDE_TABLE, FleetKeys
from raftkv.jobs.storage.usage import read_usage
from tests.sim.fleet.world import (
    BROKEN,
    FAULTY,
    FOLLOWED,
    LOST,
    POOL,
    STOPPED,
    TEAMS,
    TTL_S,
    Host,
    Process,
    Spec,
    Worker,
    World,
)

PROMISES = "room", "progress", "failures", "stops", "recurring", "reasons", "priority", "tenants"
ROOM, PROGRESS, FAILURES, STOPS, RECURRING, REASONS, PRIORITY, TENANTS = PROMISES
PATIENCE_S = 45.0
ROUNDS_MAX = 4
ELSEWHERE_S = 60.0
LAG_S = 5.0
"""The most time between an event and the cluster's reaction to it."""
ASIDE_AFTER = 3
ASIDE_S_MAX = 3600 * 1.1  # shared leases end up to a tenth late
EXPLAINED_AT_ONCE = 2
WRITES_MAX = 1000
"""The most writes of offers, requests and machine records between two events of the story."""


class Broken(AssertionError):
    """A promise is broken. `names` are the jobs and machines whose story explains it."""

    def __init__(self, promise: str, text: str, *names: str) -> None:
        super().__init__(f"the promise '{promise}' is broken: {text}")
        self.promise = promise
        self.names = names


@dataclass(eq=False)
class Tracked:
    """What the oracle knows about one job."""

    spec: Spec
    job: Job
    age: int
    failed_on: set[str] = field(default_factory=set)
    broken_on: set[str] = field(default_factory=set)
    """The machines that have failed it because they were broken."""
    killed_on: set[str] = field(default_factory=set)
    """The machines that lost power while they had a claim of its last attempt, with or without a process."""
    returned_to: str = ""
    overtaken_by: str = ""
    """The job with a lower priority that has started in room that this one could have used."""
    queued_at: float = 0.0
    ran_until: float = float("-inf")
    """Until when the cluster has had it as running."""
    has_fault: bool = False
    """Whether the current attempt has had a fault."""
    kept_since: float = float("inf")
    room_since: float = float("inf")
    round: set[Process] = field(default_factory=set)
    rounds: int = 0
    streams: set[tuple[str, str, str]] = field(default_factory=set)
    round_hosts: list[Host] = field(default_factory=list)
    next_on: dict[str, set["Tracked"]] = field(default_factory=dict)
    """The machines on which it was called the next one, and the jobs that were queued behind it then."""

    @property
    def id(self) -> str:
        return self.job.id

    @property
    def gpus(self) -> int:
        return self.spec.amounts.get("gpu", 0) * self.spec.workers


class Oracle:
    """Checks the given promises. The first broken one becomes the exception of `verdict`."""

    def __init__(self, world: World, promises: Iterable[str] = PROMISES) -> None:
        self._world = world
        self._promises = set(promises)
        self.verdict: asyncio.Future[None] = world.loop.create_future()
        self.jobs: dict[str, Tracked] = {}
        self.seen: Counter[str] = Counter()
        """How often each situation has occurred, to show that the checks are not idle."""
        self._queued: dict[str, Tracked] = {}
        self._presences: dict[bytes, str] = {}
        self._offers: dict[bytes, tuple[str, str]] = {}
        self._aside: dict[tuple[str, str], float] = {}
        self._failures: Counter[str] = Counter()
        """How often good jobs have failed on each machine."""
        self._failing: dict[tuple[str, str], list[tuple[Process, Worker | None, float]]] = {}
        """The failures in a row of each queue and machine, each with its worker and its duration."""
        self._evidence: dict[tuple[str, str], float] = {}
        """When a failure was last counted against each machine of a queue."""
        self._suspected: dict[tuple[str, str], float] = {}
        self._unused_gpus = 0
        self._writes: Counter[int] = Counter()
        world.on_started, world.on_ended = self._on_started, self._on_ended

    def fail(self, broken: Broken) -> None:
        if broken.promise in self._promises and not self.verdict.done():
            self.verdict.set_exception(broken)

    # Events.

    async def follow(self, queue: str) -> None:
        prefix = queue.encode() + b"/"
        async with self._world.kv.watch(prefix=prefix) as watch:
            async for event in watch:
                self._on_key(queue, prefix, event.kv, exists=event.type == "put")

    def _on_key(self, queue: str, prefix: bytes, entry: KeyValue, *, exists: bool) -> None:
        key, keys, world = entry.key, FleetKeys(prefix), self._world
        if key.startswith(prefix + DOCUMENT_TABLE):
            if exists and not (job := unpack_job(entry)).is_recurring:
                self._on_job(job, entry.create_revision)
        elif key.startswith(keys.machines):
            if exists:
                self._presences[key.removeprefix(keys.machines)] = json.loads(entry.value)["name"].partition(":")[0]
        elif key.startswith(keys.offers):
            presence, _, name = key.removeprefix(keys.offers).partition(b"/")
            self._offers.pop(key, None)
            if exists and json.loads(entry.value)["grant"] != "left":
                self._offers[key] = name.decode(), self._presences[presence]
                if job := self._queued.get(name.decode()):
                    job.kept_since = min(job.kept_since, world.loop.now)
        elif key.startswith(prefix + SET_ASIDE_TABLE):
            self._on_aside(queue, key.removeprefix(prefix + SET_ASIDE_TABLE).decode(), exists=exists)
        elif key.startswith(prefix + MACHINE_FAILURE_TABLE):
            self._on_counted(queue, key.removeprefix(prefix + MACHINE_FAILURE_TABLE).decode(), exists=exists)
        elif not key.startswith(keys.requests):
            return
        world.active_at = world.loop.time()
        self._writes[len(world.story)] += 1
        if self._writes[len(world.story)] > WRITES_MAX and not self.verdict.done():
            self.verdict.set_exception(Broken(PROGRESS, f"the fleet does not settle, and keeps writing {key!r}"))

    def _on_aside(self, queue: str, name: str, *, exists: bool) -> None:
        self._world.note(f"{name} is {'set aside' if exists else 'no longer set aside'} in {queue}")
        self._aside.pop((queue, name), None)
        if exists:
            self._aside[queue, name] = self._world.loop.now
            self.seen["machines set aside"] += 1
            if self._failures[name] < ASIDE_AFTER:
                self.fail(Broken(FAILURES, f"{name} is set aside after {self._failures[name]} failed good jobs", name))

    def _on_counted(self, queue: str, name: str, *, exists: bool) -> None:
        now = self._world.loop.now
        self._world.note(f"{name} has {'a' if exists else 'no'} counted failure in {queue}")
        self._evidence.pop((queue, name), None)
        if not exists:
            return
        self._evidence[queue, name] = now
        failed = [one for one in self.jobs.values() if one.spec.queue == queue and name in one.failed_on]
        running = {one.spec.sweep for one in self.jobs.values() if now < one.ran_until + LAG_S}
        siblings = [one for one in failed if one.spec.sweep in running and one.job.state != "succeeded"]
        # A faulty sweep whose jobs fail after different times can pass for a good one, but it counts only once.
        self._failures[name] += any(one.spec.is_faulty for one in siblings)
        if siblings and sum(one.job.attempt for one in failed) + len(self._failing.get((queue, name), ())) > 2:
            self.seen["failures counted while their sweep runs"] += 1
        elif not any(one.job.state == "succeeded" for one in failed):
            self.fail(Broken(FAILURES, f"a failure is counted against {name} without evidence", name))

    def _on_job(self, job: Job, age: int) -> None:
        world = self._world
        if job.id not in self.jobs:
            self._check_no_other_run(job.id, (one.id for one in self.jobs.values() if not one.job.has_ended))
        tracked = self.jobs.setdefault(job.id, Tracked(world.spec_of(job.id), job, age))
        old, tracked.job = tracked.job, job
        if "running" in (old.state, job.state):
            tracked.ran_until = float("inf") if job.state == "running" else world.loop.now
        if job.state == "queued":
            tracked.queued_at = tracked.queued_at if job.id in self._queued else world.loop.now
            self._queued[job.id] = tracked
        elif self._queued.pop(job.id, None):
            tracked.kept_since = tracked.room_since = float("inf")
            tracked.next_on, tracked.round_hosts, tracked.overtaken_by = {}, [], ""
        if job.state == old.state:
            return
        if job.state == "running":
            tracked.has_fault = False
            return
        world.note(f"{job.id} is {job.state} after attempt {job.attempt} of {job.attempts_max}")
        if job.has_ended:
            self.seen[f"jobs {job.state}"] += 1
        if old.state != "running" or job.state in ("succeeded", "cancelled"):
            return
        names = [owner.partition(":")[0] for owner in old.owners]
        killed = {name for name in names if world.loop.now < world.hosts[name].killed_until + PATIENCE_S}
        tracked.killed_on = killed
        tracked.failed_on |= killed  # also if the process had not started yet
        if job.attempt < old.attempt:
            self.seen["gangs given back" if job.workers > 1 else "jobs given back"] += 1
            if job.attempts_max == 1 and (job.id, old.history[-1]["when"]) in world.begun:
                self.fail(Broken(STOPS, f"{job.id} has one attempt, and would start twice", job.id, *names))
        elif job.attempts_max == 1 and ONE_ATTEMPT in job.error:
            self.seen["only attempts interrupted"] += 1
        elif not tracked.has_fault and not killed:
            self.fail(Broken(STOPS, f"{job.id} has lost an attempt without a fault", job.id, *names))
        if job.state == "failed" and tracked.returned_to and not tracked.spec.is_faulty:
            text = f"{job.id} has failed for good after it went back to the broken {tracked.returned_to}"
            self.fail(Broken(FAILURES, text, job.id))

    def _check_no_other_run(self, job_id: str, others: Iterable[str]) -> None:
        name, dot, _ = job_id.partition(".")
        for other in others if dot else ():
            if other != job_id and other.startswith(name + dot):
                self.fail(Broken(RECURRING, f"{job_id} overlaps with {other}", name, job_id, other))

    def _on_started(self, process: Process) -> None:
        job, host = self.jobs[process.id], process.host
        self.seen["processes"] += 1
        self._check_no_other_run(job.id, (one.id for one in self._world.running))
        used = {device for one in self._world.running if one.host is host for device in one.started.devices}
        assert used.isdisjoint(process.started.devices), f"a device of {host.name} is given twice"
        others = [one for one in self._in_service(job) if not one.is_broken and one.name not in job.failed_on]
        if host.is_broken and host.name in job.broken_on and len(others) >= job.spec.workers:
            if self._must_avoid(job, host):
                job.returned_to = host.name
            else:
                self.seen["returns to a broken machine without evidence"] += 1
        for other in self._queued.values():
            if self._is_overtaken(other, job, host):
                other.overtaken_by = job.id  # this is no fault if it is about to start, too
            is_behind = job in other.next_on.get(host.name, ()) and other in self._kept()[host.name]
            if is_behind and not _fits(job.spec.amounts, self._free(host, [other])):
                text = f"{other.id} was called the next one on {host.name}, but {job.id} has taken its room"
                self.fail(Broken(REASONS, text, other.id, job.id))

    def _is_overtaken(self, waiting: Tracked, starting: Tracked, host: Host) -> bool:
        a, b = waiting.spec, starting.spec
        if (a.queue, a.priority_class) != (b.queue, b.priority_class) or a.priority <= b.priority:
            return False
        if not self._is_surely_ahead(waiting, starting) or self._world.loop.now < waiting.queued_at + LAG_S:
            return False
        if a.workers > 1 or not host.suits(a) or self._is_suspect(waiting, host) or self._still_at_work(waiting):
            return False
        if self._world.pool and (waiting.gpus > starting.gpus or self._is_behind_quota(waiting)):
            return False
        others = [one for one in self._kept()[host.name] if one not in (waiting, starting)]
        return _fits(a.amounts, self._free(host, others))

    def _on_ended(self, process: Process) -> None:
        job, name = self.jobs[process.id], process.host.name
        place, now = (job.spec.queue, name), self._world.loop.now
        job.has_fault |= process.cause in (FAULTY, BROKEN, LOST)
        if process.cause == BROKEN:
            job.broken_on.add(name)
        if not process.cause:
            self._failing.pop(place, None)
            if self._evidence.get(place, now) < process.began - LAG_S:
                del self._evidence[place]
        elif process.cause not in (STOPPED, FOLLOWED):  # the cluster cannot see why a rank has timed out
            job.failed_on.add(name)
            self._failing.setdefault(place, []).append((process, process.host.worker, now - process.began))
            self._failures[name] += not job.spec.is_faulty

    # The truth.

    def _in_service(self, job: Tracked) -> list[Host]:
        return [host for host in self._world.hosts.values() if host.is_in_service and host.suits(job.spec)]

    def _is_suspect(self, job: Tracked, host: Host) -> bool:
        place = job.spec.queue, host.name
        has_failed = host.name in job.failed_on or (job.job.attempt > 0 and place in self._failing)
        is_recent = self._world.loop.now < job.queued_at + ELSEWHERE_S
        return place in self._aside or (has_failed and (is_recent or place in self._evidence))

    def _must_avoid(self, job: Tracked, host: Host) -> bool:
        """Whether the cluster can know that the job must not go back to this machine, on which it has failed."""
        place, now = (job.spec.queue, host.name), self._world.loop.now
        if now < job.queued_at + ELSEWHERE_S - LAG_S or self._evidence.get(place, now) < now - LAG_S:
            return True
        # Of a gang, only the rank that reports first is known to have failed.
        row = [(one, took) for one, by, took in self._failing.get(place, ()) if by is host.worker]
        row = [(one, took) for one, took in row if one.spec.workers == 1]
        own = [took for one, took in row if one.id == job.id]
        siblings = (one for one in self._world.running if one.spec.sweep == job.spec.sweep)
        ages = [now - one.began for one in siblings if one.host.name not in job.failed_on]
        return len(row) > 1 and bool(own) and max(ages, default=0) > 2 * own[-1] + PATIENCE_S

    def _usable_now(self, job: Tracked) -> list[Host]:
        """The healthy machines that have room for the job, and that it has no reason to avoid."""
        hosts = self._in_service(job)
        usable = [host for host in hosts if not host.is_broken and self._has_room(job, host)]
        trusted = [host for host in hosts if not self._is_suspect(job, host)]
        # A job that has to use a suspect machine may prefer any of them.
        if len(trusted) < job.spec.workers and all(host in usable or host in trusted for host in hosts):
            return usable if all(host in usable for host in trusted) else []
        return [host for host in usable if host in trusted]

    def _kept(self) -> dict[str, list[Tracked]]:
        """The queued jobs for which each machine keeps room."""
        kept = defaultdict(list)
        for job_id, name in self._offers.values():
            if job_id in self._queued:
                kept[name].append(self._queued[job_id])
        return kept

    def _free(self, host: Host, kept: Iterable[Tracked] = ()) -> Counter[str]:
        free = Counter(host.amounts)
        for one in (*(process for process in self._world.running if process.host is host), *kept):
            free.subtract(one.spec.amounts)
        return free

    def _has_room(self, job: Tracked, host: Host) -> bool:
        kept = [one for one in self._kept()[host.name] if self._may_keep(one, host) and self._is_ahead(one, job)]
        return _fits(job.spec.amounts, self._free(host, kept))

    def _may_keep(self, job: Tracked, host: Host) -> bool:
        count = sum(job_id == job.id for job_id, _ in self._offers.values())
        if self._is_over_quota(job):
            kept = (one for jobs in self._kept().values() for one in jobs)
            if any(one.age < job.age and _needs(one.spec) == _needs(job.spec) for one in kept):
                return False
        return host.suits(job.spec) and count <= job.spec.workers <= len(self._in_service(job))

    def _holders(self) -> list[Process]:
        """The processes that run, or whose end the cluster cannot know yet."""
        world = self._world
        return [*world.running, *(one for one in world.killed if world.loop.now < one.host.killed_until)]

    def _still_at_work(self, job: Tracked) -> set[str]:
        """The machines on which the job's last attempt has not ended, as far as the cluster can know."""
        killed = {name for name in job.killed_on if self._world.loop.now < self._world.hosts[name].killed_until}
        return killed | {process.host.name for process in self._holders() if process.id == job.id}

    def _is_surely_ahead(self, first: Tracked, second: Tracked) -> bool:
        a, b, pool = first.spec, second.spec, self._world.pool
        if pool and a.priority_class != b.priority_class:
            return pool["classes"].get(a.priority_class, 0) > pool["classes"].get(b.priority_class, 0)
        return (not pool or _are_of_one_tenant(a, b)) and (-a.priority, first.age) < (-b.priority, second.age)

    def _is_ahead(self, first: Tracked, second: Tracked) -> bool:
        if first is second or self._is_surely_ahead(first, second):
            return first is not second
        if not self._world.pool or first.spec.priority_class != second.spec.priority_class:
            return False
        return not _are_of_one_tenant(first.spec, second.spec) or first.kept_since < second.room_since

    def _gpus_held(self, tenant: str = "") -> int:
        attempts = {one.attempt: self.jobs[one.id] for one in self._holders()}
        return self._unused_gpus + sum(job.gpus for job in attempts.values() if tenant in ("", job.spec.tenant))

    def _quota(self, job: Tracked) -> float:
        return self._world.pool.get("quotas", {}).get(job.spec.tenant, {}).get("gpu", float("inf"))

    def _is_over_quota(self, job: Tracked) -> bool:
        return job.gpus > 0 and self._gpus_held(job.spec.tenant) + job.gpus > self._quota(job)

    def _is_over_capacity(self, job: Tracked, more: int = 0) -> bool:
        pool = self._world.pool
        return bool(pool) and job.gpus > 0 and self._gpus_held() + more + job.gpus > pool["gpu"]

    def _is_behind_quota(self, job: Tracked) -> bool:
        """Whether a job ahead waits for the quota of the same tenant."""
        own = (one for one in self._queued.values() if one.spec.tenant == job.spec.tenant and self._is_ahead(one, job))
        return job.gpus > 0 and any(self._is_over_quota(one) and one.gpus <= self._quota(one) for one in own)

    def _is_behind_capacity(self, job: Tracked) -> bool:
        """Whether a job ahead has room on its machines, and waits for the capacity of the pool."""
        ahead = (one for one in self._queued.values() if self._is_over_capacity(one) and self._is_ahead(one, job))
        return job.gpus > 0 and any(self._would_fit(one) for one in ahead)

    def _is_stopped_by_pool(self, job: Tracked) -> bool:
        causes = self._is_over_quota, self._is_behind_quota, self._is_over_capacity, self._is_behind_capacity
        return any(holds(job) for holds in causes)

    def _would_fit(self, job: Tracked) -> bool:
        return sum(_fits(job.spec.amounts, self._free(host)) for host in self._in_service(job)) >= job.spec.workers

    # States.

    async def check(self) -> bool:
        """Check the present state. Returns False if something is suspected, so that no time may be skipped."""
        world, now = self._world, self._world.loop.now
        found = await self._unused_grants()
        found |= {(ROOM, job.id): broken for job in self._queued.values() if (broken := self._why_could_start(job))}
        for (_, name), since in self._aside.items():
            if now > since + ASIDE_S_MAX:
                found[FAILURES, name] = Broken(FAILURES, f"{name} is set aside for more than an hour", name)
        for job in self._queued.values():
            if other := job.overtaken_by:
                found[PRIORITY, job.id] = Broken(PRIORITY, f"{other} has started in place of {job.id}", job.id, other)
        self._count_rounds()
        queued, kept = list(self._queued.values()), self._kept()
        for job in queued:
            if not all(world.hosts[name].is_in_service for name in job.next_on):
                job.next_on = {}
            job.next_on = {name: behind for name, behind in job.next_on.items() if job in kept[name]}
        sample = world.chance.sample(queued, min(len(queued), EXPLAINED_AT_ONCE))
        for job in [job for job in queued if job in sample or (REASONS, job.id) in self._suspected]:
            reason = await world.kv.jobs(job.spec.queue).explain(job.id)
            if job.id in self._queued and (wrong := self._wrong_sentence(job, reason)) is not None:
                found[REASONS, job.id] = Broken(REASONS, f"{job.id} is explained by {wrong!r} in {reason!r}", job.id)
        self._suspected = {key: self._suspected.get(key, now) for key in found if key[0] in self._promises}
        for key, since in self._suspected.items():
            if now > since + PATIENCE_S:
                self.fail(found[key])
        return not self._suspected

    async def check_usage(self) -> None:
        """Check the names in each queue's usage, and that nothing is measured twice, at the end. Raises Broken."""
        for queue, by in product(TEAMS, ("tenant", "owner")) if TENANTS in self._promises else ():
            ran = (one.spec for one in self.jobs.values() if one.gpus and one.ran_until > 0)
            expected = sorted({getattr(spec, by) for spec in ran if spec.queue == queue})
            rows = await self._world.kv.jobs(queue).usage(by=by)
            if (shown := sorted({row.tenant for row in rows if row.resource == "gpu"})) != expected:
                raise Broken(TENANTS, f"the usage of {queue} by {by} shows {shown}, not {expected}")
            counted = Counter[str]()
            for row in rows:
                counted[row.tenant] += row.seconds * (row.resource == "gpu")
            for row in await read_usage(self._world.kv, prefix_of(queue), by=by, tables=MEASURED_TABLES):
                counted[row.tenant] -= row.seconds * (row.resource == "measured gpu")
            if excess := {name: -seconds for name, seconds in counted.items() if seconds < -0.1}:
                raise Broken(TENANTS, f"more GPU seconds of {queue} were measured than counted: {excess}")

    async def _unused_grants(self) -> dict[tuple[str, str], Broken]:
        world, self._unused_gpus = self._world, 0
        if not world.pool:
            return {}
        grants = await world.kv.pool(POOL).queue(limit=0)
        used = {f"job-{lease:x}" for process in self._holders() for lease in process.started.leases}
        unused = {grant.id: grant.demand[POOL]["gpu"] for grant in grants if grant.id not in used}
        # A killed worker may have taken a grant without starting a process. And the other ranks of its gang renew the
        # grant until they end, but must not revoke it while the lost rank may be running.
        if any(
            world.loop.now < host.killed_until + TTL_S and not host.is_declared_gone for host in world.hosts.values()
        ):
            self._unused_gpus = sum(unused.values())
            return {}
        text = "a grant of {} GPUs is held without a running job"
        return {(PROGRESS, name): Broken(PROGRESS, text.format(gpus)) for name, gpus in unused.items()}

    def _why_could_start(self, job: Tracked) -> Broken | None:
        names = [host.name for host in self._usable_now(job)] if self._would_fit(job) else None
        if names is None or len(names) < job.spec.workers:
            self.seen["waits for room" if names is None else "waits for kept or avoided room"] += 1
        elif self._is_over_quota(job) or self._is_behind_quota(job):
            self.seen["waits for a quota"] += 1
        elif not self._still_at_work(job):
            job.room_since = min(job.room_since, self._world.loop.now)
            if not (self._is_over_capacity(job) or self._is_behind_capacity(job)):
                return Broken(ROOM, f"{job.id} waits although it has room on {', '.join(names)}", job.id, *names)
            self.seen["waits for the pool's capacity"] += 1
            return None
        job.room_since = float("inf")
        return None

    def _count_rounds(self) -> None:
        # A broken machine replaces its jobs within seconds, which is no chance for a job that avoids it.
        running, queued = [one for one in self._world.running if not one.is_on_broken_host], self._queued.values()
        able = {job: self._in_service(job) for job in queued}
        for job, hosts in able.items():
            rivals = (one for one in queued if self._is_surely_ahead(one, job))
            is_first = not any(
                set(hosts).intersection(able[one]) or (self._world.pool and one.gpus and job.gpus) for one in rivals
            )
            if not is_first or len(hosts) < job.spec.workers or job.gpus > self._quota(job):
                job.round_hosts = []
                continue
            if hosts != job.round_hosts:
                job.round_hosts, job.rounds, job.streams = hosts, 0, set()
            elif job.round.intersection(running):
                continue
            elif not all(self._is_surely_ahead(self.jobs[one.id], job) for one in job.round):
                # Other rounds do not count, because a job ahead that fails restarts before a check sees it queued.
                job.rounds += 1
                self.seen[f"jobs that waited for {job.rounds} rounds"] += 1
            is_shared, awaited = bool(self._world.pool), {host.name for host in hosts} | self._awaited_ahead(job)
            job.round = {
                one for one in running if one.host.name in awaited or (is_shared and one.spec.tenant == job.spec.tenant)
            }
            job.streams |= {(one.spec.queue, one.spec.tenant, one.spec.model) for one in job.round if is_shared}
            if job.rounds >= ROUNDS_MAX * max(len(job.streams), 1):
                text = f"{job.id} starves: the jobs on its machines were replaced {job.rounds} times"
                self.fail(Broken(PROGRESS, text, job.id, *(host.name for host in hosts)))

    def _awaited_ahead(self, job: Tracked) -> set[str]:
        """The machines that keep room for the jobs behind which this job waits, on a machine or in its share."""
        kept = self._kept()
        rivals = {one for jobs in kept.values() if job in jobs for one in jobs}
        if self._world.pool:
            own = job.spec.tenant, job.spec.queue
            rivals.update(one for one in self._queued.values() if (one.spec.tenant, one.spec.queue) == own)
        return {name for name, jobs in kept.items() if any(one in rivals and self._is_ahead(one, job) for one in jobs)}

    def unfinished(self) -> list[Tracked]:
        return [job for job in self.jobs.values() if not job.job.has_ended]

    async def describe_queued(self) -> list[str]:
        """A line for the oldest queued job of each kind, with what `job show` says of it."""
        firsts = {job.id.partition("-")[0]: job for job in reversed(self._queued.values())}
        return [
            f"    {job.id} ({job.spec}) is queued: {await self._world.kv.jobs(job.spec.queue).explain(job.id)}"
            for job in reversed(firsts.values())
        ]

    # Reasons.

    def _wrong_sentence(self, job: Tracked, reason: str) -> str | None:
        for sentence in re.split(r"(?<=\.) (?=[A-Z])", reason):
            if not next(self._verdicts(job, sentence), False):
                return sentence
        return None

    def _verdicts(self, job: Tracked, sentence: str) -> Iterator[bool]:
        """Yield whether the sentence is true. Yields nothing if it is unknown."""
        hosts, spec, kept, able = self._world.hosts, job.spec, self._kept(), self._in_service(job)
        amounts = ", ".join(f"{name}={amount}" for name, amount in sorted(spec.amounts.items()))
        ahead = [one for one in self._queued.values() if self._is_ahead(one, job)]
        own = [one for one in self._queued.values() if one.spec.tenant == spec.tenant]

        def says(pattern: str) -> list[str]:
            """The words in the pattern's group, or [] if this is another sentence."""
            if not (found := re.fullmatch(pattern + r"\.", sentence)):
                return []
            self.seen[f"reason: {pattern.replace(amounts, '...')}"] += 1
            return found[found.re.groups].split(", ")

        def is_pools_reason(words: list[str], jobs: Iterable[Tracked]) -> bool:
            is_true = {
                "over the quota of its tenant": self._is_over_quota,
                "behind an earlier request of its tenant": self._is_behind_quota,
                "first in line": self._is_over_capacity,
                "behind another one": lambda one: self._is_over_capacity(one) or self._is_behind_capacity(one),
            }.get(words[0])
            return is_true is not None and any(map(is_true, jobs))

        is_recent = self._world.loop.now < job.queued_at + ELSEWHERE_S
        then = f"asks pool {POOL} for a grant" if self._world.pool and job.gpus else "starts"
        if names := says(f"It is the next one on (.*), and {then} when {amounts} is free there"):
            job.next_on = {name: set(self._queued.values()).difference(ahead) for name in names}
            is_overtaken = any(
                self._is_surely_ahead(one, job) and not self._is_ahead(job, one) for name in names for one in kept[name]
            )
            is_free = all(_fits(spec.amounts, self._free(hosts[name])) for name in names)
            yield (
                len(names) == spec.workers
                and all(hosts[one] in able for one in names)
                and not (is_overtaken or is_free)
            )
        if names := says(f"It waits for {amounts} on (.*), behind the jobs that come before it there"):
            yield all(hosts[name] in able for name in names) and any(
                one in ahead for name in names for one in kept[name]
            )
        if names := says(f"It waits for {amounts} on (.*), behind the jobs that come before it"):
            count = int(names[0].split()[0]) if names[0].endswith(" machines") else int(hosts[names[0]] in able)
            has_rival = any(set(able).intersection(self._in_service(one)) for one in ahead)
            yield has_rival and max(sum(not self._is_suspect(job, one) for one in able), 1) <= count <= len(able)
        if names := says("For up to a minute it does not go back to (.*), where it has failed"):
            yield is_recent and job.failed_on.issuperset(names)
        if names := says("For up to a minute it avoids (.*), where the latest jobs have failed"):
            yield is_recent and all((spec.queue, name) in self._failing for name in names)
        if names := says("It avoids (.*), where jobs fail that run well elsewhere, until .*`raftkv job reinstate`"):
            yield all((spec.queue, name) in self._evidence for name in names)
        if names := says(f"So far, {job.job.attempt} of {spec.attempts} attempts failed(?: on )?(.*)"):
            yield job.failed_on.issuperset(filter(None, names))
        if names := says("Set aside, because jobs have failed there and then succeeded elsewhere: (.*)"):
            yield all((spec.queue, name) in self._aside for name in names)
        if names := says(f"It needs {spec.workers} machines at once, and only (.*) can do it"):
            yield int(names[0]) == len(able) < spec.workers
        if says("No worker has what it needs: .*"):
            yield not any(host.is_up and host.suits(spec) for host in hosts.values())
        if says(".*, but no (?:available )?worker with its resources asks for a job"):
            yield not able
        if names := says("Not answering: (.*)"):
            yield not any(hosts[name].is_up for name in names)
        if names := says("If the machine is off, `raftkv job declare-gone (.*)` lets the job start"):
            yield not hosts[names[0]].is_up and names[0] in self._still_at_work(job)
        if names := says("Drained: (.*)"):
            yield all(hosts[name].is_drained for name in names)
        if names := says("Its last attempt was told to stop, but has not ended yet on (.*)"):
            yield self._still_at_work(job).issuperset(name.partition(":")[0] for name in names)
        if says(f"Pool {POOL} gives it no grant: tenant '{spec.tenant}' may have .*"):
            yield job.gpus > self._quota(job)
        if says(f"Pool {POOL} gives it no grant: it would exceed the quota of its tenant"):
            yield self._is_over_quota(job)
        if says(f"Pool {POOL} gives it no grant: it waits behind another job of its tenant"):
            yield any(one in ahead and self._is_stopped_by_pool(one) for one in own)
        if says(f"Pool {POOL} gives it no grant: pool '{POOL}' has .* in total, but .*"):
            yield job.gpus > self._world.pool["gpu"]
        if words := says(rf"It waits for a grant of pool {POOL}: its request \S+ is (.*)"):
            yield is_pools_reason(words, [job])
        if says(f"It waits for a grant of pool {POOL}, behind other jobs like it"):
            yield any(one in ahead and (one.spec.amounts, one.spec.model) == (spec.amounts, spec.model) for one in own)
        if words := says(r"(?:Its tenant|Tenant) '(\w+' (?:comes before it and )?holds \w+).*"):
            tenant, held = words[0].partition("'")[0], words[0].split()[-1].replace("nothing", "0")
            yield 0 <= self._gpus_held(tenant) - int(held) <= self._unused_gpus
        if says("Its latest start is unknown: .* has no max_run"):
            yield "max_run" not in self._world.pool
        if words := says("The request for the first one is (.*)"):
            yield is_pools_reason(words, own)
        if words := says(f"It waits behind another job of its owner, whose request to pool {POOL} is (.*)"):
            yield is_pools_reason(words, (one for one in own if one in ahead))


def _needs(spec: Spec) -> tuple[object, ...]:
    return spec.tenant, spec.queue, spec.priority_class, spec.amounts, spec.model, spec.workers


def _are_of_one_tenant(a: Spec, b: Spec) -> bool:
    """Whether two jobs must be ordered as those of one tenant. The pool chooses none for a job that needs no grant."""
    are_known = all("gpu" in one.amounts or one.tenant == one.owner for one in (a, b))
    return a.tenant == b.tenant and (are_known or (a.owner, a.queue) == (b.owner, b.queue))


def _fits(amounts: Mapping[str, int], free: Mapping[str, int]) -> bool:
    return all(amount <= free[name] for name, amount in amounts.items())
