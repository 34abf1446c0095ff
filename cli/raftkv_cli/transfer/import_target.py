"""The requests of an import: reads, trial writes and writes, in batches that the cluster accepts.

etcd does not report its limits, and only the cluster knows a user's permissions. So both are found by trial: a batch
that the cluster refuses is halved until it fits, or until the line that causes the refusal is found.
"""

from typing import TYPE_CHECKING, Callable, Iterable, Iterator, Sequence

from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.outcome import mark_uncertain
from raftkv.client.sansio.txn import Get, Put, Version
from raftkv.common.limits import KIB
from raftkv.errors import (
    KeyTooLarge,
    OutcomeUnknown,
    PermissionDenied,
    RaftKVError,
    RequestTooLarge,
    TooManyOperations,
    ValueTooLarge,
)
from raftkv_cli.transfer.key_lines import Record

if TYPE_CHECKING:
    from raftkv import Client

BATCH_KEYS_MAX = 128  # the default limit of both raftkv and etcd
BATCH_BYTES_MAX = 512 * KIB  # small, because other clients' writes wait while a batch is applied
ATTEMPTS_MAX = 3

Batch = Sequence[Record]


class Target:
    """The cluster that an import writes to.

    Methods raise RaftKVError. If a single line is the cause, the message names it.
    """

    def __init__(self, client: "Client", place: Callable[[int], str], lease_ttl_seconds: float) -> None:
        self._client = client
        self._place = place
        self._lease_ttl_seconds = lease_ttl_seconds
        self._keys_max = BATCH_KEYS_MAX
        self._bytes_max = BATCH_BYTES_MAX
        self._accepted_value_bytes = self._accepted_record_bytes = 0
        self.written_count = 0
        self.written_line = 0
        """The last line that is known to be written."""

    def batches(self, records: Iterable[Record]) -> Iterator[Batch]:
        """Groups the records into batches. A record above the size limit of a batch gets a batch of its own."""
        batch: list[Record] = []
        batch_bytes = 0
        for record in records:
            if batch and (len(batch) >= self._keys_max or batch_bytes + size(record) > self._bytes_max):
                yield batch
                batch, batch_bytes = [], 0
            batch.append(record)
            batch_bytes += size(record)
        if batch:
            yield batch

    def read(self, batch: Batch) -> dict[bytes, KeyValue | None]:
        """Returns the stored entry for each key of the batch, or None for a key that does not exist."""
        found: dict[bytes, KeyValue | None] = {}

        def request(part: Batch) -> None:
            if len(part) == 1:
                found[part[0].key] = self._client.get_kv(part[0].key)
                return
            responses = self._client.txn().then(*(Get(record.key) for record in part)).commit().responses
            for record, response in zip(part, responses, strict=True):
                assert isinstance(response, RangeResult), "the answer to a Get"
                # A member truncates a response that is too large. Read such a key again on its own.
                found[record.key] = self._client.get_kv(record.key) if response.more else next(iter(response.kvs), None)

        self._send(batch, request)
        return found

    def try_write(self, batch: Batch) -> None:
        """Raises the permission and size errors that `write` would raise, without changing any key.

        A cluster validates both branches of a transaction, so the puts are sent under a condition that is never true.
        """

        def request(part: Batch) -> None:
            value_bytes, record_bytes = self._accepted_value_bytes, self._accepted_record_bytes
            puts = []
            for record in part:
                # Even a trial goes into the Raft log. To keep it small, send a value only if it, or its record, is
                # larger than all before it: smaller ones cannot exceed a size limit.
                is_largest = len(record.value) > value_bytes or size(record) > record_bytes
                value_bytes, record_bytes = max(value_bytes, len(record.value)), max(record_bytes, size(record))
                puts.append(Put(record.key, record.value if is_largest else b""))
            self._client.txn().if_(Version(part[0].key) < 0).then(*puts).commit()
            self._accepted_value_bytes, self._accepted_record_bytes = value_bytes, record_bytes

        self._send(batch, request)

    def write(self, batch: Batch) -> None:
        def request(part: Batch) -> None:
            # Each batch gets its own lease. A single lease could expire during the import, or exceed the limit on keys
            # per lease.
            is_leased = any(record.is_leased for record in part)
            lease = self._client.lease_grant(self._lease_ttl_seconds).id if is_leased else 0
            puts = (Put(record.key, record.value, lease=lease if record.is_leased else 0) for record in part)
            self._client.txn().then(*puts).commit()
            self.written_count += len(part)
            self.written_line = part[-1].line

        self._send(batch, request)

    def _send(self, batch: Batch, request: Callable[[Batch], None]) -> None:
        """Calls `request` with the batch. If the cluster refuses it for its size or a permission, sends each half."""
        if not batch:
            return
        try:
            send_until_answered(batch, request)
        except (TooManyOperations, RequestTooLarge, KeyTooLarge, ValueTooLarge, PermissionDenied) as error:
            if error.may_have_happened:
                raise
            if len(batch) == 1:
                raise type(error)(f"{self._place(batch[0].line)}: {error.message}") from None
            half = len(batch) // 2
            if isinstance(error, TooManyOperations):
                self._keys_max = min(self._keys_max, half)
            elif isinstance(error, RequestTooLarge):
                self._bytes_max = min(self._bytes_max, sum(map(size, batch)) // 2)
            self._send(batch[:half], request)
            self._send(batch[half:], request)


def send_until_answered(batch: Batch, request: Callable[[Batch], None]) -> None:
    """Calls `request`, and retries if the outcome is unknown, up to ATTEMPTS_MAX attempts in all.

    Without a session the client does not retry a write whose response is lost, but an import's writes are safe to
    repeat.
    """
    for attempt in range(1, ATTEMPTS_MAX + 1):
        try:
            request(batch)
            return
        except RaftKVError as error:
            # An earlier attempt may have been applied, even if this one certainly was not.
            if attempt > 1:
                mark_uncertain(error)
            if not isinstance(error, OutcomeUnknown) or attempt == ATTEMPTS_MAX:
                raise


def size(record: Record) -> int:
    return len(record.key) + len(record.value)
