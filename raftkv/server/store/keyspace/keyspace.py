"""The storage interface of the store: a few ordered tables of bytes, changed by atomic, durable commits.

Implemented by lmdb_keyspace.py on disk, and by memory_keyspace.py for the simulator and tests. Reads see the state as
of the last `renew`, so a commit in another thread does not affect them. One thread commits; one other thread reads and
renews.

| table | key | value |
|---|---|---|
| META | name | applied index, term, revision, clock, digest, compact revision; cluster, members, settings; users and roles (auth/users.py) |
| HEAD | user key | the newest record of the key (records.py); a deleted key has none |
| LOG | revision and sub of the page's first event, 8 + 4 bytes | a page of events in order (mvcc/event_pages.py) |
| PAST | encoded user key + oldest revision and sub in it | pointers into LOG, superseded versions and tombstones (mvcc/version_index.py) |
| SESSIONS | session id | the session (sessions.py) |
| LEASES | lease id, or lease id + user key | the lease; empty: the key is attached to the lease (leases/leases.py) |

Compaction (mvcc/compaction.py) removes superseded events from LOG, then their pointers from PAST.
"""  # noqa: E501 (a row of a table cannot be wrapped)

from dataclasses import dataclass, field
from typing import Final, Iterable, Protocol, Sequence, TypeAlias

META: Final = 0
HEAD: Final = 1
LOG: Final = 2
PAST: Final = 3
SESSIONS: Final = 4
LEASES: Final = 5

TABLE_NAMES: Final = (b"meta", b"head", b"log", b"past", b"sessions", b"leases")

# LMDB accepts keys of at most 511 bytes. So a long key is stored under its first 480 bytes, in one record with all
# other keys that start with those bytes (long_keys.py).
SHARED_KEY_BYTES: Final = 480

Item: TypeAlias = tuple[bytes, bytes]


@dataclass(slots=True)
class TableChange:
    """Part of a commit: keys to set and to delete in one table.

    `append`: all of `puts` sort after the last key of the table.
    """

    table: int
    puts: Sequence[Item] = ()
    deletes: Sequence[bytes] = ()
    append: bool = False


@dataclass(slots=True)
class Window:
    """Some items of a table in key order.

    `resume` is the first key that was not read yet, None at the end of the range.
    """

    items: list[Item] = field(default_factory=list)
    resume: bytes | None = None


class Keyspace(Protocol):
    """Ordered tables of bytes. A key has at least 1 byte. An `end` of None means the end of the table."""

    # Set this before a series of reads. The first read then checks whether another program has written to the file.
    may_be_changed: bool
    # The number of reads whose pages were verified, mostly because they came from disk. Such reads are slow.
    checked_reads: int

    def get(self, table: int, key: bytes) -> bytes | None: ...

    def size_of(self, table: int, key: bytes) -> int:
        """The size of what `get` returns, or 0. A large value is not read, unless its key has SHARED_KEY_BYTES."""
        ...

    def is_empty(self, table: int, start: bytes, end: bytes | None) -> bool:
        """Whether the table has no key with start <= key < end. This costs about as much as `get`."""
        ...

    def window(self, table: int, start: bytes, end: bytes | None, items_max: int, bytes_max: int) -> Window:
        """Read the items with start <= key < end until a limit is reached.

        Returns at least one item if there is any.
        """
        ...

    def keys(self, table: int, start: bytes, end: bytes | None, items_max: int) -> tuple[list[bytes], bytes | None]:
        """Like `window`, but returns only the keys, and the key to resume from (None at the end of the range)."""
        ...

    def floor(self, table: int, key: bytes) -> Item | None:
        """The item with the greatest key <= `key`. Only for tables whose keys are all shorter than SHARED_KEY_BYTES."""
        ...

    def commit(self, changes: Iterable[TableChange]) -> None:
        """Make all of the changes durable, or none.

        Raises NoSpace when the disk or the memory map is full (nothing has changed then), DiskFailure for any other
        disk error.
        """
        ...

    def renew(self) -> None:
        """Make everything that has been committed visible to reads."""
        ...

    def copy(self, path: str) -> None:
        """Write the committed state to a new file, compacted and durable.

        Thread-safe. Raises NoSpace or DiskFailure.
        """
        ...

    def allocated_bytes(self) -> int:
        """Bytes on disk, including pages that are free for reuse."""
        ...

    def used_bytes(self) -> int:
        """Bytes in use, without free pages. The quota limits these."""
        ...

    def close(self) -> None: ...
