"""Queue: each item is claimed by one worker at a time, and can be claimed again when that worker fails.

An item is the key `NAME/i/<priority>/<number>`, so key order is queue order. A claim is the key `NAME/c/` with the
same rest, on the worker's lease. One transaction claims an item (the item exists, the claim does not). Another one
acknowledges it: it deletes the item and the claim if the claim is still the one that this worker made. So no item is
lost when a worker fails, and a worker that is too late gets an error instead of acknowledging an item that another
one works on. Each claim also writes the item, so the item's version counts its claims. An item that was claimed too
often is moved to `NAME/x/` with the same rest, and `NAME/n/` keeps the number of its claims. idle_workers.py says which
worker wakes up for a new item, and entry_choice.py which one it claims. Keys with other names are no items: they belong
to another program, or to a queue below this one.

`blocking/queue.py` forwards to this file.
"""

import json
import re
import threading
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any, AsyncIterator, Awaitable, Callable, Container, NamedTuple, Sequence, TypeAlias

from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import ClientOperations, LeaseHandle, start
from raftkv.client.recipes.base.block import begins_block
from raftkv.client.recipes.base.claims import AsyncHold, AsyncWorkQueue
from raftkv.client.recipes.base.entry_choice import PRIORITY_MAX as PRIORITY_MAX
from raftkv.client.recipes.base.entry_choice import EntryChoice, checked_priority
from raftkv.client.recipes.base.holding import TTL_S
from raftkv.client.recipes.base.idle_workers import IdleWorker, wake_workers
from raftkv.client.recipes.base.names import printable
from raftkv.client.recipes.base.outages import (
    PAUSE_S,
    Expiring,
    is_temporary,
    pause,
    release,
    through_outages,
    while_valid,
)
from raftkv.client.recipes.base.paging import page, ranges_of
from raftkv.client.recipes.base.reports import is_interrupt, is_success
from raftkv.client.recipes.base.waiting import Deadline, check_duration
from raftkv.client.results import KeyValue, TxnResult
from raftkv.client.sansio.requests import Bytes, as_bytes, as_integer, put_keeping_value
from raftkv.client.sansio.txn import (
    Compare,
    CreateRevision,
    Delete,
    Get,
    ModRevision,
    Operation,
    Put,
    Range,
    Value,
    exists,
    missing,
)
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, LockLost, NoSpace, NotAcquired, NotHeld, RaftKVError

ITEMS_READ = 32
ITEMS_READ_MAX = 2_000
CLAIMS_BEFORE_LAST = 3
"""An item that was claimed more often comes after the others of its priority, so that it does not hold them up."""

Payload: TypeAlias = Bytes | dict[str, Any] | list[Any] | tuple[Any, ...] | int | float

_ITEM_ID = re.compile(rb"\d{10}/(\d{20})")


class Item(NamedTuple):
    """An item in the queue, as `items` lists it."""

    id: bytes
    value: bytes
    priority: int
    attempts: int
    """How often it was claimed."""
    claimed: bool

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """The value, parsed as JSON. Raises ValueError if it is none."""
        return json.loads(self.value)


class Unclaimed(NamedTuple):
    """What a worker can choose from."""

    items: Sequence[KeyValue]
    """Without their values."""
    is_any_claimed: bool
    revision: Revision
    is_quiet: bool
    """Nothing was queued since this worker has read the queue before."""


def item_number(name: bytes) -> int:
    """The number that the queue's counter has given the item with this id; 0 if no item can have this id."""
    found = _ITEM_ID.fullmatch(name)
    return 0 if found is None else int(found[1])


def in_order(items: Sequence[KeyValue], prefix: bytes) -> list[KeyValue]:
    """The items, with those behind their priority that were claimed often without success:
    the more often, the later.
    """
    start = len(prefix) + 2
    return sorted(items, key=lambda item: (item.key[start : start + 10], claims_too_many(item)))


def claims_too_many(item: KeyValue) -> int:
    """How often an item was claimed without success after it had its turn."""
    return max(item.version - 1 - CLAIMS_BEFORE_LAST, 0)


def _stored(value: Payload) -> Bytes:
    """None is refused, because it is more often a missing value than a wanted one."""
    if isinstance(value, (dict, list, tuple, int, float)):
        return json.dumps(value, ensure_ascii=False)
    return as_bytes(value)


def _touch(item: bytes) -> Operation:
    """Write the item without changing its value, which is not sent: its version counts the claims."""
    return Operation(put_keeping_value(item))


async def free_claim(kv: ClientOperations, prefix: bytes, claim: bytes, ours: Compare, *, wakes: bool = True) -> bool:
    """Delete a claim if the condition holds, and wake the workers. Returns whether it held."""
    if wakes:
        with suppress(NoSpace):  # a delete alone is accepted above the quota. The workers find the item when they poll
            return (await kv.txn().if_(ours).then(Delete(claim), wake_workers(prefix)).commit()).succeeded
    return (await kv.txn().if_(ours).then(Delete(claim)).commit()).succeeded


class DroppedClaims:
    """Frees the claims of one lease that the program has dropped. One task or thread does that for all of them.

    Each lasts for as long as that of a failed worker would. Otherwise a worker that skips an item would get it again at
    once, and so would a program that only reads the values of its claims.
    """

    def __init__(self, lease: LeaseHandle) -> None:
        self.lease = lease
        self._due: deque[tuple[Deadline, Callable[[], Awaitable[bool]]]] = deque()
        self._lock = threading.Lock()

    def add(self, free: Callable[[], Awaitable[bool]]) -> None:
        with self._lock:
            self._due.append((Deadline(self.lease.valid_for), free))
            is_first = len(self._due) == 1
        if is_first:
            start(self.lease.kv, self._free_all(), "raftkv-dropped")

    async def _free_all(self) -> None:
        lease = self.lease
        while lease.valid_for > 0:  # otherwise they end with it
            deadline, free = self._due[0]
            if not deadline.has_passed:
                await pause(lease.kv, min(PAUSE_S, deadline.remaining_s))
                continue
            with suppress(RaftKVError):
                await while_valid(lease.kv, lease, "return a dropped item", free)
            with self._lock:
                self._due.popleft()
                if not self._due:
                    return


class AsyncClaim(AsyncHold):
    """A claimed item.

    Its `with` block acknowledges it at the end or after `sys.exit(0)`, and returns it to the queue after another
    exception. An item whose claim the program drops without either returns to the queue within `ttl` seconds.
    """

    def __init__(self, queue: "AsyncQueue", item: KeyValue, claim: bytes, token: Revision, lease: LeaseHandle) -> None:
        super().__init__(lease, {claim: token})
        self._queue = queue
        if queue._dropped is None or queue._dropped.lease is not lease:
            queue._dropped = DroppedClaims(lease)
        self._dropped = queue._dropped
        self._item = item
        self._claim = claim
        self.value: bytes = item.value
        """The value of the item."""
        self.attempt: int = item.version
        """How often the item was claimed, this time included."""

    @property
    def id(self) -> bytes:
        """The item's id, as `put` returned it."""
        return self._item.key[len(self._queue._prefix) + 2 :]

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """The value, parsed as JSON. Raises ValueError if it is none."""
        return json.loads(self.value)

    async def ack(self) -> None:
        """Acknowledge the item: remove it from the queue. During an outage this is repeated while the claim is valid.

        Raises NotHeld the second time, LockLost when the claim was lost before, and the error of the last attempt when
        the outage has outlasted the claim.
        """
        self._check_open()
        kv, item = self._queue.kv, self._item.key

        async def attempt(may_have_happened: bool) -> None:
            txn = kv.txn().if_(self._is_ours).then(Delete(item), Delete(self._claim))
            done = await (txn.else_(Range(item, keys_only=True)) if may_have_happened else txn).commit()
            if not done.succeeded and not (may_have_happened and not ranges_of(done)[0].kvs):
                raise self._lost_error()

        await self._give_up("acknowledge an item", attempt, waits=True)

    async def nack(self, *, delay: float = 0.0) -> None:
        """Return the item to the queue, where any worker can claim it at once, or after `delay` seconds.

        It is repeated, and raises, as `ack` does.
        """
        check_duration(delay, "delay")
        self._check_open()
        await self._return(delay, waits=True)

    give_back = nack
    """The older name of `nack`."""

    async def _return(self, delay: float, *, waits: bool) -> None:
        queue, delayed = self._queue, Expiring(delay)

        async def attempt(may_have_happened: bool) -> None:
            was_held = await free_claim(queue.kv, queue._prefix, self._claim, self._is_ours, wakes=not delay)
            if not was_held and not may_have_happened:
                raise self._lost_error()

        async def keep_claimed() -> None:
            if (left_s := delayed.valid_for) > 0:
                await queue._delay(self._item.key, self._claim, left_s)

        await self._give_up("return an item", attempt, waits=waits)
        try:
            await release(queue.kv, delayed, "delay an item", keep_claimed, waits=False)
        except RaftKVError as error:
            if not is_temporary(error):  # otherwise it goes on in the background. Meanwhile nobody can claim the item
                raise

    @property
    def _is_ours(self) -> Compare:
        return CreateRevision(self._claim) == self.token

    def _check_open(self) -> None:
        if not self._is_open:
            raise NotHeld("the item was already acknowledged or returned")

    def _lost_error(self) -> LockLost:
        return LockLost("the claim was lost, and another worker can claim the item", details={"id": self.id})

    async def _withdraw(self) -> None:
        """Return the item, which the program has not got."""
        self._close()
        await self._queue._withdraw_claim(self._lease, self._claim, self._is_ours)

    async def __aenter__(self) -> "AsyncClaim":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if not self._is_open or (error is not None and self._lease.is_inherited):  # a forked child that ends
            return
        try:
            await (self.ack() if is_success(error) else self._return(0.0, waits=not is_interrupt(error)))
        except RaftKVError as failure:
            self._on_block_failed(failure, error)

    def __del__(self) -> None:
        """Nobody can acknowledge the item any more. The lease is kept alive for the other claims, so it would stay."""
        if getattr(self, "_claim", b"") and self._is_open and self._lease.is_own and not self._lease.is_inherited:
            lease = self._lease
            # Only the key and the token are passed on, so that the queue object and its lease can end, too.
            free = partial(free_claim, lease.kv, self._queue._prefix, self._claim, self._is_ours)
            self._watch.after_drop(partial(self._dropped.add, free))


class AsyncQueue(AsyncWorkQueue):
    """A queue of items for workers; made by `kv.queue(name)`.

    All claims of one object share a lease. `close`, or the end of its `with` block, revokes it.
    """

    def __init__(
        self, kv: ClientOperations, name: Bytes, *, ttl: float = TTL_S, lease: Any = None, attempts: int = 0
    ) -> None:
        super().__init__(kv, name, ttl, lease)
        attempts = as_integer(attempts, "attempts")
        if attempts < 0:
            raise InvalidRequest(f"the number of attempts must be 0 (no limit) or more, not {attempts}")
        self._attempts = attempts
        self._dropped: DroppedClaims | None = None
        self._read_max = ITEMS_READ
        self._choice = EntryChoice(self._prefix)

    async def put(self, value: Payload, *, priority: int = 0, timeout: float | None = None) -> bytes:
        """Append an item. Text and bytes are stored as they are, and other values as JSON: see `json` of a claim.

        Items of a larger `priority` are claimed first. Returns the item's id. Raises InvalidRequest, and TypeError for
        None and for what JSON cannot express.
        """
        value = _stored(value)
        priority = checked_priority(priority)
        number = await self.kv.increment(self._prefix + b"n", timeout=timeout)
        item = b"%010d/%020d" % (PRIORITY_MAX - priority, number)
        await (
            self.kv.txn()
            .then(Put(self._prefix + b"i/" + item, value), wake_workers(self._prefix))
            .commit(timeout=timeout)
        )
        return item

    async def __aiter__(self) -> AsyncIterator[AsyncClaim]:
        """Claim one item after the other, for ever: `async for item in queue: async with item: ...`."""
        while True:
            yield await self.claim()

    @begins_block
    async def claim(self, timeout: float | None = None) -> AsyncClaim:
        """Claim the next item; wait for one for `timeout` seconds at most (None: no limit; 0: do not wait).

        The claim lasts until `ack`, `nack`, or the end of this object's lease, after which another worker can claim
        the item. The waiting goes on through outages. Raises NotAcquired when there was no item in time.
        """
        return await self._claim(timeout, self._next, AsyncClaim._withdraw)

    async def _next(self, idle: IdleWorker) -> AsyncClaim:
        """As `claim`. Raises LockLost or LeaseNotFound when the worker's lease ended meanwhile."""
        lease = idle.lease
        while True:
            lease.check()
            for item in () if self._choice.is_outdated else self._choice.take():
                taken = await self._try_claim(item, idle, self._choice.is_unchanged)
                if taken is not None:
                    return taken
            free, is_any_claimed, revision, is_quiet = await self._find_unclaimed()
            if free and not (idle.is_coordinator and await idle.wake_others(len(free)) >= len(free)):
                self._choice.on_read(free, revision, is_quiet=is_quiet)
                (item,) = self._choice.take()
                taken = await self._try_claim(item, idle)
                if taken is not None:
                    return taken
                self._choice.on_lost()
                continue
            if idle.deadline.has_passed:
                raise NotAcquired(
                    f"queue {printable(self._prefix[:-1])!r} had no unclaimed item within the timeout",
                    details={"name": self._prefix[:-1]},
                )
            await idle.wait(revision, needs_upkeep=bool(free) or is_any_claimed)

    async def items(self) -> list[Item]:
        """All items, in queue order."""
        found = await self.kv.range(prefix=self._prefix + b"i/")
        claims = await self.kv.range(prefix=self._prefix + b"c/", keys_only=True, revision=found.revision)
        taken = {claim.key[len(self._prefix) + 2 :] for claim in claims.kvs}
        return [self._item(kv, taken) for kv in found.kvs if self._is_item(kv)]

    async def failed(self) -> list[Item]:
        """The items that were claimed `attempts` times without success. No worker gets them."""
        found = await self.kv.range(prefix=self._prefix + b"x/")
        counts = await self.kv.range(prefix=self._prefix + b"n/", revision=found.revision)
        attempts = {count.key[len(self._prefix) + 2 :]: count.value for count in counts.kvs}
        items = [self._item(kv, ()) for kv in found.kvs if self._is_item(kv)]
        return [item._replace(attempts=int(attempts.get(item.id, 0))) for item in items]

    async def retry(self, item: bytes) -> bool:
        """Return a failed item to the queue by its id. Returns whether it existed."""
        return item_number(item) > 0 and await self._move(b"x/", b"i/", item)

    def _is_item(self, kv: KeyValue) -> bool:
        return item_number(kv.key[len(self._prefix) + 2 :]) > 0

    def _item(self, kv: KeyValue, taken: Container[bytes]) -> Item:
        name = kv.key[len(self._prefix) + 2 :]
        priority = PRIORITY_MAX - int(name.partition(b"/")[0])
        return Item(name, kv.value, priority, kv.version - 1, name in taken)

    async def _move(self, source: bytes, target: bytes, item: bytes) -> bool:
        """Move an item that nobody has claimed to another table."""
        old, claim, attempts = self._prefix + source + item, self._prefix + b"c/" + item, self._prefix + b"n/" + item
        while True:
            kv = await self.kv.get_kv(old)
            if kv is None:
                return False
            count = Put(attempts, str(kv.version - 1)) if target == b"x/" else Delete(attempts)
            done = await (
                self.kv.txn()
                .if_(ModRevision(old) == kv.mod_revision, missing(claim))
                .then(Delete(old), Put(self._prefix + target + item, kv.value), count, wake_workers(self._prefix))
                .else_(Get(claim))
                .commit()
            )
            if done.succeeded or ranges_of(done)[0].kvs:
                return done.succeeded

    async def length(self) -> int:
        """The number of items, claimed ones included."""
        return (await self.kv.range(prefix=self._prefix + b"i/", count_only=True)).count

    async def remove(self, item: bytes) -> bool:
        """Remove an item by its id, also when it is claimed: its worker loses the claim. Returns whether it existed."""
        if not item_number(item):
            return False
        for table, other in ((b"i/", b"c/"), (b"x/", b"n/")):
            key = self._prefix + table + item
            done = await self.kv.txn().if_(exists(key)).then(Delete(key), Delete(self._prefix + other + item)).commit()
            if done.succeeded:
                return True
        return False

    async def _try_claim(self, item: KeyValue, idle: IdleWorker, *conditions: Compare) -> AsyncClaim | None:
        """None when another worker was faster, or when a condition does not hold."""
        lease, may_exist = idle.lease, False
        claim, claim_id = self._prefix + b"c/" + item.key[len(self._prefix) + 2 :], lease.new_name()

        async def attempt() -> TxnResult:
            nonlocal may_exist
            lease.check()
            was_sent, may_exist = may_exist, True
            txn = self.kv.txn().if_(ModRevision(item.key) == item.mod_revision, missing(claim), *conditions)
            txn = txn.then(Put(claim, claim_id, lease=lease.id), _touch(item.key), Get(item.key))
            try:
                # A claim whose answer was lost is taken up, because a new one would use another attempt of the item.
                return await (txn.else_(Get(item.key), Get(claim)) if was_sent else txn).commit()
            except RaftKVError as error:
                may_exist = was_sent or error.may_have_happened
                raise

        try:
            done = await through_outages(self.kv, idle.deadline, "an item", attempt)
        except BaseException:
            if may_exist:
                await self._withdraw_claim(lease, claim, Value(claim) == claim_id)
            raise
        found, token = [each.kvs for each in ranges_of(done)], done.revision
        if not done.succeeded:
            if not (found and all(found) and found[1][0].value == claim_id.encode()):
                return None
            token = found[1][0].create_revision
        lease.check()  # it may have expired before the answer arrived
        self._choice.on_claimed()
        return AsyncClaim(self, item._replace(value=found[0][0].value), claim, token, lease)

    async def _delay(self, item: bytes, claim: bytes, seconds: float) -> None:
        """Keep an item claimed for some seconds, by a lease that nobody renews,
        unless another worker has claimed it.
        """
        lease = await reserve.grant(self.kv, seconds, ends_work=False, holds=True)
        put = Put(claim, "delayed", lease=lease.id)
        if not (await self.kv.txn().if_(exists(item), missing(claim)).then(put).commit()).succeeded:
            await self.kv.lease_revoke(lease.id)

    async def _withdraw_claim(self, lease: LeaseHandle, claim: bytes, ours: Compare) -> None:
        """Delete a claim that may exist although the call failed.

        It would not expire, because its lease is kept alive.
        """
        with suppress(RaftKVError):
            await release(
                self.kv, lease, "return an item", partial(free_claim, self.kv, self._prefix, claim, ours), waits=False
            )

    async def _find_unclaimed(self) -> Unclaimed:
        """The first items that no worker has claimed."""
        start, limit, length = b"", min(max(self._read_max, self._choice.spread), ITEMS_READ_MAX), len(self._prefix) + 2
        is_any_claimed = False
        unclaimed: list[KeyValue] = []
        while True:
            # Claims have the names of their items, so both pages cover the same part of the queue.
            tables = (self._prefix + b"i/", self._prefix + b"c/")
            parts = [page(table, limit=limit, start=start and table + start, keys_only=True) for table in tables]
            done = await self.kv.txn().if_(self._choice.is_unchanged).then(*parts).else_(*parts).commit()
            items, claims = ranges_of(done)
            taken = {claim.key[length:] for claim in claims.kvs}
            is_any_claimed = is_any_claimed or bool(taken)
            known_to = claims.kvs[-1].key[length:] if claims.more else None
            seen = [item for item in items.kvs if known_to is None or item.key[length:] <= known_to]
            free = [item for item in seen if item.key[length:] not in taken and self._is_item(item)]
            poisoned = [item for item in free if self._attempts and item.version > self._attempts]
            for item in poisoned:
                await self._move(b"i/", b"x/", item.key[length:])
            unclaimed += [item for item in free if item not in poisoned]
            # Items that come again and again may fill the whole page. Others of their priority come before them.
            first = unclaimed and unclaimed[0].key[: length + 10]
            is_found = any(not claims_too_many(item) or item.key[: length + 10] != first for item in unclaimed)
            if is_found or not (items.more or len(seen) < len(items.kvs)):
                # With many workers, their claims are at the beginning of the queue.
                self._read_max = min(ITEMS_READ + 2 * len(taken), ITEMS_READ_MAX)
                return Unclaimed(in_order(unclaimed, self._prefix), is_any_claimed, done.revision, done.succeeded)
            start = (seen[-1].key if seen else claims.kvs[-1].key)[length:] + b"\0"
            limit = min(2 * limit, ITEMS_READ_MAX)
