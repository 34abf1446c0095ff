"""The transaction that changes the state of a job, or of a batch of jobs. keys.py describes the keys.

A change writes the document and the difference of its index entries (entries.py) at once, on the condition that the
document is as it was read.
"""

import math
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Awaitable, Callable, Final, Iterable, Iterator, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.idle_workers import wake_workers
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import Expiring, release
from raftkv.client.recipes.base.paging import page, pages, ranges_of
from raftkv.client.results import KeyValue, OperationResult, TxnResult
from raftkv.client.sansio.txn import (
    BranchItem,
    Compare,
    CreateRevision,
    Delete,
    Get,
    ModRevision,
    Operation,
    Put,
    exists,
    missing,
    nested,
)
from raftkv.common.units import Revision
from raftkv.errors import (
    FencingTokenStale,
    JobNotFound,
    LeaseNotFound,
    NoSpace,
    PermissionDenied,
    RaftKVError,
    TooManyKeys,
)
from raftkv.jobs.model.job import (
    DOCUMENT_BYTES_MAX,
    ENDED,
    NO_WORKER,
    QUEUED,
    RUNNING,
    SUBMITTED,
    SUCCEEDED,
    Job,
    replaced,
    size_bytes_max,
    unpack_running_entry,
    without_workers,
)
from raftkv.jobs.model.label_entries import is_label_entry
from raftkv.jobs.older_clients.marks import UNMARKED_ENTRY, is_own_entry, marked
from raftkv.jobs.storage import label_waits, notifications, usage
from raftkv.jobs.storage.delays import Placement, entry_name
from raftkv.jobs.storage.entries import entry_changes
from raftkv.jobs.storage.keys import (
    ANY_END,
    CRON_LEASE_S,
    CRON_TIMER_KEY,
    INDEXED,
)
from raftkv.jobs.storage.leases import ExpiryLeases, grant_for, has_own_lease, revoke_all
from raftkv.jobs.storage.presence import silent_claims
from raftkv.jobs.storage.reading import OPERATIONS_AT_ONCE, JobReader
from raftkv.jobs.storage.sweep_failures import FAILURES, counted_s
from raftkv.wire import builders
from raftkv.wire.commands import COMPARE_CREATE, EQUAL

ENTRIES_AT_ONCE: Final = 52
"""The most entries that one transaction adds, and the most that it deletes: 50 waits, a state and a delay."""
BATCH_JOBS_MAX: Final = 64
BATCH_BYTES_MAX: Final = 1024 * 1024
NESTED_OPERATIONS_MAX: Final = 16
"""The most waits, conditions and extra operations that a change may have in a shared batch, besides the job's own keys.

The rest of a transaction's 128 operations is for the batch's `also`.
"""


class Attempt(NamedTuple):
    """A running job as one of its workers sees it."""

    job: Job
    claim: KeyValue
    unfinished: int
    """How many of the job's workers have not completed their part yet."""
    timers: Sequence[KeyValue]
    """The timer keys of the job's run limit and progress limit."""
    is_stopping: bool = False
    """Whether one of the job's workers has announced that it is stopped."""


class Change(NamedTuple):
    """One change of a job: its document, its indexes, and the release of its claims."""

    old: Job | None
    """The job as it was read, or None for a new job. The change is not made if the job has changed since."""
    new: Job
    conditions: Sequence[Compare] = ()
    also: Sequence[Operation] = ()
    claims: Sequence[KeyValue] | None = None
    """The claims of `old`, if the caller knows all of them."""
    ends_claim: bool = False
    """Whether the change belongs to the release of a claim, for example because `also` deletes one.

    Such a change may use the reserve of a full cluster (reserve.py).
    """
    unless_needed: bool = False
    """Whether the job is finished only on the condition that no job waits for it.

    That saves the time to notify waiters.
    """


class Written(NamedTuple):
    """The result of a batch of changes."""

    succeeded: bool
    """Whether the conditions of the whole batch held. If not, nothing was changed."""
    jobs: Sequence[Job | None]
    """For each change, the job as it was written, or None if that change was not made."""
    answers: Sequence[OperationResult]
    """The results of the batch's `also`, or of its `otherwise` if the batch has not succeeded."""
    revision: Revision


@dataclass(slots=True)
class _Plan:
    """A change as conditions and operations, and what has to be done after their transaction."""

    new: Job
    conditions: list[Compare]
    operations: list[Operation]
    granted: list[int]
    """The leases of the new timers. They are revoked if the change is not made."""
    afterwards: list[Callable[[], Awaitable[object]]]
    """The steps that follow if the change is made. An error in one of them skips the rest."""
    waiters_index: int | None = None
    """The index of the operation whose result says whether any job waits for this one, if there is one."""


class _Shared:
    """What the changes of one transaction have in common. Planning a change updates it."""

    ends_work = True
    wakes_workers = False
    folds_usage = False
    kept_times: frozenset[float] = frozenset()
    """The times of the shared leases on which the changes put keys."""
    placement: Placement | None = None

    def __init__(self) -> None:
        self.awaited: set[str] = set()
        """The jobs that the jobs of the planned changes have waited for."""


class JobTable(JobReader):
    """Reads and changes the jobs of one queue."""

    def __init__(self, kv: ClientOperations, prefix: bytes) -> None:
        super().__init__(kv, prefix)
        self.expiry_leases = ExpiryLeases(kv, prefix)
        self.written_batches = 0
        """How many calls of `write_batch` have changed a job."""
        self.on_failure: Callable[[Job], Awaitable[None]] | None = None
        """Called after a job with `max_failures` has failed. Without it, the next upkeep checks the count."""

    async def read_attempt(self, job_id: str, token: Revision, timeout: float | None = None) -> Attempt:
        """The attempt that a claim belongs to. Raises JobNotFound, or FencingTokenStale when the claim is lost."""
        keys = (self.job_key(job_id), self.running_key(job_id), self.timer_key(job_id), self.progress_key(job_id))
        while True:
            done = await self.kv.txn().then(page(self.claims_prefix(job_id)), *map(Get, keys)).commit(timeout=timeout)
            claims, documents, running, limit, progress = ranges_of(done)
            job = self.job_in(documents)
            if job is None:
                raise JobNotFound(f"there is no job {job_id!r}")
            found = await self.all_claims(job_id, claims, done.revision)
            claim = next((kv for kv in found if kv.create_revision == token), None)
            if claim is None or job.state != RUNNING or not running.kvs:
                raise self.stale(job, token)
            # These writes do nothing if the job has changed meanwhile, so only the next read shows a lost claim.
            if job.run_limit and not limit.kvs:
                await self.time_out(job, claim.value.decode(errors="replace"))
            elif job.progress_limit and not progress.kvs:
                await self.end_stalled(job, claim.value.decode(errors="replace"))
            else:
                break
        unfinished, is_stopping = unpack_running_entry(running.kvs[0])[0], any(map(_has_announced_stop, found))
        return Attempt(job, claim, unfinished, [*limit.kvs, *progress.kvs], is_stopping)

    async def announce_stop(self, claim: KeyValue) -> None:
        """Set `is_stopping` for the attempt of a claim, unless the claim is gone."""
        again = Put(claim.key, claim.value, lease=claim.lease)
        await reserve.commit(self.kv, self.kv.txn().if_(is_claim(claim)).then(again), ends_work=True)

    def stale(self, job: Job, token: Revision) -> FencingTokenStale:
        """Build the error for a worker whose claim is lost. Its message says what has happened to the job."""
        note = job.history[-1].get("note", "") if job.history else ""
        return FencingTokenStale(
            f"job {job.id!r} is {job.state}{f' ({note})' if note else ''}, and not claimed with token {token}",
            details={"key": self.job_key(job.id), "create_revision": token, "actual": 0},
        )

    async def change(self, job_id: str, change: Callable[[Job], Job]) -> Job:
        """Apply `change` to a job and write the result, retrying if the job has changed meanwhile.

        Raises JobNotFound, and whatever `change` raises.
        """
        while True:
            job = await self.get(job_id)
            changed = change(job)
            if changed is job:
                return job
            written = await self.write(job, changed)
            if written is not None:
                return written

    async def write(
        self,
        old: Job | None,
        new: Job,
        *conditions: Compare,
        also: Sequence[Operation] = (),
        claims: Sequence[KeyValue] | None = None,
        ends_claim: bool = False,
    ) -> Job | None:
        """Write one change of a job: its document, its indexes, and the release of its claims.

        Returns the written job, or None if the job has changed meanwhile or one of `conditions` does not hold. `old` is
        None for a new job. `claims` and `ends_claim` are as in Change.
        """
        return (await self.write_batch([Change(old, new, conditions, also, claims, ends_claim)])).jobs[0]

    async def write_batch(
        self,
        changes: Sequence[Change],
        *conditions: Compare,
        also: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
        timeout: float | None = None,
    ) -> Written:
        """Write changes of different jobs in one transaction, each under its own conditions.

        `batches` says how many changes fit. If one of `conditions` does not hold, only `otherwise` is executed. An
        error fails the whole batch.
        """
        # A single change needs no nested transaction, unless the caller has to know which condition has failed.
        is_nested = len(changes) != 1 or bool(conditions)
        while True:
            shared = _Shared()
            plans: list[_Plan] = []
            operations: list[Operation] = []
            for change in changes:
                plans.append(plan := await self._plan(change, shared))
                operations += [nested(plan.conditions, plan.operations)] if is_nested else plan.operations
            if shared.placement and (guards := shared.placement.guards()):
                operations.append(nested((), guards))
            if shared.wakes_workers:
                operations.append(wake_workers(self.prefix))
            txn = self.kv.txn().if_(*(conditions if is_nested else plans[0].conditions)).then(*operations, *also)
            if is_nested and otherwise:
                txn.else_(*otherwise)
            try:
                done = await reserve.commit(self.kv, txn, ends_work=shared.ends_work, timeout=timeout)
                break
            except (LeaseNotFound, TooManyKeys):
                # A lease of the plans has expired or has too many keys. Drop all of them, and plan again with new ones.
                if not await self._drop_leases(plans, shared):
                    raise  # no lease of the plans has expired or is full, so planning again would not help
                if is_nested and any(plan.new.state == RUNNING for plan in plans):
                    raise  # the missing lease may be that of the claims, and then no retry could succeed
        results = done.responses[: len(plans)] if is_nested and done.succeeded else [done] * len(plans)
        jobs = await self._finish(plans, results, done.revision)
        self.written_batches += any(jobs)
        if shared.folds_usage and any(jobs):
            await usage.fold(self.kv, self.prefix)
        answers = done.responses[len(done.responses) - len(also) :] if done.succeeded else done.responses
        return Written(done.succeeded or not is_nested, jobs, answers, done.revision)

    async def _drop_leases(self, plans: Sequence[_Plan], shared: _Shared) -> bool:
        """Give up the leases of a refused transaction. Returns whether one of them may have caused the refusal."""
        granted = [lease for plan in plans for lease in plan.granted]
        for kept_s in sorted(shared.kept_times):
            await self.expiry_leases.retire(kept_s)
        has_expired = await revoke_all(self.kv, granted) < len(granted)
        return bool(has_expired or shared.kept_times or (shared.placement and await shared.placement.has_closed()))

    async def _plan(self, change: Change, shared: _Shared) -> _Plan:
        """Turn a change into conditions and operations. This grants the leases that the operations need."""
        old, wanted = change.old, change.new
        again: Sequence[str] = ()
        # Before the job is queued, check the jobs that it follows again, whichever of its waits completes last. One of
        # them may have been retried meanwhile, and the two must not run at the same time.
        if wanted.follows and old and _ends_first_wait(old, wanted):
            again = await label_waits.follow_again(self, wanted)
            wanted = replaced(wanted, state=SUBMITTED, history=old.history, waits_for=list(again)) if again else wanted
        new = wanted.signed(self.kv._user_name, old)
        if len(document := new.pack()) > DOCUMENT_BYTES_MAX:  # there is no room for the name of the user
            new, document = wanted, wanted.pack()
        ends_attempt = old is not None and old.state == RUNNING and new.state != RUNNING
        # A cluster over its quota accepts the outcome of a job, an attempt, or one worker's part, but no new work.
        ends_work = old is not None and (change.ends_claim or ends_attempt or new.has_ended)
        shared.ends_work &= ends_work
        shared.wakes_workers |= new.state == QUEUED or (new.workers > 1 and new.state == RUNNING)

        # The document and its entries.
        kept_s = new.kept_s
        leases: dict[float, int] = {}
        for seconds in (kept_s, new.max_failures and counted_s(new)):
            if seconds:
                leases[seconds] = await self.expiry_leases.get(seconds, ends_work=ends_work, order=new.order)
                shared.kept_times |= {seconds}
        key = self.job_key(new.id)
        conditions = [missing(key) if old is None else self.unchanged(old), *change.conditions]
        operations: list[Operation] = [Put(key, marked(document), lease=leases.get(kept_s, 0))]
        plan = _Plan(new, conditions, operations, [], [])
        changed = entry_changes(self.prefix, old, new, leases)
        operations += changed if len(changed) <= ENTRIES_AT_ONCE else await self._without_excess(changed, plan)

        # The keys that do not follow from the document.
        if old and (ends_attempt or _interrupts_joining(old, new)):
            await self._plan_end_of_claims(change.claims, plan)
        if _may_change_timers(old, new):
            await self._plan_timers(old, plan, shared, ends_work=ends_work)
        if old and ends_attempt and _has_usage(old):
            record, is_fold_due = usage.record_of(self.prefix, old, new)
            operations += record
            shared.folds_usage |= is_fold_due
        operations += change.also

        self._plan_other_jobs(change, plan, shared, again)
        return plan

    async def _plan_end_of_claims(self, claims: Sequence[KeyValue] | None, plan: _Plan) -> None:
        """Add the deletion of the job's claims to a plan. `claims` is None if the caller does not know them."""
        if claims is None or len(claims) > 1:
            claims_unchanged, ends_of_claims = await self.end_claims_except(plan.new.id, set())
            plan.conditions.extend(claims_unchanged)
            plan.operations.extend(ends_of_claims)
        elif claims:
            plan.operations.append(Delete(claims[0].key))

    def _plan_other_jobs(self, change: Change, plan: _Plan, shared: _Shared, followed: Sequence[str]) -> None:
        """Add what concerns other jobs: those of the sweep, those that the job follows again, and its waiters."""
        new = plan.new
        if new.max_failures and new.state in FAILURES and self.on_failure is not None:
            plan.afterwards.append(partial(self.on_failure, new))
        for other in followed:
            plan.afterwards.append(partial(self._check_followed, new, other))
        if change.unless_needed:
            plan.conditions.append(self.is_not_needed(new.id))
        elif new.has_ended:
            plan.waiters_index = len(plan.operations)
            if new.state != SUCCEEDED and new.id in shared.awaited:
                # The record's condition would still see a waiter that this transaction cancels, and a read does not.
                plan.operations.append(page(self.need_prefix(new.id), limit=1, keys_only=True))
            else:
                plan.operations.append(notifications.record(self, new))
        shared.awaited.update(change.old.waits_for if change.old else ())

    async def _finish(
        self, plans: Sequence[_Plan], results: Sequence[OperationResult], revision: Revision
    ) -> list[Job | None]:
        """Do what follows the transaction. Returns each written job, or None if its conditions did not hold."""
        jobs: list[Job | None] = []
        notified: list[str] = []
        for plan, result in zip(plans, results, strict=True):
            assert isinstance(result, TxnResult), "each plan is a transaction"
            new = plan.new
            jobs.append(new.at_revision(revision) if result.succeeded else None)
            if not result.succeeded:
                await revoke_all(self.kv, plan.granted)
                continue
            has_waiters = plan.waiters_index is not None and notifications.shows_waiters(
                result.responses[plan.waiters_index]
            )
            with suppress(RaftKVError):  # the upkeep of any worker catches up later
                # A success comes first, because a step that fails skips the others.
                if has_waiters and new.state == SUCCEEDED:
                    await self._persist(partial(self.notify_recorded, new.id, new.state, revision))
                for step in plan.afterwards:
                    await step()
                # This comes after `on_failure`, because notifying the waiters can queue jobs of the sweep.
                if has_waiters and new.state != SUCCEEDED:
                    await self.notify_dependents(new.id, new.state)
                    notified.append(new.id)
        if notified:
            with suppress(RaftKVError):
                await self._delete_records(notified, revision)
        return jobs

    async def _persist(self, notify: Callable[[], Awaitable[None]]) -> None:
        """If a notification is interrupted, repeat it in the background until the client is closed.

        The next upkeep may be hours away, because only a worker that looks for a job runs it.
        """
        await release(self.kv, Expiring(math.inf), "queue the jobs that wait", notify, waits=False)

    async def notify_after_lost_answer(self, job_id: str) -> None:
        """Notify the waiters of a job whose outcome was written, although its transaction got no answer."""

        async def notify() -> None:
            if (record := await self.kv.get_kv(self.notify_key(job_id))) is not None:
                await self.notify_recorded(job_id, (await self.states([job_id]))[job_id], record.mod_revision)

        with suppress(RaftKVError):
            await self._persist(notify)

    async def notify_recorded(self, needed: str, state: str | None, revision: Revision) -> None:
        """Call `notify_dependents`, and then delete the record (notifications.py) that has this mod revision."""
        await self.notify_dependents(needed, state)
        await self._delete_records([needed], revision)

    async def _delete_records(self, job_ids: Sequence[str], revision: Revision) -> None:
        parts = (nested([ModRevision(key) == revision], [Delete(key)], ()) for key in map(self.notify_key, job_ids))
        await self.kv.txn().then(*parts).commit()

    async def _without_excess(self, changed: Sequence[Operation], plan: _Plan) -> list[Operation]:
        """The part of the changed entries that fits into the transaction of a job with many dependencies.

        The other new entries are written now. If the change then fails, they are harmless. The other old entries are
        deleted after the change.
        """
        added, dropped = ([each for each in changed if isinstance(each, kind)] for kind in (Put, Delete))
        await self._commit_all(added[ENTRIES_AT_ONCE:])
        plan.afterwards.append(partial(self._commit_all, dropped[ENTRIES_AT_ONCE:]))
        return [*dropped[:ENTRIES_AT_ONCE], *added[:ENTRIES_AT_ONCE]]

    async def _commit_all(self, operations: Sequence[BranchItem], at_once: int = ENTRIES_AT_ONCE) -> None:
        for first in range(0, len(operations), at_once):
            await self.kv.txn().then(*operations[first : first + at_once]).commit()

    def _timer_durations(self, job: Job | None) -> dict[bytes, float]:
        """The timer keys of a job in its state, with their seconds. The delay is not among them: it has a fixed end."""
        durations: dict[bytes, float] = {}
        if job and job.state == RUNNING:
            durations = {self.timer_key(job.id): job.run_limit, self.progress_key(job.id): job.progress_limit}
        if job and job.follows_cron:
            durations[self.new_cron_key(job.id)] = CRON_LEASE_S
        return {key: seconds for key, seconds in durations.items() if seconds}

    async def _plan_timers(self, old: Job | None, plan: _Plan, shared: _Shared, *, ends_work: bool) -> None:
        """Add the difference between the timers of `old` and those of the new job to a plan."""
        new, operations = plan.new, plan.operations
        delay, cron = self.delay_key(new.id), self.new_cron_key(new.id)
        before, after = self._timer_durations(old), self._timer_durations(new)
        stopped = [key for key in before if before[key] != after.get(key)]
        begun = {key: seconds for key, seconds in after.items() if seconds != before.get(key)}
        old_starts = old.starts if old else 0
        if old_starts and old_starts != new.starts:
            stopped.append(delay)
        found = [await self.kv.get_kv(key) for key in stopped]
        if new.starts and new.starts != old_starts:
            begun[delay] = max(new.starts - time(), 0.001)
        ended = [timer for timer in found if timer is not None]
        # The leases of older clients cannot be told from those of others, and are left to expire. This step comes
        # first, because a step that fails skips the others.
        plan.afterwards.insert(0, partial(revoke_all, self.kv, [kv.lease for kv in ended if has_own_lease(kv)]))
        # The key of `cron` has to expire with its lease, because that makes the leader check the queue.
        operations += [Delete(key) for key in stopped if key not in begun and key != cron]
        shared.wakes_workers |= delay in begun or cron in begun
        entry = b""
        if delay in begun:
            shared.placement = shared.placement or Placement(self.kv, self.prefix)
            if entry := await shared.placement.place(new, ends_work=ends_work):
                del begun[delay]
                operations += [Put(delay, entry), Put(self.prefix + entry, INDEXED)]
        outdated = [entry_name(timer, new.id) for timer in ended if timer.key == delay]
        operations += [Delete(self.prefix + name) for name in outdated if name not in (b"", entry)]
        if cron in begun:
            begun[self.prefix + CRON_TIMER_KEY] = 0.001
        for key, seconds in begun.items():
            timer = await grant_for(self.kv, key, seconds, ends_work=ends_work, holds=new.state == RUNNING)
            operations.append(timer.put)
            plan.granted.append(timer.id)

    async def _check_followed(self, job: Job, other: str) -> None:
        """Check a job that is followed again: it may have finished before `job` was registered as its waiter."""
        if is_label_entry(other):
            await label_waits.check(self, label_waits.wait_of(job, other))
        elif (state := (await self.states([other]))[other]) is None or state in ENDED:
            await self.tell(job.id, other, state)

    async def delete_at_work(self, at_work_key: bytes) -> None:
        """Delete a worker's key in `u/` because its work has stopped, so that the next attempt may start."""
        try:
            await self.kv.txn().if_(exists(at_work_key)).then(Delete(at_work_key), wake_workers(self.prefix)).commit()
        except NoSpace:
            await self.kv.delete(at_work_key)  # no wake-up is needed: workers poll while they skip a job

    async def time_out(self, job: Job, who: str) -> Job | None:
        """Terminate the attempt of a running job whose run limit has passed. `who` is the worker that has noticed it.

        If a worker is lost or does not answer, nothing shows that the job has run for so long, and the attempt counts
        as lost. That worker's key in `u/` still holds back the next attempt.
        """
        claims, running = await self.claims(job.id), await self.kv.get_kv(self.running_key(job.id))
        silent = await silent_claims(self, [claim for claim in claims if claim.value != who.encode()])
        alive = [claim.value.decode(errors="replace") for claim in claims if claim not in silent]
        lost = 0 if running is None else unpack_running_entry(running)[0] - len(alive)
        ended = without_workers(job, lost, alive) if lost > 0 else job.timed_out(who)
        return await self.write(job, ended, missing(self.timer_key(job.id)))

    async def end_stalled(self, job: Job, who: str) -> Job | None:
        """Terminate the attempt of a running job whose progress limit has passed."""
        return await self.write(job, job.stalled(who), missing(self.progress_key(job.id)))

    async def notify_dependents(self, needed: str, state: str | None) -> None:
        """Notify the jobs that wait for `needed` of its final state, which is None if it no longer exists.

        If it has finished without success, the jobs that need its success keep waiting, as a retry may still succeed.
        """
        if state is not None and state not in ENDED:
            return
        values = (UNMARKED_ENTRY, INDEXED, ANY_END) if state in (SUCCEEDED, None) else (ANY_END,)
        async for entries in pages(self.kv, self.need_prefix(needed)):
            for entry in entries:
                if (wait := label_waits.wait_named(entry)) is not None:
                    await label_waits.tell(self, wait, needed, state)
                    continue
                ids = self.wait_of(entry)
                if ids is None or entry.value not in values or await self.tell(ids[1], needed, state):
                    continue
                (job,) = await self.find_all([ids[1]])
                if is_own_entry(entry, is_named_by_job=job is not None and needed in (*job.needs, *job.follows)):
                    await self.delete_unchanged(entry)

    async def write_corrections(self, corrections: Sequence[BranchItem]) -> bool:
        """Write corrections of the index by needs, or its checkpoint.

        Returns False if the cluster refuses them. Lookups are correct without them.
        """
        try:
            await self._commit_all(corrections, OPERATIONS_AT_ONCE)
        except (NoSpace, PermissionDenied):
            return False
        return True

    async def delete_unchanged(self, entry: KeyValue) -> None:
        """Delete a key unless it was written since it was read."""
        await self.kv.txn().if_(ModRevision(entry.key) == entry.mod_revision).then(Delete(entry.key)).commit()

    async def tell(self, job_id: str, needed: str, state: str | None) -> bool:
        """Like `notify_dependents`, for one waiting job. Returns whether that job was waiting for `needed`."""
        while (job := (await self.find_all([job_id]))[0]) is not None and needed in job.waits_for:
            if state is None and await self.had_succeeded(needed, self.need_prefix(needed) + job_id.encode()):
                state = SUCCEEDED
            if state == SUCCEEDED or needed not in job.needs:
                others = [other for other in job.waits_for if other != needed]
                note = f"{needed} has succeeded" if state == SUCCEEDED else f"{needed} has ended: {state or 'removed'}"
                changed = job.without_wait(NO_WORKER, note, waits_for=others)
            elif state is None:
                changed = job.without_need(needed, NO_WORKER)
            else:
                return True
            if await self.write(job, changed) is not None:
                return True
        return False

    async def had_succeeded(self, removed: str, wait_key: bytes) -> bool:
        """Whether a job that no longer exists had succeeded for the waiter with this key in `w/`."""
        return await notifications.proves_success(self, removed, wait_key)

    def removal(self, job: Job) -> Sequence[Operation]:
        """The operations that delete a finished job and its entries. Commit them only on the condition `unchanged`."""
        return [Delete(self.job_key(job.id)), *entry_changes(self.prefix, job, None)]

    async def end_claims_except(self, job_id: str, kept: set[bytes]) -> tuple[Sequence[Compare], Sequence[Operation]]:
        """The conditions and the operations by which a change deletes the claims of a job, and no other key.

        It spares the keys in `kept`, which the change may also write.
        """
        # Each new claim also writes the document, so the change fails if there are more claims than were read here.
        prefix = self.claims_prefix(job_id)
        found = await self.kv.range(prefix=prefix, keys_only=True)
        ended = {entry.key for entry in found.kvs if self._is_claim(entry)} - kept
        keys = sorted(kept.union(entry.key for entry in found.kvs))
        runs = [list(run) for are_ended, run in groupby(keys, lambda key: key in ended) if are_ended]
        if all(len(run) == 1 for run in runs):
            return [], [Delete(run[0]) for run in runs]
        # A job can have more workers than a transaction has operations, so delete the claims as ranges. The condition
        # ensures that no other key was created in these ranges meanwhile.
        no_new_key = CreateRevision(prefix, prefix=True) < found.revision + 1
        return [no_new_key], [Delete(run[0], run[-1] + b"\0") for run in runs]


def _has_announced_stop(claim: KeyValue) -> bool:
    """A claim is written once when it is made. Only `announce_stop` writes it again."""
    return claim.version > 1


def _interrupts_joining(old: Job, new: Job) -> bool:
    """Whether a queued job for several workers changes without starting. Some of them may have claimed it already."""
    return old.workers > 1 and old.state == QUEUED and new.state != RUNNING


def _may_change_timers(old: Job | None, new: Job) -> bool:
    return bool(new.run_limit or new.progress_limit or new.starts or new.cron or (old and old.starts))


def _has_usage(running: Job) -> bool:
    """Whether an attempt uses resources: those that its job needs, or the amounts that its machine has given it."""
    return bool(running.resources or (running.history and "amounts" in running.history[-1]))


def _ends_first_wait(old: Job, new: Job) -> bool:
    """Whether the change queues the job for its first attempt because a wait has completed, and not by `unblock`."""
    is_queued = old.state == SUBMITTED and new.state == QUEUED
    return is_queued and not (old.attempt or old.returns) and new.history[-1]["who"] == NO_WORKER


def is_claim(claim: KeyValue) -> Compare:
    """The condition that this claim still exists."""
    return Compare(builders.compare(EQUAL, COMPARE_CREATE, claim.key, claim.create_revision))


def batches(changes: Iterable[Change], jobs_max: int = BATCH_JOBS_MAX) -> Iterator[list[Change]]:
    """Split the changes, in order, into lists that each fit into one transaction."""
    batch: list[Change] = []
    size_bytes = 0
    for change in changes:
        job = change.new
        waits = len(job.waits_for) + (0 if change.old is None else len(change.old.waits_for))
        # A nested transaction may have only as many operations as the outer one leaves over. So a change with many
        # operations gets a batch of its own.
        is_wide = waits + len(change.conditions) + len(change.also) > NESTED_OPERATIONS_MAX or job.workers > 1
        # Each new job with `cron` writes the queue's timer, and etcd refuses a transaction that writes a key twice.
        job_bytes = BATCH_BYTES_MAX if is_wide or job.cron else size_bytes_max(job)
        if batch and (len(batch) == jobs_max or size_bytes + job_bytes > BATCH_BYTES_MAX):
            yield batch
            batch, size_bytes = [], 0
        batch.append(change)
        size_bytes += job_bytes
    if batch:
        yield batch
