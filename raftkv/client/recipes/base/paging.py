"""Ranges inside of transactions, page by page.

A member cuts a large answer (limits.range_reply_bytes_max) and sets `more`. The client reads on by itself for `range`,
but not within a transaction. These ranges do not count the keys behind the limit either, which would read all of them.
"""

from typing import AsyncIterator, Awaitable, Final

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.results import KeyValue, RangeResult, TxnResult
from raftkv.client.sansio.txn import Operation, Range, Txn
from raftkv.common.units import Revision
from raftkv.wire.commands import READ_TXN, SERIALIZABLE, prefix_range_end

PAGE_KEYS: Final = 500


def page(
    prefix: bytes, *, limit: int = PAGE_KEYS, start: bytes = b"", keys_only: bool = False, revision: Revision = 0
) -> Range:
    """The first keys with `prefix`, from the key `start` on. The answer can be cut: check `more`."""
    end = prefix_range_end(prefix)
    return Range(start or prefix, end, limit=limit, keys_only=keys_only, revision=revision, counted=False)


def after(kv: KeyValue) -> bytes:
    """The `start` of the next page."""
    return kv.key + b"\0"


def ranges_of(done: TxnResult) -> list[RangeResult]:
    """The answers of a transaction's ranges."""
    return [answer for answer in done.responses if isinstance(answer, RangeResult)]


async def read(kv: ClientOperations, *reads: Operation) -> list[RangeResult]:
    """The answers to these reads, at one revision."""
    return ranges_of(await kv.txn().then(*reads).commit())


async def read_since(kv: ClientOperations, reads: Txn[Awaitable[TxnResult]], revision: Revision) -> TxnResult:
    """The result of a transaction that only reads, at this revision or a later one. With 0 it is linearizable.

    A member that has just announced the revision has applied it, so it can answer without asking the others.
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
