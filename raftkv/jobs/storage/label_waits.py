"""Lets a job wait (`needs` or `follows`) for all jobs with some labels, however many they are.

The waiting job's document has one label entry for all of them, such as `label/run=7`, which cannot be a job id. So the
document stays small and is written only once, when the last job finishes. Older clients leave such a job waiting.

Each awaited job gets two keys, which are written before the waiting job. The entry in `w/` makes the outcome of the job
call `tell`. The key in `raftkv.awaited/` is authoritative: the wait is over when no such key is left. Clients up to
version 0.3.1 do not know these keys, so the upkeep checks the waits listed in `raftkv.sweeps/waiting/`
(upkeep/sweeps.py).

A followed job also has a key in `raftkv.followed/` until it succeeds, because a retry can undo any other outcome.
"""

import re
from typing import Final, Iterable, NamedTuple, Protocol, Sequence

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import after, page, pages, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Compare, Delete, ModRevision, Operation, Put, exists, nested
from raftkv.jobs.model.job import ENDED, NO_WORKER, SUCCEEDED, Job, as_id
from raftkv.jobs.model.label_entries import LABEL, is_label_entry
from raftkv.jobs.storage.keys import AWAITED_TABLE, FOLLOWED_TABLE, LABEL_WAIT_TABLE, has_no_keys
from raftkv.wire import builders
from raftkv.wire.commands import COMPARE_CREATE, EQUAL, prefix_range_end

ENTRY_VALUE: Final = b"raftkv label wait"
REGISTERED_AT_ONCE: Final = 40
CHECKED_AT_ONCE: Final = 128

_NAME: Final = re.compile(rb"raftkv\.(\d{1,20})\.(needs|follows)\.([^/]+)")


class Table(Protocol):
    """The part of JobTable that label waits use. It is a protocol because table.py imports this module."""

    kv: ClientOperations
    prefix: bytes

    def job_key(self, job_id: str) -> bytes: ...

    def need_prefix(self, needed: str) -> bytes: ...

    async def find_all(self, job_ids: Sequence[str]) -> list[Job | None]: ...

    async def states(self, job_ids: Sequence[str]) -> dict[str, str | None]: ...

    async def had_succeeded(self, removed: str, wait_key: bytes) -> bool: ...

    async def write(self, old: Job, new: Job, *conditions: Compare, also: Sequence[Operation] = ()) -> Job | None: ...


class LabelWait(NamedTuple):
    """The wait of one job for a set of labels.

    The order number distinguishes it from an earlier job with the same id.
    """

    job_id: str
    order: int
    needs_success: bool

    @property
    def name(self) -> bytes:
        return b"raftkv.%d.%s.%s" % (self.order, b"needs" if self.needs_success else b"follows", self.job_id.encode())

    def awaited_prefix(self, prefix: bytes) -> bytes:
        return prefix + AWAITED_TABLE + self.name + b"/"

    def followed_prefix(self, prefix: bytes) -> bytes:
        return prefix + FOLLOWED_TABLE + self.name + b"/"

    def listed_key(self, prefix: bytes) -> bytes:
        return prefix + LABEL_WAIT_TABLE + self.name

    def entry_in(self, job: Job | None, entries: Iterable[str]) -> str:
        """Find the label entry of this wait among `entries`, which belong to `job`. Returns "" if there is none."""
        if job is None:
            return ""
        return next((each for each in entries if is_label_entry(each) and wait_of(job, each) == self), "")


def wait_of(job: Job, entry: str) -> LabelWait:
    return LabelWait(job.id, job.order, entry in job.needs)


def wait_named(key: KeyValue) -> LabelWait | None:
    """The wait that a key in `w/` or `raftkv.sweeps/waiting/` stands for. None for any other key."""
    found = _NAME.fullmatch(key.key.rpartition(b"/")[2]) if key.value == ENTRY_VALUE else None
    if found is None or not (job_id := as_id(found[3])):
        return None
    return LabelWait(job_id, int(found[1]), found[2] == b"needs")


async def register(table: Table, wait: LabelWait, awaited: Sequence[str]) -> None:
    """Write the keys for the awaited jobs.

    If the waiting job is never written, each key is deleted when its awaited job succeeds.
    """
    prefixes = [wait.awaited_prefix(table.prefix)]
    if not wait.needs_success:
        prefixes.append(wait.followed_prefix(table.prefix))
    for first in range(0, len(awaited), REGISTERED_AT_ONCE):
        keys = [
            key
            for other in awaited[first : first + REGISTERED_AT_ONCE]
            for key in (*(prefix + other.encode() for prefix in prefixes), table.need_prefix(other) + wait.name)
        ]
        await table.kv.txn().then(*(Put(key, ENTRY_VALUE) for key in keys)).commit()


async def register_again(table: Table, wait: LabelWait, resubmitted: Sequence[str]) -> None:
    """Let awaited jobs that were removed and submitted again call `tell`, which has deleted their entries in `w/`."""
    prefix = wait.awaited_prefix(table.prefix)
    for first in range(0, len(resubmitted), REGISTERED_AT_ONCE):
        entries = (
            nested([exists(prefix + other.encode())], [Put(table.need_prefix(other) + wait.name, ENTRY_VALUE)])
            for other in resubmitted[first : first + REGISTERED_AT_ONCE]
        )
        await table.kv.txn().then(*entries).commit()


async def awaited_ids(table: Table, wait: LabelWait) -> list[str]:
    """The ids of the jobs that the wait is still waiting for."""
    return await _ids(table, wait.awaited_prefix(table.prefix))


async def _ids(table: Table, prefix: bytes) -> list[str]:
    found = pages(table.kv, prefix, keys_only=True)
    return [job_id async for kvs in found for kv in kvs if (job_id := as_id(kv.key[len(prefix) :]))]


async def follow_again(table: Table, job: Job) -> list[str]:
    """Return the entries of `job.follows` that have to be awaited again, because a job was retried after it finished.

    Retried jobs that are followed by label are also registered again.
    """

    async def unended(ids: Sequence[str]) -> list[str]:
        found: list[str] = []
        for first in range(0, len(ids), CHECKED_AT_ONCE):
            others = await table.find_all(ids[first : first + CHECKED_AT_ONCE])
            # A later job with the same id is not the job that was followed, and may itself be waiting for `job`.
            found += [other.id for other in others if other and not other.has_ended and other.order < job.order]
        return found

    entries = await unended([each for each in job.follows if not is_label_entry(each)])
    for entry in filter(is_label_entry, job.follows):
        wait = wait_of(job, entry)
        if retried := await unended(await _ids(table, wait.followed_prefix(table.prefix))):
            await register(table, wait, retried)
            entries.append(entry)
    return entries


async def tell(table: Table, wait: LabelWait, awaited: str, state: str | None) -> bool:
    """Notify a wait of the state of an awaited job, which is None if that job was removed.

    Returns whether the wait has stopped waiting for that job.
    """
    prefix = wait.awaited_prefix(table.prefix)
    key, trigger = prefix + awaited.encode(), table.need_prefix(awaited) + wait.name
    if state is None and await table.had_succeeded(awaited, trigger):
        state = SUCCEEDED
    if state is None and wait.needs_success:
        # A needed job was removed. Its key in `raftkv.awaited/` stays, so that a retry does not start the waiting job.
        while await table.kv.get_kv(key) is not None and (found := await _waiting(table, wait)) is not None:
            if await table.write(found[0], found[0].without_need(awaited, NO_WORKER), exists(key)) is not None:
                break
        await table.kv.delete(trigger)
        return False
    if state is not None and state not in ((SUCCEEDED,) if wait.needs_success else ENDED):
        return False
    # The keys of the last awaited job are deleted in the transaction that changes the waiting job (`_end`), so that a
    # crash cannot separate the two steps. The keys of any other job are deleted here.
    is_last = [_is_empty(prefix, key), _is_empty(key + b"\0", prefix_range_end(prefix))]
    deletions = [Delete(key), Delete(trigger)]
    is_final = not wait.needs_success and state in (SUCCEEDED, None)
    final = [Delete(wait.followed_prefix(table.prefix) + awaited.encode())] if is_final else []
    if (await table.kv.txn().if_(*is_last).then(*final).else_(*final, *deletions).commit()).succeeded:
        await _end(table, wait, is_last, deletions)
    return True


async def check(table: Table, wait: LabelWait, start: bytes = b"", *, to_the_end: bool = True) -> bytes:
    """Notify a wait of the awaited jobs that have finished without notifying it, beginning at the key `start`.

    Without `to_the_end`, it stops after a page that has no such job. Returns the next `start`, or b"" at the end.
    """
    prefix = wait.awaited_prefix(table.prefix)
    while True:
        (found,) = await read(table.kv, page(prefix, start=start, limit=CHECKED_AT_ONCE, keys_only=True))
        states = await table.states([other for kv in found.kvs if (other := as_id(kv.key[len(prefix) :]))])
        told = [await tell(table, wait, other, state) for other, state in states.items()]
        if not found.more:
            if not found.kvs and not start:
                await _end(table, wait, [has_no_keys(prefix)], [])
            return b""
        start = after(found.kvs[-1])
        if not (to_the_end or any(told)):
            return start


async def keep_up(table: Table, wait: LabelWait, start: bytes, *, to_the_end: bool) -> bytes:
    """Like `check`, for the upkeep. It also deletes the keys of a wait whose job will never wait again."""
    (job,) = await table.find_all([wait.job_id])
    # A job that was cancelled waits again after a retry, so its keys are kept up to date.
    if job is not None and wait.entry_in(job, (*job.waits_for, *job.unmet)):
        return await check(table, wait, start, to_the_end=to_the_end)
    if job is not None and job.state != SUCCEEDED and wait.entry_in(job, job.follows):
        return b""  # keep the keys: the job may be retried together with the jobs that it has followed
    prefixes = wait.awaited_prefix(table.prefix), wait.followed_prefix(table.prefix)
    is_same = ModRevision(table.job_key(wait.job_id)) == (job.revision if job else 0)
    deletions = [Delete(prefix, prefix_range_end(prefix)) for prefix in prefixes]
    await table.kv.txn().if_(is_same).then(*deletions, Delete(wait.listed_key(table.prefix))).commit()
    return b""


async def _waiting(table: Table, wait: LabelWait) -> tuple[Job, str] | None:
    """The waiting job and its label entry for this wait. None if the job is not waiting for that entry now."""
    (job,) = await table.find_all([wait.job_id])
    return (job, entry) if job is not None and (entry := wait.entry_in(job, job.waits_for)) else None


async def _end(table: Table, wait: LabelWait, is_over: Sequence[Compare], deletions: Sequence[Operation]) -> None:
    """Complete the wait, under the conditions `is_over`.

    A job that is not waiting yet, because it is being submitted or retried, calls `check` itself later.
    """
    while (found := await _waiting(table, wait)) is not None:
        job, entry = found
        note = f"all jobs with {entry.removeprefix(LABEL)} have {'succeeded' if wait.needs_success else 'ended'}"
        changed = job.without_wait(NO_WORKER, note, waits_for=[other for other in job.waits_for if other != entry])
        followed = wait.followed_prefix(table.prefix)
        is_unused = wait.needs_success or not (await table.kv.range(prefix=followed, limit=1, keys_only=True)).kvs
        unlisted = [Delete(wait.listed_key(table.prefix))] if is_unused else []
        if await table.write(job, changed, *is_over, also=[*deletions, *unlisted]):
            return
        if not (await table.kv.txn().if_(*is_over).commit()).succeeded:
            break  # further jobs were registered meanwhile, by the submitter or after their retry
    if deletions:
        await table.kv.txn().then(*deletions).commit()


def _is_empty(start: bytes, end: bytes) -> Compare:
    return Compare(builders.compare(EQUAL, COMPARE_CREATE, start, 0, end))
