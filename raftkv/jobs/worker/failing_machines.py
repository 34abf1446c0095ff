"""Finds the machines that fail jobs which other machines can run.

A failed attempt alone says nothing about its machine, because the job itself may be faulty. So a failure is counted
only when the same job has then succeeded on another machine. Attempts that ran at the same time count as one failure,
because one reboot terminates all of them.

A machine with a counted failure is *suspect* (placement/avoidance.py). A success elsewhere can take hours, so `examine`
counts the first failure sooner if the job's sweep runs well elsewhere.

| key | is |
|---|---|
| `f/MACHINE` | the number of failures since the machine's last success. It expires an hour after the last failure |
| `a/MACHINE` | the machine is set aside (registry.py). On a lease that is never renewed |
| `counted/MACHINE` | the periods that were counted. A failed attempt that overlaps one of them is not counted again. It expires with `f/MACHINE`, so that `examine` can renew the evidence |
| `counted/raftkv.reinstated/MACHINE` | one more such period: all time before the success or the `reinstate` that last ended the failures. It expires after REINSTATED_S. Versions before 0.9 know only its copy in `counted/MACHINE` |
| `raftkv.failing/MACHINE` | its version is how many attempts in a row have failed there, whatever the cause. On the lease of the worker that reported the last one |

The periods are wall-clock times from the histories of jobs. A wrong clock only changes how soon a machine is set aside.
"""  # noqa: E501 (a row of a table cannot be wrapped)

import json
from bisect import bisect
from contextlib import suppress
from typing import Final, Iterable, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.paging import page, pages, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Compare, Delete, Get, ModRevision, Operation, Put
from raftkv.common.units import Revision
from raftkv.errors import NoSpace, RaftKVError
from raftkv.jobs.model.job import NO_WORKER, RUNNING, SUCCEEDED, Job, as_id, lost_machines, machine_of
from raftkv.jobs.placement.avoidance import Failures, fails_repeatedly, is_evidence
from raftkv.jobs.storage.keys import (
    COUNTED_TABLE,
    FAILING_TABLE,
    MACHINE_FAILURE_TABLE,
    REINSTATED_TABLE,
    RUNNING_TABLE,
    SET_ASIDE_TABLE,
)
from raftkv.jobs.storage.table import JobTable

FAILURES_MAX: Final = 3
"""A machine is set aside after this many counted failures without a success."""
ASIDE_S: Final = 60.0
"""How long a machine is set aside the first time. The time doubles with each further failure."""
ASIDE_S_MAX: Final = 3600.0
REINSTATED_S: Final = 30 * 24 * 3600.0
"""How long the failures before a success stay forgotten. Their jobs can wait, or run elsewhere, for weeks."""
PERIODS_MAX: Final = 16
RACES_MAX: Final = 5
RUNNING_LISTED: Final = 1_000
RUNNING_COMPARED: Final = 64
"""`examine` lists RUNNING_LISTED running jobs, and reads the documents of this many of them."""
TIME_STEP_S: Final = 0.001
"""The resolution of the times in a history."""


class Period(NamedTuple):
    """An interval of wall-clock time, in seconds since 1970."""

    begin_s: float
    end_s: float

    def overlaps(self, other: "Period") -> bool:
        return self.begin_s < other.end_s and other.begin_s < self.end_s


class _Record(NamedTuple):
    """The decoded keys of a machine, and the conditions that they are unchanged."""

    failures: int
    counted: Sequence[Period]
    unchanged: Sequence[Compare]
    revision: Revision
    """The revision at which `failures` was written."""


class FailureTable:
    """The failures of the machines of one queue."""

    def __init__(self, table: JobTable) -> None:
        self._table = table

    def keys_of(self, machine: str) -> Sequence[bytes]:
        """The keys of a machine, in the order of the table in the module's docstring."""
        return [
            self._table.prefix + part + machine.encode()
            for part in (MACHINE_FAILURE_TABLE, SET_ASIDE_TABLE, COUNTED_TABLE, REINSTATED_TABLE)
        ]

    async def read(self) -> Failures:
        """Read which machines are set aside or suspect, and how many attempts in a row have failed on each."""
        aside, failing = await self._by_machine(SET_ASIDE_TABLE), await self._by_machine(FAILING_TABLE)
        in_a_row = {machine: entry.version for machine, entry in failing.items()}
        set_aside = {machine for machine, entry in aside.items() if is_aside_key(entry)}
        counts = await self._by_machine(MACHINE_FAILURE_TABLE)
        return Failures(set_aside, in_a_row, {machine for machine, entry in counts.items() if failures_in(entry)})

    async def _by_machine(self, part: bytes) -> dict[str, KeyValue]:
        prefix = self._table.prefix + part
        entries = [entry async for found in pages(self._table.kv, prefix) for entry in found]
        return {entry.key[len(prefix) :].decode(errors="replace"): entry for entry in entries}

    async def on_success(self, job: Job) -> None:
        """After a job has succeeded, count its failed attempts against the other machines on which they ran."""
        if job.state != SUCCEEDED or job.workers > 1:  # with several workers, the faulty one is not known
            return
        for machine in sorted(lost_machines(job).union(job.failed_on)):
            if machine != machine_of(job.history[-1]["who"]) and (attempt := _last_attempt(job, machine)) is not None:
                with suppress(RaftKVError):  # the job has succeeded anyway, and the machine's next failure is counted
                    await self._count(machine, attempt)

    async def examine(self, queued: Iterable[Job], failures: Failures, *, needs_evidence: bool = True) -> Revision:
        """Make the machines suspect on which these jobs have failed, if running jobs are evidence against them.

        Without `needs_evidence`, repeated failures are enough. In a busy Slurm only a broken node is idle, so no job
        of the sweep runs elsewhere.

        Returns the revision of the last write, or 0 if no machine has become suspect.
        """
        written, running, suspects = 0, None, {*failures.suspects}
        for job in queued:
            for machine in sorted({*job.failed_on} - suspects):
                attempts, in_a_row = _failed_attempts(job, machine), failures.in_a_row.get(machine, 0)
                if not fails_repeatedly(in_a_row, len(attempts)):
                    continue
                last = attempts[-1]
                if needs_evidence:
                    running = await self._running_near(job) if running is None else running
                    if not any(is_evidence(other, job, last.end_s - last.begin_s) for other in running):
                        continue
                # A success on the machine and `reinstate` mark all earlier attempts as counted.
                if (record := await self._read(machine)) is None:
                    continue
                new = [one for one in attempts if not any(map(one.overlaps, record.counted))]
                if record.failures or fails_repeatedly(in_a_row, len(new)):
                    with suppress(NoSpace):  # no job starts in a full cluster
                        written = await self._count(machine, last, only_first=True) or written
                    suspects.add(machine)
        return written

    async def _running_near(self, job: Job) -> list[Job]:
        """Some running jobs. If there are many, those whose ids are next to this job's, as the ids of a sweep are."""
        prefix = self._table.prefix + RUNNING_TABLE
        (found,) = await read(self._table.kv, page(prefix, limit=RUNNING_LISTED, keys_only=True))
        ids = [job_id for entry in found.kvs if (job_id := as_id(entry.key[len(prefix) :]))]
        first = max(min(bisect(ids, job.id) - RUNNING_COMPARED // 2, len(ids) - RUNNING_COMPARED), 0)
        return [one for one in await self._table.find_all(ids[first : first + RUNNING_COMPARED]) if one is not None]

    async def _count(self, machine: str, attempt: Period, *, only_first: bool = False) -> Revision:
        """Count a failed attempt. Returns the revision at which it is counted, or 0 if it does not count."""
        leases, (failures_key, aside_key, counted_key, _) = self._table.expiry_leases, self.keys_of(machine)
        for _ in range(RACES_MAX):
            record = await self._read(machine)
            if record is not None and only_first and record.failures:
                return record.revision
            if record is None or any(map(attempt.overlaps, record.counted)):
                break
            failures, counted, puts = record.failures + 1, [*record.counted, attempt][-PERIODS_MAX:], []
            if failures >= FAILURES_MAX:
                aside_s = min(ASIDE_S * 2.0 ** min(failures - FAILURES_MAX, 30), ASIDE_S_MAX)
                puts.append(Put(aside_key, "", lease=await leases.get(aside_s)))
                # More jobs that have already failed on this machine will succeed elsewhere. Mark the whole past as
                # counted, so that only new attempts can prolong the time.
                counted = [_until_now()]
            lease = await leases.get(ASIDE_S_MAX)
            puts += [Put(failures_key, str(failures), lease=lease), Put(counted_key, _pack(counted), lease=lease)]
            if (done := await self._table.kv.txn().if_(*record.unchanged).then(*puts).commit()).succeeded:
                return done.revision
        return 0

    async def reinstate(self, machine: str) -> None:
        """Forget the failures of a machine, including those whose jobs have not succeeded elsewhere yet."""
        kv, leases = self._table.kv, self._table.expiry_leases
        failures_key, aside_key, counted_key, reinstated_key = self.keys_of(machine)
        deletes: list[Operation] = [Delete(failures_key), Delete(aside_key), Delete(self._table.failing_key(machine))]
        while (record := await self._read(machine)) is not None:
            if (done := await kv.txn().if_(*record.unchanged).then(*deletes, Delete(counted_key)).commit()).succeeded:
                # This is a separate transaction, because a cluster over its quota accepts only the deletes.
                with suppress(RaftKVError):
                    past = _pack([_until_now()])
                    mark = Put(reinstated_key, past, lease=await leases.get(REINSTATED_S))
                    copy = Put(counted_key, past, lease=await leases.get(ASIDE_S_MAX))
                    is_unchanged = ModRevision(counted_key) < done.revision + 1
                    await kv.txn().if_(is_unchanged).then(mark, copy).else_(mark).commit()
                return

    async def _read(self, machine: str) -> _Record | None:
        """Read the keys of a machine.

        Returns None if another program uses one of these keys. The machine's failures are then not counted.
        """
        keys = self.keys_of(machine)
        entries = [found.kvs[0] if found.kvs else None for found in await read(self._table.kv, *map(Get, keys))]
        count, aside, periods, reinstated = entries
        counted, forgotten = ([] if entry is None else _unpack(entry) for entry in (periods, reinstated))
        if (count and not failures_in(count)) or (aside and not is_aside_key(aside)):
            return None
        if counted is None or forgotten is None:
            return None
        # A clock that was far ahead must not keep new failures from being counted for weeks.
        counted = [one for one in forgotten if one.end_s <= time() and one not in counted] + counted
        revisions = [0 if entry is None else entry.mod_revision for entry in entries]
        unchanged = [ModRevision(key) == revision for key, revision in zip(keys, revisions, strict=True)]
        return _Record(0 if count is None else failures_in(count), counted, unchanged, revisions[0])


def failures_in(entry: KeyValue) -> int:
    """The count in a key of the table `f/`, or 0 if the key belongs to another program."""
    return int(entry.value) if entry.lease and entry.value.isdigit() and len(entry.value) < 20 else 0


def is_aside_key(entry: KeyValue) -> bool:
    """Whether a key of the table `a/` was written by the queue, and not by another program."""
    return entry.lease != 0 and not entry.value


def _last_attempt(job: Job, machine: str) -> Period | None:
    """The period of the job's last attempt on a machine. None if that attempt is no longer in its history."""
    for begin, end in reversed(list(zip(job.history, job.history[1:], strict=False))):
        if begin["state"] == RUNNING and machine_of(begin["who"]) == machine:
            # Add one time step, so that the attempts of workers that are lost together overlap, however short they
            # were.
            return Period(begin["when"], end["when"] + (TIME_STEP_S if end["who"] == NO_WORKER else 0))
    return None


def _failed_attempts(job: Job, machine: str) -> list[Period]:
    """The periods of the job's attempts that have failed on a machine, since the job was submitted or retried."""
    periods: list[Period] = []
    for begin, end in zip(job.history, job.history[1:], strict=False):
        # An attempt that is given back is left with a lower number. Of several workers, the one that reports counts.
        has_failed = begin["state"] == RUNNING and begin["attempt"] == end["attempt"]
        if has_failed and machine_of(begin["who"] if job.workers == 1 else end["who"]) == machine:
            periods.append(Period(begin["when"], end["when"]))
        elif not end["attempt"]:
            periods.clear()
    return periods


def _until_now() -> Period:
    return Period(0.0, round(time(), 3))


def _pack(periods: Sequence[Period]) -> str:
    return json.dumps({"raftkv periods": periods})


def _unpack(entry: KeyValue) -> list[Period] | None:
    """Decode the counted periods. Returns None if the key holds something else."""
    try:
        return [Period(float(begin), float(end)) for begin, end in json.loads(entry.value)["raftkv periods"]]
    except (ValueError, TypeError, LookupError, RecursionError):
        return None
