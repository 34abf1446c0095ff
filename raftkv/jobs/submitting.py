"""How jobs are submitted: one write for a single job, and few writes for many jobs.

Each job gets the next value of the counter `n`, its place in the order of submission. A submitter without competitors
knows the counter, and advances it by compare-and-put in the transaction that writes the job. Otherwise it first
reserves numbers with `increment`. That is one more write, but it cannot conflict, so submitters do not starve.

In a call without any option, the ids are generated here from the numbers, so the jobs cannot exist yet. The conditions
of their transactions only keep a retried request from writing them twice.

Nobody else has seen a new job yet, so its fields are set in place, through `vars`. Copying the frozen job at each step
would take twice as long.
"""

import os
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, Iterable, Iterator, NamedTuple, Sequence

from raftkv.client.recipes.base.adapter import is_blocking, runtime_of
from raftkv.client.recipes.base.idle_workers import wake_workers
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.results import KeyValue, TxnResult
from raftkv.client.sansio.outcome import mark_partial
from raftkv.client.sansio.txn import Compare, Operation, Put, Value, exists, missing, nested
from raftkv.common.limits import DEFAULT_LIMITS, KIB
from raftkv.errors import (
    InvalidRequest,
    JobNotFound,
    PermissionDenied,
    RaftKVError,
    RequestTooLarge,
    TooManyOperations,
    UserNotFound,
)
from raftkv.jobs.model.document import as_json
from raftkv.jobs.model.job import (
    CODEC,
    NAME_BYTES_MAX,
    QUEUED,
    SUBMITTED,
    SUCCEEDED,
    Job,
    is_excluded,
    replaced,
    shortened,
    time_in,
)
from raftkv.jobs.model.label_entries import is_label_entry, labels_of
from raftkv.jobs.model.options import NewJob, Payload, plain_job, text_if_plain
from raftkv.jobs.older_clients.marks import marked
from raftkv.jobs.queries.summary import no_job_has
from raftkv.jobs.storage import expired, label_waits
from raftkv.jobs.storage.dependencies import (
    check_chain,
    read_dependencies,
    recheck_dependencies,
    unfinished,
)
from raftkv.jobs.storage.entries import entry_changes
from raftkv.jobs.storage.keys import COUNTER_KEY
from raftkv.jobs.storage.kinds import QueuedKinds
from raftkv.jobs.storage.search import hints_for, hints_for_any, search
from raftkv.jobs.storage.table import Change, JobTable, batches

ROOT_ROLE: Final = "root"
HOW_TO_FINISH: Final = (
    'to avoid duplicates, submit only the unconfirmed jobs, each with its job_id from details["unconfirmed"]'
)
ID_BYTES: Final = 8
QUEUED_JOBS_MAX: Final = 236
"""The most jobs in one transaction.

Larger transactions cost the members less per job, but block their event loops for longer.
"""
QUEUED_BYTES_MAX: Final = 256 * KIB
"""The most bytes of documents and of their keys in one transaction, unless it has only one job."""
GROUPS_MAX: Final = 8
"""The most nested transactions in a batch. It is enough for QUEUED_JOBS_MAX jobs with three keys each."""
OPERATIONS_MAX: Final = DEFAULT_LIMITS.txn_operations_max - GROUPS_MAX - 1
"""The most operations in one group.

A nested transaction may have only as many as the outer transaction leaves over, and the outer one has the groups and
the write that wakes the workers.
"""


class _Group(NamedTuple):
    """New jobs that are queued immediately, and the nested transaction that writes them."""

    jobs: list[Job]
    conditions: list[Compare]
    operations: list[Operation]


class _Call(NamedTuple):
    """One call of `submit`."""

    is_plain: bool
    """Whether none of its jobs has an option or an id."""
    stored: dict[str, Job]
    """Its jobs by id, each as soon as it is known to exist."""
    sent: list[Job]
    """The jobs of its latest transaction."""


class Unfinished(NamedTuple):
    """The ids of a call of `submit` that has failed or was interrupted, in order."""

    submitted: list[str]
    unconfirmed: list[str]
    unanswered: list[str]
    """The first unconfirmed jobs, if a blocking client has sent their transaction. All of them exist, or none."""


class Submitter:
    """Submits jobs to one queue. Tasks and threads can share it, because transactions check its cached counter."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._kinds = QueuedKinds(table)
        self._counter_key = table.prefix + COUNTER_KEY
        self._counter: int | None = None
        """The value of the counter `n` after this submitter's last submit. None before the first submit."""
        self._is_alone = False
        """Whether the next submit can expect to find the counter unchanged."""
        self.unfinished = Unfinished([], [], [])
        """The latest call that has raised after its validation. The command line says how to finish it."""
        self.account = ""
        """The local account that new jobs name as their submitter if the client has no login."""

    async def submit(self, given: Iterable[NewJob | Payload], who: str) -> list[Job]:
        """Implements `submit_all` of the queue. `who` is the submitter's name in the history."""
        if isinstance(given, str | bytes):
            raise InvalidRequest("submit_all needs a list of jobs, not one text: use submit")
        # Convert each payload to text immediately, because an iterator may change an object that it has yielded.
        items = list(map(text_if_plain, given))
        made, named, held = _build_jobs(items)
        call = _Call(all(isinstance(each, str) for each in items), {}, [])
        jobs, awaited, stored = made, {}, call.stored
        # All validation happens before the first write. Jobs without options need none, and wait for nothing.
        if not call.is_plain:
            jobs = await self._with_waits(await self._new_among(made, named, stored))
            held.update(job.id for job in jobs if not job.is_on_hold)
            awaited = await self._awaited_by_label(jobs)
        _begin_histories(jobs, held, who, self._table.kv._user_name, self.account)
        existing_count = len(stored)
        try:
            start = 0
            for place, by_entry in awaited.items():
                # An awaited job must exist first, or it would count as removed.
                await self._write(jobs[start:place], call)
                await self._write_waiting(jobs[place], by_entry, call)
                start = place + 1
            await self._write(jobs[start:], call)
        except BaseException as error:
            self.unfinished = ids = _unfinished(made, call)
            if isinstance(error, RaftKVError):
                _explain(error, ids, has_written=len(stored) > existing_count)
            raise
        return [stored[job.id] for job in made]

    async def _new_among(self, made: Sequence[Job], named: Sequence[str], stored: dict[str, Job]) -> list[Job]:
        """Return the jobs that do not exist yet, and add the others to `stored`. `named` has the ids to look for.

        Nothing is written for a job that exists, not even the counter. So a program that submits the same jobs at each
        start can start while the cluster is full. Raises InvalidRequest and PermissionDenied.
        """
        stored.update((job.id, job) for job in await self._table.find_all(named) if job is not None)
        new: dict[str, Job] = {}
        for job in made:
            if job.id in stored:
                _check_same(stored[job.id], job)
            elif (first := new.setdefault(job.id, job)) is not job and not first.is_same(job):
                raise InvalidRequest(
                    f"two different jobs of this call have the id {job.id!r}: nothing was submitted; "
                    f"they differ in {', '.join(_differences(first, job))}"
                )
        await _check_tenants(self._table.kv, (job.tenant for job in new.values()))
        return list(new.values())

    async def _with_waits(self, jobs: list[Job]) -> list[Job]:
        """Return the jobs with `waits_for` set to their unfinished dependencies.

        Raises JobNotFound and InvalidRequest.
        """
        if not any(job.waits_for or job.needs for job in jobs):
            return jobs
        known = await read_dependencies(self._table, jobs, but={job.id for job in jobs})
        for job in jobs:
            if job.cron:
                check_chain(job, known)
                await self._refuse_cycle(job, known)
                known[job.id] = job
                continue
            waits_for = unfinished(job, known)
            for needed in job.needs:
                if not is_label_entry(needed) and known[needed].is_recurring:
                    raise InvalidRequest(
                        f"job {needed!r} is recurring and never succeeds, so no job can need it: "
                        f"name one of the jobs that it has made, such as {needed + '.1'!r}, or give both a cron"
                    )
            # A job can depend only on earlier jobs of this call, so there is no cycle.
            known[job.id] = replaced(job, waits_for=waits_for)
        return [known[job.id] for job in jobs]

    async def _refuse_cycle(self, job: Job, known: dict[str, Job]) -> None:
        """Raise InvalidRequest if a job with `cron` would depend on itself.

        That is possible because a job of a chain can be removed and then submitted again with other dependencies.
        """
        seen, level = {*job.needs}, [known[name] for name in job.needs]
        while names := sorted({name for other in level for name in other.needs} - seen):
            if job.id in names:
                raise InvalidRequest(f"job {job.id!r} would need itself through the jobs that it needs")
            seen.update(names)
            stored = await self._table.find_all([name for name in names if name not in known])
            level = [*(known[name] for name in names if name in known), *filter(None, stored)]

    async def _awaited_by_label(self, jobs: Sequence[Job]) -> dict[int, dict[str, list[str]]]:
        """Resolve label entries to the ids of the jobs that have not succeeded yet.

        The result maps the index of each waiting job in `jobs` to the ids for each of its label entries. Raises
        JobNotFound.
        """
        table = self._table
        labels = {each: labels_of(each) for job in jobs for each in job.waits_for if is_label_entry(each)}
        if not labels:
            return {}
        states: dict[str, dict[str, str]] = {entry: {} for entry in labels}

        oldest = {entry: expired.Oldest() for entry in labels}

        def has_labels(entry: str, job: Job) -> bool:
            return not job.is_recurring and not is_excluded(job, None, labels[entry])

        def add(job: Job | None, document: KeyValue | None = None) -> None:
            for entry in labels:
                if job is not None and has_labels(entry, job):
                    states[entry][job.id] = job.state
                    if document is not None:
                        oldest[entry].add(job, document)

        async for documents in search(table, hints_for_any(labels.values())):
            for document in documents:
                add(table.job_of(document), document)
        recorded = {
            entry: await expired.counted(table, hints_for(labels[entry]), partial(has_labels, entry), oldest[entry])
            for entry in {each for job in jobs for each in job.needs if each in labels}
        }
        awaited: dict[int, dict[str, list[str]]] = {}
        for place, job in enumerate(jobs):
            for entry in filter(is_label_entry, job.waits_for):
                if not states[entry]:
                    raise no_job_has(labels[entry])
                if entry in job.needs:
                    _refuse_expired(
                        [one for one in recorded[entry] if one.id not in states[entry] and one.id != job.id]
                    )
                ids = [other for other, state in states[entry].items() if state != SUCCEEDED and other != job.id]
                awaited.setdefault(place, {})[entry] = ids
            add(job)
        return awaited

    async def _write_waiting(self, job: Job, awaited: dict[str, list[str]], call: _Call) -> None:
        """Write a job that waits for labels. The job is written last, so that its list of awaited jobs is complete."""
        vars(job)["order"] = await self._reserve(1)
        for entry, ids in awaited.items():
            await label_waits.register(self._table, label_waits.wait_of(job, entry), ids)
        await self._write_each([job], call)

    async def _write(self, jobs: list[Job], call: _Call) -> None:
        """Give the jobs their order numbers and write them."""
        tried = self._take_next_order() if len(jobs) == 1 else 0
        if not jobs or (tried and await self._write_with_counter(jobs[0], tried, call)):
            return
        # A job that was tried keeps its id, because the condition also fails for a duplicate request.
        _number(jobs, await self._reserve(len(jobs)), names=call.is_plain and not tried)
        # The batches are written in sequence, so a worker never sees a job before the jobs that were submitted ahead of
        # it.
        if any(job.state == SUBMITTED for job in jobs):
            for changes in batches(Change(None, job) for job in jobs):
                await self._write_changes(changes, call)
        elif len(jobs) <= QUEUED_JOBS_MAX or is_blocking(self._table.kv):
            for batch in self._queued_batches(jobs, call):
                await self._finish(_jobs_of(batch), await self._commit(batch, call), call)
        else:
            await self._write_overlapping(self._queued_batches(jobs, call), call)

    async def _write_with_counter(self, job: Job, order: int, call: _Call) -> bool:
        """Try to write the job and the counter in one transaction, which works if nobody else submits.

        Returns whether that worked.
        """
        _number([job], order, names=call.is_plain)
        is_unchanged = Value(self._counter_key) == b"%d" % (order - 1)
        advance = Put(self._counter_key, b"%d" % order)
        if job.state == QUEUED:
            written = await self._commit(next(self._queued_batches([job], call)), call, [is_unchanged], [advance])
        else:
            call.sent[:] = [job]
            written = [one] if (one := await self._table.write(None, job, is_unchanged, also=[advance])) else []
        if written:
            self._counter, self._is_alone = order, True
            await self._on_written(written, call)
        return bool(written)

    def _take_next_order(self) -> int:
        """The order number that the next job probably gets, or 0 if other submitters may have changed the counter."""
        counter = self._counter
        if counter is None or not self._is_alone:
            return 0
        self._is_alone = False  # until this write succeeds, other tasks must not expect the same number
        return counter + 1

    async def _reserve(self, count: int) -> int:
        """Reserve `count` consecutive order numbers, and return the first."""
        last = await self._table.kv.increment(self._counter_key, count)
        # If other submitters took numbers since the last submit, a compare-and-put would probably fail and waste a
        # write.
        self._counter, self._is_alone = last, self._counter in (None, last - count)
        return last - count + 1

    def _queued_batches(self, jobs: Sequence[Job], call: _Call) -> Iterator[list[_Group]]:
        """Split jobs that are queued immediately, in order, into batches that each fit into one transaction.

        Such jobs have no timers and no waits, and rarely exist already. So each group of a batch shares its conditions,
        which costs the members less than a nested transaction per job.
        """
        batch: list[_Group] = []
        count = size_bytes = 0
        history = as_json(jobs[0].history)  # the queued jobs of a call have equal histories
        for job in jobs:
            key, document = self._table.job_key(job.id), marked(CODEC.encode(vars(job), history))
            operations = [Put(key, document), *entry_changes(self._table.prefix, None, job)]
            job_bytes = len(document) + len(key) * len(operations)
            if batch and (count == QUEUED_JOBS_MAX or size_bytes + job_bytes > QUEUED_BYTES_MAX):
                yield batch
                batch, count, size_bytes = [], 0, 0
            if not batch or len(batch[-1].operations) + len(operations) > OPERATIONS_MAX:
                batch.append(_Group([], [], []))
            batch[-1].jobs.append(job)
            batch[-1].operations.extend(operations)
            if not call.is_plain:
                batch[-1].conditions.append(missing(key))
            count, size_bytes = count + 1, size_bytes + job_bytes
        yield batch

    async def _write_overlapping(self, queued: Iterable[list[_Group]], call: _Call) -> None:
        """Send each batch while the previous one is in flight, so that the client and the members work in parallel.

        The cluster accepts a batch only if the previous one exists. Otherwise the batch is sent again.
        """
        import asyncio

        sent: list[tuple[list[_Group], asyncio.Task[list[Job]]]] = []

        async def finish_oldest() -> None:
            batch, task = sent[0]
            await self._finish(_jobs_of(batch), await task or await self._commit(batch, call), call)
            del sent[0]

        try:
            for batch in queued:
                after = [exists(self._table.job_key(previous[-1].jobs[-1].id)) for previous, _ in sent]
                sent.append((batch, asyncio.create_task(self._commit(batch, call, after))))
                # One turn for the task, and one for the connection that sends its request.
                await runtime_of(self._table.kv).let_tasks_run(iterations=2)
                if after:
                    await finish_oldest()
            await finish_oldest()
        finally:
            for _, task in sent:
                if not task.cancel() and not task.cancelled():
                    task.exception()  # the caller gets the first error, so asyncio need not report this one

    async def _commit(
        self, batch: Sequence[_Group], call: _Call, conditions: Sequence[Compare] = (), advance: Sequence[Put] = ()
    ) -> list[Job]:
        """If `conditions` hold, `advance` the counter and write each group whose own conditions hold.

        Returns the written jobs.
        """
        table = self._table
        call.sent[:] = _jobs_of(batch)
        if call.is_plain and not advance:
            # Without the counter, guard against a duplicate request by the last job, which is claimed last. The first
            # job may already be done and removed when the duplicate arrives.
            conditions = [missing(table.job_key(batch[-1].jobs[-1].id)), *conditions]
        if len(batch) == 1:
            conditions, operations = [*conditions, *batch[0].conditions], batch[0].operations
        else:
            operations = [nested(group.conditions, group.operations) for group in batch]
        written = []
        with suppress(RequestTooLarge, TooManyOperations):  # this cluster has lower limits than the default ones
            done = (
                await table.kv.txn().if_(*conditions).then(*operations, wake_workers(table.prefix), *advance).commit()
            )
            for group, result in zip(batch, [done] if len(batch) == 1 else done.responses, strict=False):
                if isinstance(result, TxnResult) and result.succeeded:
                    written += group.jobs
        for job in written:
            vars(job)["revision"] = done.revision
        return written

    async def _write_changes(self, changes: Sequence[Change], call: _Call) -> None:
        written: list[Job] = []
        call.sent[:] = [change.new for change in changes]
        with suppress(RequestTooLarge, TooManyOperations):
            written += filter(None, (await self._table.write_batch(changes)).jobs)
        await self._finish([change.new for change in changes], written, call)

    async def _finish(self, jobs: Iterable[Job], written: Sequence[Job], call: _Call) -> None:
        """Record which of the `jobs` of a batch were `written`, and write the others."""
        await self._on_written(written, call)
        await self._write_each([job for job in jobs if job.id not in call.stored], call)

    async def _write_each(self, jobs: Sequence[Job], call: _Call) -> None:
        """Write the jobs one by one. A job that another submitter has written meanwhile is only compared."""
        for job in jobs:
            call.sent[:] = [job]
            while (written := await self._table.write(None, job)) is None:
                if (written := await self._table.find(job.id)) is not None:
                    _check_same(written, job)
                    break
            await self._on_written([written], call)

    async def _on_written(self, written: Sequence[Job], call: _Call) -> None:
        call.stored.update({job.id: job for job in written})  # first, because the next steps can fail
        if not call.is_plain:
            call.stored.update((job.id, job) for job in await recheck_dependencies(self._table, written))
            await self._kinds.on_submitted(written)


def _refuse_expired(needed: Sequence[Job]) -> None:
    """Raise JobNotFound if a job would need these jobs, which have expired without success."""
    if needed:
        others = f" (and {len(needed) - 1} more)" * (len(needed) > 1)
        raise JobNotFound(
            f"job {needed[0].id!r}{others} has the needed labels, but is {needed[0].state} and no longer kept: "
            "submit it again with the same id, or `remove` it to do without it"
        )


def _jobs_of(batch: Iterable[_Group]) -> list[Job]:
    return [job for group in batch for job in group.jobs]


def _unfinished(made: Sequence[Job], call: _Call) -> Unfinished:
    submitted = [job.id for job in made if job.id in call.stored]
    unconfirmed = [job.id for job in made if job.id not in call.stored]
    return Unfinished(submitted, unconfirmed, [job.id for job in call.sent if job.id not in call.stored])


def _explain(error: RaftKVError, ids: Unfinished, *, has_written: bool) -> None:
    """Add the jobs that exist, and those to submit again, to the error of a write."""
    error.details = {**error.details, "submitted": ids.submitted, "unconfirmed": ids.unconfirmed}
    count = len(ids.submitted)
    if has_written and ids.unconfirmed:
        mark_partial(error, f"{count} of {count + len(ids.unconfirmed)} jobs are submitted", HOW_TO_FINISH)
    elif has_written:
        done = f"job {ids.submitted[0]} is" if count == 1 else f"all {count} jobs are"
        mark_partial(error, f"{done} submitted", "do not submit again")


@lru_cache(maxsize=16)
def _first_entries(who: str, user: str) -> Sequence[dict[str, Any]]:
    """The history of a job that is submitted and queued. It is the same for all jobs, except for its times."""
    return Job("", "").submitted(who).moved(QUEUED, who).signed(user, None).history


def _begin_histories(jobs: Iterable[Job], held: set[str], who: str, user: str, account: str) -> None:
    """Set the initial state and history of each job, and queue the jobs whose ids are not in `held`."""
    now = {"when": time_in(0.0)}
    submitted, queued = _first_entries(who, user)
    if account and not user:
        submitted = submitted | {"account": shortened(account, NAME_BYTES_MAX)}
    for job in jobs:
        job.history.append(submitted | now)
        if job.id not in held:
            job.history.append(queued | now)
            vars(job)["state"] = QUEUED


def _number(jobs: Iterable[Job], first: int, *, names: bool) -> None:
    """Give the jobs consecutive order numbers. With `names`, the number also replaces the first half of each id.

    The keys of jobs that run at the same time are then adjacent, so a commit of the store writes a few pages for them
    instead of one page per key. The random half keeps the id unique if the queue is deleted and created again.
    """
    for order, job in enumerate(jobs, first):
        vars(job)["order"] = order
        if names:
            vars(job)["id"] = f"{order:08x}{job.id[ID_BYTES:]}"


def _build_jobs(given: Sequence[NewJob | str]) -> tuple[list[Job], list[str], set[str]]:
    """Build the jobs.

    Returns them, the ids that the caller has chosen, and the ids of the jobs on hold. Raises InvalidRequest.
    """
    made, held = [], set()
    named: dict[str, None] = {}
    drawn = os.urandom(ID_BYTES * len(given)).hex(" ", ID_BYTES).split()
    for each, job_id in zip(given, drawn, strict=True):
        if not isinstance(each, NewJob):
            made.append(plain_job(job_id, each))
            continue
        made.append(each.made(each.job_id or job_id))
        if each.hold and each.job_id not in named:  # if two jobs have the same id, the first one is submitted
            held.add(made[-1].id)
        if each.job_id:
            named[each.job_id] = None
    return made, list(named), held


def _check_same(existing: Job, job: Job) -> None:
    """Raise InvalidRequest unless both jobs were submitted with the same arguments."""
    if not existing.is_same(job):
        differing = _differences(existing, job)
        raise InvalidRequest(
            f"job {job.id!r} already exists with other arguments ({', '.join(differing)}): "
            "use the same ones, or submit this one with another id",
            details={"existing": job.id, "differing": differing},
        )


def _differences(one: Job, other: Job) -> list[str]:
    """The arguments of `submit` in which two jobs differ, such as "attempts" or "env PATH".

    Values are left out, because errors end up in logs, and a variable can hold a secret.
    """
    found, of_other = [], other._arguments()
    for name, own in one._arguments().items():
        others = of_other[name]
        if isinstance(own, dict):
            found += [f"{name} {key}" for key in sorted(own | others) if own.get(key) != others.get(key)]
        elif name in ("needs", "follows"):
            found += sorted({f"{name}_labels" if is_label_entry(each) else name for each in {*own} ^ {*others}})
        elif own != others:
            found.append({"attempts_max": "attempts", "pause": "retry_delay"}.get(name, name))
    return found


async def _check_tenants(kv: ClientOperations, tenants: Iterable[str]) -> None:
    """Raise PermissionDenied unless each tenant is empty, the user's name, or one of the user's roles.

    A user with the role root may name any tenant. The client makes this check, because to the cluster a job is only a
    set of keys. The check prevents mistakes, but any user who may write the queue can forge a tenant.
    """
    others = set(tenants) - {""}
    if not others or not (user := kv._user_name) or others == {user}:
        return
    roles: list[str] = []
    with suppress(UserNotFound):
        roles = await kv.user_get(user)
    allowed = {user, *roles}
    if others <= allowed or ROOT_ROLE in roles:
        return
    # A client can have a user name, for example from its certificate, although the cluster requires no login.
    with suppress(PermissionDenied):
        if not (await kv.auth_status()).enabled:
            return
    raise PermissionDenied(
        f"user {user!r} may not submit jobs for tenant {min(others - allowed)!r}: "
        f"name {' or '.join(map(repr, sorted(allowed)))}, or no tenant; "
        "or have root grant a role of that name (`raftkv user grant-role`)"
    )
