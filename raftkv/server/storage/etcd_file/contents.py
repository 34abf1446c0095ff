"""Converts the buckets of etcd's database to the data of raftkv's store. Integers in the buckets are big-endian.

| bucket | key | value |
|---|---|---|
| key | revision, `_`, place in the transaction; `t` follows for a deletion | KeyValue |
| meta | `consistent_index`, `finishedCompactRev`, `scheduledCompactRev` | a number; revisions as in `key` |
| lease | id | a message with the id, the TTL and the remaining TTL, in seconds |
| auth, authUsers, authRoles | `authEnabled` and `authRevision`; names | a number; User; Role |
| alarm, members | AlarmMember; id | nothing; JSON |
"""

import json
import re
import struct
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final, Iterator

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from raftkv.common.limits import DEFAULT_LIMITS, MIB, show_size
from raftkv.errors import Unsupported
from raftkv.server.storage.etcd_file.bbolt import BboltFile
from raftkv.server.store.auth.permissions import Permission, is_valid_range
from raftkv.server.store.auth.users import Auth, User, role_key, user_key
from raftkv.server.store.leases.leases import Leases
from raftkv.server.store.mvcc.records import DELETE_EVENT, HEADER, HEADER_BYTES, PUT_EVENT, key_of, unpack_header
from raftkv.wire.etcd import auth_pb2, kv_pb2, rpc_pb2
from raftkv.wire.limit_changes import RULES
from raftkv.wire.users import NAME_BYTES_MAX, READ, READWRITE
from raftkv.wire.validate import LEASE_TTL_MS_MAX

BCRYPT_COST_MAX: Final = 16
"""The highest bcrypt cost that is accepted. At this cost a login takes seconds.

Raising the cost by 1 doubles the time of a login, and all other logins at that member wait meanwhile.
"""

_BCRYPT: Final = re.compile(rb"\$2[a-z]?\$(\d\d)\$")
_POSITION: Final = struct.Struct(">QcQ")
_DELETION: Final = b"t"
_LEASE_TTL, _LEASE_REMAINING = 2, 3  # protobuf field numbers
_KEY_BYTES_SHOWN: Final = 60
_WITHOUT_USERS: Final = "delete it in etcd, or restore with --without-users"


class EtcdContents:
    """An open etcd database. The constructor checks all of it, so a restore never refuses data after it began to write.

    `notes` has messages for the operator. `limits_needed` has the cluster limits that must be raised above their
    defaults to hold the data.
    """

    def __init__(self, file: BinaryIO, *, with_users: bool = True) -> None:
        """Raises Corruption, Unsupported for data that raftkv cannot hold, DataDirectoryInUse and OSError."""
        self.file = BboltFile(file)
        if not (self.file.has_bucket(b"key") and self.file.has_bucket(b"meta")):
            raise Unsupported(f"{file.name} is a database of bbolt, but not one of etcd 3: it has no keys")
        self.notes: list[str] = []
        self.limits_needed: dict[str, int] = {}
        with self._decoding("its metadata"):
            meta = dict(self.file.items(b"meta"))
            self.index = int.from_bytes(meta.get(b"consistent_index", b""))
            # A compaction that was only scheduled may have removed a part of the history already.
            marks = (meta.get(b"finishedCompactRev"), meta.get(b"scheduledCompactRev"))
            self.compact_revision: int = max((_POSITION.unpack(mark)[0] for mark in marks if mark), default=-1)
            self.members = sorted(str(json.loads(value).get("name", "")) for _, value in self.file.items(b"members"))
            self._note_alarms()
        self._note_kill(Path(file.name))
        self.revision = max(1, self.compact_revision)
        self.events_count = 0
        lease_of_key = self._survey_events()
        with self._decoding("a lease"):
            self.leases = self._read_leases(lease_of_key)
        with self._decoding("a user or a role"):
            self.auth = self._read_auth() if with_users else Auth()

    @contextmanager
    def _decoding(self, what: str) -> Iterator[None]:
        try:
            yield
        except (DecodeError, ValueError, TypeError, AttributeError, struct.error) as error:
            raise self.file.damage(f"{what} cannot be decoded") from error

    def _note_alarms(self) -> None:
        for key, _ in self.file.items(b"alarm"):
            alarm = rpc_pb2.AlarmMember.FromString(key)
            if alarm.alarm == rpc_pb2.CORRUPT:
                self.notes.append(f"etcd had the alarm CORRUPT for member {alarm.memberID:x}: its members differed")

    def _note_kill(self, path: Path) -> None:
        """Warn if etcd was killed. etcd preallocates its next log file as *.tmp, and deletes it on a clean shutdown."""
        if path.match("snap/db") and (left := next(path.parent.parent.glob("wal/*.tmp"), None)):
            self.notes.append(
                f"{left} shows that this etcd was killed, so its last writes may be missing from this file: "
                "start it and stop it with SIGTERM, unless you have done so since"
            )

    # Keys and their history.

    def events(self) -> Iterator[bytes]:
        """All events that etcd has kept, oldest first, as records of the store (store/mvcc/records.py)."""
        with self._decoding("a key"):
            for position, value in self.file.items(b"key"):
                revision, _, sub = _POSITION.unpack_from(position)
                if not value and revision <= self.compact_revision:
                    continue  # `etcdutl snapshot restore --bump-revision` writes such an empty record.
                pair, mark = kv_pb2.KeyValue.FromString(value), position[_POSITION.size :]
                key = pair.key
                if key and mark == _DELETION:
                    yield HEADER.pack(revision, sub, DELETE_EVENT, 0, 0, 0, len(key)) + key
                elif key and not mark and 0 < pair.create_revision <= pair.mod_revision == revision and pair.version:
                    numbers = pair.create_revision, pair.version, pair.lease, len(key)
                    yield HEADER.pack(revision, sub, PUT_EVENT, *numbers) + key + pair.value
                else:
                    raise self.file.damage(f"the record of revision {revision} is invalid")

    def _survey_events(self) -> dict[bytes, int]:
        """Scan all events to find the last revision and which size limits must be raised to hold the data.

        Returns a map from each key that has a lease to the lease's id.
        """
        lease_of_key: dict[bytes, int] = {}
        # Each pair holds the largest size so far and the key that has it.
        longest_key, largest_value = (0, b""), (0, b"")
        most_puts = most_bytes = puts = put_bytes = last_revision = last_sub = 0
        for record in self.events():
            revision, sub, kind, _, _, lease, key_bytes = unpack_header(record)
            # Each revision after the compaction has events, which are numbered from 0.
            is_next = (revision, sub) in ((last_revision, last_sub + 1), (self.revision + 1, 0))
            if not (is_next or revision <= self.compact_revision or self.file.has_checksum):
                raise self.file.damage(f"events before revision {revision} are missing")
            if revision != last_revision:
                puts = put_bytes = 0
            last_revision, last_sub = revision, sub
            self.revision = max(self.revision, revision)
            self.events_count += 1
            key = key_of(record)
            if lease:
                lease_of_key[key] = lease
            else:
                lease_of_key.pop(key, None)
            longest_key = max(longest_key, (key_bytes, key))
            if kind == PUT_EVENT:
                largest_value = max(largest_value, (len(record) - HEADER_BYTES - key_bytes, key))
                puts, put_bytes = puts + 1, put_bytes + len(record) - HEADER_BYTES
                most_puts, most_bytes = max(most_puts, puts), max(most_bytes, put_bytes)
        self._need_size("key_bytes_max", "key", *longest_key)
        self._need_size("value_bytes_max", "value", *largest_value)
        self._need("txn_operations_max", most_puts)
        self._need("request_bytes_max", most_bytes)
        if value_bytes_max := self.limits_needed.get("value_bytes_max"):
            self._need("request_bytes_max", value_bytes_max + MIB, headroom=1)
        return lease_of_key

    def _need(self, limit: str, used: int, headroom: int = 2) -> None:
        """If `used` exceeds the default of `limit`, record that the limit must be raised to `headroom` times `used`."""
        if used > getattr(DEFAULT_LIMITS, limit):
            wanted = headroom * used
            if "bytes" in limit:
                wanted = 1 << (wanted - 1).bit_length() if wanted < MIB else -(-wanted // MIB) * MIB
            self.limits_needed[limit] = max(self.limits_needed.get(limit, 0), min(wanted, RULES[limit].highest))

    def _need_count(self, limit: str, count: int) -> None:
        """If `count` exceeds half the default of `limit`, record that the limit must be raised to twice `count`."""
        self._need(limit, 2 * count, headroom=1)

    def _need_size(self, limit: str, what: str, size_bytes: int, key: bytes) -> None:
        if size_bytes > (highest := RULES[limit].highest):
            raise Unsupported(
                f"the key {key[:_KEY_BYTES_SHOWN]!r} has or had a {what} of {size_bytes} bytes, and raftkv allows at "
                f"most {show_size(highest)}: delete it in etcd, run `etcdctl compact` at a later revision, "
                "and save a new snapshot"
            )
        self._need(limit, size_bytes)

    # Leases.

    def _read_leases(self, lease_of_key: dict[bytes, int]) -> Leases:
        leases = Leases()
        for key, value in self.file.items(b"lease"):
            (lease_id,) = struct.unpack(">q", key)
            # etcd's public API has no protobuf message for a stored lease, so the fields are read by their numbers.
            fields: Any = UnknownFieldSet(Empty.FromString(value))
            seconds = {field.field_number: field.data for field in fields}
            ttl_ms, remaining_ms = (1000 * seconds.get(number, 0) for number in (_LEASE_TTL, _LEASE_REMAINING))
            if not lease_id or not 0 < ttl_ms <= LEASE_TTL_MS_MAX:
                raise self.file.damage(f"the lease {lease_id:x} is invalid")
            leases.grant(lease_id, ttl_ms)
            if 0 < remaining_ms < ttl_ms:
                leases.set_remaining(lease_id, remaining_ms)
        keys_of_lease = Counter(lease_of_key.values())
        # etcd keeps a key for ever if it has lost the key's lease. Here a key's lease must exist, so the lost lease is
        # granted again with the maximum TTL.
        if lost := sorted(lease_id for lease_id in keys_of_lease if lease_id not in leases):
            self.notes.append(
                f"keys refer to {len(lost)} leases that etcd had lost, the first of them {lost[0]:x}; "
                "as in etcd, these keys do not expire"
            )
        for lease_id in lost:
            leases.grant(lease_id, LEASE_TTL_MS_MAX)
        for key, lease_id in lease_of_key.items():
            leases.attach(lease_id, key)
        self._need_count("leases_max", len(leases))
        self._need_count("lease_keys_max", max(keys_of_lease.values(), default=0))
        return leases

    # Users and roles.

    def _read_auth(self) -> Auth:
        auth = Auth()
        for name, value in self.file.items(b"authRoles"):
            role = _name_of("role", name)
            auth.roles[role] = self._permissions_of(role, auth_pb2.Role.FromString(value))
        for name, value in self.file.items(b"authUsers"):
            user, record = _name_of("user", name), auth_pb2.User.FromString(value)
            no_password = record.options.no_password
            password = "" if no_password else _password_hash(user, record.password)
            auth.users[user] = User(password, no_password, sorted(record.roles), since=0)
        state = dict(self.file.items(b"auth"))
        auth.enabled = state.get(b"authEnabled") == b"\1"
        auth.revision = max(1, int.from_bytes(state.get(b"authRevision", b"")[:8]))
        auth.record_change(*map(user_key, auth.users), *map(role_key, auth.roles), raises_revision=False)
        self._need_count("users_max", len(auth.users))
        self._need_count("roles_max", len(auth.roles))
        self._need_count("role_permissions_max", max(map(len, auth.roles.values()), default=0))
        return auth

    def _permissions_of(self, role: str, record: auth_pb2.Role) -> list[Permission]:
        """The role's permissions, one per key range.

        etcd may list a range twice. Such entries are merged, because a later grant would replace only one of them.
        """
        kinds: dict[tuple[bytes, bytes], Any] = {}
        for one in record.keyPermission:
            if not READ <= one.permType <= READWRITE:
                raise Unsupported(f"the role {role!r} has a permission of an unknown kind: {_WITHOUT_USERS}")
            # Older versions of etcd stored permissions with invalid key ranges, which grant nothing in etcd. They are
            # left out because they could grant access in raftkv: an empty key sorts last in etcd, but first in raftkv.
            if not is_valid_range(one.key, one.range_end):
                self.notes.append(
                    f"the permission of the role {role!r} from {one.key[:_KEY_BYTES_SHOWN]!r} to "
                    f"{one.range_end[:_KEY_BYTES_SHOWN]!r} covers no key in etcd, and is left out"
                )
            elif kinds.setdefault((one.key, one.range_end), one.permType) != one.permType:
                kinds[one.key, one.range_end] = READWRITE  # Two different permission types always add up to READWRITE.
        return [(kind, *bounds) for bounds, kind in kinds.items()]


def _password_hash(user: str, stored: bytes) -> str:
    """Return `stored` if it is a bcrypt hash, else "". etcd may store other text, but accepts no login with it."""
    found = _BCRYPT.match(stored)
    if found and int(found[1]) > BCRYPT_COST_MAX:
        raise Unsupported(
            f"the password of the user {user!r} has the bcrypt cost {int(found[1])}, and raftkv allows at most "
            f"{BCRYPT_COST_MAX}: lower etcd's --bcrypt-cost and set the password again, or restore with --without-users"
        )
    return stored.decode(errors="replace") if found else ""


def _name_of(kind: str, name: bytes) -> str:
    text = name.decode(errors="replace")
    if text.encode() != name or len(name) > NAME_BYTES_MAX:
        raise Unsupported(
            f"the name of the {kind} {name[:_KEY_BYTES_SHOWN]!r} is not UTF-8 of at most {NAME_BYTES_MAX} bytes: "
            + _WITHOUT_USERS
        )
    return text
