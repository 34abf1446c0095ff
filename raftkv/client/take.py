"""One call of `take`. `blocking/take.py` is generated from this file.

The keys are gone once the cluster has applied the write, so its answer must survive a broken connection. The session
keeps it for the retry, with two exceptions. Later answers can push it out: so each take has a session to itself while
it runs (lanes.py). And an answer with a value of 1 MiB is too large to be kept at all, although TAKE takes the first
key whatever its size.

So a take reads first. It takes a large value by a transaction, whose answer holds no values. Otherwise it sends TAKE,
guarded by the last small key that it has read: as long as that key exists, other clients cannot have made an unread key
the first one. etcd and members before version 0.3 have no TAKE, and get the transaction for all keys.
"""

from itertools import takewhile
from typing import Any, Final, Sequence, cast

from raftkv.client.engine import AsyncSubmit
from raftkv.client.lanes import AsyncLane
from raftkv.client.process.clock import monotonic
from raftkv.client.results import KeyValue, RangeResult, range_result, txn_result
from raftkv.client.sansio import requests
from raftkv.client.sansio.retry import READ
from raftkv.client.sansio.txn import Delete, ModRevision, Put, Range, Txn
from raftkv.common.units import Revision
from raftkv.errors import AnswerDropped, DeadlineExceeded, FencingTokenStale, Unsupported
from raftkv.wire.commands import TAKE, Answer, Command

TXN_KEYS_MAX: Final = 32  # with three of a transaction's 128 operations for each
READ_KEYS_MAX: Final = 10_000


class AsyncTake:
    """The requests of one call."""

    bytes_max = 256 * 1024
    """Of the keys and values of one take, unless the first is larger: a quarter of what a session keeps by default."""

    def __init__(
        self, read: AsyncSubmit, lane: AsyncLane, command: Command, write_kind: int, timeout_s: float, ends_at: float
    ) -> None:
        """`read` sends the reads, and `lane` the writes. `command` is a TAKE. `ends_at` is the end of `timeout_s`."""
        self._submit_read = read
        self._write_kind = write_kind
        self._lane = lane
        self._guards: list[list[Any]] = command[2]  # each is a key and its create revision
        self._prefix: bytes = command[3]
        self._limit: int = command[4]
        self._new_prefix: bytes = command[5]
        self._timeout_s = timeout_s
        self._ends_at = ends_at

    async def run(self, *, reads_first: bool) -> list[KeyValue]:
        """The keys that it has taken. Without `reads_first`, a lost answer with a large value raises AnswerDropped."""
        try:
            return await (self._take_checked() if reads_first else self._send_take([]))
        except Unsupported as error:
            if error.may_have_happened:
                raise  # an earlier attempt may have taken keys, and a second take would hide that
        while (taken := await self._take_by_txn((await self._read(min(self._limit, TXN_KEYS_MAX))).kvs)) is None:
            self._check_deadline()
        return taken

    async def _take_checked(self) -> list[KeyValue]:
        """Raises Unsupported."""
        lane = self._lane
        while True:
            page = await self._read(lane.keys_read)
            small = list(takewhile(lambda pair: _size(pair) <= self.bytes_max, page.kvs))
            taken = await (self._take_small(small, page) if small else self._take_by_txn(page.kvs[:1]))
            if taken is not None:
                lane.keys_read = max(lane.keys_read * 7 // 8, 1)
                return taken
            self._check_deadline()

    async def _take_small(self, small: Sequence[KeyValue], page: RangeResult) -> list[KeyValue] | None:
        """Send TAKE, given the small keys at the start of the page. None if other clients have taken all of them."""
        if len(small) == len(page.kvs) and not page.more:
            return await self._send_take([])
        guard: list[bytes | Revision] = [small[-1].key, small[-1].create_revision]
        try:
            return await self._send_take([guard])
        except FencingTokenStale as error:
            if guard in self._guards or guard != [error.details.get("key"), error.details.get("create_revision")]:
                raise
        # Read past what the others take between this client's read and its write.
        self._lane.keys_read = min(max(4 * self._lane.keys_read, 2 * self._limit), READ_KEYS_MAX)
        return None

    async def _send_take(self, more_guards: Sequence[list[bytes | Revision]]) -> list[KeyValue]:
        answer = await self._write(
            [TAKE, 0, [*self._guards, *more_guards], self._prefix, self._limit, self._new_prefix]
        )
        return [KeyValue(*items) for items in answer[2]]

    async def _take_by_txn(self, found: Sequence[KeyValue]) -> list[KeyValue] | None:
        """Take the first of these keys. None if one has changed since it was read."""
        if not found and not self._guards:
            return []
        pairs, size = list[KeyValue](), 0
        for pair in found:
            size += _size(pair)
            if pairs and size > self.bytes_max:
                break
            pairs.append(pair)
        new_keys = [self._new_prefix + pair.key[len(self._prefix) :] for pair in pairs if self._new_prefix]
        txn = Txn(self._commit).if_(*(ModRevision(pair.key) == pair.mod_revision for pair in pairs))
        txn.then(*(Delete(pair.key) for pair in pairs))
        txn.then(*(Put(key, pair.value) for key, pair in zip(new_keys, pairs, strict=False)))
        # The reads come last, because only then can the etcd engine restore a lost answer from the history.
        txn.then(*(Range(key, keys_only=True) for key in new_keys))
        try:
            done = txn_result(await txn.commit())
        except AnswerDropped:
            if new_keys:
                raise
            return pairs  # the answer to a failed comparison is never dropped, because it is empty
        if not done.succeeded:
            return None
        moved = cast(Sequence[RangeResult], done.responses[2 * len(pairs) :])
        return [new.kvs[0]._replace(value=pair.value) for new, pair in zip(moved, pairs, strict=False)] or pairs

    async def _commit(self, command: Command, timeout: float | None) -> Answer:
        guards = [(key, revision) for key, revision in self._guards]
        return await self._write(requests.guarded(guards, command) if guards else command)

    async def _read(self, limit: int) -> RangeResult:
        command = requests.range_(prefix=self._prefix, limit=limit, counted=False)
        return range_result(await self._submit_read(command, READ, self._left_s))

    async def _write(self, command: Command) -> Answer:
        # A write that begins late still gets some time: if it ran out, nobody would know whether keys were taken.
        return await self._lane.submit(command, self._write_kind, max(self._left_s, self._timeout_s / 4))

    @property
    def _left_s(self) -> float:
        left_s = self._ends_at - monotonic()
        # Only a request with the whole default timeout waits for a cluster that is just starting
        # (Options.awaits_start).
        return self._timeout_s if left_s > 0.99 * self._timeout_s else max(left_s, 0.001)

    def _check_deadline(self) -> None:
        if monotonic() >= self._ends_at:
            text = f"nothing was taken within {self._timeout_s:.3g} s: other clients were faster each time"
            raise DeadlineExceeded(text, may_have_happened=False)


def _size(pair: KeyValue) -> int:
    return len(pair.key) + len(pair.value)
