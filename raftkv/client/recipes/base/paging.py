"""Reads ranges inside transactions, page by page.

A member truncates a large answer (limits.range_reply_bytes_max) and sets `more`. The client fetches the rest by itself
for `range`, but not inside a transaction. These ranges also do not count the keys beyond their limit, because the
member would have to read all of them.
"""

from typing import AsyncIterator, Awaitable, Final

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.results import KeyValue, RangeResult, TxnResult
from raftkv.client.sansio.txn import Operation, Range, Txn
from raftkv.common.units import Revision
from raftkv.errors import RequestTooLarge
from raftkv.wire.commands import READ_TXN, SERIALIZABLE, prefix_range_end
from raftkv.wire.layouts import RangeCommand

PAGE_KEYS: Final = 500


def page(
    prefix: bytes, *, limit: int = PAGE_KEYS, start: bytes = b"", keys_only: bool = False, revision: Revision = 0
) -> Range:
    """The operation that reads the first keys with `prefix`, from `start` on. Check `more` in its answer."""
    end = prefix_range_end(prefix)
    return Range(start or prefix, end, limit=limit, keys_only=keys_only, revision=revision, counted=False)


def after(kv: KeyValue) -> bytes:
    """The `start` of the next page."""
    return kv.key + b"\0"


def ranges_of(done: TxnResult) -> list[RangeResult]:
    """The answers of a transaction's ranges."""
    return [answer for answer in done.responses if isinstance(answer, RangeResult)]


async def read(kv: ClientOperations, *reads: Operation) -> list[RangeResult]:
    """Run these reads in one transaction, and return their answers, which are all from one revision.

    If the answers are too large for one transaction, several read at the revision of the first one.
    """
    try:
        return ranges_of(await kv.txn().then(*reads).commit())
    except RequestTooLarge:
        if len(reads) < 2:
            raise
    half = len(reads) // 2
    first = await read(kv, *reads[:half])
    revision = first[0].revision
    rest = await read(kv, *(_at(revision, each) for each in reads[half:]))
    return first + [found._replace(revision=revision) for found in rest]


def _at(revision: Revision, operation: Operation) -> Operation:
    """The same range at `revision`, unless it names another one."""
    command = RangeCommand(*operation.command)
    return Operation(list(command._replace(revision=command.revision or revision)))


async def read_since(kv: ClientOperations, reads: Txn[Awaitable[TxnResult]], revision: Revision) -> TxnResult:
    """Run a read-only transaction at `revision` or later. If `revision` is 0, the read is linearizable.

    A member that has just announced a revision has applied it, so it can answer without asking the others. If the
    answer turns out to be older, the read is repeated as a linearizable one.
    """
    if revision:
        done = await kv._commit([READ_TXN, SERIALIZABLE, *reads.command[2:]], None)
        if done.revision >= revision:
            return done
    return await reads.commit()


async def pages(
    kv: ClientOperations, prefix: bytes, *, limit: int = PAGE_KEYS, keys_only: bool = False, revision: Revision = 0
) -> AsyncIterator[list[KeyValue]]:
    """All keys with a prefix, at one revision (0: the current one). Raises Compacted."""
    start = b""
    while True:
        part = page(prefix, limit=limit, start=start, keys_only=keys_only, revision=revision)
        done = await kv.txn().then(part).commit()
        (found,) = ranges_of(done)
        revision = revision or done.revision
        yield found.kvs
        if not found.more:
            return
        start = after(found.kvs[-1])
