"""The workers of a job queue: what they have, and which machines fail job after job.

| key | is |
|---|---|
| `v/wLEASE` | a worker, on the lease of its claims: its name and its resources |
| `f/MACHINE` | how many attempts in a row have failed there. Forgotten after an hour without a failure |
| `a/MACHINE` | the machine is set aside: it claims no job while there is another one. On a lease that is never renewed |

All this is advice: a job is never kept from the only worker that can do it.
"""  # noqa: E501 (a row of a table cannot be wrapped)

import builtins
import json
from typing import Any, Final, Mapping, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.idle_workers import COORDINATOR_KEY
from raftkv.client.recipes.base.paging import read
from raftkv.client.recipes.jobs.model import Job, machine_of
from raftkv.client.recipes.jobs.resources import checked_resources, has_all
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Compare, Delete, Get, ModRevision, Put
from raftkv.errors import RaftKVError

FAILURES_MAX: Final = 3
"""After so many failed attempts in a row, a machine is set aside."""
ASIDE_S: Final = 60.0
"""Twice as long after each further failure."""
ASIDE_S_MAX: Final = 3600.0
ELSEWHERE_S: Final = 60.0
"""So long a job that has failed is left to other machines."""


class Worker(NamedTuple):
    """A worker of a queue, as `jobs.workers()` lists it."""

    name: str
    machine: str
    """Its name without `:NUMBER`. The default name is HOST:PID."""
    resources: Mapping[str, Any]
    jobs: Sequence[str]
    """The ids of the jobs that it has claimed."""
    failures: int
    """How many attempts in a row have failed on its machine."""
    is_set_aside: bool
    """Its machine gets no jobs for a while, because others fail less."""


class Wanted(NamedTuple):
    """What a job asks of its worker."""

    resources: Mapping[str, Any]
    failed_on: Sequence[str] = ()


class _Failures(NamedTuple):
    """What the keys of a machine say."""

    in_a_row: int
    unchanged: Sequence[Compare]


class WorkerTable:
    """The workers of one queue, as one of them sees them."""

    def __init__(self, table: JobTable, resources: Mapping[str, object] | None) -> None:
        self._table = table
        self.resources = checked_resources(resources)
        self._registered = 0
        """The lease with which this worker was registered."""

    def failures_key(self, worker: str) -> bytes:
        """The key that counts the failures of a worker's machine."""
        return self._table.prefix + b"f/" + machine_of(worker).encode()

    def _aside_key(self, worker: str) -> bytes:
        return self._table.prefix + b"a/" + machine_of(worker).encode()

    async def register(self, lease: LeaseHandle, name: str) -> None:
        """Let others see this worker for as long as its lease lasts."""
        if self._registered != lease.id:
            value = json.dumps({"name": name, "resources": self.resources})
            # Not the lease alone, as the key of a lock has it.
            await self._table.kv.put(self._table.prefix + b"v/w%x" % lease.id, value, lease=lease.id)
            self._registered = lease.id

    async def list(self) -> builtins.list[Worker]:
        """All of them, by name. A worker of version 0.1 is seen only while it has a job."""
        prefix, kv = self._table.prefix, self._table.kv
        found = await kv.range(prefix=prefix + b"v/")
        claims = await kv.range(prefix=prefix + b"c/", revision=found.revision)
        counts = await kv.range(prefix=prefix + b"f/", revision=found.revision)
        aside = await kv.range(prefix=prefix + b"a/", revision=found.revision, keys_only=True)
        failures = {kv.key[len(prefix) + 2 :].decode(errors="replace"): _number(kv) for kv in counts.kvs}
        set_aside = {kv.key[len(prefix) + 2 :].decode(errors="replace") for kv in aside.kvs}
        jobs: dict[int, list[str]] = {}
        named: dict[int, tuple[str, Mapping[str, Any]]] = {}
        for claim in claims.kvs:
            jobs.setdefault(claim.lease, []).append(
                claim.key[len(prefix) + 2 :].split(b"/")[0].decode(errors="replace")
            )
            named[claim.lease] = claim.value.decode(errors="replace"), {}
        named.update((entry.lease, about) for entry in found.kvs if (about := _unpack(entry)) is not None)
        machines = {machine_of(name) for name, _ in named.values()}
        has_better = {machine for machine in machines if machines - {machine} - set_aside}
        return sorted(
            Worker(
                name,
                machine := machine_of(name),
                resources,
                jobs.get(lease, []),
                failures.get(machine, 0),
                machine in set_aside & has_better,
            )
            for lease, (name, resources) in named.items()
        )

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
            for other in await self.list()
        )

    async def is_set_aside(self, worker: str) -> bool:
        """Whether this worker's machine gets no jobs for a while."""
        if await self._table.kv.get_kv(self._aside_key(worker)) is None:
            return False
        return any(other.is_set_aside and other.machine == machine_of(worker) for other in await self.list())

    async def on_failure(self, worker: str) -> None:
        """An attempt has failed on its machine."""
        kv, leases = self._table.kv, self._table.expiry_leases
        try:
            if (found := await self._read_failures(worker)) is None:
                return
            count = found.in_a_row + 1
            puts = [Put(self.failures_key(worker), str(count), lease=await leases.get(ASIDE_S_MAX))]
            if count >= FAILURES_MAX:
                seconds = min(ASIDE_S * 2.0 ** min(count - FAILURES_MAX, 30), ASIDE_S_MAX)
                puts.append(Put(self._aside_key(worker), "", lease=await leases.get(seconds)))
            await kv.txn().if_(*found.unchanged).then(*puts).commit()
        except RaftKVError:
            pass  # the next failure counts

    async def reinstate(self, worker: str) -> None:
        """Forget the failures of a machine."""
        deletes = Delete(self.failures_key(worker)), Delete(self._aside_key(worker))
        while (found := await self._read_failures(worker)) is not None:
            if (await self._table.kv.txn().if_(*found.unchanged).then(*deletes).commit()).succeeded:
                return

    async def _read_failures(self, worker: str) -> "_Failures | None":
        """None if another program has one of the two keys of the machine. Then its failures are not counted."""
        keys = self.failures_key(worker), self._aside_key(worker)
        count, aside = (found.kvs[0] if found.kvs else None for found in await read(self._table.kv, *map(Get, keys)))
        if (count and not (count.lease and _number(count))) or (aside and (aside.value or not aside.lease)):
            return None
        revisions = [0 if entry is None else entry.mod_revision for entry in (count, aside)]
        unchanged = [ModRevision(key) == revision for key, revision in zip(keys, revisions, strict=True)]
        return _Failures(0 if count is None else _number(count), unchanged)

    async def count(self, resources: Mapping[str, Any]) -> int:
        """How many workers with these resources there are: those with a claim, and those that wait."""
        prefix, kv = self._table.prefix, self._table.kv
        found = await kv.range(prefix=prefix + b"v/")
        able = {entry.lease for entry in found.kvs if (about := _unpack(entry)) and has_all(about[1], resources)}
        total = 0
        for part in (b"c/", b"idle/", COORDINATOR_KEY):
            keys = await kv.range(prefix=prefix + part, revision=found.revision, keys_only=True)
            total += sum(key.lease in able for key in keys.kvs)
        return total

    async def able(self, wanted: Sequence[Wanted]) -> set[int]:
        """The leases of the workers that can do one of these jobs."""
        found = await self._table.kv.range(prefix=self._table.prefix + b"v/")
        workers = {entry.lease: about for entry in found.kvs if (about := _unpack(entry)) is not None}
        return {
            lease
            for lease, (name, resources) in workers.items()
            if any(has_all(resources, each.resources) and machine_of(name) not in each.failed_on for each in wanted)
        }


def _unpack(entry: KeyValue) -> tuple[str, Mapping[str, Any]] | None:
    """The name and the resources of a worker. None if the key holds something else."""
    try:
        about = json.loads(entry.value)
        return about["name"], about["resources"]
    except (ValueError, TypeError, LookupError, RecursionError):
        return None


def _number(entry: KeyValue) -> int:
    return int(entry.value) if entry.value.isdigit() and len(entry.value) < 20 else 0
