"""The requests of an import: reads, trial writes and writes, in batches that the cluster accepts.

etcd does not tell its limits, and the rights of a user are known only to the cluster. So the cluster is asked: a batch
that it refuses is halved until it fits, or until the line that causes the refusal is found.
"""

from typing import TYPE_CHECKING, Callable, Iterable, Iterator, Sequence

from raftkv.client.results import KeyValue, RangeResult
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
from raftkv_cli.key_lines import Record

if TYPE_CHECKING:
    from raftkv import Client

BATCH_KEYS_MAX = 128  # the default limit of both raftkv and etcd
BATCH_BYTES_MAX = 512 * KIB  # the writes of other clients wait for a batch
ATTEMPTS_MAX = 3

Batch = Sequence[Record]


class Target:
    """The cluster that an import writes to. Its methods raise RaftKVError, with the line if one line is the cause."""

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
        """A record that is larger than a batch is alone in one."""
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
        """What the cluster has for these keys."""
        found: dict[bytes, KeyValue | None] = {}

        def request(part: Batch) -> None:
            if len(part) == 1:
                found[part[0].key] = self._client.get_kv(part[0].key)
                return
            responses = self._client.txn().then(*(Get(record.key) for record in part)).commit().responses
            for record, response in zip(part, responses, strict=True):
                assert isinstance(response, RangeResult), "the answer to a Get"
                # A member cuts an answer that is too large.
                found[record.key] = self._client.get_kv(record.key) if response.more else next(iter(response.kvs), None)

        self._send(batch, request)
        return found

    def try_write(self, batch: Batch) -> None:
        """Raises what `write` would raise for rights and sizes, and changes no key.

        A cluster checks both branches of a transaction, so the puts are sent under a condition that never holds.
        """

        def request(part: Batch) -> None:
            value_bytes, record_bytes = self._accepted_value_bytes, self._accepted_record_bytes
            puts = []
            for record in part:
                # The request goes into the log. So it has only the values that are larger than all before them.
                is_largest = len(record.value) > value_bytes or size(record) > record_bytes
                value_bytes, record_bytes = max(value_bytes, len(record.value)), max(record_bytes, size(record))
                puts.append(Put(record.key, record.value if is_largest else b""))
            self._client.txn().if_(Version(part[0].key) < 0).then(*puts).commit()
            self._accepted_value_bytes, self._accepted_record_bytes = value_bytes, record_bytes

        self._send(batch, request)

    def write(self, batch: Batch) -> None:
        def request(part: Batch) -> None:
            # One lease for all batches could expire during the import, or exceed the keys that a lease may have.
            is_leased = any(record.is_leased for record in part)
            lease = self._client.lease_grant(self._lease_ttl_seconds).id if is_leased else 0
            puts = (Put(record.key, record.value, lease=lease if record.is_leased else 0) for record in part)
            self._client.txn().then(*puts).commit()
            self.written_count += len(part)
            self.written_line = part[-1].line

        self._send(batch, request)

    def _send(self, batch: Batch, request: Callable[[Batch], None]) -> None:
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
    """Without a session, the client does not repeat a write whose answer is lost. These writes can be repeated."""
    for attempt in range(1, ATTEMPTS_MAX + 1):
        try:
            request(batch)
            return
        except RaftKVError as error:
            error.may_have_happened |= attempt > 1
            if not isinstance(error, OutcomeUnknown) or attempt == ATTEMPTS_MAX:
                raise


def size(record: Record) -> int:
    return len(record.key) + len(record.value)
