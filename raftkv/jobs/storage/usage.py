"""The resource usage of a queue, summed by day, tenant and resource. The sums outlive the jobs.

| key below `NAME/raftkv.usage/` | is |
|---|---|
| `new/REVISION-HASH` | the record of a finished attempt that is not in the sums yet. HASH is that of the job's id |
| `day/DATE/HASH` | the sums of one tenant on one day in UTC. HASH is that of the tenant |
| `unused/new/`, `unused/day/` | the same for what `job work` has measured: see measured.py |

If a pool has chosen another tenant than the job's owner (model/tenants.py), the record also has the `owner`. Each such
owner has sums of its own within the tenant, and HASH covers both names.

The transaction that finishes an attempt also writes its record, so each attempt has exactly one. It cannot add to the
sums itself, because the reports of different jobs would conflict. From time to time, the client that has written a
record folds the records into the sums: one conditional transaction adds them and deletes them. A reader adds up sums
and records at one revision, so its result does not depend on whether a fold has happened.
"""

import json
import math
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from typing import (
    Any,
    AsyncIterator,
    Final,
    Iterable,
    Iterator,
    Literal,
    Mapping,
    NamedTuple,
    Sequence,
    TypeAlias,
    TypeVar,
)

from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import after, page, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, Get, ModRevision, Operation, Put
from raftkv.errors import InvalidRequest, RaftKVError
from raftkv.jobs.model.job import NAME_BYTES_MAX, RUNNING, Job, shortened
from raftkv.jobs.model.tenants import tenant_of
from raftkv.jobs.storage.keys import REQUESTED_TABLES, UsageTables
from raftkv.wire.commands import prefix_range_end

DAY_S: Final = 86_400
ATTEMPT_DAYS_MAX: Final = 366
"""Only this many days at the end of an attempt count, which limits the effect of a clock that was never set."""
RESOURCES_MAX: Final = 32
"""Only this many resources of a job count, because the record must fit into the request that finishes the attempt."""
AMOUNT_MAX: Final = 1e30
"""A larger amount counts as this one, so that no sum becomes infinite."""
FOLDED_RECORDS_MAX: Final = 32
FOLDED_SUMS_MAX: Final = 32
FOLD_STEPS_MAX: Final = 4
"""One record in 16 starts a fold of up to this many transactions, so a backlog shrinks faster than it can grow."""
ITEMS_PER_STEP: Final = 1_000

Grouping: TypeAlias = Literal["tenant", "owner"]

_T = TypeVar("_T")
_EPOCH: Final = date(1970, 1, 1)
_TIME_MAX_S: Final = (date.max - _EPOCH).days * DAY_S
_UNDECODABLE: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)


class Usage(NamedTuple):
    """How much of one resource the jobs of one tenant have used on one day, as `jobs.usage()` lists it.

    Attributes:
        day: The day in UTC.
        tenant: The tenant for which a pool has counted the jobs, or else their `owner`. With `by="owner"`, always their
            `owner`. Empty for jobs without an owner.
        resource: The name of the resource.
        seconds: The amount times the duration times the number of workers: 8 GPUs for a minute are 480.
    """

    day: date
    tenant: str
    resource: str
    seconds: float


class _Record(NamedTuple):
    """The usage of one attempt. Times are in seconds since 1970, and amounts are summed over all its workers."""

    tenant: str
    begin_s: float
    end_s: float
    amounts: Mapping[str, float]
    owner: str

    def days(self) -> Iterator[tuple[date, float, float]]:
        """Split the attempt at midnight in UTC: yield each day, with the start and the end of the attempt on it."""
        begin_s = self.begin_s
        while begin_s < self.end_s:
            number = int(begin_s // DAY_S)
            end_s = min(self.end_s, (number + 1) * DAY_S)
            yield _EPOCH + timedelta(number), begin_s, end_s
            begin_s = end_s

    def used_between(self, begin_s: float, end_s: float) -> dict[str, float]:
        seconds = round(end_s - begin_s, 3)  # the times of a history have milliseconds
        return {resource: amount * seconds for resource, amount in self.amounts.items()}

    def pack(self) -> str:
        used = {"begin_s": self.begin_s, "end_s": self.end_s, "amounts": self.amounts}
        return json.dumps({**_names(self.tenant, self.owner), **used})


def _names(tenant: str, owner: str) -> dict[str, str]:
    # Clients up to version 0.5.0 skip a record that has an owner, until a later client has folded it.
    return {"tenant": tenant} if owner == tenant else {"tenant": tenant, "owner": owner}


def record_of(prefix: bytes, old: Job, new: Job) -> tuple[Sequence[Operation], bool]:
    """Return the operations that record the attempt which finishes with this change, and whether `fold` is then due."""
    try:
        begin = old.history[-1]
        wanted = begin.get("amounts", old.resources)
        numbers = [(name, amount) for name, amount in wanted.items() if type(amount) is not str and amount > 0]
        amounts: dict[str, float] = defaultdict(float)
        for name, amount in numbers[:RESOURCES_MAX]:
            amounts[shortened(name, NAME_BYTES_MAX)] += min(amount, AMOUNT_MAX) * old.workers
        value = packed_record(old, begin["when"], new.history[-1]["when"], amounts)
    except _UNDECODABLE:
        # Another program has written the document. The attempt still has to finish, so it gets no record.
        return (), False
    if begin.get("state") != RUNNING or not value:
        return (), False
    # The revision is unique for one job, but the jobs of a batch share it, so the key also needs the job's id. The
    # first hex digit of the hash selects the one record in 16 that starts a fold.
    name = hash_of(f"{old.revision}/{old.id}")
    # Older clients see a record with an owner only in the sums (`_names`).
    is_due = name.startswith(b"0") or old.owner != tenant_of(old)
    return [Put(prefix + REQUESTED_TABLES.records + b"%d-%s" % (old.revision, name), value)], is_due


def packed_record(running: Job, begin_s: float, end_s: float, amounts: Mapping[str, float]) -> str:
    """The value of a record for the current attempt of a job, or "" if there is nothing to count."""
    try:
        tenant, owner = (shortened(name, 4 * NAME_BYTES_MAX) for name in (tenant_of(running), running.owner))
        record = _checked(tenant, begin_s, end_s, amounts, owner)
    except _UNDECODABLE:
        return ""
    return record.pack() if amounts and record.begin_s < record.end_s else ""


async def fold(kv: ClientOperations, prefix: bytes, tables: UsageTables = REQUESTED_TABLES) -> None:
    """Move some records into the sums. An error, such as a full cluster, is ignored: the next fold continues."""
    start = b""
    with suppress(RaftKVError):
        for _ in range(FOLD_STEPS_MAX):
            (found,) = await read(kv, page(prefix + tables.records, start=start, limit=FOLDED_RECORDS_MAX))
            records = [(entry, record) for entry in found.kvs if (record := _unpack_record(entry)) is not None]
            if not records and found.more:
                # This page has only foreign keys, so skip it.
                start = after(found.kvs[-1])
            elif not records or not await _fold_some(kv, prefix + tables.sums, records):
                return


async def _fold_some(kv: ClientOperations, table: bytes, records: Sequence[tuple[KeyValue, _Record]]) -> bool:
    """Fold as much of these records as fits into one transaction. Returns False if another client was faster."""
    added: dict[tuple[date, str, str], list[dict[str, float]]] = {}
    operations: list[Operation] = []
    for entry, record in records:
        rest = record
        for day, begin_s, end_s in record.days():
            if (day, record.tenant, record.owner) not in added and len(added) == FOLDED_SUMS_MAX:
                break
            added.setdefault((day, record.tenant, record.owner), []).append(record.used_between(begin_s, end_s))
            rest = record._replace(begin_s=end_s)
        if rest.begin_s >= rest.end_s:
            operations.append(Delete(entry.key))
        elif rest is not record:
            # Only the first days of this record fit, so the record keeps its remaining days.
            operations.append(Put(entry.key, rest.pack()))
    keys = [_sums_key(table, day, tenant, owner) for day, tenant, owner in added]
    conditions = [ModRevision(entry.key) == entry.mod_revision for entry, _ in records]
    stored = await read(kv, *map(Get, keys)) if keys else []
    for key, found, ((day, tenant, owner), parts) in zip(keys, stored, added.items(), strict=True):
        before = [{row.resource: row.seconds for entry in found.kvs for row in _unpack_sums(entry)}]
        seconds = {
            resource: math.fsum(part.get(resource, 0.0) for part in before + parts)
            for resource in sorted({resource for part in before + parts for resource in part})
        }
        conditions.append(ModRevision(key) == (found.kvs[0].mod_revision if found.kvs else 0))
        operations.append(Put(key, json.dumps({"day": day.isoformat(), **_names(tenant, owner), "seconds": seconds})))
    return (await kv.txn().if_(*conditions).then(*operations).commit()).succeeded


async def read_usage(
    kv: ClientOperations,
    prefix: bytes,
    since: date | str | None = None,
    until: date | str | None = None,
    by: Grouping = "tenant",
    tables: UsageTables = REQUESTED_TABLES,
) -> list[Usage]:
    """The sums of a queue from the day `since` to the day `until`, sorted. Raises InvalidRequest."""
    if by not in ("tenant", "owner"):
        raise InvalidRequest(f"by must be 'tenant' or 'owner', not {by!r}")
    first, last = _as_day("since", since, date.min), _as_day("until", until, date.max)
    # The records sort behind the sums, so one range has both at one revision.
    sums, records = prefix + tables.sums, prefix + tables.records
    found = await kv.range(sums + first.isoformat().encode(), prefix_range_end(records))
    return await summed(kv, _rows(sums, records, found.kvs, by), first, last)


def _rows(sums: bytes, records: bytes, entries: Iterable[KeyValue], by: Grouping) -> Iterator[Usage]:
    for entry in entries:
        if entry.key.startswith(sums):
            yield from _unpack_sums(entry, by)
        elif entry.key.startswith(records) and (record := _unpack_record(entry)) is not None:
            name = record.owner if by == "owner" else record.tenant
            for day, begin_s, end_s in record.days():
                yield from (Usage(day, name, *used) for used in record.used_between(begin_s, end_s).items())


async def summed(
    kv: ClientOperations, rows: Iterable[Usage], first: date = date.min, last: date = date.max
) -> list[Usage]:
    """Merge the rows from the day `first` to the day `last` into one for each day, tenant and resource, sorted."""
    parts: dict[tuple[date, str, str], list[float]] = defaultdict(list)
    async for row in in_steps(kv, rows):
        if first <= row.day <= last:
            parts[row.day, row.tenant, row.resource].append(row.seconds)
    return [Usage(*key, round(math.fsum(parts[key]), 6)) async for key in in_steps(kv, sorted(parts))]


async def in_steps(kv: ClientOperations, items: Iterable[_T]) -> AsyncIterator[_T]:
    """Yield the items, and let other tasks run in between: a member adds up a year of usage for its console."""
    for number, item in enumerate(items, 1):
        yield item
        if not number % ITEMS_PER_STEP:
            await runtime_of(kv).let_tasks_run()


def day_of(time_s: float) -> date:
    """The day in UTC of a time in seconds since 1970. A negative time gives 1970-01-01."""
    return _EPOCH + timedelta(max(time_s, 0.0) // DAY_S)


def _as_day(name: str, day: date | str | None, default: date) -> date:
    if isinstance(day, datetime):
        return day.astimezone(UTC).date()
    if day is None or isinstance(day, date):
        return day or default
    try:
        return date.fromisoformat(day)
    except (ValueError, TypeError):
        raise InvalidRequest(f"{name} must be a date, or a text such as '2026-01-31', not {day!r}") from None


def _sums_key(table: bytes, day: date, tenant: str, owner: str) -> bytes:
    names = tenant if owner == tenant else f"{tenant}\0{owner}"
    return table + day.isoformat().encode() + b"/" + hash_of(names)


def hash_of(text: str) -> bytes:
    """Hash to a fixed length, so that no id or tenant makes a key too long, or makes it look like a recipe's key."""
    from hashlib import blake2b

    return blake2b(text.encode(errors="backslashreplace"), digest_size=10).hexdigest().encode()


def _checked(tenant: Any, begin_s: Any, end_s: Any, amounts: Any, owner: Any = None) -> _Record:
    """Validate and build a record, cut to its last ATTEMPT_DAYS_MAX days. Raises one of _UNDECODABLE."""
    if not (isinstance(tenant, str) and begin_s >= 0 and 0 <= end_s < _TIME_MAX_S and len(amounts) <= RESOURCES_MAX):
        raise ValueError("not the record of an attempt")
    owner = tenant if owner is None else str(owner)
    return _Record(tenant, max(begin_s, end_s - ATTEMPT_DAYS_MAX * DAY_S), end_s, _numbers(amounts), owner)


def _numbers(amounts: Any) -> dict[str, float]:
    """Validate amounts and convert them to floats. Raises one of _UNDECODABLE."""
    if not all(0 <= amount < AMOUNT_MAX**3 for amount in amounts.values()):
        raise ValueError("not amounts")
    return {name: float(amount) for name, amount in amounts.items()}


def _unpack_record(entry: KeyValue) -> _Record | None:
    """Decode a record, or return None if the key holds something else."""
    try:
        return _checked(**json.loads(entry.value))
    except _UNDECODABLE:
        return None


def _unpack_sums(entry: KeyValue, by: Grouping = "tenant") -> list[Usage]:
    """Decode the sums of one day and tenant. The list is empty if the key holds something else."""
    try:
        sums = json.loads(entry.value)
        day, name = date.fromisoformat(sums["day"]), str(sums.get(by, sums["tenant"]))
        return [Usage(day, name, *used) for used in _numbers(sums["seconds"]).items()]
    except _UNDECODABLE:
        return []
