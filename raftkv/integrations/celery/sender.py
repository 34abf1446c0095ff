"""Writes messages in the background, and in batches."""

import atexit
import threading
from collections import deque
from concurrent.futures import Future
from time import monotonic
from typing import Any, Final, NamedTuple

from kombu.exceptions import BatchPublishError
from kombu.log import get_logger

import raftkv
from raftkv import Put
from raftkv.client.process import fork
from raftkv.client.recipes.base import reserve
from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv.integrations.celery import full_cluster, task_retries
from raftkv.integrations.celery.receiver import BYTES_MAX

UNCONFIRMED_MAX: Final = 1_000
WRITES_MAX: Final = 100  # in one transaction
FLUSH_S: Final = 30.0
LOG_EVERY_S: Final = 10.0

logger = get_logger(__name__)


class Write(NamedTuple):
    """A message on its way to the cluster."""

    key: bytes
    value: bytes
    lease_id: int


class Sender:
    """Writes messages in the background and in order. Thread-safe.

    The messages that arrive while one transaction is in flight are written together in the next.
    """

    def __init__(self, kv: raftkv.Client) -> None:
        self._kv = kv
        self._places = threading.BoundedSemaphore(UNCONFIRMED_MAX)
        self._lock = threading.Lock()
        self._writes: deque[tuple[Write, Future[None]]] = deque()
        self._is_running = False
        self._unlogged = 0
        self._logged_at = float("-inf")

    def send(self, write: Write) -> "Future[None]":
        """Queue a write, and return the future of its outcome. Blocks only while too many writes are pending."""
        self._places.acquire()
        future: Future[None] = Future()
        self._writes.append((write, future))
        with self._lock:
            if not self._is_running:
                self._is_running = True
                self._kv.start(self._run)
        return future

    def flush(self) -> None:
        """Wait until all pending writes have finished, for at most FLUSH_S."""
        ends_at = monotonic() + FLUSH_S
        taken = 0
        while taken < UNCONFIRMED_MAX and self._places.acquire(timeout=max(0.0, ends_at - monotonic())):
            taken += 1
        for _ in range(taken):
            self._places.release()
        if self._unlogged:
            logger.error("%d more messages may not be sent", self._unlogged)
            self._unlogged = 0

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
                # A transaction may write a key only once, and all messages of a fanout exchange have the same key.
                if write.key in writes or (writes and size > BYTES_MAX):
                    break
                writes[write.key] = self._writes.popleft()
            await self._write(kv, list(writes.values()))

    async def _write(self, kv: raftkv.AsyncClient, writes: list[tuple[Write, "Future[None]"]]) -> None:
        try:
            txn = kv.txn().then(*(Put(*write[:2], lease=write.lease_id) for write, _ in writes))
            await reserve.commit(kv, txn, ends_work=all(full_cluster.is_control(write.key) for write, _ in writes))
        except BaseException as error:
            if len(writes) > 1 and isinstance(error, RaftKVError) and not error.may_have_happened:
                for each in writes:  # perhaps only one of them is refused
                    await self._write(kv, [each])
                return
            for _, future in writes:
                self._places.release()
                future.set_exception(error)
            if not isinstance(error, LeaseNotFound):  # LeaseNotFound: the queue was deleted with its consumer
                self._log_failure(writes[0][0].key, len(writes), error)
            if not isinstance(error, Exception):
                raise
        else:
            for _, future in writes:
                self._places.release()
                future.set_result(None)

    def _log_failure(self, key: bytes, count: int, error: BaseException) -> None:
        """Log failures at a limited rate, with their count: on a full cluster, every event of a worker fails."""
        self._unlogged += count
        if monotonic() >= self._logged_at + LOG_EVERY_S:
            logger.error("%d messages may not be sent, the last as %r: %s", self._unlogged, key, error)
            self._unlogged, self._logged_at = 0, monotonic()


_senders: dict[tuple[raftkv.Client, int], Sender] = {}


def sender_of(kv: raftkv.Client) -> Sender:
    """The sender of this process."""
    key = kv, fork.generation()
    return _senders.get(key) or _senders.setdefault(key, Sender(kv))


@atexit.register
def flush() -> None:
    """Wait until everything that this process has published is sent."""
    for (_, generation), sender in list(_senders.items()):
        if generation == fork.generation():
            sender.flush()


class PublishBatch:
    """What `Producer.batch()` collects: one flush sends all messages and waits for the cluster once."""

    def __init__(self, channel: Any, max_size: int) -> None:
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
        """Add a write to the batch. The channel calls this once for each queue that a message is routed to."""
        self._writes.append(write)

    def flush(self) -> None:
        """Send all messages, and wait for them. Raises BatchPublishError if one may not have been published."""
        writes, self._writes = self._writes, []
        sender = sender_of(self.channel.connection.kv)
        sent = [(write, sender.send(write)) for write in writes]
        failed = []
        for write, future in sent:
            error = future.exception()
            if error is not None and task_retries.is_in_task() and task_retries.can_repeat(error):
                self.channel.connection.send(write, confirmed=True)
            elif error is not None:
                failed.append(error)
        if failed:
            raise BatchPublishError(f"{len(failed)} of {len(writes)} messages may not be published") from failed[0]

    def discard(self) -> None:
        """Forget what was not flushed."""
        self._writes = []

    close = discard
