"""Takes messages for one channel when its consumers have room, and settles them: deletes or requeues them."""

import asyncio
from collections import deque
from contextlib import suppress
from random import random
from typing import Final

from raftkv import Delete, KeyValue, WatchCompacted
from raftkv.client.lanes import LANES_MAX
from raftkv.errors import NoSpace
from raftkv.integrations.celery import full_cluster
from raftkv.integrations.celery.receiver import OUTAGE_S, Delivery, Receiver, lost_error, part

KEYS_MAX: Final = 100  # the most keys that one request takes or deletes
FOUND_MAX: Final = 200  # a watch is closed when it knows of more free messages than this
AHEAD_MAX: Final = 1_000  # without a prefetch count: the most messages that are taken but not yet seen by the consumer
BACKOFF_S_MIN: Final = 0.002
BACKOFF_S_MAX: Final = 0.016
PAUSE_S: Final = 0.005
PAUSES_MAX: Final = 4
ACK_DELAY_S: Final = 0.01


class Source:
    """A queue that a channel consumes."""

    def __init__(self, queue: str, prefix: bytes, no_ack: bool) -> None:
        self.queue = queue
        self.prefix = prefix
        self.no_ack = no_ack
        self.watch: asyncio.Task[None] | None = None
        """The task that watches the queue while it is short. Without a watch, the queue is assumed to have messages."""
        self.found: dict[bytes, int] = {}
        """The free messages that the watch has reported: for each id, the revision at which it became free."""

    @property
    def may_have_messages(self) -> bool:
        return self.watch is None or bool(self.found)


class Puller:
    """Takes messages for one channel, as many as its prefetch count allows."""

    def __init__(self, receiver: Receiver) -> None:
        self.held: dict[str, KeyValue] = {}
        """The messages that were taken and not yet acknowledged, by delivery tag."""
        self._receiver = receiver
        self._prefetch_count = 0
        self._sources: dict[str, Source] = {}
        self._done: deque[KeyValue] = deque()
        self._returned: deque[KeyValue] = deque()
        self._settling = asyncio.Lock()
        self._unseen: set[str] = set()
        """The tags of held messages that are on their way to the consumer."""
        self._wake = asyncio.Event()
        self._is_settling = False
        self._is_woken = False
        self._backoff_s = 0.0
        """The longest random delay after a wake-up. It grows while other workers take the messages first.

        Each new message wakes all workers, and a `take` that finds nothing is still a write.
        """
        self._task: asyncio.Task[None] | None = None

    # These methods may be called from any thread.

    def consume(self, queue: str, no_ack: bool) -> None:
        """Begin to take messages of a queue."""
        self._receiver.call(lambda: self._consume(queue, no_ack))

    def cancel(self, queue: str) -> None:
        """Take no more messages of a queue."""
        self._receiver.call(lambda: self._cancel(queue))

    def ack(self, tag: str) -> None:
        """Acknowledge a message. It is deleted in the next exchange with the cluster."""
        if (held := self.held.pop(tag, None)) is not None:
            self._done.append(held)
            self.wake_up()

    def forget(self, tag: str) -> None:
        """Stop tracking a message without deleting it, because the process that runs its task deletes it."""
        if self.held.pop(tag, None) is not None:
            self.wake_up()

    def on_seen(self, tag: str) -> None:
        """Record that the message has reached the consuming thread."""
        self._unseen.discard(tag)
        if not self._prefetch_count:
            self.wake_up()

    def flush(self) -> None:
        """Wait until the cluster knows what was acknowledged or given back so far. Raises RaftKVError."""
        if self._done or self._returned or self._is_settling:
            self._receiver.call(self._flush)

    def give_back(self, tag: str) -> None:
        """Requeue a message, at its old place in the queue."""
        if (held := self.held.pop(tag, None)) is not None:
            self._returned.append(held)
            self.wake_up()

    def give_all_back(self) -> None:
        """Requeue all messages that this channel holds."""
        for tag in list(self.held):
            self.give_back(tag)

    def set_prefetch_count(self, count: int) -> None:
        """Set how many messages the channel holds at once. 0 means that the user has set no limit."""
        self._prefetch_count = count
        self.wake_up()

    def wake_up(self) -> None:
        """Tell the puller's loop that there is work. Most calls cost nothing, because the loop was woken already."""
        if not self._is_woken:
            self._is_woken = True
            self._receiver.wake(self._wake)

    def get(self, queue: str) -> Delivery | None:
        """Take one message now."""
        return self._receiver.call(lambda: self._get(queue))

    # These methods run in the event loop.

    async def _consume(self, queue: str, no_ack: bool) -> None:
        self._sources[queue] = Source(queue, self._receiver.prefix + b"q/" + part(queue) + b"/", no_ack)
        self._begin()
        self._wake.set()

    def _begin(self) -> None:
        if self._task is None:
            self._task = self._receiver.begin(self._run())

    async def _cancel(self, queue: str) -> None:
        source = self._sources.pop(queue, None)
        if source is not None and source.watch is not None:
            source.watch.cancel()

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            self._is_woken = False  # reset before the exchange, so that no later wake-up is missed
            if await self._exchange():
                for _ in range(PAUSES_MAX):  # wait for more room: larger batches cost the cluster less
                    if self._prefetch_count - len(self.held) >= min(self._prefetch_count // 4, 8):
                        break
                    await asyncio.sleep(PAUSE_S)
            else:
                await self._wake.wait()
                await self._delay_acknowledgements()
                if self._backoff_s:
                    await asyncio.sleep(random() * self._backoff_s)

    async def _delay_acknowledgements(self) -> None:
        """Wait a moment if acknowledgements are the only work.

        Then the task's result is written first, and the acknowledgements may be sent together with the next take.
        """
        sources = self._sources.values()
        if self._done and not self._returned and not any(source.may_have_messages for source in sources):
            self._wake.clear()  # a new message sets it. More acknowledgements do not, because `_is_woken` stays
            with suppress(TimeoutError):
                async with asyncio.timeout(ACK_DELAY_S):
                    await self._wake.wait()

    async def _exchange(self) -> bool:
        """Settle messages, and take new ones. Returns whether any request was sent.

        The requests are sent together, so that they can share an entry of the log.
        """
        requests = [self._settle_or_wait()] if self._done or self._returned else []
        places = self._prefetch_count - len(self.held) if self._prefetch_count else AHEAD_MAX - len(self._unseen)
        # More takes than the client has lanes would wait for each other. The other queues come first next time.
        takes_max = 0 if self._returned else min(max(places, 0), LANES_MAX)
        sources = [source for source in self._sources.values() if source.may_have_messages][:takes_max]
        for source in sources:
            # move it to the end, so that queues are served round-robin
            self._sources[source.queue] = self._sources.pop(source.queue)
            requests.append(self._take(source, min(places // len(sources), KEYS_MAX)))
        await asyncio.gather(*requests)
        return bool(requests)

    async def _flush(self) -> None:
        for _ in range(1 + len(self._done) // KEYS_MAX + len(self._returned)):
            await self._settle()

    async def _settle_or_wait(self) -> None:
        try:
            await self._settle()
        except NoSpace as refusal:
            await full_cluster.wait(refusal)

    async def _settle(self, *, gives_back: bool = True) -> None:
        """Delete acknowledged messages, and requeue one message (only one, as it may be large).

        Raises NoSpace if the cluster has no space for the requeued message.
        """
        kv = self._receiver.kv
        async with self._settling:
            self._is_settling = True  # set first, so that `flush` sees either this flag or the message in its list
            done = [self._done.popleft() for _ in range(min(len(self._done), KEYS_MAX))]
            returned = [self._returned.popleft()] if gives_back and self._returned else []
            deletes = [Delete(pair.key) for pair in done]
            moves = [self._receiver.move_back(pair, self._receiver.held_prefix) for pair in returned]
            try:
                if deletes or moves:
                    await kv.txn().then(*deletes, *moves).commit(timeout=OUTAGE_S)
                done, returned = [], []
            except NoSpace:
                if deletes:
                    await kv.txn().then(*deletes).commit(timeout=OUTAGE_S)  # they need no space
                done = []
                await full_cluster.commit(kv, kv.txn().then(*moves))
                returned = []
            finally:
                self._done.extendleft(done)  # for the next attempt
                self._returned.extendleft(returned)
                self._is_settling = False

    async def _take(self, source: Source, limit: int) -> None:
        expected = dict(source.found)
        try:
            taken = await self._receiver.take(source.queue, limit, no_ack=source.no_ack)
        except NoSpace as refusal:
            if refusal.may_have_happened:
                raise lost_error() from refusal  # closing the connection requeues whatever was taken
            await full_cluster.wait(refusal)
            return
        for pair in taken:
            delivery = self._delivery(source.queue, pair, source.no_ack)
            if not source.no_ack:
                self._unseen.add(delivery.tag)
            self._receiver.deliver(delivery)
        # The watch reports the removals only later. Drop them now, or the next take would ask for these messages again.
        if taken:
            for pair in taken:
                source.found.pop(pair.key.rpartition(b"/")[2], None)
            self._backoff_s = self._backoff_s / 2 if self._backoff_s > BACKOFF_S_MIN else 0.0
        elif expected:  # other workers were faster
            for name, revision in expected.items():
                if source.found.get(name) == revision:  # otherwise its holder has given it back meanwhile
                    del source.found[name]
            self._backoff_s = min(max(2 * self._backoff_s, BACKOFF_S_MIN), BACKOFF_S_MAX)
        if len(taken) < limit and source.watch is None and self._sources.get(source.queue) is source:
            source.watch = self._receiver.begin(self._watch(source))

    def _delivery(self, queue: str, pair: KeyValue, no_ack: bool) -> Delivery:
        tag = self._receiver.new_tag()
        if no_ack:
            return Delivery(queue, pair.value, tag)
        self.held[tag] = pair
        return Delivery(queue, pair.value, tag, (pair.key.decode(), pair.create_revision), self)

    async def _watch(self, source: Source) -> None:
        """Keep `found` complete, until the queue is so long that an event for each message costs too much."""
        kv, found, start = self._receiver.kv, source.found, len(source.prefix)
        page = await kv.range(prefix=source.prefix, limit=FOUND_MAX, keys_only=True, counted=False, timeout=OUTAGE_S)
        found.update((pair.key[start:], pair.mod_revision) for pair in page.kvs)
        if found:
            self._wake.set()
        if not page.more:
            with suppress(WatchCompacted):
                async with kv.watch(prefix=source.prefix, start_revision=page.revision + 1, timeout=OUTAGE_S) as watch:
                    async for event in watch:
                        if event.type == "put":
                            found[event.key[start:]] = event.revision
                            self._wake.set()
                        else:
                            found.pop(event.key[start:], None)
                        if len(found) > FOUND_MAX:
                            break
        source.watch, source.found = None, {}
        self._wake.set()

    async def _get(self, queue: str) -> Delivery | None:
        receiver = self._receiver
        prefix = receiver.prefix + b"q/" + part(queue) + b"/"
        self._begin()
        # Programs poll with this call, so read first: a read costs the cluster less than a write.
        page = await receiver.kv.range(prefix=prefix, limit=1, keys_only=True, counted=False)
        taken = page.kvs and await receiver.take(queue, 1, no_ack=False)
        return self._delivery(queue, taken[0], False) if taken else None

    async def finish(self) -> None:
        """Delete the acknowledged messages, before closing the connection requeues all others."""
        while self._done or self._is_settling:
            await self._settle(gives_back=False)
