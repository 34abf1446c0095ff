"""A pointer and its history, as the holder of a lock reads and writes them.

Each write requires that the lock is still held, and that neither key has changed since it was read. Requests are
repeated through an outage for as long as the lock is valid.
"""

import os
import shlex
from functools import partial
from typing import Awaitable, Callable, Final, Sequence, TypeVar

from raftkv.client.recipes.base.holding import OwnerPlace
from raftkv.client.recipes.base.outages import while_valid
from raftkv.client.recipes.base.paging import ranges_of, read
from raftkv.client.results import KeyValue, TxnResult
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.outcome import mark_uncertain
from raftkv.client.sansio.txn import Compare, CreateRevision, Delete, ModRevision, Operation, Put, Range, missing
from raftkv.errors import InvalidRequest, LockLost, OutcomeUnknown, PermissionDenied, PreconditionFailed, RaftKVError
from raftkv.locks.result_history import KEY_PREFIX, History
from raftkv.wire.protocol import STATUS

RECORDS_MAX: Final = 100
"""The records that one transaction reads, writes or deletes. It may have 128 operations by default."""
_HISTORY_BYTES_MAX: Final = 512 * 1024
"""Half of the largest value by default. Each merge writes the history twice."""

T = TypeVar("T")


class Pointer:
    """`will_delete` says that the merge has `keep`."""

    def __init__(self, place: OwnerPlace, key: bytes, *, will_delete: bool = False) -> None:
        self.place = place
        self.key = key
        self.history_key = KEY_PREFIX + key
        self.shown = repr(os.fsdecode(key))
        self.history = History()
        self.stored: KeyValue | None = None
        """The pointer's key as `read` has found it."""
        self._will_delete = will_delete
        self._cluster_id = ""
        self._revision = 0
        self.history_revision = 0
        self._history_version = 0

    @property
    def name(self) -> str | None:
        """The result that `read` has found in the pointer."""
        return None if self.stored is None else os.fsdecode(self.stored.value)

    async def read(self, records: Sequence[bytes] = ()) -> list[KeyValue]:
        """Read the pointer, its history and these records at one revision. Returns the records that exist."""
        self.stored, history, *found = await self.get(*map(Range, [self.key, self.history_key, *records]))
        self._revision = self.stored.mod_revision if self.stored else 0
        self.history_revision = history.mod_revision if history else 0
        self._history_version = history.version if history else 0
        self.history = History.load(history.key, history.value) if history else History()
        if self._will_delete or self.history.has_files:
            self._cluster_id = self._cluster_id or await self._read_cluster_id()
            if history:
                self.history.check_origin(history, self._cluster_id)
        return [record for record in found if record is not None]

    async def get(self, *reads: Operation) -> list[KeyValue | None]:
        """Run reads of single keys in one transaction."""
        found = await self._request("read", partial(read, self.place.lease.kv, *reads))
        return [each.kvs[0] if each.kvs else None for each in found]

    def check_size(self, history: History) -> None:
        if len(self._dump(history)) > _HISTORY_BYTES_MAX:
            raise InvalidRequest(
                f"the history of {self.shown} would exceed {_HISTORY_BYTES_MAX // 1024} KiB, because it lists the "
                "inputs of all kept results: lower `keep`, or use shorter keys for the inputs"
            )

    async def save_history(self, action: str, name: str | None = None, forgotten: Sequence[bytes] = ()) -> None:
        """Write `history`. In the same transaction, set the pointer to `name`, and delete the `forgotten` records."""
        value = self._dump(self.history)
        writes: list[Operation] = [Put(self.history_key, value), *map(Delete, forgotten)]
        if name is not None:
            writes.append(Put(self.key, os.fsencode(name)))
        txn = self.place.lease.kv.txn().if_(*self._unchanged()).then(*writes)
        done = await self._request(action, txn.else_(Range(self.history_key), Range(self.place.key)).commit)
        self.history_revision = done.revision
        if not done.succeeded:
            stored, held = _single_keys(done)
            if held is None:
                raise LockLost(f"{self.place.lease.what} was lost while trying to {action} {self.shown}")
            if stored is None or stored.value != value:  # Otherwise an attempt without an answer was applied.
                raise PreconditionFailed(f"another merge has changed {self.shown} meanwhile")
            self.history_revision = stored.mod_revision
        self._history_version += 1
        if name is not None:
            self._revision = self.history_revision
        self._log_warning()

    async def commit(self, name: str, records: Sequence[bytes], parts: Sequence[str]) -> None:
        """Move the pointer to the new result `name`, record its inputs, and enter it in the history."""
        value = os.fsencode(name)
        record = value + b"\n" + self.key
        history = self._dump(self.history.with_published(name, records, parts))
        writes = [Put(self.key, value), *(Put(each, record) for each in records), Put(self.history_key, history)]
        self._log_warning()
        txn = self.place.lease.kv.txn().if_(*self._unchanged(), *map(missing, records)).then(*writes)
        txn = txn.else_(*map(Range, (self.key, records[0] if records else self.key, self.place.key)))
        was_unanswered = False

        async def attempt() -> TxnResult:
            nonlocal was_unanswered
            try:
                return await txn.commit()
            except RaftKVError as error:
                was_unanswered |= error.may_have_happened
                if was_unanswered:
                    mark_uncertain(error)
                raise

        done = await self._request("publish", attempt)
        if done.succeeded:
            return
        # The tests have failed for good, so an earlier attempt has either been applied by now, or never will be.
        now, recorded, held = _single_keys(done)
        if recorded is not None and recorded.value in (value, record):
            return
        if was_unanswered and not records and now != self.stored:
            raise OutcomeUnknown(f"{self.shown} has moved on, and may have named {name} before")
        if held is None:
            raise LockLost(f"{self.place.lease.what} was lost, so nothing was published")
        raise PreconditionFailed(f"another merge has changed {self.shown} meanwhile, so this one was not published")

    def _unchanged(self) -> list[Compare]:
        return [
            CreateRevision(self.place.key) == self.place.token,
            ModRevision(self.key) == self._revision,
            # Once another merge has moved a name to the trash, no late attempt can publish it.
            ModRevision(self.history_key) == self.history_revision,
        ]

    def _log_warning(self) -> None:
        if self.history.warning:
            warn("%s", self.history.warning)
            self.history.warning = ""

    def _dump(self, history: History) -> bytes:
        return history.dump(self._cluster_id, self.history_key, self._history_version + 1)

    async def _read_cluster_id(self) -> str:
        kv = self.place.lease.kv
        _, status = await self._request("read", partial(kv._read, [STATUS], True, None))
        if "cluster_id" not in status and self._will_delete:
            raise InvalidRequest(
                "`keep` does not work with etcd:// endpoints, where a restore cannot be noticed: leave it out, and "
                "delete old results yourself while you hold the lock"
            )
        return str(status.get("cluster_id", ""))

    async def _request(self, action: str, attempt: Callable[[], Awaitable[T]]) -> T:
        lease = self.place.lease
        try:
            return await while_valid(lease.kv, lease, f"{action} {self.shown}", attempt)
        except PermissionDenied as error:
            # That key is outside the prefix that a team usually has.
            key = os.fsdecode(self.history_key)
            grant = f"raftkv role grant-permission ROLE readwrite {shlex.quote(key)}"
            needs = f"a merge reads and writes its pointer, the keys of its inputs, and {key!r}"
            error.args = (f"{error.message}; {needs}. For the last one, run `{grant}`",)
            raise


def _single_keys(done: TxnResult) -> list[KeyValue | None]:
    return [each.kvs[0] if each.kvs else None for each in ranges_of(done)]
