"""The keyspace on LMDB: one file, crash-safe by copy-on-write pages and a synced commit.

MDB_NOSYNC is never used. A write transaction belongs to its thread, so `commit` starts and finishes it in one call.
Reads use one read transaction, which is renewed after each commit: an older one would keep LMDB from reusing freed
pages. py-lmdb releases the interpreter lock for every put. So the number of puts, not their size, decides how long a
commit takes while the event loop is busy.
"""

import errno
import logging
import os
import resource
import signal
import subprocess
import sys
from bisect import bisect_left
from contextlib import closing
from dataclasses import dataclass
from functools import wraps
from itertools import islice
from math import inf
from operator import itemgetter
from pathlib import Path
from threading import Lock
from time import perf_counter
from typing import Any, Callable, Iterable, Iterator, ParamSpec, Sequence, TypeVar
from weakref import WeakValueDictionary

import lmdb

from raftkv.common.limits import Limits
from raftkv.errors import Corruption, DiskFailure, NoSpace
from raftkv.server.store.keyspace.keyspace import SHARED_KEY_BYTES, TABLE_NAMES, Item, TableChange, Window
from raftkv.server.store.keyspace.lmdb_formats import LMDB_0_9, LMDB_1_0, Format, engine_options, format_of
from raftkv.server.store.keyspace.lmdb_pages import PAGE_SIZES, Trees, find_size
from raftkv.server.store.keyspace.lock_file import prepare_lock_file, release_lock_file, remove_lock_file
from raftkv.server.store.keyspace.long_keys import change_bucket, find_in_bucket, split_long, unpack_bucket
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX, CanRedo, PageSums, damage, remove_sums
from raftkv.server.support import system_calls
from raftkv.server.support.repairs import DISK_FULL, with_repair

log = logging.getLogger("raftkv.storage")

_DAMAGED = (
    *(lmdb.InvalidError, lmdb.CorruptedError, lmdb.VersionMismatchError, lmdb.PageNotFoundError, lmdb.NotFoundError),
    *(lmdb.IncompatibleError, lmdb.BadValsizeError, lmdb.BadTxnError, lmdb.CursorFullError, lmdb.PageFullError),
    lmdb.BadDbiError,
)
"""The errors that LMDB raises for damaged pages. LMDB detects only a small part of all damage."""
_ENDED_BY_DAMAGE = (signal.SIGABRT, signal.SIGBUS, signal.SIGSEGV)
_EXIT_DAMAGED = 3
_STOP_SECONDS = 10
# A write by another program cannot be told from those of a commit. So once a commit has written for this long, reads
# verify their pages. If it takes _STOP_SECONDS, they go on doing so until the scrub has verified the whole file.
_STALL_SECONDS = 1.0
_PROBE_BYTES = 1024 * 1024  # a disk that cannot reserve this much counts as full
_FAILED_WRITES_MAX = 10  # a disk with room counts as failed when this many commits in a row could not write to it
_EXHAUSTED = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_READERS_MAX = 126  # Reader slots are used by the event loop, by copies, and by processes that inspect the file.
_key_of, _value_of = itemgetter(0), itemgetter(1)
# A `get` that is faster than this was served from memory, because even an NVMe disk needs twice this time for a read. A
# slower `get` may have read from disk.
_FROM_MEMORY_SECONDS_MAX = 5e-6
_FIRST_KEYS = 32  # `keys` reads only this many keys at first, because most ranges are small.
# Once a transaction has changed 131,071 pages, LMDB writes to the file even before the commit. Above this slightly
# lower number, `commit` assumes that such writes have begun.
_UNWRITTEN_PAGES_MAX = 120_000
# Changing a record touches its leaf page, a neighbouring leaf that is split or merged, and at most two branch pages.
_PAGES_PER_RECORD = 4
_CONVERTED_BYTES = 16 * 1024 * 1024  # Converting a file from LMDB 1.0 to 0.9 writes this much per transaction.


P = ParamSpec("P")
T = TypeVar("T")

_OPEN: WeakValueDictionary[str, "LmdbKeyspace"] = WeakValueDictionary()
"""The writable keyspaces of this process by path, because LMDB must not open a file twice in one process."""


def _reading(method: Callable[P, T]) -> Callable[P, T]:
    """A decorator that translates LMDB's errors into Corruption, NoSpace or DiskFailure."""

    @wraps(method)
    def read(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return method(*args, **kwargs)
        except lmdb.Error as error:
            keyspace = args[0]
            assert isinstance(keyspace, LmdbKeyspace), "only its methods are decorated"
            raise _store_error(error, keyspace.path) from error

    return read


@dataclass(slots=True)
class _IdlePeriod:
    """The time between two commits, in which this process does not write to the file. Each period is a new object."""

    written_ns: int  # The file's modification time when it was last checked.


class LmdbKeyspace:
    """An open store file. Raises Corruption, Unsupported (its format), NoSpace or DiskFailure when it cannot be opened.

    `read_only` opens the file without LMDB's locks and reader table. It is for a file that never changes, such as a
    snapshot.
    """

    def __init__(self, path: str, map_bytes: int, *, read_only: bool = False, can_redo: CanRedo | None = None) -> None:
        self.path = path
        # These locks are acquired from left to right. `close` takes all of them, because it unmaps the file.
        self._copying, self._checking, self._committing = Lock(), Lock(), Lock()
        self._copy_file: int | None = None  # The descriptor of the target file while a copy is being written.
        self._copy_lock = Lock()
        self._closed = False
        self.may_be_changed = False
        self.checked_reads = 0
        self._sums: PageSums | None = None
        self.was_unchecked = False  # True if the store was opened although its checksums were unusable.
        self._trees: Trees = {}  # LMDB's B-trees by name, as the read transaction sees them.
        self._disk_reads = 0  # The reading thread's count of major page faults when it last verified checksums.
        self._file = -1  # A descriptor of the store's file, used to read its modification time.
        # The current period between commits. It is None while a commit writes to the file, and if the file is not open
        # for writing.
        self._idle: _IdlePeriod | None = None
        self._writing_since = inf  # When the running commit began to write to the file.
        self._is_stalled = False  # Whether that was more than _STALL_SECONDS ago at the last check.
        self._failed_writes = 0  # How many commits in a row could not write, although the disk had room afterwards.
        # `_foreign_writes` counts the writes to the file by other programs. `_compared_writes` is how many of them were
        # followed by a complete scrub, the background pass (`check`) that verifies the checksums of all pages.
        self._foreign_writes = self._compared_writes = 0
        self._writes_before_round = 0  # The value of `_foreign_writes` when the scrub last started from page 0.
        # True while the scrub may have loaded pages into the page cache that it has not verified yet.
        self._is_scrubbing = False
        # The result of `used_bytes` is cached until the next `renew`, because that method is called on every tick.
        self._used_bytes: int | None = None
        # The allocated and the used bytes at the time of `close`, for metrics that are read afterwards.
        self._last_sizes: tuple[int, int] | None = None
        existed = os.path.exists(path)
        # Old versions of py-lmdb do not refuse to open the same file twice.
        if not read_only and open_keyspace(path) is not None:
            raise DiskFailure(f"{path} is already open in this process", details={"file": path})
        try:
            file_format = format_of(path)
            # Refuse an unknown format first. Otherwise the checksums would report its pages as damaged.
            engine_options(path, file_format)
            if not read_only:
                if file_format == LMDB_1_0:
                    _convert(path)
                    file_format = LMDB_0_9
                if existed and os.path.getsize(path):
                    # The checksums are verified before LMDB opens the file, because some damaged pages make LMDB abort
                    # the process.
                    self._sums = PageSums(path, can_redo=can_redo)
                prepare_lock_file(path)
            self._env: Any = _open_environment(path, file_format, map_bytes, read_only)
        except OSError as error:
            raise disk_error(error, path) from error
        except lmdb.Error as error:
            raise _store_error(error, path) from error
        missing_bytes = 0 if read_only else self._add_missing_pages()
        try:
            self._tables: list[Any] = self._open_tables(read_only)
            self._begin_read()
            if missing_bytes > self._env.info()["last_pgno"] * self._env.stat()["psize"] - self.used_bytes():
                raise lmdb.CorruptedError("it was cut")
        except lmdb.Error as error:
            self._env.close()
            if missing_bytes:
                # Undo `_add_missing_pages`, so that the next start detects the same damage.
                os.truncate(path, os.path.getsize(path) - missing_bytes)
            raise _store_error(error, path) from error
        if not read_only:
            if self._sums is None:
                remove_sums(path)  # The store is new, so any existing checksums belong to a store that was lost.
                self._sums = PageSums(path)
            self._sums.on_commit()
            self.was_unchecked = self._sums.was_unchecked
            self._trees = self._sums.trees
            self._file = self._sums.file
            self._idle = _IdlePeriod(os.fstat(self._file).st_mtime_ns)
        if not existed:
            sync_directory(os.path.dirname(path))
        if not read_only:
            _OPEN[os.path.abspath(path)] = self

    @classmethod
    def open(cls, path: str, limits: Limits) -> "LmdbKeyspace":
        """Open the store file of a member, or create the file if it does not exist."""
        return cls(path, limits.map_bytes)

    @classmethod
    def inspect(cls, path: str, limits: Limits) -> "LmdbKeyspace":
        """Verify the checksums of a stopped member's store as `open` does, and open it without changing any file."""
        was_unchecked = True
        try:
            file_format = format_of(path)
            engine_options(path, file_format)
            if file_format != LMDB_1_0:  # Such a file gets checksums only when it is converted.
                with closing(PageSums(path, saves=False)) as sums:
                    was_unchecked = sums.was_unchecked or not os.path.exists(path + SUMS_SUFFIX)
        except OSError as error:
            raise disk_error(error, path) from error
        keyspace = cls(path, limits.map_bytes, read_only=True)
        keyspace.was_unchecked = was_unchecked
        return keyspace

    def get(self, table: int, key: bytes) -> bytes | None:
        if self.may_be_changed:
            self.may_be_changed = False
            self._notice_foreign_writes()
        began = perf_counter()
        try:
            is_shared = len(key) >= SHARED_KEY_BYTES
            value = self._get(key[:SHARED_KEY_BYTES] if is_shared else key, None, self._tables[table])
        except lmdb.Error as error:
            raise _store_error(error, self.path) from error
        is_slow = perf_counter() - began > _FROM_MEMORY_SECONDS_MAX
        if is_slow or self._is_scrubbing or self._is_stalled or self._foreign_writes != self._compared_writes:
            self._check_read(table, key, key, beside=0)
        return find_in_bucket(key[:SHARED_KEY_BYTES], value, key) if is_shared and value is not None else value

    def size_of(self, table: int, key: bytes) -> int:
        if self._sums is None or len(key) >= SHARED_KEY_BYTES:
            return len(self.get(table, key) or b"")
        try:  # py-lmdb touches every page of a value, so the size is taken from the leaf page.
            return find_size(self._trees[TABLE_NAMES[table]], key, self._sums.read_verified)
        except OSError as error:
            raise disk_error(error, self.path) from error

    def is_empty(self, table: int, start: bytes, end: bytes | None) -> bool:
        if self.may_be_changed:
            self.may_be_changed = False
            self._notice_foreign_writes()
        began = perf_counter()
        try:
            cursor = self._cursor(table)
            following: bytes | None = cursor.key() if cursor.set_range(start[:SHARED_KEY_BYTES]) else None
        except lmdb.Error as error:
            raise _store_error(error, self.path) from error
        is_slow = perf_counter() - began > _FROM_MEMORY_SECONDS_MAX
        if is_slow or self._is_scrubbing or self._is_stalled or self._foreign_writes != self._compared_writes:
            self._check_read(table, start, start)
        if following is not None and len(following) == SHARED_KEY_BYTES:
            return not self.keys(table, start, end, 1)[0]
        return following is None or (end is not None and following >= end)

    def _notice_foreign_writes(self) -> None:
        """Check whether another program has written to the file since the last commit.

        If so, no page in memory can be trusted until the scrub (the background check, see `check`) has verified all
        pages. If the other program writes during a commit of usual length, only the scrub notices it.
        """
        idle = self._idle
        self._is_stalled = idle is None and perf_counter() - self._writing_since > _STALL_SECONDS
        if idle is None:
            return
        try:
            written_ns = os.fstat(self._file).st_mtime_ns
        except OSError:
            return  # The file was just closed, because another store replaces this one.
        # The commit thread resets `_idle` before it writes. So if `_idle` is still the same object, a new modification
        # time comes from another program and not from a commit.
        if written_ns == idle.written_ns or self._idle is not idle:
            return
        if self._foreign_writes == self._compared_writes:
            log.warning("another program has written to %s: its pages are compared with their checksums", self.path)
        idle.written_ns = written_ns
        self._foreign_writes += 1

    def _check_read(
        self,
        table: int,
        start: bytes,
        end: bytes | None,
        found: Iterable[bytes] = (),
        *,
        beside: int = 1,
        values: bool = True,
    ) -> None:
        """Verify the checksums of the pages that the last read used, if they may be damaged. Raises Corruption.

        They may be damaged if the read went to the disk, if another program has written to the file, if a commit is
        stalled, or if the scrub (the background check of all pages) is loading pages that it has not verified yet.
        Otherwise the pages were verified earlier, and the scrub will verify them again.

        `found`: the keys that a scan returns. Keys from a damaged page can be out of order, and `end` can be one of
        them. So the check extends to the largest key. See `read_between` for the other arguments.
        """
        self._notice_foreign_writes()
        # A read-only file such as a backup has no page checksums.
        if self._sums is None:
            return
        disk_reads = resource.getrusage(system_calls.RUSAGE_THREAD).ru_majflt
        is_trusted = disk_reads == self._disk_reads and self._foreign_writes == self._compared_writes
        if is_trusted and not (self._is_scrubbing or self._is_stalled):
            return
        if end is not None:
            end = max(end, max(found, default=end))
        try:
            self._sums.check_between(self._trees, TABLE_NAMES[table], start, end, beside=beside, values=values)
        except OSError as error:
            raise disk_error(error, self.path) from error
        self._disk_reads = disk_reads
        self.checked_reads += 1

    @_reading
    def window(self, table: int, start: bytes, end: bytes | None, items_max: int, bytes_max: int) -> Window:
        window = self._window(table, start, end, items_max, bytes_max)
        self._check_read(table, start, end if window.resume is None else window.resume, map(_key_of, window.items))
        return window

    def _window(self, table: int, start: bytes, end: bytes | None, items_max: int, bytes_max: int) -> Window:
        assert items_max > 0, "a window has room for an item"
        window = Window()
        items = window.items
        cursor = self._cursor(table)
        if not cursor.set_range(start[:SHARED_KEY_BYTES]):
            return window
        size = 0
        for item in _unshared(cursor.iternext(), start):
            if end is not None and item[0] >= end:
                break
            if len(items) >= items_max or size >= bytes_max:
                window.resume = item[0]
                break
            items.append(item)
            size += len(item[1])
        return window

    @_reading
    def keys(self, table: int, start: bytes, end: bytes | None, items_max: int) -> tuple[list[bytes], bytes | None]:
        found, resume = self._keys(table, start, end, items_max)
        self._check_read(table, start, end if resume is None else resume, found, values=False)
        return found, resume

    def _keys(self, table: int, start: bytes, end: bytes | None, items_max: int) -> tuple[list[bytes], bytes | None]:
        assert items_max > 0, "a window has room for a key"
        found: list[bytes] = []
        cursor = self._cursor(table)
        if not cursor.set_range(start[:SHARED_KEY_BYTES]):
            return found, None
        # The fast path reads the keys in bulk, which is several times faster. It gives up when it meets a bucket, a
        # record that holds all long keys with the same prefix (long_keys.py).
        names_left = cursor.iternext(keys=True, values=False)
        piece_max = min(_FIRST_KEYS, items_max + 1)
        while piece := list(islice(names_left, piece_max)):
            if max(map(len, piece)) == SHARED_KEY_BYTES:
                break
            found += piece
            if end is not None and piece[-1] >= end:
                del found[bisect_left(found, end) :]
                names_left = iter(())
            if len(found) > items_max:
                return found[:items_max], found[items_max]
            piece_max = min(4 * piece_max, items_max + 1 - len(found))
        else:
            return found, None
        found.clear()
        cursor.set_range(start[:SHARED_KEY_BYTES])
        for key in cursor.iternext(keys=True, values=False):
            if len(key) == SHARED_KEY_BYTES:
                names = [name for name, _ in unpack_bucket(key, cursor.value()) if name >= start]
            else:
                names = [key]
            for name in names:
                if end is not None and name >= end:
                    return found, None
                if len(found) >= items_max:
                    return found, name
                found.append(name)
        return found, None

    @_reading
    def floor(self, table: int, key: bytes) -> Item | None:
        assert len(key) < SHARED_KEY_BYTES, "floor does not support shared records"
        cursor = self._cursor(table)
        found = cursor.set_range(key)
        if (found and cursor.key() == key) or (cursor.prev() if found else cursor.last()):
            item: Item = cursor.item()
            self._check_read(table, min(item[0], key), key)
            assert len(item[0]) < SHARED_KEY_BYTES, "floor does not support shared records"
            return item
        self._check_read(table, b"", key)
        return None

    def commit(self, changes: Iterable[TableChange]) -> None:
        with self._committing:
            assert not self._closed, "no commit after the keyspace is closed"
            assert self._sums is not None, "only a writable keyspace commits"
            self._sums.check_metas()
            try:
                # Clear the reader slots of killed processes. Such a slot would keep LMDB from reusing free pages.
                self._env.reader_check()
                with self._env.begin(write=True) as transaction:
                    pages = 0
                    for change in changes:
                        pages += _changed_pages_max(change)
                        if pages > _UNWRITTEN_PAGES_MAX:
                            self._begin_writing()
                        _write(transaction, self._tables[change.table], change)
                    self._begin_writing()
                # LMDB syncs the data pages itself, on macOS with F_FULLFSYNC. It writes the meta page with O_DSYNC.
                system_calls.finish_dsync_writes(self._file)
            except _DAMAGED as error:
                raise damage(self.path, str(error)) from error
            except (lmdb.Error, MemoryError, OSError) as error:
                raise self._commit_error(error) from error
            finally:
                if self._idle is None:
                    if perf_counter() - self._writing_since > _STOP_SECONDS:
                        self._foreign_writes += 1
                    self._idle = _IdlePeriod(os.fstat(self._file).st_mtime_ns)
            self._failed_writes = 0
            self._sums.on_commit()

    def _commit_error(self, error: Exception) -> NoSpace | DiskFailure:
        """Classify the error of a commit. After NoSpace, the caller repeats the commit.

        LMDB reports both a failed sync and a partial write as EIO. Free space does not tell them apart, because a
        program that fills a disk often deletes its file at once. Linux reports a failed writeback to each descriptor
        of the file, so a sync of the second descriptor reveals it. A failed flush of the drive's cache is reported
        only to LMDB, and looks like a partial write.

        Repeating the commit is safe in both cases. LMDB writes the meta page only after a successful sync, so nothing
        refers to the pages of the failed commit, and the next one rewrites all its pages. The log keeps the entries
        until then. If writing the meta page has failed, LMDB refuses all later transactions, so the member stops.
        """
        if isinstance(error, lmdb.Error) and self._sums is not None:
            try:
                is_fatal = self._sums.undo_meta_write()
            except OSError:
                is_fatal = True
            if is_fatal:
                return DiskFailure(
                    f"the meta page of {self.path} could not be written ({error}): free space on the disk or check "
                    "it with `dmesg`, and start this member again",
                    details={"file": self.path},
                )
        verdict = disk_error(error, self.path)
        earlier_failures, self._failed_writes = self._failed_writes, 0
        if not isinstance(error, lmdb.Error) or os.strerror(errno.EIO) not in str(error):
            return verdict
        try:
            system_calls.fdatasync(self._file)
        except OSError as sync_error:
            return disk_error(sync_error, self.path)
        if isinstance(verdict, NoSpace):
            return NoSpace(f"{verdict.message} ({error})", details=verdict.details)
        self._failed_writes = earlier_failures + 1
        if self._failed_writes >= _FAILED_WRITES_MAX:
            return verdict
        return _no_space(self.path, f"{error}: either the disk was full for a moment, or it is failing: see `dmesg`")

    def _begin_writing(self) -> None:
        """End the idle period (the time between commits), because LMDB may write to the file from now on.

        Writes by other programs are noticed only during an idle period, so this is called as late as possible.
        """
        if self._idle is not None:
            self._notice_foreign_writes()
            self._writing_since = perf_counter()
            self._idle = None

    def stop_commits(self) -> None:
        """Wait for a running commit and block all later ones. Call it before a repair after which the process exits.

        If the commit has not finished after _STOP_SECONDS, this returns and blocks nothing, so that a stalled disk
        cannot keep the process alive.
        """
        self._committing.acquire(timeout=_STOP_SECONDS)

    @_reading
    def renew(self) -> None:
        self._transaction.abort()
        # py-lmdb reuses the old transaction's slot in the reader table only if nothing refers to that transaction any
        # more. That slot must be reused, because other processes may have taken all other slots.
        self._cursors.clear()
        del self._get, self._transaction
        self._begin_read()
        if self._sums is not None:
            self._trees = self._sums.trees

    def check(self, first_page: int, pages_max: int) -> int:
        """Verify some pages, as one step of the scrub (the background check of all page checksums).

        Returns the next page, or 0 at the end of the file. Thread-safe. Raises Corruption or DiskFailure.
        """
        with self._checking:
            sums = self._sums
            if self._closed or sums is None:
                return 0
            try:
                if first_page == 0:
                    self._writes_before_round = self._foreign_writes
                    with self._committing:
                        sums.check_metas()
                # While this flag is set, reads verify the pages that they use. It stays set if damage is found, because
                # the member still answers reads until it has stopped.
                self._is_scrubbing = True
                if sums.damaged_page(sums.expected(first_page, pages_max), first_page) is not None:
                    # A mismatch is not always damage: one commit may have freed the page meanwhile, and the next may
                    # have reused it. So the check is repeated while commits are blocked.
                    with self._committing:
                        page = sums.damaged_page(sums.expected(first_page, pages_max), first_page)
                    if page is not None:
                        raise sums.damage(page)
            except OSError as error:
                raise disk_error(error, self.path) from error
            self._is_scrubbing = False
            next_page = first_page + pages_max
            if next_page < sums.pages:
                return next_page
            self._compared_writes = self._writes_before_round
            return 0

    def copy(self, path: str) -> None:
        """Like `Keyspace.copy`, but it also verifies the checksums of the copied pages, and can raise Corruption."""
        with self._copying:
            if self._closed:
                raise OSError(errno.EBADF, "the store was closed before it could be copied", self.path)
            sums = self._sums
            with self._committing:
                try:
                    # This read transaction keeps LMDB from reusing the pages that are being copied.
                    transaction = self._env.begin()
                except lmdb.Error as error:
                    raise disk_error(error, path) from error
                expected = sums.expected() if sums is not None else None
            try:
                self._write_copy(path, transaction)
                page = sums.damaged_page(expected) if sums is not None and expected is not None else None
            finally:
                transaction.abort()
            if sums is not None and page is not None:
                raise sums.damage(page)

    def _write_copy(self, path: str, transaction: Any) -> None:
        stopped = False
        try:
            file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            self._copy_file = file
            try:
                self._env.copyfd(file, compact=True, txn=transaction)
                system_calls.fsync(file)
            finally:
                with self._copy_lock:
                    stopped = self._copy_file is None
                    self._copy_file = None
                os.close(file)
        except (lmdb.Error, OSError) as error:
            if stopped:
                raise OSError(errno.ECANCELED, "the copy was cancelled", path) from error
            raise disk_error(error, path) from error

    def stop_copying(self) -> None:
        """Cancel a running `copy` in another thread, which then raises OSError (ECANCELED). Thread-safe.

        LMDB cannot cancel a copy, but it stops when a write fails. So the target's descriptor is replaced by one that
        cannot be written.
        """
        with self._copy_lock:
            if self._copy_file is not None:
                unwritable = system_calls.open_unwritable()
                os.dup2(unwritable, self._copy_file, inheritable=False)
                os.close(unwritable)
                self._copy_file = None

    def take_path(self, path: str) -> None:
        """Note that the open file was renamed over another store's file. LMDB itself is not affected by the rename."""
        if _OPEN.get(os.path.abspath(self.path)) is self:
            del _OPEN[os.path.abspath(self.path)]
        replaced = _OPEN.get(os.path.abspath(path))
        if replaced is not None and replaced._sums is not None:
            replaced._sums.set_path(None)
        self.path = path
        _OPEN[os.path.abspath(path)] = self
        if self._sums is not None:
            self._sums.set_path(path)

    def allocated_bytes(self) -> int:
        if self._last_sizes is not None:
            return self._last_sizes[0]
        return int((self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"])

    @_reading
    def used_bytes(self) -> int:
        if self._last_sizes is not None:
            return self._last_sizes[1]
        if self._used_bytes is None:
            stats = [self._env.stat(), *(self._transaction.stat(table) for table in self._tables)]
            pages = sum(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)
            self._used_bytes = int(pages * stats[0]["psize"])
        return self._used_bytes

    @_reading
    def records(self, table: int) -> int:
        """The number of records in a table."""
        return int(self._transaction.stat(self._tables[table])["entries"])

    def close(self) -> None:
        with self._copying, self._checking, self._committing:
            if self._closed:
                return
            # Metrics still read the sizes while another store replaces this one.
            self._last_sizes = (self.allocated_bytes(), self.used_bytes())
            self._closed = True
            # `owns_path` is False if another store's file was renamed to this path.
            owns_path = _OPEN.get(os.path.abspath(self.path)) is self
            if owns_path:
                del _OPEN[os.path.abspath(self.path)]
            self._cursors.clear()
            self._transaction.abort()
            self._idle = None
            self._env.close()
            if self._sums is not None:
                self._sums.close()
            if owns_path:
                release_lock_file(self.path)

    def _open_tables(self, read_only: bool) -> list[Any]:
        """Open the tables. For a new store, create all of them in one transaction.

        In an existing store a missing table is an error, because creating an empty one would hide the loss of data.
        """
        if read_only:
            return [self._env.open_db(name, create=False) for name in TABLE_NAMES]
        with self._env.begin(write=True) as transaction:
            is_new = not self._has_data(transaction)
            return [self._env.open_db(name, transaction, create=is_new) for name in TABLE_NAMES]

    def _has_data(self, transaction: Any) -> bool:
        """Whether any table has records.

        Version 0.1.0 created the tables one by one, so an empty store may lack some.
        """
        names = _table_names(transaction)
        return any(transaction.stat(self._env.open_db(name, transaction, create=False))["entries"] for name in names)

    def _add_missing_pages(self) -> int:
        """Extend the file to the size that LMDB expects, and return by how many bytes.

        An intact file can be shorter, because LMDB does not write free pages at its end. A truncated file also lacks
        pages that are in use. Reading such a page would kill the process with SIGBUS. After the extension the page
        reads as zeros, which causes an ordinary error.
        """
        expected_bytes = (self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"]
        missing_bytes = int(expected_bytes - os.path.getsize(self.path))
        if missing_bytes <= 0:
            return 0
        os.truncate(self.path, expected_bytes)
        return missing_bytes

    def _begin_read(self) -> None:
        self._transaction: Any = self._env.begin()
        self._get: Callable[[bytes, None, Any], bytes | None] = self._transaction.get
        self._cursors: dict[int, Any] = {}
        self._used_bytes = None

    def _cursor(self, table: int) -> Any:
        cursor = self._cursors.get(table)
        if cursor is None:
            cursor = self._cursors[table] = self._transaction.cursor(self._tables[table])
        return cursor


def _open_environment(path: str, file_format: Format, map_bytes: int, read_only: bool, *, lock: bool = True) -> Any:
    return lmdb.open(
        path,
        subdir=False,
        map_size=map_bytes,
        max_dbs=len(TABLE_NAMES),
        max_readers=_READERS_MAX,
        readahead=False,  # reads are random, so read-ahead would only evict hot pages
        readonly=read_only,
        lock=lock and not read_only,
        mode=0o600,
        **engine_options(path, file_format),
    )


def _table_names(transaction: Any) -> list[bytes]:
    """The names of the tables, without the trailing zero byte that LMDB 1.0 stores."""
    return [name.removesuffix(b"\0") for name in transaction.cursor().iternext(values=False)]


def _convert(path: str) -> None:
    """Replace a file of LMDB 1.0, which no process uses, by one of LMDB 0.9 with the same records.

    All releases can open the format of LMDB 0.9.

    The converted copy replaces the original in one rename. A crash or an error before that leaves the original intact,
    and the conversion starts again. Raises Corruption, Unsupported, OSError, lmdb.Error.
    """
    size_bytes = os.path.getsize(path)
    log.warning("%s has the format of LMDB 1.0: converting it to 0.9, which needs room for a copy of its data", path)
    check_whole(path, size_bytes)
    copy_path = path + ".tmp"
    Path(copy_path).unlink(missing_ok=True)
    try:
        # The converted copy can be larger than the source: a value that fits into a page in one LMDB format may need an
        # extra page in the other. So the copy's memory map has twice the source's size.
        copy_map_bytes = 2 * size_bytes + _CONVERTED_BYTES
        with (
            _open_environment(path, LMDB_1_0, size_bytes, read_only=True) as source,
            _open_environment(copy_path, LMDB_0_9, copy_map_bytes, read_only=False, lock=False) as target,
            source.begin() as reading,
        ):
            for name in _table_names(reading):
                if name not in TABLE_NAMES:
                    raise damage(path, "it has an unknown table")
                table = source.open_db(name, reading, create=False)
                if _copy_table(reading.cursor(table), target, name) != reading.stat(table)["entries"]:
                    raise damage(path, f"records of the table {name.decode()} are missing or out of order")
        remove_lock_file(path)  # LMDB 0.9 cannot use the lock file of LMDB 1.0, whose format differs.
        remove_sums(path)
        os.rename(copy_path, path)
    finally:
        Path(copy_path).unlink(missing_ok=True)
    sync_directory(os.path.dirname(path))


def _copy_table(cursor: Any, target: Any, name: bytes) -> int:
    """Append the records of a cursor to a new table, durably. Returns the number of records added."""
    table, records, count = target.open_db(name), cursor.iternext(), 0
    while True:
        piece: list[Item] = []
        size_bytes = 0
        for record in records:
            piece.append(record)
            size_bytes += len(record[0]) + len(record[1]) + 200  # The 200 bytes stand for the record's Python objects.
            if size_bytes >= _CONVERTED_BYTES:
                break
        if not piece:
            return count
        with target.begin(write=True) as writing:
            # With `append`, LMDB skips records that are out of order. The caller notices that from the count.
            _, added = writing.cursor(table).putmulti(piece, append=True)
            count += added


def _unshared(records: Iterator[Item], start: bytes) -> Iterator[Item]:
    """The items of a cursor from `start` on. A record that holds several long keys yields one item for each of them.

    The cursor must have been set to the first SHARED_KEY_BYTES of `start`.
    """
    for record in records:
        if len(record[0]) < SHARED_KEY_BYTES:
            yield record
        else:
            yield from (item for item in unpack_bucket(*record) if item[0] >= start)


def _changed_pages_max(change: TableChange) -> int:
    """An upper bound on the LMDB pages that a change touches. A large value occupies less than twice its own size."""
    value_bytes = sum(map(len, map(_value_of, change.puts)))
    return _PAGES_PER_RECORD * (len(change.puts) + len(change.deletes)) + 2 * value_bytes // min(PAGE_SIZES)


def _write(transaction: Any, table: Any, change: TableChange) -> None:
    longest = max(max(map(len, change.deletes), default=0), max(map(len, map(_key_of, change.puts)), default=0))
    puts: Sequence[Item] = change.puts
    deletes: Sequence[bytes] = change.deletes
    if longest >= SHARED_KEY_BYTES:
        for prefix, (long_puts, long_deletes) in split_long(puts, deletes).items():
            bucket = change_bucket(prefix, transaction.get(prefix, b"", table), long_puts, long_deletes)
            if bucket:
                transaction.put(prefix, bucket, db=table)
            else:
                transaction.delete(prefix, db=table)
        puts = [item for item in puts if len(item[0]) < SHARED_KEY_BYTES]
        deletes = [key for key in deletes if len(key) < SHARED_KEY_BYTES]
    for key in deletes:
        transaction.delete(key, db=table)
    if puts:
        with transaction.cursor(table) as cursor:
            cursor.putmulti(puts, append=change.append)


def open_keyspace(path: str) -> LmdbKeyspace | None:
    """The writable keyspace that this process has open at a path, or None."""
    return _OPEN.get(os.path.abspath(path))


def check_whole(path: str, map_bytes: int) -> None:
    """Read a file that no process uses. Raises Corruption if a page is damaged.

    LMDB can abort the process that reads a damaged page, so a child process reads the file.
    """
    code = f"import sys; from {__name__} import read_whole; read_whole(sys.argv[1], int(sys.argv[2]))"
    # With -P, the child imports nothing from the working directory.
    words = [sys.executable, "-P", "-c", code, path, str(map_bytes)]
    done = subprocess.run(words, capture_output=True, check=False)
    if -done.returncode in _ENDED_BY_DAMAGE or done.returncode == _EXIT_DAMAGED:
        raise damage(path, "not all of its pages can be read")


def read_whole(path: str, map_bytes: int) -> None:
    """Read all records, in the child process of `check_whole`. The process exits if a page is damaged."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    try:
        environment = _open_environment(path, format_of(path), map_bytes, read_only=True)
        with environment, environment.begin() as transaction:
            names = [name for name in _table_names(transaction) if name in TABLE_NAMES]
            for name in names:
                for _ in transaction.cursor(environment.open_db(name, transaction, create=False)):
                    pass
    except _DAMAGED:
        sys.exit(_EXIT_DAMAGED)


def sync_directory(path: str) -> None:
    """Sync a directory, so that created and renamed files survive a crash. Raises NoSpace or DiskFailure."""
    try:
        directory = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            system_calls.fsync(directory)
        finally:
            os.close(directory)
    except OSError as error:
        raise disk_error(error, path) from error


def _store_error(error: Exception, path: str) -> Corruption | NoSpace | DiskFailure:
    if isinstance(error, _DAMAGED):
        return damage(path, str(error))
    return disk_error(error, path)


def disk_error(error: Exception, path: str) -> NoSpace | DiskFailure:
    """Classify an error of the disk or of LMDB. NoSpace is temporary, DiskFailure stops the process."""
    missing = _what_is_missing(error, path)
    if missing:
        return _no_space(path, missing)
    return DiskFailure(f"{path}: {with_repair(error)}", details={"file": path})


def _no_space(path: str, reason: str) -> NoSpace:
    return NoSpace(f"{path} cannot be used for now: {reason}", details={"file": path})


def _what_is_missing(error: Exception, path: str) -> str:
    """Describe the exhausted resource (such as disk space) that caused the error. Empty if the disk has failed."""
    text = str(error)
    if isinstance(error, lmdb.MapFullError):
        return "it has reached map_bytes"
    if isinstance(error, lmdb.ReadersFullError):
        return "too many other processes read the store"
    if isinstance(error, MemoryError) or os.strerror(errno.ENOMEM) in text:
        return "there is not enough memory or address space"
    if isinstance(error, OSError):
        return _word(text) if error.errno in _EXHAUSTED else ""
    # py-lmdb gives most system errors as text only.
    if os.strerror(errno.EAGAIN) in text:
        return "LMDB cannot start the thread that copies: there are too many processes"
    if isinstance(error, lmdb.DiskError) or any(os.strerror(one) in text for one in _EXHAUSTED):
        return _word(text)
    # LMDB reports a partial write as EIO ("short write, filesystem full?"), which a quota causes, too.
    if os.strerror(errno.EIO) not in text:
        return ""
    if _is_at_size_limit(path):
        return "it has reached the limit of the size of files (ulimit -f)"
    return "" if _has_room(os.path.dirname(path) or ".") else DISK_FULL


def _word(text: str) -> str:
    return DISK_FULL if os.strerror(errno.ENOSPC) in text else text


def _is_at_size_limit(path: str) -> bool:
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    return limit_bytes != resource.RLIM_INFINITY and os.path.getsize(path) + _PROBE_BYTES > limit_bytes


def _has_room(directory: str) -> bool:
    """Whether a test file can be allocated. The disk may have free space while the user's disk quota is used up."""
    probe = os.path.join(directory, f"room-{os.getpid()}.tmp")
    try:
        file = os.open(probe, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            system_calls.preallocate(file, _PROBE_BYTES)
        finally:
            os.close(file)
            os.unlink(probe)
    except OSError as error:
        return error.errno not in _EXHAUSTED
    return True
