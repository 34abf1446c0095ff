"""Takes messages out of queues, in the event loop of the client's background thread.

Keys below the prefix, with QUEUE quoted and ID ordered by priority and time:

| key | value |
|---|---|
| q/QUEUE/ID | a message that is free |
| u/LEASE/QUEUE/ID | a message that the holder of this lease has taken. It has no lease itself, because expiry would delete it |
| w/LEASE | the holder, with its lease |
| o/LEASE | the holder, without a lease. If there is no w/LEASE, the holder failed, and any other one moves its messages back |
| f/EXCHANGE | the last message of a fanout exchange. Its consumers watch the key |
| b/EXCHANGE/QUEUE/ROUTING-KEY | a binding. With a lease if the queue ends with its consumer |

A message is moved by a transaction of its own inside of a larger one: it moves if it is still there, whatever happens to the others. So one transaction
acknowledges, takes and reads on for a whole channel, and a second worker that takes the same message gets nothing.
"""

import asyncio
from collections import deque
from concurrent.futures import Future
from contextlib import suppress
from os import getpid
from random import random, randrange
from socket import gethostname
from typing import TYPE_CHECKING, Any, Callable, Coroutine, Final, NamedTuple, TypeVar, cast
from urllib.parse import quote

from raftkv import Delete, LockLost, Put, Range, RangeResult, TxnResult, WatchCompacted, exists
from raftkv.client import fork
from raftkv.client.txn import BranchItem
from raftkv.errors import LeaseNotFound, RaftKVError

if TYPE_CHECKING:
    from raftkv import AsyncClient, Client

T = TypeVar("T")

CLAIMS_MAX: Final = 24  # in one transaction: its 128 operations are shared with the three that each claim has
BYTES_MAX: Final = 512 * 1024  # of messages in one transaction
FOUND_MAX: Final = 200  # messages that a watch has reported and nobody has taken. Above it, the queue is read instead
UNLIMITED: Final = 1_000  # messages that a channel without a prefetch count takes before they are acknowledged
SPREAD_MAX: Final = 16
PAUSE_S: Final = 0.005
PAUSES_MAX: Final = 4
ACK_DELAY_S: Final = 0.01
OUTAGE_S: Final = 600.0
"""How long a transaction may take. The client repeats it meanwhile, and the cluster knows for as long whether it was done."""
END_S: Final = 10.0
FRESH: Final = b"."
DELIVERED_AGAIN: Final = b"+"
"""In front of each message: whether it was taken before."""


def part(name: str) -> bytes:
    """A name as a part of a key."""
    return quote(name, safe="@:").encode()


class Held(NamedTuple):
    """A message that this worker has taken."""

    key: bytes
    free_key: bytes
    value: bytes


class Delivery(NamedTuple):
    """For the thread that consumes."""

    queue: str
    value: bytes
    tag: str
    token: tuple[str, int] | None = None
    """The key that exists while the message is held, and its create revision."""
    puller: "Puller | None" = None


Deliver = Callable[[Delivery | BaseException], None]


class Receiver:
    """What one connection of Celery holds. It belongs to the process that made it."""

    kv: "AsyncClient"
    alive: bytes
    """The key that exists as long as the lease. Nothing is taken without it."""
    held_prefix: bytes

    def __init__(self, client: "Client", prefix: bytes, ttl_s: float, deliver: Deliver) -> None:
        """Waits for the lease. `deliver` must be thread-safe. An exception tells it that this connection has ended. Raises RaftKVError."""
        self.prefix = prefix
        self.deliver = deliver
        self.lease_id = 0
        self._client = client
        self._ttl_s = ttl_s
        self._generation = fork.generation
        self._tasks: set[asyncio.Task[Any]] = set()
        self._pullers: list[Puller] = []
        self._closing = asyncio.Event()
        self._begun: Future[None] = Future()
        self._ended = client.start(self._run)
        self._begun.result()

    @property
    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked child, which must not touch what the parent holds."""
        return self._generation != fork.generation

    def call(self, function: "Callable[[], Coroutine[Any, Any, T]]") -> T:
        """Run a coroutine in the event loop, and wait for it."""
        return self._client.start(lambda _: function()).result()

    def close(self) -> None:
        """Give everything back."""
        if self.is_inherited or self._ended.done():
            return
        self.wake(self._closing)
        try:
            self._ended.result(END_S)
        except (RaftKVError, TimeoutError):
            self._ended.cancel()  # other workers move the messages back when the lease has ended

    def new_puller(self) -> "Puller":
        """For a channel."""
        puller = Puller(self)
        self._pullers.append(puller)
        return puller

    def subscribe(self, queue: str, exchange: str) -> None:
        """Deliver what is sent to a fanout exchange from now on."""
        begun: Future[None] = Future()
        self._loop.call_soon_threadsafe(lambda: self.begin(self._subscribe(queue, exchange, begun)))
        begun.result()

    def wake(self, event: asyncio.Event) -> None:
        """Set an event of the event loop."""
        self._loop.call_soon_threadsafe(event.set)

    # In the event loop.

    def begin(self, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run it until the connection ends. An error ends the connection."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.deliver(error)

    async def _run(self, kv: "AsyncClient") -> None:
        self.kv, self._loop = kv, asyncio.get_running_loop()
        try:
            lease = await kv.lease_grant(self._ttl_s)
            try:
                self.lease_id = lease.id
                number, name = b"%x" % lease.id, f"{gethostname()}:{getpid()}"
                self.held_prefix = self.prefix + b"u/" + number + b"/"
                self.alive, owner = self.prefix + b"w/" + number, self.prefix + b"o/" + number
                await kv.txn().then(Put(self.alive, name, lease=lease), Put(owner, name)).commit()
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
                with suppress(LeaseNotFound):
                    await kv.lease_revoke(lease)
            await self._restore(number)  # without its lease, no late transaction can take a message any more
        except BaseException as error:
            if self._begun.done():
                raise
            self._begun.set_exception(error)

    async def _renew(self) -> None:
        """Unlike `kv.lease`, this goes on while the cluster has no leader: no lease ends then, and nobody else can take the messages."""
        while True:
            await asyncio.sleep(self._ttl_s / 4)
            try:
                await self.kv.lease_keep_alive_once(self.lease_id)
            except LeaseNotFound:
                raise lost_error() from None
            except RaftKVError:
                pass  # no member has answered within the client's timeout

    async def _subscribe(self, queue: str, exchange: str, begun: "Future[None]") -> None:
        try:
            async with self.kv.watch(self.prefix + b"f/" + part(exchange), only="put") as watch:
                begun.set_result(None)
                async for event in watch:
                    self.deliver(Delivery(queue, event.value, f"{event.revision}"))
        except RaftKVError as error:
            if begun.done():
                raise
            begun.set_exception(error)

    # Messages of holders that have failed.

    async def _rescue(self) -> None:
        alive, owners = self.prefix + b"w/", self.prefix + b"o/"
        async with self.kv.watch(prefix=alive, only="delete") as watch:
            ranges = [Range(prefix=prefix, keys_only=True) for prefix in (alive, owners)]
            pages = cast(list[RangeResult], (await self.kv.txn().then(*ranges).commit()).responses)
            living, known = ({pair.key.rpartition(b"/")[2] for pair in page.kvs} for page in pages)
            for number in known - living:
                await self._rescue_one(number)
            async for event in watch:
                await self._rescue_one(event.key.rpartition(b"/")[2])

    async def _rescue_one(self, number: bytes) -> None:
        await asyncio.sleep(random() / 4)  # all workers want to: one begins, and most others find nothing
        await self._restore(number)

    async def _restore(self, number: bytes) -> None:
        """Move everything back that the lease with this number had taken."""
        owner, held = self.prefix + b"o/" + number, self.prefix + b"u/" + number + b"/"
        while await self.kv.get(owner) is not None:
            page = await self.kv.range(prefix=held, limit=CLAIMS_MAX, counted=False)
            moves, size = list[BranchItem](), 0
            for pair in page.kvs:
                size += len(pair.value)
                if moves and size > BYTES_MAX:
                    break
                moves.append(self.move(pair.key, self.prefix + b"q/" + pair.key[len(held) :], mark(pair.value)))
            await self.kv.txn().then(*moves or [Delete(owner)]).commit()

    def move(self, key: bytes, new_key: bytes, value: bytes) -> BranchItem:
        """A part of a transaction: move a message if it is still there."""
        return self.kv.txn().if_(exists(key)).then(Delete(key), *([Put(new_key, value)] if new_key else []))


def mark(value: bytes) -> bytes:
    """A message that will be delivered again."""
    return DELIVERED_AGAIN + value[1:]


def lost_error() -> LockLost:
    return LockLost("the lease of this connection has ended, so other workers get its messages")


class Source:
    """A queue that a channel consumes."""

    def __init__(self, queue: str, prefix: bytes, no_ack: bool) -> None:
        self.queue = queue
        self.prefix = prefix
        self.no_ack = no_ack
        self.found: dict[bytes, bytes] = {}
        """Messages that were free when this worker last looked."""
        self.has_more = True
        """There may be others behind them."""
        self.watch: asyncio.Task[None] | None = None
        """Keeps `found` complete while the queue is short."""


class Puller:
    """Takes messages for one channel, as many as its prefetch count allows. Each turn is one transaction."""

    def __init__(self, receiver: Receiver) -> None:
        self.held: dict[str, Held] = {}
        """By delivery tag: delivered, or soon, and not acknowledged."""
        self._receiver = receiver
        self._prefetch_count = 0
        self._sources: dict[str, Source] = {}
        self._done: deque[Held] = deque()
        self._returned: deque[Held] = deque()
        self._wake = asyncio.Event()
        self._is_woken = False
        self._spread = 1
        """How many times more messages it reads than it needs. It chooses among them, because other workers take the first ones, too."""
        self._task: asyncio.Task[None] | None = None

    # In any thread.

    def consume(self, queue: str, no_ack: bool) -> None:
        """Begin to take messages of a queue."""
        self._receiver.call(lambda: self._consume(queue, no_ack))

    def cancel(self, queue: str) -> None:
        """Take no more messages of a queue."""
        self._receiver.call(lambda: self._cancel(queue))

    def ack(self, tag: str) -> None:
        """The message is done, and deleted with the next turn."""
        if (held := self.held.pop(tag, None)) is not None:
            self._done.append(held)
            self.wake_up()

    def give_back(self, tag: str) -> None:
        """The message is free again, at its old place in the queue."""
        if (held := self.held.pop(tag, None)) is not None:
            self._returned.append(held)
            self.wake_up()

    def give_all_back(self) -> None:
        """All messages are free again."""
        for tag in list(self.held):
            self.give_back(tag)

    def set_prefetch_count(self, count: int) -> None:
        """How many messages it holds at once; 0: no limit of the user."""
        self._prefetch_count = count
        self.wake_up()

    def wake_up(self) -> None:
        """There is something to do. Most calls cost nothing, because the puller was woken already and is busy."""
        if not self._is_woken:
            self._is_woken = True
            self._receiver.wake(self._wake)

    def get(self, queue: str) -> Delivery | None:
        """Take one message now."""
        return self._receiver.call(lambda: self._get(queue))

    # In the event loop.

    async def _consume(self, queue: str, no_ack: bool) -> None:
        self._sources[queue] = Source(queue, self._receiver.prefix + b"q/" + part(queue) + b"/", no_ack)
        if self._task is None:
            self._task = self._receiver.begin(self._run())
        self._wake.set()

    async def _cancel(self, queue: str) -> None:
        source = self._sources.pop(queue, None)
        if source is not None and source.watch is not None:
            source.watch.cancel()

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            self._is_woken = False  # before it looks, so that nothing which comes later is missed
            if await self._turn():
                for _ in range(PAUSES_MAX):  # with more messages in each transaction, the cluster has less to do
                    if self._prefetch_count - len(self.held) >= min(self._prefetch_count // 4, 8):
                        break
                    await asyncio.sleep(PAUSE_S)
            else:
                await self._wake.wait()
                await self._delay_acknowledgements()
                if self._spread > 1:  # others were faster before
                    await asyncio.sleep(random() * self._spread / 1_000)

    async def _delay_acknowledgements(self) -> None:
        """If they are all there is to do, they wait a moment: the task's result goes first, and the next message may take them along."""
        sources = self._sources.values()
        if self._done and not self._returned and all(source.watch and not source.found for source in sources):
            self._wake.clear()  # a new message sets it. More acknowledgements do not, because `_is_woken` stays
            with suppress(TimeoutError):
                async with asyncio.timeout(ACK_DELAY_S):
                    await self._wake.wait()

    async def _turn(self) -> bool:
        """Do what there is to do, in one transaction. Returns whether there was anything."""
        receiver, kv = self._receiver, self._receiver.kv
        done = [self._done.popleft() for _ in range(min(len(self._done), CLAIMS_MAX))]
        returned = [self._returned.popleft()] if self._returned else []  # one, as it may be large
        room = 0 if returned else (self._prefetch_count or UNLIMITED) - len(self.held)
        claims = self._choose(min(room, CLAIMS_MAX))
        wanted = max(1, len(done), len(claims))
        read = [
            source
            for source in self._sources.values()
            if room > 0 and source.watch is None and source.has_more and len(source.found) < wanted
        ]
        operations: list[BranchItem] = [Delete(held.key) for held in done]
        operations += [receiver.move(held.key, held.free_key, mark(held.value)) for held in returned]
        operations += [
            receiver.move(held.free_key, b"" if source.no_ack else held.key, held.value) for source, held in claims
        ]
        operations += [Range(prefix=source.prefix, limit=(wanted + 2) * self._spread, counted=False) for source in read]
        if not operations:
            return False
        try:
            result = await kv.txn().if_(exists(receiver.alive)).then(*operations).commit(timeout=OUTAGE_S)
        except BaseException:
            self._done.extendleft(done)  # `finish` tries again
            raise
        if not result.succeeded:
            raise lost_error()
        responses = result.responses[len(done) + len(returned) :]
        taken = [pair for pair, response in zip(claims, responses, strict=False) if cast(TxnResult, response).succeeded]
        for number, (source, held) in enumerate(taken):
            receiver.deliver(self._delivery(source.queue, held, result.revision, number, source.no_ack))
        if claims:
            self._spread = max(1, self._spread // 2) if len(taken) == len(claims) else min(SPREAD_MAX, self._spread * 2)
        for source, page in zip(read, cast(list[RangeResult], responses[len(claims) :]), strict=True):
            source.found = {pair.key: pair.value for pair in page.kvs}
            source.has_more = page.more
            if not page.more:
                source.watch = receiver.begin(self._watch(source, result.revision + 1))
        return True

    def _choose(self, count: int) -> list[tuple[Source, Held]]:
        """Messages to take: of each queue in turn the first ones, unless other workers take them, too."""
        chosen, size = list[tuple[Source, Held]](), 0
        sources = [(source, sorted(source.found)) for source in self._sources.values() if source.found]
        for _, keys in sources:
            if (spare := len(keys) - count) > 0 and self._spread > 1:
                del keys[: randrange(spare + 1)]
        while len(chosen) < count and (sources := [(source, keys) for source, keys in sources if keys]):
            for source, keys in sources[: count - len(chosen)]:
                key = keys.pop(0)
                size += len(source.found[key])
                if chosen and size > BYTES_MAX:
                    return chosen
                held_key = self._receiver.held_prefix + key[len(self._receiver.prefix) + 2 :]
                chosen.append((source, Held(held_key, key, source.found.pop(key))))
        return chosen

    def _delivery(self, queue: str, held: Held, revision: int, number: int, no_ack: bool) -> Delivery:
        tag = f"{revision}.{number}"
        if no_ack:
            return Delivery(queue, held.value, tag)
        self.held[tag] = held
        return Delivery(queue, held.value, tag, (held.key.decode(), revision), self)

    async def _watch(self, source: Source, revision: int) -> None:
        """Keep `found` complete, until the queue is so long that others had better not hear of each message."""
        found = source.found
        try:
            async with self._receiver.kv.watch(prefix=source.prefix, start_revision=revision) as watch:
                async for event in watch:
                    if event.type == "put":
                        found[event.key] = event.value
                        self._wake.set()
                    else:
                        found.pop(event.key, None)
                    if len(found) > FOUND_MAX:
                        break
        except WatchCompacted:
            pass
        source.watch, source.has_more = None, True
        self._wake.set()

    async def _get(self, queue: str) -> Delivery | None:
        receiver = self._receiver
        prefix = receiver.prefix + b"q/" + part(queue) + b"/"
        while True:
            page = await receiver.kv.range(prefix=prefix, limit=self._spread, counted=False)
            if not page.kvs:
                return None
            free = page.kvs[randrange(len(page.kvs))]
            held = Held(receiver.held_prefix + free.key[len(receiver.prefix) + 2 :], free.key, free.value)
            move = receiver.move(held.free_key, held.key, held.value)
            result = await receiver.kv.txn().if_(exists(receiver.alive)).then(move).commit()
            if not result.succeeded:
                raise lost_error()
            if cast(TxnResult, result.responses[0]).succeeded:
                return self._delivery(queue, held, result.revision, 0, False)
            self._spread = min(SPREAD_MAX, self._spread * 2)

    async def finish(self) -> None:
        """Delete what was acknowledged, before everything else becomes free."""
        while self._done:
            done = [self._done.popleft() for _ in range(min(len(self._done), CLAIMS_MAX))]
            await self._receiver.kv.txn().then(*(Delete(held.key) for held in done)).commit()
