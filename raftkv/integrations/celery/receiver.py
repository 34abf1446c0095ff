"""Holds the messages of a connection, in the event loop of the client's background thread.

Keys below the prefix, with QUEUE quoted and ID ordered by priority and time:

| key | value |
|---|---|
| q/QUEUE/ID | a message that is free |
| u/LEASE/QUEUE/ID | a message that the holder of this lease has taken. It has no lease itself, because expiry would delete it |
| w/LEASE | the holder, with its lease |
| o/LEASE | the holder, without a lease. If there is no w/LEASE, the holder failed, and any other one moves its messages back |
| f/EXCHANGE | the last message of a fanout exchange. Its consumers watch the key |
| d/QUEUE | a lasting queue was declared |
| b/EXCHANGE/QUEUE/ROUTING-KEY | a binding. With a lease if the queue is deleted with its consumer |

`take` moves messages from q/ to u/, guarded by w/LEASE. Each message is moved back by its own nested transaction, so it
moves if it is still held, whatever has happened to the other messages of the batch.
"""  # noqa: E501 (a row of a table cannot be wrapped)

import asyncio
import re
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from os import getpid
from random import random
from socket import gethostname
from typing import TYPE_CHECKING, Any, Callable, Coroutine, Final, NamedTuple, Protocol, TypeVar, cast
from urllib.parse import quote

from raftkv import Delete, FencingTokenStale, KeyValue, LockLost, Put, Range, RangeResult, exists
from raftkv.client.process import fork
from raftkv.client.process.clock import lease_clock
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.outages import raise_if_replaced
from raftkv.client.sansio import requests
from raftkv.client.sansio.txn import BranchItem
from raftkv.errors import LeaseNotFound, NoSpace, RaftKVError, WatchCompacted
from raftkv.integrations.celery import full_cluster

if TYPE_CHECKING:
    from raftkv import AsyncClient, AsyncGuarded, Client
    from raftkv.client.process.lease_table import Row
    from raftkv.client.threads.lease_process import LeaseProcess

T = TypeVar("T")

MOVES_MAX: Final = 24  # per transaction: the operations of the nested moves count towards its limit of 128
BYTES_MAX: Final = 512 * 1024  # of messages in one transaction
OUTAGE_S: Final = 600.0
"""How long the client retries a write. For that long, the cluster remembers whether the write was applied."""
END_S: Final = 10.0
FRESH: Final = b"."
DELIVERED_AGAIN: Final = b"+"
"""The first byte of a stored message is FRESH or DELIVERED_AGAIN, and says whether it was taken before."""

_HOLDER: Final = re.compile(rb"[0-9a-f]{1,16} [^ ]*:\d+")
"""Matches the lease id in the name of a holder's key, a space, and the value of that key (HOST:PID)."""


def part(name: str) -> bytes:
    """Quote a name for use as one segment of a key."""
    return quote(name, safe="@:").encode()


class ChannelMessages(Protocol):
    """The messages of one channel. puller.py implements it."""

    held: dict[str, KeyValue]

    def on_seen(self, tag: str) -> None: ...

    def give_back(self, tag: str) -> None: ...

    async def finish(self) -> None: ...


class Delivery(NamedTuple):
    """A message on its way to the consuming thread."""

    queue: str
    value: bytes
    tag: str
    token: tuple[str, int] | None = None
    """The key that exists while the message is held, and its create revision."""
    puller: ChannelMessages | None = None


Deliver = Callable[[Delivery | BaseException], None]


class Receiver:
    """The lease and the held messages of one Celery connection. Only the process that made it may use it."""

    kv: "AsyncClient"
    _alive: "AsyncGuarded"
    """Operations guarded by the key w/LEASE, so that no message is taken after the lease is lost."""
    held_prefix: bytes

    def __init__(self, client: "Client", prefix: bytes, ttl_s: float, deliver: Deliver) -> None:
        """Start the receiver, and wait until it has its lease. Raises RaftKVError and NoRoom.

        `deliver` must be thread-safe. It receives each message, and an exception when the connection is closed.
        """
        self.prefix = prefix
        self.deliver = deliver
        self.lease_id = 0
        self._client = client
        self._ttl_s = ttl_s
        self._generation = fork.generation()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._pullers: list[ChannelMessages] = []
        self._subscriptions: dict[str, asyncio.Task[None]] = {}
        self._valid_until = 0.0
        self._kept: tuple[LeaseProcess, Row] | None = None
        self._tags = count()
        self._closing = asyncio.Event()
        self._begun: Future[None] = Future()
        self._ended = client.start(self._run)
        try:
            self._begun.result()
        except full_cluster.REFUSALS as refusal:
            raise full_cluster.NoRoom(str(refusal)) from refusal

    @property
    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked child, which must not touch what the parent holds."""
        return self._generation != fork.generation()

    @property
    def holds_messages(self) -> bool:
        """Whether any message waits for its acknowledgement."""
        return any(puller.held for puller in self._pullers)

    def keep_while_blocked(self) -> None:
        """Renew the lease from a helper process too, so that it lasts while the user's code blocks this process."""
        from raftkv.integrations.celery.keeper import lease_process_of

        if self._kept is None and (process := lease_process_of(self._client)) is not None:
            self._kept = process, process.add_until_gone(self.lease_id, self._ttl_s, self._valid_until)
            process.keep_running()

    def call(self, function: "Callable[[], Coroutine[Any, Any, T]]") -> T:
        """Run a coroutine in the event loop, and wait for it."""
        return self._client.start(lambda _: function()).result()

    def close(self) -> None:
        """Revoke the lease, and requeue all messages that were not acknowledged."""
        if self.is_inherited or self._ended.done():
            return
        self.wake(self._closing)
        try:
            self._ended.result(END_S)
        except (RaftKVError, TimeoutError):
            self._ended.cancel()  # other workers move the messages back when the lease has expired

    def add(self, puller: ChannelMessages) -> None:
        """Register a puller, whose `finish` is called when the connection closes."""
        self._pullers.append(puller)

    def subscribe(self, queue: str, exchange: str, start_revision: int = 0) -> None:
        """Deliver what is sent to a fanout exchange from this revision on; 0: from now on."""
        begun: Future[None] = Future()

        def begin() -> None:
            self._unsubscribe(queue)
            self._subscriptions[queue] = self.begin(self._subscribe(queue, exchange, start_revision, begun))

        self._loop.call_soon_threadsafe(begin)
        begun.result()

    def unsubscribe(self, queue: str) -> None:
        """Stop delivering the messages of its fanout exchange to a queue."""
        self._loop.call_soon_threadsafe(self._unsubscribe, queue)

    def wake(self, event: asyncio.Event) -> None:
        """Set an event of the event loop, from any thread."""
        self._loop.call_soon_threadsafe(event.set)

    # These methods run in the event loop.

    def new_tag(self) -> str:
        """Make a unique delivery tag."""
        return f"{self.lease_id:x}.{next(self._tags)}"

    def begin(self, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run a coroutine as a task until the connection closes. An error in the task closes the connection."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _unsubscribe(self, queue: str) -> None:
        if (task := self._subscriptions.pop(queue, None)) is not None:
            task.cancel()

    def _on_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.deliver(error)

    async def _run(self, kv: "AsyncClient") -> None:
        self.kv, self._loop = kv, asyncio.get_running_loop()
        try:
            self._valid_until = lease_clock() + self._ttl_s
            lease = await reserve.grant(kv, self._ttl_s, ends_work=True)
            try:
                self.lease_id = lease.id
                number, name = b"%x" % lease.id, f"{gethostname()}:{getpid()}"
                self.held_prefix = self.prefix + b"u/" + number + b"/"
                alive, owner = self.prefix + b"w/" + number, self.prefix + b"o/" + number
                made = await full_cluster.commit(kv, kv.txn().then(Put(alive, name, lease=lease), Put(owner, name)))
                self._alive = kv.guarded(alive, made.revision)
                self.begin(self._renew())
                self.begin(self._rescue())
                self._begun.set_result(None)
                await self._closing.wait()
                tasks = list(self._tasks)
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                for puller in self._pullers:
                    await puller.finish()
            finally:
                if self._kept is not None:
                    self._kept[1].withdraw()
                with suppress(LeaseNotFound):
                    await kv.lease_revoke(lease)
            await self._restore(number)  # after the revocation, so that no late request can take a message
        except BaseException as error:
            if self._begun.done():
                raise
            self._begun.set_exception(error)

    async def _renew(self) -> None:
        """Renew the lease until the cluster says that it has expired or was revoked.

        Unlike `kv.lease`, this does not give up while the cluster has no leader: no lease expires then, and nobody else
        can take the messages.
        """
        while True:
            await asyncio.sleep(self._ttl_s / 4)
            sent_at = lease_clock()
            try:
                self._valid_until = sent_at + await self.kv.lease_keep_alive_once(self.lease_id)
            except LeaseNotFound:
                if not self._pullers:
                    return  # fanout needs no lease, and gevent's remote control would not connect again
                raise lost_error() from None
            except RaftKVError as error:  # usually, no member has answered within the client's timeout
                await raise_if_replaced(self.kv, error)
            if self._kept is not None:
                process, row = self._kept
                row.publish(self._valid_until)
                process.keep_running()

    async def _subscribe(self, queue: str, exchange: str, start_revision: int, begun: "Future[None]") -> None:
        key = self.prefix + b"f/" + part(exchange)
        try:
            while True:
                watch = self.kv.watch(key, only="put", start_revision=start_revision)
                with suppress(WatchCompacted):
                    async with watch:
                        if not begun.done():
                            begun.set_result(None)
                        async for event in watch:
                            self.deliver(Delivery(queue, event.value, f"{event.revision}"))
                # Of the messages in the compacted history, only the last one is left.
                page = await self.kv.range(key, timeout=OUTAGE_S)
                for last in page.kvs:
                    if last.mod_revision >= watch.next_revision:
                        self.deliver(Delivery(queue, last.value, f"{last.mod_revision}"))
                start_revision = page.revision + 1
        except RaftKVError as error:
            if begun.done():
                raise
            begun.set_exception(error)

    async def take(self, queue: str, limit: int, *, no_ack: bool) -> list[KeyValue]:
        """Take up to `limit` messages from the head of a queue. Raises LockLost and NoSpace."""
        name = part(queue) + b"/"
        free, held = self.prefix + b"q/" + name, None if no_ack else self.held_prefix + name
        command = requests.take(self._alive._guards, free, limit, held)
        try:
            try:
                # A message that is moved to u/ need not be read first. If it is so large that the answer is dropped,
                # the connection closes, and that requeues the message.
                return await self._alive._take(command, OUTAGE_S, reads_first=no_ack)
            except NoSpace as refusal:
                if held is None or refusal.may_have_happened:
                    raise
                return await full_cluster.take(self.kv, self._alive._guards[0], free, limit, held)
        except FencingTokenStale:
            raise lost_error() from None

    # Messages of holders that have failed.

    async def _rescue(self) -> None:
        """Requeue the messages of each holder whose lease expires or is revoked, now or later."""
        alive, owners = self.prefix + b"w/", self.prefix + b"o/"
        while True:
            with suppress(WatchCompacted):  # a cluster near its quota keeps almost no history
                async with self.kv.watch(prefix=alive, only="delete") as watch:
                    ranges = [Range(prefix=prefix, keys_only=True) for prefix in (alive, owners)]
                    pages = cast(list[RangeResult], (await self.kv.txn().then(*ranges).commit()).responses)
                    living, known = ({pair.key.rpartition(b"/")[2] for pair in page.kvs} for page in pages)
                    for number in known - living:
                        await self._rescue_one(number)
                    async for event in watch:
                        await self._rescue_one(event.key.rpartition(b"/")[2])

    async def _rescue_one(self, number: bytes) -> None:
        await asyncio.sleep(random() / 4)  # all workers do this: after a random delay, most find it done already
        try:
            await self._restore(number)
        except NoSpace as refusal:
            await full_cluster.wait(refusal)
            self.begin(self._rescue_one(number))

    async def _restore(self, number: bytes) -> None:
        """Requeue all messages that were taken under the lease with this hexadecimal id, then delete its o/ key."""
        owner, held = self.prefix + b"o/" + number, self.prefix + b"u/" + number + b"/"
        # A key with another name or value belongs to another program.
        while _HOLDER.fullmatch(number + b" " + await self.kv.get(owner, b"")):
            page = await self.kv.range(prefix=held, limit=MOVES_MAX, counted=False)
            moves, size = list[BranchItem](), 0
            for pair in page.kvs:
                size += len(pair.value)
                if moves and size > BYTES_MAX:
                    break
                moves.append(self.move_back(pair, held))
            await full_cluster.commit(self.kv, self.kv.txn().then(*moves or [Delete(owner)]))

    def move_back(self, pair: KeyValue, held_prefix: bytes) -> BranchItem:
        """Make a nested transaction that moves a message back to its old place in the queue, if it is still held."""
        free = Put(self.prefix + b"q/" + pair.key[len(held_prefix) :], DELIVERED_AGAIN + pair.value[1:])
        return self.kv.txn().if_(exists(pair.key)).then(Delete(pair.key), free)


def lost_error() -> LockLost:
    return LockLost("the lease of this connection has ended, so other workers get its messages")
