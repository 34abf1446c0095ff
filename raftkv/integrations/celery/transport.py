"""The broker for Celery, as a transport of kombu. It publishes and routes; receiver.py takes messages out of queues."""

import atexit
import socket
import sys
import threading
from collections import deque
from concurrent.futures import Future
from contextlib import suppress
from functools import cached_property
from os import urandom
from queue import Empty, SimpleQueue
from time import monotonic, time_ns
from typing import Any, Callable, Final, NamedTuple
from urllib.parse import quote, unquote

import msgpack
from kombu.exceptions import BatchPublishError, ChannelError, OperationalError
from kombu.log import get_logger
from kombu.transport import virtual
from kombu.utils.json import JSONEncoder

import raftkv
from raftkv import Put, errors
from raftkv.client.process import fork
from raftkv.client.recipes.base import reserve
from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv.integrations.celery import callbacks, hooks, messages, patience, room
from raftkv.integrations.celery.address import LEASE_TTL_S, find_broker, parse, without_password
from raftkv.integrations.celery.options import check_options
from raftkv.integrations.celery.receiver import BYTES_MAX, DELIVERED_AGAIN, FRESH, Delivery, Puller, Receiver, part
from raftkv.integrations.celery.result_leases import put_or_reserve, shared_lease

UNCONFIRMED_MAX: Final = 1_000
WRITES_MAX: Final = 100  # in one transaction
FLUSH_S: Final = 30.0
BINDINGS_S: Final = 1.0
"""How long a process uses the bindings of an exchange before it reads them again."""

TRANSIENT: Final = 1
"""A delivery mode: the message may be lost. So are events, remote control and replies."""
CONNECTION_ERRORS: Final = (
    errors.Unreachable,
    errors.NoQuorum,
    errors.NotLeader,
    errors.ShuttingDown,
    errors.Overloaded,
    errors.LeadershipLost,
    errors.DeadlineExceeded,
    errors.OutcomeUnknown,
    errors.SessionExpired,
    errors.AnswerDropped,
    errors.ClientClosed,
    errors.LeaseNotFound,
    errors.LockLost,
    room.NoRoom,
)

logger = get_logger(__name__)
_default = JSONEncoder().default


def _pack(message: dict[str, Any]) -> bytes:
    try:
        packed: bytes = msgpack.packb(message, default=_default)
    except (UnicodeEncodeError, OverflowError, TypeError):
        packed = msgpack.packb(messages.packable(message), default=_default)
    return FRESH + packed


def unpack(delivery: Delivery) -> dict[str, Any]:
    """The message as kombu knows it."""
    again = delivery.value.startswith(DELIVERED_AGAIN)
    message: dict[str, Any] = msgpack.unpackb(delivery.value[1:], object_hook=messages.restored, strict_map_key=False)
    message["properties"]["delivery_tag"] = delivery.tag  # a message in two queues would have one tag otherwise
    if again:
        message["properties"]["delivery_info"]["redelivered"] = True
    if delivery.token is not None and messages.is_task(message):
        message["headers"]["raftkv_token"] = delivery.token
    return message


def _is_transient(message: dict[str, Any]) -> bool:
    return bool(message["properties"].get("delivery_mode") == TRANSIENT)


def _rpc_expires_s(queue: str, message: dict[str, Any]) -> float | None:
    """`result_expires`, if the message is a result of the backend rpc://. Nobody may ever read it."""
    if "celery.backends.rpc" not in sys.modules or not messages.is_rpc_result(queue, message):
        return None
    from celery import current_app
    from celery.backends.rpc import RPCBackend

    return current_app.backend.expires if isinstance(current_app.backend, RPCBackend) else None


class Write(NamedTuple):
    """A message on its way to the cluster."""

    key: bytes
    value: bytes
    lease_id: int


class Sender:
    """Writes in the background, in order, and as many in one transaction as have come since the last one.

    Thread-safe.
    """

    def __init__(self, kv: raftkv.Client) -> None:
        self._kv = kv
        self._places = threading.BoundedSemaphore(UNCONFIRMED_MAX)
        self._lock = threading.Lock()
        self._writes: deque[tuple[Write, Future[None]]] = deque()
        self._is_running = False

    def send(self, write: Write) -> "Future[None]":
        """Waits only while too many writes are on their way."""
        self._places.acquire()
        future: Future[None] = Future()
        self._writes.append((write, future))
        with self._lock:
            if not self._is_running:
                self._is_running = True
                self._kv.start(self._run)
        return future

    def flush(self) -> None:
        """Wait until everything is sent."""
        ends_at = monotonic() + FLUSH_S
        taken = 0
        while taken < UNCONFIRMED_MAX and self._places.acquire(timeout=max(0.0, ends_at - monotonic())):
            taken += 1
        for _ in range(taken):
            self._places.release()

    async def _run(self, kv: raftkv.AsyncClient) -> None:
        while True:
            with self._lock:
                if not self._writes:
                    self._is_running = False
                    return
            writes, size = dict[bytes, tuple[Write, Future[None]]](), 0
            while self._writes and len(writes) < WRITES_MAX:
                write = self._writes[0][0]
                size += len(write.value)
                if write.key in writes or (writes and size > BYTES_MAX):
                    break
                writes[write.key] = self._writes.popleft()
            await self._write(kv, list(writes.values()))

    async def _write(self, kv: raftkv.AsyncClient, writes: list[tuple[Write, "Future[None]"]]) -> None:
        try:
            txn = kv.txn().then(*(Put(*write[:2], lease=write.lease_id) for write, _ in writes))
            await reserve.commit(kv, txn, ends_work=all(room.is_control(write.key) for write, _ in writes))
        except BaseException as error:
            if len(writes) > 1 and isinstance(error, RaftKVError) and not error.may_have_happened:
                for each in writes:  # perhaps only one of them is refused
                    await self._write(kv, [each])
                return
            for _, future in writes:
                self._places.release()
                future.set_exception(error)
            if not isinstance(error, LeaseNotFound):  # a queue that has ended with its consumer
                logger.error("%d messages or results may not be written: %s", len(writes), error)
            if not isinstance(error, Exception):
                raise
        else:
            for _, future in writes:
                self._places.release()
                future.set_result(None)


_senders: dict[tuple[raftkv.Client, int], Sender] = {}


def sender_of(kv: raftkv.Client) -> Sender:
    """The sender of this process."""
    key = kv, fork.generation
    return _senders.get(key) or _senders.setdefault(key, Sender(kv))


@atexit.register
def flush() -> None:
    """Wait until everything that this process has published is sent."""
    for (_, generation), sender in list(_senders.items()):
        if generation == fork.generation:
            sender.flush()


class PublishBatch:
    """What `Producer.batch()` collects: one flush sends all messages and waits for the cluster once."""

    def __init__(self, channel: "Channel", max_size: int) -> None:
        self.channel = channel
        self._max_size = max_size
        self._writes: list[Write] = []

    def publish(self, message: dict[str, Any], **options: Any) -> Any:
        """Route a message, and keep it until the flush."""
        result = self.channel.basic_publish(message, _publish_batch=self, **options)
        if len(self._writes) >= self._max_size:
            self.flush()
        return result

    def add(self, write: Write) -> None:
        """For the channel, once for each queue of a message."""
        self._writes.append(write)

    def flush(self) -> None:
        """Raises BatchPublishError if a message may not have been published."""
        writes, self._writes = self._writes, []
        sender = sender_of(self.channel.connection.kv)
        sent = [(write, sender.send(write)) for write in writes]
        failed = []
        for write, future in sent:
            error = future.exception()
            if error is not None and patience.is_in_task() and patience.can_repeat(error):
                self.channel.connection.send(write, confirmed=True)
            elif error is not None:
                failed.append(error)
        if failed:
            raise BatchPublishError(f"{len(failed)} of {len(writes)} messages may not be published") from failed[0]

    def discard(self) -> None:
        """Forget what was not flushed."""
        self._writes = []

    close = discard


class Inbox:
    """What the receiver delivers, for the thread that consumes.

    Its descriptor is readable while there is something, for Celery's event loop.
    """

    def __init__(self) -> None:
        self._queue: SimpleQueue[Delivery | BaseException] = SimpleQueue()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._is_signalled = False

    def fileno(self) -> int:
        return self._reader.fileno()

    def put(self, item: Delivery | BaseException) -> None:
        self._queue.put(item)
        self._signal()

    def get(self, timeout: float | None) -> Delivery | BaseException:
        """Raises Empty."""
        return self._queue.get(timeout != 0, timeout)

    def take_all(self) -> list[Delivery | BaseException]:
        """Everything that is there now."""
        if self._is_signalled:
            self._reader.recv(16)
            self._is_signalled = False
        items = []
        while not self._queue.empty():
            items.append(self._queue.get())
        return items

    def put_back(self, items: list[Delivery | BaseException]) -> None:
        for item in items:
            self.put(item)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

    def _signal(self) -> None:
        if not self._is_signalled:
            self._is_signalled = True
            with suppress(OSError):  # it was closed
                self._writer.send(b"1")


class QoS(virtual.QoS):
    """Passes everything on to the channel's puller, which knows what the cluster holds for it."""

    channel: "Channel"

    @property
    def prefetch_count(self) -> int:
        return self._prefetch_count

    @prefetch_count.setter
    def prefetch_count(self, count: int) -> None:
        self._prefetch_count = count
        if "puller" in self.channel.__dict__:
            self.channel.puller.set_prefetch_count(count)

    def ack(self, delivery_tag: str) -> None:
        super().ack(delivery_tag)
        self.channel.puller.ack(delivery_tag)
        self._flush_if_polled()

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        super().ack(delivery_tag)
        if requeue:
            self.channel.puller.give_back(delivery_tag)
        else:
            self.channel.puller.ack(delivery_tag)
        self._flush_if_polled()

    def _flush_if_polled(self) -> None:
        """A program that polls may end at once, or look for the message that it has given back."""
        if self.channel.is_polled:
            self.channel.puller.flush()

    def restore_unacked(self) -> list[Any]:
        self._delivered.clear()
        if "puller" in self.channel.__dict__:
            self.channel.puller.give_all_back()
        return []


class Channel(virtual.Channel):
    """See virtual.Channel."""

    QoS = QoS
    Message = callbacks.Message
    connection: "Transport"
    supports_fanout = True
    body_encoding = None  # msgpack holds bytes
    confirm_publish = True
    is_polled = False
    from_transport_options = (*virtual.Channel.from_transport_options, "confirm_publish")

    def __init__(self, connection: "Transport", **options: Any) -> None:
        super().__init__(connection, **options)
        self._exchanges = connection.fanout_exchanges
        self._transient: set[str] = set()
        """Queues that end with this connection."""

    @cached_property
    def puller(self) -> Puller:
        """What takes messages for this channel."""
        puller = self.connection.receiver.new_puller()
        puller.set_prefetch_count(self.qos.prefetch_count)
        return puller

    # Publishing.

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> Any:
        if exchange and exchange.endswith(".pidbox") and len(message["body"]) > BYTES_MAX:
            messages.compress(message)
            try:
                return super().basic_publish(message, exchange, routing_key, **options)
            except (errors.ValueTooLarge, errors.RequestTooLarge) as error:
                if not exchange.startswith("reply."):
                    raise
                message["body"] = self.decode_body(message["body"], self.body_encoding)
                messages.replace_reply(message, error)  # without a reply, the worker would seem to be gone
        elif exchange and exchange not in self.state.exchanges and not self._has_bindings(exchange):
            # Celery does not declare the exchange of a Broadcast, and only fanout exchanges store no bindings.
            self._inplace_augment_message(message, exchange, routing_key)
            self._put_fanout(exchange, message, routing_key)
            if self.deadletter_queue is None:
                return None
            message["body"] = self.decode_body(message["body"], self.body_encoding)
        return super().basic_publish(message, exchange, routing_key, **options)

    def _put(
        self, queue: str, message: dict[str, Any], _publish_batch: PublishBatch | None = None, **options: Any
    ) -> None:
        order = b"%d%016x%s" % (
            self._get_message_priority(message, reverse=True),
            time_ns() // 1000,
            urandom(4).hex().encode(),
        )
        lease_id = self.connection.leases.get(queue, 0)
        if callbacks.is_callback(message):
            callbacks.publish(self.connection, queue, self._prefix(b"q", queue) + order, lease_id, message, _pack)
            return
        write = Write(self._prefix(b"q", queue) + order, _pack(message), lease_id)
        if expires_s := _rpc_expires_s(queue, message):
            self._put_expiring(write, expires_s)
        elif _publish_batch is not None:
            _publish_batch.add(write)
        elif self.confirm_publish and len(write.value) > BYTES_MAX and _is_transient(message):
            sender_of(self.connection.kv).send(write).result()  # it may be too large, and the caller has to know
        else:
            self.connection.send(write, self.confirm_publish and not _is_transient(message))

    def _put_expiring(self, write: Write, expires_s: float) -> None:
        kv = self.connection.kv
        shared_lease(kv, self.connection.prefix + b"r/", expires_s).use(
            lambda lease: put_or_reserve(kv, write.key, write.value, lease)
        )

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        held = self.puller.held.get(delivery_tag) if requeue and "celery.backends.rpc" in sys.modules else None
        if held is not None:
            # rpc:// gives a result back whenever its state is read. A message that moves back has no lease.
            _, name, order = held.key.rsplit(b"/", 2)
            queue = unquote(name.decode())
            if expires_s := _rpc_expires_s(queue, unpack(Delivery(queue, held.value, delivery_tag))):
                self._put_expiring(Write(self._prefix(b"q", queue) + order, held.value, 0), expires_s)
                requeue = False
        super().basic_reject(delivery_tag, requeue)

    def _put_fanout(self, exchange: str, message: dict[str, Any], routing_key: str, **options: Any) -> None:
        self.connection.send(Write(self._prefix(b"f", exchange)[:-1], _pack(message), 0), self.confirm_publish)

    def create_publish_batch(self, max_size: int) -> PublishBatch:
        """For `Producer.batch()`."""
        return PublishBatch(self, max_size)

    # Queues and bindings.

    def _prefix(self, kind: bytes, *names: str) -> bytes:
        return self.connection.prefix + b"/".join([kind, *map(part, names), b""])

    @patience.for_messages
    def _new_queue(self, queue: str, auto_delete: bool = False, exclusive: bool = False, **options: Any) -> None:
        if auto_delete or exclusive:
            self._transient.add(queue)
        elif queue not in self.connection.queues:
            kv, key = self.connection.kv, self._prefix(b"d", queue)[:-1]
            if kv.get(key) is None:
                with suppress(errors.NoSpace):  # workers have to start, to empty the queues
                    kv.put(key, b"")
        self.connection.queues.add(queue)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        if passive and queue and self._has_queue(queue):
            return virtual.base.queue_declare_ok_t(queue, self._size(queue), 0)  # kombu would declare it
        if passive:
            raise ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404")
        return super().queue_declare(queue, **options)

    def _has_queue(self, queue: str, **options: Any) -> bool:
        kv, bindings = self.connection.kv, self._prefix(b"b")
        if queue in self._transient or kv.get(self._prefix(b"d", queue)[:-1]) is not None or self._size(queue):
            return True
        # Queues of other connections that end with their consumer, and those of workers up to 0.3.2, have only these.
        return any(pair.key[len(bindings) :].split(b"/")[1:2] == [part(queue)] for pair in kv.get_prefix(bindings))

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> None:
        if if_empty and self._size(queue):
            return
        is_bound = any(self.state.queue_bindings(queue))
        super().queue_delete(queue, if_unused, **options)
        if not is_bound:  # kombu deletes messages only with a binding
            self._purge(queue)
        if queue not in self._transient:
            self.connection.kv.delete(self._prefix(b"d", queue)[:-1])
        self._transient.discard(queue)
        self.connection.queues.discard(queue)

    @patience.for_messages
    def _queue_bind(self, exchange: str, routing_key: str, pattern: Any, queue: str) -> None:
        if self.typeof(exchange).type == "fanout":
            if queue not in self._exchanges:
                page = self.connection.kv.range(prefix=self._prefix(b"f", exchange)[:-1], limit=1, keys_only=True)
                self.connection.bound_at[queue] = page.revision
            self._exchanges[queue] = exchange
            return
        kv, key = self.connection.kv, self._prefix(b"b", exchange, queue) + part(routing_key or "")
        if queue in self._transient:
            self.connection.put_with_lease(key)
        elif kv.get(key) is None:
            room.put(kv, key)
        self.connection.tables.pop(exchange, None)

    @patience.for_messages
    def get_table(self, exchange: str) -> list[tuple[str, Any, str]]:
        """The bindings of an exchange, of all processes."""
        read_at, table = self.connection.tables.get(exchange, (0.0, []))
        if monotonic() - read_at > BINDINGS_S:
            table, prefix = [], self._prefix(b"b", exchange)
            for pair in self.connection.kv.get_prefix(prefix):
                queue, routing_key = (unquote(name.decode()) for name in pair.key[len(prefix) :].split(b"/"))
                table.append(self.typeof(exchange).prepare_bind(queue, exchange, routing_key, None))
                self.connection.leases[queue] = pair.lease
            self.connection.tables[exchange] = monotonic(), table
        return table

    def _has_bindings(self, exchange: str) -> bool:
        if not self.connection.tables.get(exchange, (0.0, []))[1]:
            self.connection.tables.pop(exchange, None)  # the first binding may be new
        return bool(self.get_table(exchange))

    def _lookup(self, exchange: str, routing_key: str, default: str | None = None) -> list[str]:
        if (
            exchange
            and self.typeof(exchange).type == "direct"
            and all(row[0] != routing_key for row in self.get_table(exchange))
        ):
            self.connection.tables.pop(exchange, None)  # the queue may be new, such as one for replies
        found: list[str] = super()._lookup(exchange, routing_key, default)
        return found

    def _size(self, queue: str) -> int:
        return self.connection.kv.count(self._prefix(b"q", queue))

    def _purge(self, queue: str) -> int:
        return self.connection.kv.delete_prefix(self._prefix(b"q", queue), batch_keys=1_000)

    def _delete(self, queue: str, exchange: str = "", routing_key: str = "", *pattern: Any, **options: Any) -> None:
        if queue not in self._exchanges:
            self.connection.kv.delete(self._prefix(b"b", exchange, queue) + part(routing_key or ""))
            self._purge(queue)

    # Consuming.

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[..., Any], consumer_tag: str, **options: Any
    ) -> None:
        super().basic_consume(queue, no_ack, callback, consumer_tag, **options)
        if queue in self._exchanges:
            receiver, bound_at = self.connection.receiver, self.connection.bound_at.pop(queue, None)
            try:  # the first consumer gets what was sent since the queue was bound
                receiver.subscribe(queue, self._exchanges[queue], 0 if bound_at is None else bound_at + 1)
            except errors.WatchCompacted:
                receiver.subscribe(queue, self._exchanges[queue])
        else:
            if not no_ack:
                self.connection.receiver.keep_while_blocked()
            self.puller.consume(queue, no_ack)
        if "celery.worker" in sys.modules:  # kombu is also used without Celery
            from raftkv.integrations.celery import starts

            starts.install()

    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue in self._exchanges and "receiver" in self.connection.__dict__:
            if not self.connection.receiver.is_inherited:
                self.connection.receiver.unsubscribe(queue)
        elif queue is not None and "puller" in self.__dict__:
            self.puller.cancel(queue)
            self.connection.refuse(queue)

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        delivery = self.puller.get(queue)
        if delivery is None:
            raise Empty
        return unpack(delivery)

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        self.is_polled = True
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self.puller.ack(message.delivery_tag)
            self.puller.flush()
        elif message is not None and queue not in self._transient:  # senders poll such queues for their results
            self.connection.receiver.keep_while_blocked()
        return message


class Transport(virtual.Transport):
    """See virtual.Transport."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "raftkv"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, batch_publish=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*virtual.Transport.connection_errors, *CONNECTION_ERRORS)
    recoverable_connection_errors = connection_errors
    recoverable_channel_errors = ()  # a message that is too large would be sent again

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        hooks.adopt(client)
        hooks.allow_mingle_and_gossip()
        patience.watch_for_shutdown()
        check_options("broker_transport_options", client.transport_options)
        self.kv, self.prefix = find_broker(self._with_login(client.hostname), client.transport_options, client.ssl)
        self.queues: set[str] = set()
        """Those that this connection has declared."""
        self.fanout_exchanges: dict[str, str] = {}
        """Of the queues that are bound to one."""
        self.bound_at: dict[str, int] = {}
        """The revision at which such a queue was bound, until it has a consumer."""
        self.tables: dict[str, tuple[float, list[Any]]] = {}
        self.leases: dict[str, int] = {}
        """Of queues that end with their consumer: their messages do, too."""
        self._loop: Any = None

    def driver_version(self) -> str:
        return raftkv.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._with_login(uri) if include_password else without_password(self._with_login(uri), mask)

    def _with_login(self, url: str) -> str:
        user, password = (quote(text or "", safe="") for text in (self.client.userid, self.client.password))
        return str(parse(url)._replace(login=f"{user}:{password}" if password else user))

    @patience.for_messages
    def establish_connection(self) -> Any:
        # kombu tries other URLs only until `connect_timeout` has passed, so each one gets a share.
        self.kv.ping(timeout=(self.client.connect_timeout or 0) / max(len(self.client.alt), 1) or None)
        return super().establish_connection()

    @cached_property
    def inbox(self) -> Inbox:
        """For the messages of this connection."""
        return Inbox()

    @cached_property
    def receiver(self) -> Receiver:
        """What this connection holds; only for those that consume."""
        ttl_s = self.client.transport_options.get("lease_ttl", LEASE_TTL_S)
        return Receiver(self.kv, self.prefix, ttl_s, self.inbox.put)

    def put_with_lease(self, key: bytes) -> None:
        """A key that ends with this connection. One that has lost its lease while it was idle gets a new one."""
        try:
            room.put(self.kv, key, lease_id=self.receiver.lease_id)
        except LeaseNotFound:
            if self._callbacks or self.receiver.holds_messages:
                raise
            self.receiver.close()
            del self.receiver
            for channel in self.channels:
                channel.__dict__.pop("puller", None)
            self.inbox.take_all()  # the news that the lease has ended
            room.put(self.kv, key, lease_id=self.receiver.lease_id)

    def send(self, write: Write, confirmed: bool) -> None:
        """Publish a message. Raises OperationalError if it may be published: kombu tries again after other errors."""
        if not confirmed:
            sender_of(self.kv).send(write)
            return
        try:
            if room.is_control(write.key):
                room.put(self.kv, write.key, write.value, write.lease_id)
            elif patience.is_in_task():  # the successor of a task ends its work, as its result does
                patience.for_messages(put_or_reserve)(self.kv, *write)
            else:
                self.kv.put(write.key, write.value, lease=write.lease_id)
        except LeaseNotFound:
            pass  # the queue has ended with its consumer
        except RaftKVError as error:
            if error.may_have_happened:
                raise OperationalError(f"the message may be published: {error}") from error
            raise

    # Delivering.

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self.inbox.fileno(), self._deliver_all)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        try:
            item = self.inbox.get(timeout)
        except Empty:
            raise TimeoutError from None
        self._deliver_item(item)

    def refuse(self, queue: str) -> None:
        """Give back what has arrived for a queue without a consumer."""
        for item in self.inbox.take_all():
            if isinstance(item, Delivery) and item.queue == queue:
                self._deliver_item(item)
            else:
                self.inbox.put(item)

    def _deliver_all(self) -> None:
        items = self.inbox.take_all()
        while items:
            try:
                self._deliver_item(items.pop(0))
            except BaseException:
                self.inbox.put_back(items)
                raise

    def _deliver_item(self, item: Delivery | BaseException) -> None:
        if isinstance(item, BaseException):
            raise item
        if item.puller is not None:
            item.puller.on_seen(item.tag)
        callback = self._callbacks.get(item.queue)
        if callback is not None:
            callback(unpack(item))
        elif item.puller is not None:
            item.puller.give_back(item.tag)

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if "receiver" in self.__dict__:
            self.receiver.close()
            del self.receiver
        if "inbox" in self.__dict__:
            if self._loop is not None:
                self._loop.remove_reader(self.inbox.fileno())
            self.inbox.close()
            del self.inbox
