"""The workers of a job queue: what they have, how many there are, and which jobs they leave to others.

| key | is |
|---|---|
| `v/wLEASE` | a worker, on the lease of its claims: its name and its resources |
| `back/MACHINE/LEASE` | a worker of the shell is expected back after a job. The value is that of its `v/` key |

A worker leaves a job to others if the job has just failed on its machine, or if that machine is set aside
(failures.py). All this is advice: a job is never kept from the only worker that can do it. A drained
machine (drain.py) starts no job at all, so nothing is left to it, and no job for several workers counts on it.
"""

import builtins
import json
from contextlib import suppress
from typing import Any, Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.idle_workers import COORDINATOR_KEY, IdleWorker, is_idle_worker
from raftkv.client.recipes.base.names import printable
from raftkv.client.recipes.base.paging import after, page, ranges_of, read
from raftkv.client.recipes.jobs.drain import drained_among
from raftkv.client.recipes.jobs.failures import FailureTable, failures_in, is_aside_key
from raftkv.client.recipes.jobs.model import Job, machine_of
from raftkv.client.recipes.jobs.placement.records import FleetKeys, unpack_machine
from raftkv.client.recipes.jobs.resources import checked_resources, has_all
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, ModRevision, Put
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, RaftKVError

ELSEWHERE_S: Final = 60.0
"""So long a job that has failed is left to other machines."""
BACK_S: Final = 15.0
"""So long a worker of the shell still counts after its job."""
DECODED_WORKERS_MAX: Final = 64
"""Each worker of a job counts the others. Those of a larger job count keys, because reading them takes too long."""


class Worker(NamedTuple):
    """A worker of a queue, as `jobs.workers()` lists it."""

    name: str
    machine: str
    """Its name without `:NUMBER`. The default name is HOST:PID."""
    resources: Mapping[str, Any]
    jobs: Sequence[str]
    """The ids of the jobs that it has claimed."""
    failures: int
    """How many times since its last success its machine has failed a job that then succeeded elsewhere."""
    is_set_aside: bool
    """For a while, its machine gets only the jobs that no other machine can do."""


class Wanted(NamedTuple):
    """What a job asks of its worker."""

    resources: Mapping[str, Any]
    failed_on: Sequence[str] = ()


class Census(NamedTuple):
    """The workers that have certain resources. One that works on several jobs at once counts for each of them."""

    claims: Sequence[str]
    """The id of the job for each of their claims."""
    idle: int
    expected: int
    """Workers of the shell between two jobs."""

    @property
    def total(self) -> int:
        return len(self.claims) + self.idle + self.expected


class _About(NamedTuple):
    """The value of a worker's key."""

    name: str
    resources: Mapping[str, Any]
    obeys_drains: bool = False


class WorkerTable:
    """The workers of one queue, as one of them sees them."""

    def __init__(self, table: JobTable, resources: Mapping[str, object] | None) -> None:
        self._table = table
        self.resources = checked_resources(resources)
        self.failures = FailureTable(table)
        self._drained_part = table.drained_key("")[len(table.prefix) :]
        self._registered = 0
        """The lease with which this worker was registered."""

    def failures_key(self, worker: str) -> bytes:
        """The key that counts the failures of a worker's machine."""
        return self.failures.keys_of(machine_of(worker))[0]

    async def forget_failures(self, worker: str) -> None:
        """Forget the failures of a worker's machine."""
        await self.failures.reinstate(machine_of(worker))

    def _worker_key(self, lease: int) -> bytes:
        return self._table.prefix + b"v/w%x" % lease  # not the lease alone, as the key of a lock has it

    def _back_prefix(self, worker: str) -> bytes:
        return self._table.prefix + b"back/" + machine_of(worker).encode() + b"/"

    # Coming and going.

    async def register(self, lease: LeaseHandle, name: str, *, is_machine: bool = False) -> None:
        """Let others see this worker for as long as its lease lasts. `is_machine`: it is one of fleet/.

        Raises InvalidRequest for any other worker if the queue's machines have a pool, whose quotas it would evade.
        """
        if self._registered == lease.id:
            return
        kv, prefix = self._table.kv, self._table.prefix
        value = json.dumps({"name": name, "resources": self.resources, "obeys_drains": True})
        put = Put(self._worker_key(lease.id), value, lease=lease.id)
        reads = page(self._back_prefix(name)), page(FleetKeys(prefix).machines, limit=1)
        expected, machines = ranges_of(await kv.txn().then(put, *reads).commit())
        for machine in filter(None, map(unpack_machine, machines.kvs)):
            if machine.pool and not is_machine:
                await kv.delete(self._worker_key(lease.id))
                raise InvalidRequest(
                    f"the jobs of queue {printable(prefix[:-1])!r} need a grant of pool {machine.pool!r}, with which "
                    f"{machine.name} works on it: use `raftkv job work --pool {machine.pool}`, or another queue"
                )
        self._registered = lease.id
        # Each run of a shell loop can have another process id. So this worker is any one that is expected back on its
        # machine with its resources, and must not count twice.
        for entry in expected.kvs:
            if (found := self._expected(entry)) is not None and found[1].resources == self.resources:
                is_there = ModRevision(entry.key) == entry.mod_revision
                if (await kv.txn().if_(is_there).then(Delete(entry.key)).commit()).succeeded:
                    return

    async def expect_back(self, job_id: str, token: Revision) -> None:
        """Let the worker of a claim count for BACK_S seconds, although its process is about to end.

        Otherwise a job for several workers of the shell would never find enough of them.
        """
        table = self._table
        with suppress(RaftKVError):  # the report on the job matters more, and says what is wrong
            for claim in await table.claims(job_id):
                if claim.create_revision == token and (own := await table.kv.get_kv(self._worker_key(claim.lease))):
                    key = self._back_prefix(claim.value.decode(errors="replace")) + b"%x" % claim.lease
                    await table.kv.put(key, own.value, lease=await table.expiry_leases.get(BACK_S))

    # Reading. Other programs can have keys in all of these tables, so only what is decoded counts.

    async def _read(self, *parts: bytes) -> builtins.list[builtins.list[KeyValue]]:
        """All keys of these tables. Large ones are not read at one revision."""
        kv, prefixes = self._table.kv, [self._table.prefix + part for part in parts]
        tables = []
        for prefix, found in zip(prefixes, await read(kv, *map(page, prefixes)), strict=True):
            entries = [*found.kvs]
            while found.more:
                (found,) = await read(kv, page(prefix, start=after(entries[-1]) if entries else b""))
                entries += found.kvs
            tables.append(entries)
        return tables

    def _by_lease(self, entries: Iterable[KeyValue]) -> dict[int, _About]:
        """The workers among keys of the table `v/`."""
        own = (entry for entry in entries if entry.lease and entry.key == self._worker_key(entry.lease))
        return {entry.lease: about for entry in own if (about := _unpack(entry)) is not None}

    def _expected(self, entry: KeyValue) -> tuple[int, _About] | None:
        """The last lease of a worker and its description, by a key of the table `back/`."""
        about = _unpack(entry)
        if about is None or not entry.lease or not entry.key.startswith(prefix := self._back_prefix(about.name)):
            return None
        try:
            return int(entry.key[len(prefix) :], 16), about
        except ValueError:
            return None

    def _name_in(self, entry: KeyValue) -> str:
        """What follows the letter of the table in a key."""
        return entry.key[len(self._table.prefix) + 2 :].decode(errors="replace")

    async def list(self, *, with_expected: bool = True, with_drained: bool = True) -> builtins.list[Worker]:
        """All of them, by name. A worker of version 0.1 is seen only while it has a job."""
        parts = b"v/", b"c/", b"f/", b"a/", b"back/", self._drained_part
        registered, claims, counts, aside, back, drains = await self._read(*parts)
        drained = drained_among(self._table, drains)
        failures = {self._name_in(entry): failures_in(entry) for entry in counts}
        set_aside = {self._name_in(entry) for entry in aside if is_aside_key(entry)}
        jobs: dict[int, list[str]] = {}
        named: dict[int, _About] = {}
        for claim in sorted(self._table.claims_among(claims), key=lambda claim: claim.key):
            jobs.setdefault(claim.lease, []).append(self._name_in(claim).partition("/")[0])
            named[claim.lease] = _About(claim.value.decode(errors="replace"), {})
        named |= self._by_lease(registered)
        if {machine_of(name) for name, *_ in named.values()} - drained.keys() <= set_aside:
            set_aside = set()  # there is no better machine
        if with_expected:
            named = dict(filter(None, map(self._expected, back))) | named
        workers = (
            Worker(
                name,
                machine := machine_of(name),
                resources,
                jobs.get(lease, []),
                failures.get(machine, 0),
                machine in set_aside,
            )
            for lease, (name, resources, _) in named.items()
            if with_drained or machine_of(name) not in drained
        )
        return sorted(workers, key=lambda worker: (worker.name, worker.jobs))

    async def ignoring_drains(self, machine: str) -> builtins.list[str]:
        """The names of the registered workers on a machine that are too old to know a drain."""
        workers = self._by_lease((await self._read(b"v/"))[0]).values()
        return sorted(one.name for one in workers if machine_of(one.name) == machine and not one.obeys_drains)

    async def census(self, resources: Mapping[str, Any]) -> Census:
        """The workers with these resources that have a claim, wait for one, or are expected back, unless drained."""
        # Any worker can do a job without resources, also one of version 0.1, which does not register.
        parts = b"c/", b"idle/", COORDINATOR_KEY, b"back/", self._drained_part, *([b"v/"] if resources else [])
        claims, idle, coordinator, back, drains, *registered = await self._read(*parts)
        prefix, claims = self._table.prefix, self._table.claims_among(claims)
        idle = [entry for entry in (*idle, *coordinator) if is_idle_worker(prefix, entry)]
        present = {entry.lease for entry in (*claims, *idle)}
        able = present
        if resources:
            able = {lease for lease, has in self._by_lease(registered[0]).items() if has_all(has.resources, resources)}
        drained = drained_among(self._table, drains)
        if drained:
            names = self._by_lease((registered or await self._read(b"v/"))[0])
            able = able - {lease for lease, about in names.items() if machine_of(about.name) in drained}
        expected = [one for one in map(self._expected, back) if one and machine_of(one[1].name) not in drained]
        return Census(
            [self._name_in(claim).partition("/")[0] for claim in claims if claim.lease in able],
            sum(entry.lease in able for entry in idle),
            sum(lease not in present and has_all(about.resources, resources) for lease, about in expected),
        )

    async def count(self, resources: Mapping[str, Any], needed: int, keys: int) -> int:
        """How many workers there are for a job that needs so many. `keys` is the sum of `worker_counts`."""
        if resources or needed <= DECODED_WORKERS_MAX:
            return (await self.census(resources)).total
        back, drains = await self._read(b"back/", self._drained_part)
        if drains:  # the number of keys includes the workers of these machines
            return (await self.census(resources)).total
        return keys + sum(self._expected(entry) is not None for entry in back)

    # Leaving jobs to others.

    async def has_other(self, job: Job, worker: str) -> bool:
        """Whether a job that has failed on this worker's machine should be left to another one."""
        if job.workers > 1 or machine_of(worker) not in job.failed_on:
            return False
        # The clock that counts is that of the client that has queued the job. A wrong one only changes how long it is
        # left.
        if not job.history or not 0 <= time() - job.history[-1]["when"] < ELSEWHERE_S:
            return False
        return any(
            not other.is_set_aside and other.machine not in job.failed_on and has_all(other.resources, job.resources)
            for other in await self.list(with_expected=False, with_drained=False)
        )

    async def replacements(self, worker: str) -> Sequence[Mapping[str, Any]]:
        """The resources of the workers to which this one leaves its jobs. Empty unless its machine is set aside."""
        machine = machine_of(worker)
        if await self._table.kv.get_kv(self.failures.keys_of(machine)[1]) is None:
            return []
        workers = await self.list(with_expected=False, with_drained=False)
        if not any(other.is_set_aside and other.machine == machine for other in workers):
            return []
        return [other.resources for other in workers if not other.is_set_aside]

    async def able(self, wanted: Sequence[Wanted]) -> set[int]:
        """The leases of the workers that can do one of these jobs."""
        return {lease for leases in await self._able_for_each(wanted) for lease in leases}

    async def wake_able(self, idle: IdleWorker, kinds: Sequence[Mapping[str, Any]]) -> None:
        """Wake idle workers for jobs that need these resources."""
        # The number of woken workers is limited. Each kind gets its own, so that a rare one is not left out.
        for leases in dict.fromkeys(await self._able_for_each([Wanted(resources) for resources in kinds])):
            if leases:
                await idle.wake_others(len(leases), leases)

    async def _able_for_each(self, wanted: Sequence[Wanted]) -> builtins.list[frozenset[int]]:
        registered, drains = await self._read(b"v/", self._drained_part)
        drained = drained_among(self._table, drains)
        workers = {
            lease: one for lease, one in self._by_lease(registered).items() if machine_of(one.name) not in drained
        }
        return [
            frozenset(
                lease
                for lease, (name, resources, _) in workers.items()
                if has_all(resources, each.resources) and machine_of(name) not in each.failed_on
            )
            for each in wanted
        ]


def _unpack(entry: KeyValue) -> _About | None:
    """None if the key holds something else."""
    try:
        match json.loads(entry.value):
            case {"name": str(name), "resources": dict(resources), **more}:
                name.encode()  # it becomes a part of keys
                return _About(name, checked_resources(resources), more.get("obeys_drains") is True)
    except (ValueError, RecursionError, InvalidRequest):
        pass
    return None
