"""How the transport publishes the callback of a chord: exactly once, even if the results do not fit into one message.

The body of a large message is stored in pieces below PREFIX/l/. The pieces expire instead of being deleted, because a
message can be delivered again.
"""

from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Callable, Final, Iterator

from kombu.log import get_logger
from kombu.transport import virtual
from kombu.utils.encoding import ensure_bytes

import raftkv
from raftkv import Put, missing
from raftkv.client.sansio.txn import Compare
from raftkv.integrations.celery import pieces
from raftkv.integrations.celery.result_leases import commit, put_or_reserve

BODY: Final = "raftkv_body"
"""The header of a message whose body is stored in pieces. It holds their digest, and their lifetime in seconds."""

logger = get_logger(__name__)


class Once:
    """Writes each message in one transaction with a marker key, so that a later attempt by any worker skips it."""

    def __init__(
        self, kv: raftkv.Client, markers: bytes, lease_id: int, unfinished: Compare, body_ttl_s: float
    ) -> None:
        self.body_ttl_s = body_ttl_s
        self._kv = kv
        self._markers = markers
        self._lease_id = lease_id
        self._unfinished = unfinished
        self._numbers: dict[str, int] = {}

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Route the tasks that this thread sends within the block through this object."""
        token = _once.set(self)
        try:
            yield
        finally:
            _once.reset(token)

    def applies_to(self, kv: raftkv.Client, prefix: bytes) -> bool:
        """Whether one transaction can reach the broker's keys and the chord's."""
        return set(kv.endpoints) == set(self._kv.endpoints) and self._markers.startswith(prefix)

    def put(self, task_id: str, queue: str, message: Put) -> None:
        """Write a message, unless an earlier attempt has."""
        # Each attempt sends the same tasks in the same order, but Celery may give them new ids.
        number = self._numbers.setdefault(task_id, len(self._numbers))
        marker = b"%s%d/%s" % (self._markers, number, queue.encode())
        marked = Put(marker, b"", lease=self._lease_id)
        commit(self._kv, [self._unfinished, missing(marker)], message, marked)


_once: ContextVar[Once | None] = ContextVar("raftkv_chord", default=None)


def is_callback(message: dict[str, Any]) -> bool:
    """Whether a chord sends this message, or it retries a large callback, whose headers a retry keeps."""
    headers = message.get("headers") or ()
    return "task" in headers and (BODY in headers or _once.get() is not None)


def publish(
    transport: Any, queue: str, key: bytes, lease_id: int, message: dict[str, Any], pack: Callable[[Any], bytes]
) -> None:
    """Write a message for which `is_callback` holds, and wait for the cluster."""
    kv, once, headers = transport.kv, _once.get(), message["headers"]

    def put(value: bytes) -> None:
        if once is not None and once.applies_to(kv, transport.prefix):
            once.put(headers["id"], queue, Put(key, value, lease=lease_id))
        else:
            put_or_reserve(kv, key, value, lease_id)

    try:
        put(pack(message))
    except pieces.TOO_LARGE:
        ttl_s = headers[BODY][1] if once is None else once.body_ttl_s
        folder, body = transport.prefix + b"l/", ensure_bytes(message["body"])
        reference = pieces.Leases(kv, folder, ttl_s).use(partial(pieces.store, kv, folder, body))
        digest = reference.removeprefix(pieces.REFERENCE).decode()
        put(pack({**message, "body": "", "headers": {**headers, BODY: [digest, ttl_s]}}))


class Message(virtual.Message):
    """A message that loads its body from the cluster if the body is stored in pieces."""

    def __init__(self, payload: dict[str, Any], channel: Any = None, **options: Any) -> None:
        if not payload.get("body") and BODY in (headers := payload.get("headers") or {}):
            transport, reference = channel.connection, pieces.REFERENCE + headers[BODY][0].encode()
            try:
                payload = {**payload, "body": pieces.load(transport.kv, transport.prefix + b"l/", reference)}
            except LookupError as error:  # Celery discards a message without a body
                logger.error("Task %s has lost its arguments: %s. Raise result_chord_expires", headers["id"], error)
        super().__init__(payload, channel=channel, **options)
