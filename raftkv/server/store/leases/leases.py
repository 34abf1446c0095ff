"""The replicated state of leases: their TTLs and the keys attached to them, but no clock.

A lease has a granted TTL and a remaining time that a new leader grants it. Both are equal at first. Only the leader's
Lessor (replica/lessor.py) knows how much time has passed. It stores that here as checkpoints, so this module never
expires a lease itself. Leases and attachments are kept in memory. Each commit writes the changes to table LEASES:

    id (i64)               -> [ttl_ms, remaining_ms], and since TEAMS_FORMAT the user who was granted it, if any;
                              or [ttl_ms, remaining_ms, user, true]: it is restored
    id (i64) + user key    -> empty: the key is attached
"""

import struct
from collections import deque
from typing import Any, Final, Iterator, NamedTuple, Sequence

import msgpack

from raftkv.common.units import Milliseconds
from raftkv.errors import LeaseNotFound, TooManyKeys
from raftkv.errors.base import how_to_raise
from raftkv.server.store.keyspace.keyspace import LEASES, Item, Keyspace
from raftkv.server.store.sorted_keys import SortedKeys
from raftkv.server.store.tally import Tally
from raftkv.wire.key_leases import has_key_lease_tag, is_key_lease

_ID: Final = struct.Struct(">q")
_SCAN_ITEMS: Final = 4096
_SCAN_BYTES: Final = 16 * 1024 * 1024

# The list `granted_or_ended` is cleared at this length. Normally the Lessor (replica/lessor.py) drains it, but a store
# that only replays a log has no Lessor.
GRANTED_OR_ENDED_MAX: Final = 1_000_000
LOST_KEYS_MAX: Final = 100_000  # `Leases.lost_keys` keeps only this many of the keys deleted with their leases.


class Lease:
    """One lease.

    `keys`: the attached keys. `remaining_ms`: how long the lease lives after a new leader takes over, unless renewed.
    `user`: the user it was granted to, or "". This field survives a restart only if `stores_user` is set.
    `is_restored`: the lease is older than a restore or recovery of the cluster, which may have lost some of its keys.
    `has_lost_key`: it is a key lease (wire/key_leases.py) whose key was deleted, overwritten or refused, so the
    leader expires it. This field is not stored, and apply must not depend on it.
    """

    __slots__ = ("has_lost_key", "is_restored", "keys", "remaining_ms", "stores_user", "ttl_ms", "user")

    def __init__(
        self, ttl_ms: Milliseconds, remaining_ms: Milliseconds, user: str = "", stores_user: bool = True
    ) -> None:
        self.user = user
        self.stores_user = stores_user
        self.ttl_ms = ttl_ms
        self.remaining_ms = remaining_ms
        self.keys = SortedKeys()
        self.is_restored = False
        self.has_lost_key = False

    def record(self) -> tuple[Any, ...]:
        """The fields that are stored in the table LEASES."""
        if self.is_restored:
            # The fourth item marks the lease as restored.
            return self.ttl_ms, self.remaining_ms, self.user, True
        if self.user and self.stores_user:
            return self.ttl_ms, self.remaining_ms, self.user
        return self.ttl_ms, self.remaining_ms


class LeaseChanges(NamedTuple):
    """The changes for a commit.

    `leases` maps a lease id to its record, or to None if the lease was removed. `attachments` maps a lease id plus a
    user key to True if the key was attached, or to False if it was detached.
    """

    leases: dict[int, tuple[Any, ...] | None]
    attachments: dict[bytes, bool]

    def puts(self) -> list[Item]:
        """Records to set, in key order. Call it in the commit thread, because packing is slow."""
        records = [
            (_ID.pack(lease_id), bytes(msgpack.packb(state)))
            for lease_id, state in self.leases.items()
            if state is not None
        ]
        return sorted(records + [(key, b"") for key, attached in self.attachments.items() if attached])

    def deletes(self) -> list[bytes]:
        """Records to delete, in key order."""
        gone = [_ID.pack(lease_id) for lease_id, state in self.leases.items() if state is None]
        return sorted(gone + [key for key, attached in self.attachments.items() if not attached])


class Leases:
    """All leases. `granted_or_ended` tells the Lessor which leases were granted (True) or removed (False), in order.

    A lease is listed as granted again when its `has_lost_key` changes, because it then needs a new deadline.

    `lost_keys`: the keys that were deleted with their leases, each with the user of its lease. The maintenance of the
    job queue reads them.
    """

    __slots__ = (
        "_attachments_changed",
        "_leases",
        "_leases_changed",
        "by_user",
        "granted_or_ended",
        "key_lease_count",
        "keys_max",
        "lost_keys",
    )

    def __init__(self) -> None:
        self._leases: dict[int, Lease] = {}
        self._leases_changed: dict[int, tuple[Any, ...] | None] = {}
        self._attachments_changed: dict[bytes, bool] = {}
        self.granted_or_ended: list[tuple[int, bool]] = []
        self.lost_keys: deque[tuple[bytes, str]] = deque(maxlen=LOST_KEYS_MAX)
        self.by_user = Tally()
        self.key_lease_count = 0
        self.keys_max = 1 << 62  # The most keys per lease. It is overwritten from the replicated settings.

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def __iter__(self) -> Iterator[int]:
        return iter(self._leases)

    def get(self, lease_id: int) -> Lease | None:
        return self._leases.get(lease_id)

    def ids(self) -> list[int]:
        """All ids, ascending."""
        return sorted(self._leases)

    def listed(self) -> list[int]:
        """The ids that clients see. A key lease without its key cannot be renewed and is about to be expired."""
        return [lease_id for lease_id, lease in self._leases.items() if not lease.has_lost_key]

    def check(self, lease_id: int, key: bytes) -> None:
        """Check that a key can be attached to a lease. An id of 0 means no lease. Raises LeaseNotFound or TooManyKeys.

        The number of keys is limited because all keys of a lease are deleted by one command.
        """
        if not lease_id:
            return
        lease = self._leases.get(lease_id)
        if lease is None:
            raise LeaseNotFound(f"lease {lease_id} does not exist")
        if len(lease.keys) >= self.keys_max and key not in lease.keys:
            raise TooManyKeys(
                f"lease {lease_id} has reached its limit of {self.keys_max} keys (lease_keys_max): use another lease; "
                + how_to_raise("lease_keys_max")
            )

    def take_granted_or_ended(self) -> Sequence[tuple[int, bool]]:
        """The leases that were granted or removed (expired or revoked) since the last call."""
        granted_or_ended = self.granted_or_ended
        if granted_or_ended:
            self.granted_or_ended = []
        return granted_or_ended

    def take_over(self, other: "Leases") -> None:
        """Take over the pending notifications of `other`, when this store replaces one with the same content.

        These are the grants and removals that the Lessor has not read yet, and the unread `lost_keys`.
        """
        self.granted_or_ended = other.granted_or_ended
        self.lost_keys = other.lost_keys

    def release(self, items_max: int) -> bool:
        """Free the memory of some leases and their keys after the store was closed. Returns True when none are left."""
        while self._leases and items_max > 0:
            items_max -= 1 + len(self._leases.popitem()[1].keys)
        return not self._leases

    def mark_as_restored(self) -> None:
        """Set `is_restored` on all leases, when a restore or a recovery creates a new cluster."""
        for lease_id, lease in self._leases.items():
            lease.is_restored = True
            self._leases_changed[lease_id] = lease.record()

    # Changing the leases while log entries are applied.

    def grant(self, lease_id: int, ttl_ms: Milliseconds, user: str = "", stores_user: bool = False) -> None:
        """Add a lease."""
        assert lease_id not in self._leases, "an id is granted once at a time"
        assert lease_id, "0 means no lease"
        lease = self._leases[lease_id] = Lease(ttl_ms, ttl_ms, user, stores_user)
        self._leases_changed[lease_id] = lease.record()
        self.by_user.add(user, 1)
        self.key_lease_count += has_key_lease_tag(lease_id)
        self._note_granted_or_ended(lease_id, True)

    def end(self, lease_id: int) -> None:
        """Delete a lease whose keys are already deleted."""
        lease = self._leases.pop(lease_id)
        assert not lease.keys, "the keys of a lease are deleted before it"
        self._leases_changed[lease_id] = None
        self.by_user.add(lease.user, -1)
        self.key_lease_count -= has_key_lease_tag(lease_id)
        self._note_granted_or_ended(lease_id, False)

    def set_remaining(self, lease_id: int, remaining_ms: Milliseconds) -> None:
        """Set the remaining time that the lease gets after a leader change."""
        lease = self._leases[lease_id]
        lease.remaining_ms = remaining_ms
        self._leases_changed[lease_id] = lease.record()

    def attach(self, lease_id: int, key: bytes) -> None:
        """Attach a key to a lease, because the key's newest version names that lease."""
        lease = self._leases[lease_id]
        lease.keys.add(key)
        if lease.has_lost_key:
            lease.has_lost_key = False
            self._note_granted_or_ended(lease_id, True)
        self._note_attachment(_ID.pack(lease_id) + key, True)

    def detach(self, lease_id: int, key: bytes) -> None:
        """Detach a key from a lease."""
        lease = self._leases[lease_id]
        lease.keys.discard(key)
        if is_key_lease(lease_id, key) and not lease.keys:
            lease.has_lost_key = True
            self._note_granted_or_ended(lease_id, True)
        self._note_attachment(_ID.pack(lease_id) + key, False)

    def _note_attachment(self, name: bytes, attached: bool) -> None:
        # A key is attached and detached alternately, so a second change since the last commit cancels the first. Most
        # keys of locks and job claims come and go between two commits, and so cause no write.
        if self._attachments_changed.pop(name, None) is None:
            self._attachments_changed[name] = attached

    def _note_granted_or_ended(self, lease_id: int, granted: bool) -> None:
        if len(self.granted_or_ended) >= GRANTED_OR_ENDED_MAX:
            self.granted_or_ended.clear()
        self.granted_or_ended.append((lease_id, granted))

    # Handing the changes to the commit that writes them to disk.

    def take_changes(self) -> LeaseChanges:
        """The changes since the last call. Nothing is copied, so the event loop is not delayed."""
        changes = LeaseChanges(self._leases_changed, self._attachments_changed)
        self._leases_changed, self._attachments_changed = {}, {}
        return changes


def load_leases(keyspace: Keyspace) -> Leases:
    """Load the leases and their attached keys from the keyspace."""
    leases = Leases()
    held = leases._leases
    start: bytes | None = b"\0"
    while start is not None:
        window = keyspace.window(LEASES, start, None, _SCAN_ITEMS, _SCAN_BYTES)
        for name, data in window.items:
            (lease_id,) = _ID.unpack_from(name)
            if len(name) == _ID.size:  # A lease's record sorts before the records of its attached keys.
                items = msgpack.unpackb(data)
                lease = held[lease_id] = Lease(*items[:3])
                lease.is_restored = len(items) > 3
                leases.by_user.add(lease.user, 1)
                leases.key_lease_count += has_key_lease_tag(lease_id)
            else:
                held[lease_id].keys.add(name[_ID.size :])
        start = window.resume
    return leases
