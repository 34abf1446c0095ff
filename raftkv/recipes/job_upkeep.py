"""What has to be done in a job queue although no client asks for it: the attempts of lost workers end, and jobs whose time
has come are queued.

The leader does it (daemon/upkeep.py): the end of a lease tells it which job to `settle`. Workers do it beside their work, too,
one of them every few seconds, because the cluster may be one of etcd, or have a leader of version 0.1. `NAME/tended` says
when a worker did it last. That is a wall-clock time: a wrong clock only causes a look too many. What has to be done is decided
by keys alone.
"""

import json
import os
from collections import Counter
from dataclasses import replace
from time import monotonic, time
from typing import Final, Sequence

from raftkv.client.results import KeyValue
from raftkv.client.txn import Get, ModRevision, Put, Range, missing
from raftkv.recipes import job_model
from raftkv.recipes.idle_workers import CARE_S, bell
from raftkv.recipes.job_model import RUNNING, SUBMITTED, TIMED_OUT, Job
from raftkv.recipes.job_table import NO_WORKER, JobTable
from raftkv.recipes.job_workers import WorkerTable
from raftkv.recipes.paging import page, pages, ranges_of, read
from raftkv.units import Revision

DUE_MAX: Final = 64
NEEDED_MAX: Final = 8
"""So many needed jobs are looked at each time, in turn: usually the worker that completes a job tells those that wait."""


class Upkeep:
    """The upkeep of one queue by one client."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._last = float("-inf")
        self._seen: Revision = 0
        """That of `tended` when this client saw it last, and since when."""
        self._seen_at = 0.0
        self._is_new = True
        self.has_cares = True
        """Whether there was something to look after the last time."""

    def is_due(self, tended: KeyValue | None, care_s: float, is_busy: bool) -> bool:
        """Whether no worker has done it for a while.

        `tended` is the key of this name. `care_s`: as JobChoice has it. `is_busy`: there are jobs to claim. A new worker
        claims one first, because a thousand of them may start together.
        """
        is_new, self._is_new = self._is_new, False
        now = monotonic()
        if now - self._last < CARE_S or (is_busy and is_new):
            return False
        # Not all workers should see at the same moment that it is time.
        chance = os.urandom(1)[0] / 256
        if tended is None:
            return chance < CARE_S / care_s
        patience = CARE_S + care_s * chance
        if tended.mod_revision != self._seen:
            self._seen, self._seen_at = tended.mod_revision, now
            return bool(abs(time() - json.loads(tended.value)[0]) > patience)
        return now - self._seen_at > patience

    async def run(self, tended: KeyValue | None) -> bool:
        """Do it, unless another client begins now. Returns whether a job has changed."""
        self._last = monotonic()
        table = self._table
        firsts = [page(table.prefix + part, limit=1, keys_only=True) for part in (b"r/", b"s/", b"w/")]
        running, delayed, waiting = (bool(found.kvs) for found in await read(table.kv, *firsts))
        self.has_cares = running or delayed or waiting
        if not self.has_cares:
            return False
        key = table.prefix + b"tended"
        cursor = json.loads(tended.value)[1] if tended is not None else ""
        same = missing(key) if tended is None else ModRevision(key) == tended.mod_revision
        put = Put(key, json.dumps([round(time(), 3), cursor]))
        if not (await table.kv.txn().if_(same).then(put).commit()).succeeded:
            return False
        ended = await self.end_lost() if running else []
        begun = await self.queue_due() if delayed else 0
        if waiting:
            cursor = await self._tell_some(cursor)
            await table.kv.put(key, json.dumps([round(time(), 3), cursor]))
        return bool(ended or begun)

    async def look_at_all(self) -> Sequence[str]:
        """Do everything that is due in this queue, whatever its size. Returns the ids of the jobs whose attempts ended."""
        await self.queue_due()
        ended = await self.end_lost()
        cursor = await self._tell_some("")
        while cursor:
            cursor = await self._tell_some(cursor)
        return ended

    async def tell_workers(self) -> None:
        """Tell the idle workers that there may be work."""
        await self._table.kv.txn().then(bell(self._table.prefix)).commit()

    async def settle(self, job_id: str) -> Job | None:
        """Change a job whose worker is lost, or whose time limit or delay has passed. None: nothing has to be done.

        If it does not exist any more, those that wait for it learn that.

        Everything is read at one revision, and the job is changed only if it is still as it was then. So the member
        that answers may be behind.
        """
        table = self._table
        keys = [
            key_of(job_id)
            for key_of in (table.job_key, table.running_key, table.timer_key, table.progress_key, table.delay_key)
        ]
        claims_of_job = page(table.claims_prefix(job_id), limit=0)
        while True:
            done = await table.kv.txn().then(*map(Get, keys), claims_of_job).commit()
            documents, running, timers, progress, delays, claims = ranges_of(done)
            if not documents.kvs:
                await table.tell_waiting(job_id, None)
                return None
            job = job_model.find_job(documents.kvs[0])
            if job is None:
                return None
            if job.state == RUNNING and running.kvs:
                workers, is_limited = job_model.unpack_needs(running.kvs[0])
                missing_workers = workers - len(await table.all_claims(job_id, claims, done.revision))
                if is_limited and not timers.kvs:
                    changed = await table.time_out(job, NO_WORKER)
                elif job.progress_limit and not progress.kvs:
                    changed = await table.end_stalled(job, NO_WORKER)
                elif missing_workers > 0:
                    changed = await table.write(job, job.given_up(NO_WORKER, lost_workers(missing_workers, job)))
                else:
                    return None
            elif job.state == SUBMITTED and job.starts and not delays.kvs:
                changed = await self._start(job)
            else:
                return None
            if changed is not None:
                if changed.failed_on and job.state == RUNNING and changed.state != TIMED_OUT and job.workers == 1:
                    await WorkerTable(table, None).on_failure(changed.failed_on[-1])
                return changed

    async def end_lost(self) -> Sequence[str]:
        """End the attempts that lack a worker or exceeded their run limit. Returns the ids of those jobs."""
        table, kv = self._table, self._table.kv
        # Whole ranges at one revision: a claim that was left out would look like a lost worker.
        running = await kv.range(prefix=table.prefix + b"r/")
        if not running.kvs:
            return []
        prefix, revision = table.prefix + b"c/", running.revision
        claims = await kv.range(prefix=prefix, revision=revision, keys_only=True)
        alive = Counter(claim.key[len(prefix) :].split(b"/")[0] for claim in claims.kvs)
        timers = await kv.range(prefix=table.prefix + b"t/", revision=revision, keys_only=True)
        in_time = {timer.key[len(prefix) :] for timer in timers.kvs}
        reporting = await kv.range(prefix=table.prefix + b"h/", revision=revision, keys_only=True)
        progress = await kv.range(prefix=table.prefix + b"p/", revision=revision, keys_only=True)
        stalled = {key.key[len(prefix) :] for key in reporting.kvs} - {key.key[len(prefix) :] for key in progress.kvs}
        ended = []
        for entry in running.kvs:
            name = entry.key[len(prefix) :]
            workers, is_limited = job_model.unpack_needs(entry)
            if alive[name] >= workers and (name in in_time or not is_limited) and name not in stalled:
                continue
            changed = await self.settle(name.decode())
            if changed is not None:
                ended.append(changed.id)
        return ended

    async def queue_due(self) -> int:
        """Queue the jobs whose time has come. Returns how many there were."""
        table, begun = self._table, 0
        prefix = table.prefix + b"s/"
        counts = [Range(prefix=table.prefix + part, count_only=True) for part in (b"s/", b"d/")]
        delayed, waiting = (found.count for found in await read(table.kv, *counts))
        due_left = delayed - waiting
        if due_left <= 0:
            return 0
        # In most cases they come first. Those of a client whose clock is wrong can be anywhere.
        async for entries in pages(table.kv, prefix, limit=DUE_MAX, keys_only=True):
            names = list(filter(job_model.is_delay_name, (kv.key[len(prefix) :] for kv in entries)))
            timers = [Get(table.delay_key(job_model.id_of_delay_name(name))) for name in names]
            found = await read(table.kv, *timers) if timers else []
            for name, timer in zip(names, found, strict=True):
                if not timer.kvs:
                    begun += await self._queue(name)
                    due_left -= 1
            if due_left <= 0:
                break
        return begun

    async def _queue(self, name: bytes) -> bool:
        """Queue a job by its name in the index."""
        table = self._table
        job_id = job_model.id_of_delay_name(name)
        if await self.settle(job_id) is not None:
            return True
        job = await table.find(job_id)
        if job is None or not job.starts or job_model.delay_name(job) != name:
            await table.kv.delete(table.prefix + b"s/" + name)  # a client of version 0.1 has released it
        return False

    async def _start(self, job: Job) -> Job | None:
        """Queue a job whose time has come. None if it has changed meanwhile."""
        if job.every:
            return await self._repeat(job)
        return await self._table.write(job, job.without_wait(NO_WORKER, "start time reached", starts=0.0))

    async def _repeat(self, job: Job) -> Job | None:
        """Make the next job of one with `every`, unless the last one has not ended yet. None if it has changed meanwhile."""
        table = self._table
        last = await table.find(job_model.run_id(job)) if job.runs else None
        if last is not None and not last.has_ended:
            return await table.write(job, replace(job, starts=next_start(job)))
        runs = job.runs
        if await table.find(job_model.run_id(replace(job, runs=runs + 1))) is not None:
            runs = await self._last_run(job)  # an earlier job of the same id has made it
        order = await table.kv.increment(table.prefix + b"n")
        made = replace(job_model.run_of(replace(job, runs=runs), NO_WORKER), order=order)
        key = table.job_key(made.id)
        also = [Put(key, made.pack()), *table.index(None, made, {})]
        return await table.write(job, replace(job, starts=next_start(job), runs=runs + 1), missing(key), also=also)

    async def _last_run(self, job: Job) -> int:
        """The highest number of a job that was made of one with this id."""
        prefix = self._table.job_key(job.id + ".")
        numbers = [0]
        async for found in pages(self._table.kv, prefix, keys_only=True):
            numbers += [int(kv.key[len(prefix) :]) for kv in found if kv.key[len(prefix) :].isdigit()]
        return max(numbers)

    async def _tell_some(self, cursor: str) -> str:
        """Look whether some of the needed jobs have succeeded, as their workers may have failed to tell, or were removed.

        Begins behind `cursor`, and returns the next one, or "" at the end.
        """
        table = self._table
        prefix = table.prefix + b"w/"
        for _ in range(NEEDED_MAX):
            start = table.need_prefix(cursor)[:-1] + b"0" if cursor else b""  # behind all keys of `cursor`
            (found,) = await read(table.kv, page(prefix, start=start, limit=1, keys_only=True))
            if not found.kvs:
                return ""
            cursor = found.kvs[0].key[len(prefix) :].split(b"/")[0].decode()
            await table.tell_waiting(cursor, (await table.states([cursor]))[cursor])
        return cursor


def lost_workers(count: int, job: Job) -> str:
    """The error of an attempt that has lost so many workers."""
    return "its worker was lost" if job.workers == 1 else f"{count} of its {job.workers} workers were lost"


def next_start(job: Job) -> float:
    """When a job with `every` is due again: a multiple of that after its first time, so that delays do not add up.

    Clocks may differ from the one that has set the last time. So it is never more than one interval from now.
    """
    now = time()
    intervals = max(1.0, (now - job.starts) // job.every + 1)
    starts = round(min(job.starts + intervals * job.every, now + job.every), 3)
    return starts if starts != job.starts else starts + 0.001
