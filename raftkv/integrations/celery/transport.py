"""The broker for Celery, as a transport of kombu. channel.py routes messages, and receiver.py takes them."""

from contextlib import suppress
from functools import cached_property, partial
from queue import Empty
from typing import Any, Final
from urllib.parse import quote

from kombu.exceptions import OperationalError
from kombu.transport import virtual

import raftkv
from raftkv import errors
from raftkv.client.kept_lease import WITHDRAW_S
from raftkv.client.sansio.txn import Delete, Lease
from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv.integrations.celery import full_cluster, hooks, task_retries
from raftkv.integrations.celery.address import LEASE_TTL_S, find_broker, parse, without_password
from raftkv.integrations.celery.channel import Channel
from raftkv.integrations.celery.inbox import Inbox
from raftkv.integrations.celery.messages import unpack
from raftkv.integrations.celery.options import check_options
from raftkv.integrations.celery.receiver import Delivery, Receiver
from raftkv.integrations.celery.result_leases import put_or_reserve
from raftkv.integrations.celery.sender import Write, sender_of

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
    full_cluster.NoRoom,
)


class Transport(virtual.Transport):
    """Celery's broker for `broker_url = "raftkv://[USER:PASSWORD@]HOST:PORT,HOST:PORT[/PREFIX]"`.

    kombu creates it. A worker holds its messages under a lease, so there is no visibility timeout: other workers get
    the messages only when that worker has failed. `broker_transport_options` may have:

    - `lease_ttl`: the seconds until the tasks of a failed worker go to another worker; 10 by default.
    - `timeout`: the seconds for which a call waits for the cluster; 30 by default.
    - `confirm_publish`: whether `delay()` waits until the task is stored; True by default.
    - `confirm_ack`: whether a task without `acks_late` starts only after its message is deleted. By default, a pool of
      processes does that only for redelivered messages, and other pools always do.
    - `global_keyprefix`, `client_name`, and kombu's options for retries.

    Args:
        client: The kombu connection, which has the URL and the options.
        **options: Further arguments of kombu's base class.

    Raises:
        ConfigError: The URL or a TLS setting is invalid.
    """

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
        task_retries.watch_for_shutdown()
        check_options("broker_transport_options", client.transport_options)
        # kombu fails over only while it connects. A client that has all members does so in each request.
        url, hosts = parse(self._with_login(client.hostname)), hooks.hosts_of_all_urls(client)
        find = partial(find_broker, options=client.transport_options, use_ssl=client.ssl)
        self._kv_of_url = find(str(url)).kv
        self.kv, self.prefix = find(str(url._replace(hosts=hosts or url.hosts)))
        self._has_one_cluster = bool(hosts) or len(client.alt) < 2
        self.queues: set[str] = set()
        """The queues that this connection has declared."""
        self.fanout_exchanges: dict[str, str] = {}
        """For each queue that is bound to a fanout exchange, the name of that exchange."""
        self.bound_at: dict[str, int] = {}
        """The revision at which such a queue was bound, until it has a consumer."""
        self.tables: dict[str, tuple[float, list[Any]]] = {}
        self.leases: dict[str, int] = {}
        """The lease of each transient queue. Its messages get the same lease, so that they are deleted with it."""
        self._loop: Any = None

    def driver_version(self) -> str:
        return raftkv.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._with_login(uri) if include_password else without_password(self._with_login(uri), mask)

    def _with_login(self, url: str) -> str:
        user, password = (quote(text or "", safe="") for text in (self.client.userid, self.client.password))
        return str(parse(url)._replace(login=f"{user}:{password}" if password else user))

    def establish_connection(self) -> Any:
        timeout_s = self.client.connect_timeout or 0
        try:
            if self._has_one_cluster and task_retries.is_in_task():
                task_retries.for_messages(self.kv.ping)(timeout=timeout_s or None)
            else:  # kombu tries other URLs after an error, until `connect_timeout` has passed, so each one gets a share
                self._kv_of_url.ping(timeout=timeout_s / max(len(self.client.alt), 1) or None)
        except CONNECTION_ERRORS as error:
            if task_retries.is_stopping() and not task_retries.is_in_task():
                # kombu would connect for ever to send a heartbeat, and block the loop that stops the worker.
                raise OperationalError(f"the worker shuts down, and the cluster is away: {error}") from error
            raise
        return super().establish_connection()

    @cached_property
    def inbox(self) -> Inbox:
        """The messages that have arrived for this connection."""
        return Inbox()

    @cached_property
    def receiver(self) -> Receiver:
        """The lease and the held messages of this connection. It is created on first use, which only consumers make."""
        ttl_s = self.client.transport_options.get("lease_ttl", LEASE_TTL_S)
        return Receiver(self.kv, self.prefix, ttl_s, self.inbox.put)

    def put_with_lease(self, key: bytes) -> None:
        """Write a key on this connection's lease. An idle connection that has lost its lease gets a new lease."""
        try:
            full_cluster.put(self.kv, key, lease_id=self.receiver.lease_id)
        except LeaseNotFound:
            if self._callbacks or self.receiver.holds_messages:
                raise
            self.receiver.close()
            del self.receiver
            for channel in self.channels:
                channel.__dict__.pop("puller", None)
            self.inbox.take_all()  # discard the error which says that the old lease was lost
            full_cluster.put(self.kv, key, lease_id=self.receiver.lease_id)

    def delete_with_lease(self, key: bytes) -> None:
        """Undo `put_with_lease`, unless another connection has written the key since."""
        with suppress(RaftKVError):  # the key is also deleted when this connection closes
            self.kv.txn().if_(Lease(key) == self.receiver.lease_id).then(Delete(key)).commit(timeout=WITHDRAW_S)

    def send(self, write: Write, confirmed: bool) -> None:
        """Publish a message.

        If the outcome is unknown it raises OperationalError, the error that kombu does not retry.
        """
        if not confirmed:
            sender_of(self.kv).send(write)
            return
        try:
            if full_cluster.is_control(write.key):
                full_cluster.put(self.kv, write.key, write.value, write.lease_id)
            elif task_retries.is_in_task():  # like its result, a task's successor may use the reserve
                task_retries.for_messages(put_or_reserve)(self.kv, *write)
            else:
                self.kv.put(write.key, write.value, lease=write.lease_id)
        except LeaseNotFound:
            pass  # the queue was deleted with its consumer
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
        """Requeue the messages that have arrived for a queue whose consumer was cancelled."""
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
