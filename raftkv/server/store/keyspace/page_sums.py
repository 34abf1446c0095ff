"""Checksums of all pages of the store's file, because LMDB has none: a damaged page is noticed instead of served.

docs/contributing/decisions/0010-checksums-of-lmdb-pages.md has the reasons and the alternatives.

They are in a file beside the store, `store.lmdb-sums`: a sequence of records (frames), one per commit. Each has LMDB's
two meta pages, the pages that the commit replaced, and the new ones with their checksums. The file is rewritten when it
has grown large.

When the store is opened, its two meta pages are compared with the copies in the last frame:

- They are the same: all pages must match their checksums.
- One is from the next commit: the process stopped before it wrote that commit's frame. The pages of the previous state
  still exist and are checked. The new pages cannot be checked, so the commit is undone if the Raft log can replay it.
  Otherwise the new pages get their checksums now.
- Both differ: the store's file was replaced, or a release without checksums wrote to it, or the frames are damaged. All
  pages get checksums now, with a warning.
- Anything else is damage.

A commit copies the unchanged part of each page that it replaces. So the replaced pages are checked as well: otherwise
copied damage would get a valid checksum.
"""

import contextlib
import logging
import mmap
import os
import struct
import time
from array import array
from functools import partial
from threading import Lock
from typing import Callable, Final, Iterator, Sequence, TypeAlias

from raftkv.errors import Corruption
from raftkv.server.store.keyspace.lmdb_pages import (
    META_BYTES,
    PAGE_SIZES,
    Meta,
    Tree,
    Trees,
    all_trees,
    changed_pages,
    find_small_value,
    is_free,
    read_between,
    read_meta,
)
from raftkv.server.store.keyspace.lock_file import remove_lock_file
from raftkv.server.support import system_calls
from raftkv.server.support.checksums import crc32
from raftkv.server.support.flipped_bits import find, flip
from raftkv.server.support.repairs import REPLACE_MEMBER, data_error

log = logging.getLogger("raftkv.storage")

SUMS_SUFFIX: Final = "-sums"
PAGES_PER_STEP: Final = 256
PAGES_PER_PIECE: Final = 64  # Checksums are computed in batches of this many pages, which take 0.1 ms each.
# A commit reads this many consecutive replaced pages with a system call. For fewer, it uses the memory map, because it
# has to wait for the GIL after each call.
_RUN_PAGES_MIN: Final = 16

_MAGIC: Final = b"\xf1Sum"
# The header of a frame (one commit's record in the checksum file): magic, checksum, the counts of replaced and of new
# pages, and both meta pages.
_FRAME: Final = struct.Struct(f"<4sIII{META_BYTES}s{META_BYTES}s")
_CHECKED_FROM: Final = 8  # A record in the checksum file has its own checksum, which starts at this offset.
_TRANSACTION_BYTES: Final = 8  # The transaction number is the last field of a meta page.
REWRITTEN_FROM_BYTES: Final = 256 * 1024
_NUMBERS: Final = "I"  # Page numbers have 32 bits, which is enough for a file of 16 TiB.
_PAGES_MAX: Final = 2**32
_NOT_IN_USE: Final = 0  # A real checksum of 0 is stored as 1, so that 0 can mark unused pages.
# Parsing a damaged page raises one of these errors.
_NOT_A_TREE: Final = (IndexError, OverflowError, ValueError, TypeError, struct.error)
_UNCHECKED: Final = (
    "%s cannot be checked, and gets new checksums. The old ones are damaged, or are those of another file, or a "
    "version without checksums has used it. If the disk may have damaged it, too: " + REPLACE_MEMBER
)

# A function that looks up a key in a named table. It finds only values that are stored in a leaf page.
FindValue: TypeAlias = Callable[[bytes, bytes], bytes | None]
# A function that says whether a commit can be replayed from the Raft log. Its arguments read the store as it was before
# and after that commit.
CanRedo: TypeAlias = Callable[[FindValue, FindValue], bool]

assert array(_NUMBERS).itemsize == 4, "the file has numbers of 32 bits"


class PageSums:
    """The checksums of one store file. One thread at a time may commit to it, and others may check pages meanwhile."""

    def __init__(
        self, path: str, *, flips_back: bool = False, can_redo: CanRedo | None = None, saves: bool = True
    ) -> None:
        """Check the whole file, which no process is changing. Raises Corruption, OSError.

        `flips_back`: repair pages in which one bit has flipped. Damage of several bits is mistaken for one flipped bit
        once in 130,000 cases.
        `can_redo`: says whether the last commit can be undone and replayed from the Raft log. It is called if the
        process stopped before it saved that commit's checksums.
        `saves`: whether to write the checksum file.
        """
        self._flips_back = flips_back
        self.repaired_pages = 0
        self.was_unchecked = False
        """True if a checksum file existed but was unusable, so the store's pages were accepted without a check."""
        self._path = path
        self._lock = Lock()  # This lock guards the checksum file.
        self._saved_path: str | None = path + SUMS_SUFFIX if saves else None
        self._sums = array(_NUMBERS)  # The checksums, indexed by page number.
        self._metas = (b"", b"")
        # The checksums of the pages that the last commit replaced. A reader may still use those pages.
        self._replaced: dict[int, int] = {}
        self.trees: Trees = {}  # LMDB's B-trees as of the last commit.
        self._log_bytes = 0  # The size of the checksum file. 0 means that the file must be rewritten.
        self._map: mmap.mmap | None = None
        self._view = memoryview(b"")
        self.file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self._page_bytes = self._find_page_bytes()
            self._open(can_redo)
            self._check_sizes()
            # Reads trust pages that are already in the page cache. Read-ahead is turned off, because it would load
            # pages into that cache without verifying them.
            system_calls.disable_read_ahead(self.file)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Unmap and close the store's file."""
        self._unmap()
        if self.file >= 0:
            os.close(self.file)
            self.file = -1

    def set_path(self, path: str | None) -> None:
        """Note that the open store file was renamed to `path`, and rename its checksum file too.

        `path` is None if another store's file has replaced this one. This store's checksums are then no longer saved.
        """
        with self._lock:
            old_path, self._saved_path = self._saved_path, None if path is None else path + SUMS_SUFFIX
            if path is not None:
                self._path = path
                if old_path is not None and self._saved_path is not None:
                    os.replace(old_path, self._saved_path)

    def on_commit(self) -> None:
        """Record the checksums of the pages that the last commit wrote.

        Raises Corruption if the commit has copied data from a damaged page.
        """
        metas = self._read_metas()
        if metas != self._metas:
            self._follow(metas)

    def check_metas(self) -> None:
        """Compare the meta pages with those of the last commit. No commit may be running. Raises Corruption."""
        if self._read_metas() != self._metas:
            raise damage(self._path, "a meta page was changed")

    def undo_meta_write(self) -> bool:
        """Call this after a failed commit. Returns whether it had changed the older meta page. Raises OSError.

        If LMDB cannot write that page, it puts the old transaction number back, but leaves the new trees. The next
        start would take that for damage, so the whole page is restored.
        """
        found, known = self._read_metas(), self._metas
        older = int(_transaction(known[1]) <= _transaction(known[0]))
        if found[older] == known[older] or found[1 - older] != known[1 - older]:
            return False
        if _transaction(found[older]) == _transaction(known[older]):
            self._write(known[older], older)
        return True

    @property
    def pages(self) -> int:
        """The size of the file in pages."""
        return len(self._sums)

    def expected(self, first: int = 0, count: int | None = None) -> "array[int]":
        """The checksums of some pages of the last commit; 0 for a page that is not in use."""
        return self._sums[first:] if count is None else self._sums[first : first + count]

    def damaged_page(self, expected: "array[int]", first: int = 0) -> int | None:
        """The first page from `first` on that does not match its checksum in `expected`, or None.

        The result is valid only if no commit has reused one of these pages since `expected` was read.
        """
        size = self._page_bytes
        for start in range(0, len(expected), PAGES_PER_STEP):
            data = memoryview(self._read(first + start, PAGES_PER_STEP))
            for number, checksum in enumerate(expected[start : start + PAGES_PER_STEP]):
                if checksum and (crc32(data[number * size : (number + 1) * size]) or 1) != checksum:
                    return first + start + number
        return None

    def check_between(
        self, trees: Trees, name: bytes, start: bytes, end: bytes | None, *, beside: int, values: bool
    ) -> None:
        """Verify the pages that a read of `trees` has used. Raises Corruption, OSError.

        `trees` must be the B-trees of the last commit or of the one before it.
        """
        read = self.read_verified
        read_between(trees[b"\0main"], name, name, read, beside=0)
        # Large values are read in runs, because each system call may wait for the disk, and then for the GIL.
        for run in _runs(read_between(trees[name], start, end, read, beside=beside, values=values)):
            for number, page in zip(run, self._read_run(run), strict=True):
                self._verify(number, page)

    def read_verified(self, number: int) -> bytes:
        """Read a page of the last commit or of the one before it. Raises Corruption."""
        data = self._read(number, 1)
        self._verify(number, data)
        return data

    def _verify(self, number: int, data: bytes | memoryview) -> None:
        # A commit may replace the page at any moment. The commit fills `_replaced` before it clears the entry in
        # `_sums`, so reading `_sums` first always finds the checksum. LMDB does not reuse the page while it is being
        # read.
        if (crc32(data) or 1) != (self._sums[number] or self._replaced.get(number)):
            raise self.damage(number)

    def damage(self, page: int) -> Corruption:
        """The error for a damaged page."""
        return damage(self._path, f"page {page} does not have its checksum", page * self._page_bytes)

    # Checking and repairing the store's file when it is opened.

    def _find_page_bytes(self) -> int:
        """The page size, read from the second meta page. A file keeps the page size of the machine that created it."""
        size = mmap.PAGESIZE
        for candidate in (size, *PAGE_SIZES):
            meta = read_meta(os.pread(self.file, META_BYTES, candidate))
            if meta is not None and meta.page_bytes == candidate:
                return candidate
        return size

    def _check_sizes(self) -> None:
        """Check the page size and the last page number in both meta pages. Raises Corruption.

        LMDB maps the file by these values, and wrong ones can crash the process. Comparing the meta pages with their
        copies in the checksum file is not enough, because a copy may be missing.
        """
        for meta in filter(None, map(read_meta, self._metas)):
            if meta.page_bytes != self._page_bytes or meta.last_page >= _PAGES_MAX:
                raise damage(self._path, "a meta page has an impossible size")

    def _open(self, can_redo: CanRedo | None) -> None:
        metas = self._read_metas()
        if self._load() and self._flips_back:
            metas = self._with_bits_flipped_back(metas)
        if not self._sums or self._is_unknown(metas):
            self.was_unchecked = os.path.exists(self._path + SUMS_SUFFIX)
            self._begin(metas)
            if self.was_unchecked and self._saved_path is not None:
                log.warning(_UNCHECKED, self._path)
            return
        repaired = self._repaired_pages()
        self._map_all()
        # If the meta pages differ from the saved ones, the process stopped before it saved the last commit's checksums.
        # That commit may have copied damaged data into its new pages, so it is undone and replayed from the Raft log.
        # Damaged pages are repaired only after the undo. Otherwise a crash in between would keep the commit but remove
        # the evidence that it copied damaged data.
        if metas != self._metas and (repaired or self._may_undo(metas, can_redo)):
            log.info("the last commit of %s has no checksums: its entries are applied again", self._path)
            # LMDB's lock file holds the number of the newest commit, and is not reset while another program has it
            # open. The lock file is deleted so that LMDB does not use the number of the undone commit.
            remove_lock_file(self._path)
            for page, known in enumerate(self._metas):
                self._write(known, page)
            metas = self._metas
        for page, data in repaired.items():
            self._repair(data, page)
        self.trees = self._find_trees(self._metas)
        if metas != self._metas:
            self._check_next_commit(metas)
            self._follow(metas)

    def _check_next_commit(self, metas: tuple[bytes, bytes]) -> None:
        """Check that the meta page of a commit without saved checksums is plausible. Raises Corruption.

        The checksum file has no copy of that page to compare with. So two things are checked instead. All tables must
        be reachable from the page, because no commit removes a table. The root page that it names must not be listed as
        free, because such a root would be left over from an earlier commit.
        """
        old, new = self._newest(self._metas), self._newest(metas)
        if new.flags != old.flags:
            raise damage(self._path, "its newest meta page has impossible flags")
        with self._reading_trees():
            trees = self._find_trees(metas)
            is_outdated = is_free(new.main.root, new.free, self._page)
        if is_outdated or self.trees.keys() - trees.keys():
            raise damage(self._path, "its newest meta page does not lead to its tables")

    def _may_undo(self, metas: tuple[bytes, bytes], can_redo: CanRedo | None) -> bool:
        """Whether the last commit may be undone and replayed from the log.

        The answer is False if the commit's record in the checksum file exists but is damaged. Such a commit had
        finished, so its entries may already have been deleted from the Raft log.
        """
        if can_redo is None or not self._log_bytes:
            return False
        with self._reading_trees():
            before, after = self._find_trees(self._metas), self._find_trees(metas)
            return can_redo(partial(self._find_value, before), partial(self._find_value, after))

    def _find_value(self, trees: Trees, table: bytes, key: bytes) -> bytes | None:
        return find_small_value(trees.get(table, Tree()), key, lambda number: self._read(number, 1))

    def _is_unknown(self, metas: tuple[bytes, bytes]) -> bool:
        """Whether both meta pages differ from their saved copies, which makes the saved checksums unusable.

        Raises Corruption if only one differs, unless it was written by the next commit, whose checksums were not saved.
        """
        known = [_transaction(meta) for meta in self._metas]
        newest = int(known[1] > known[0])
        older = 1 - newest
        if metas[newest] != self._metas[newest]:
            if metas[older] == self._metas[older]:
                raise damage(self._path, "its newest meta page was changed", newest * self._page_bytes)
            return True
        # A commit whose checksums were not saved may have overwritten the older meta page. That page then has the next
        # transaction number and different trees. Any other change is damage.
        is_next = _transaction(metas[older]) == known[newest] + 1
        is_same = metas[older][:-_TRANSACTION_BYTES] == self._metas[older][:-_TRANSACTION_BYTES]
        if metas[older] != self._metas[older] and (is_same or not is_next):
            raise damage(self._path, "its older meta page was changed", older * self._page_bytes)
        return False

    def _repaired_pages(self) -> dict[int, bytes]:
        """The repaired content of the damaged pages. Raises Corruption if a repair is impossible or not enabled."""
        repaired: dict[int, bytes] = {}
        page = self.damaged_page(self._sums)
        while page is not None:
            data = self._read(page, 1)
            bit = find((crc32(data) or 1) ^ self._sums[page], len(data)) if self._flips_back else None
            if bit is None:
                raise self.damage(page)
            repaired[page] = flip(data, bit)
            page = self.damaged_page(self._sums[page + 1 :], page + 1)
        return repaired

    def _with_bits_flipped_back(self, metas: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        """Repair meta pages that differ by one bit from their saved copies. Meta pages have no checksums."""
        for page, (found, known) in enumerate(zip(metas, self._metas, strict=True)):
            if (int.from_bytes(found) ^ int.from_bytes(known)).bit_count() == 1:
                self._repair(known, page)
        return self._read_metas()

    def _repair(self, data: bytes, page: int) -> None:
        self.repaired_pages += 1
        log.error("flipped a bit in page %d of %s back: check the disk and the memory", page, self._path)
        self._write(data, page)

    def _write(self, data: bytes, page: int) -> None:
        file = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.pwrite(file, data, page * self._page_bytes)
            system_calls.fsync(file)
        finally:
            os.close(file)

    def _begin(self, metas: tuple[bytes, bytes]) -> None:
        """Compute the checksums of all pages in use."""
        self._sums, self._metas, self.trees, self._log_bytes = array(_NUMBERS), metas, {}, 0
        self._follow(metas)

    def _load(self) -> bool:
        """Read the checksum file up to the first torn or damaged record. Returns False if no record is intact."""
        try:
            with open(self._path + SUMS_SUFFIX, "rb") as file:
                data = file.read()
        except FileNotFoundError:
            return False
        offset = 0
        while offset + _FRAME.size <= len(data):
            magic, checksum, gone_count, added_count, *metas = _FRAME.unpack_from(data, offset)
            end = offset + _FRAME.size + 4 * (gone_count + 2 * added_count)
            if magic != _MAGIC or end > len(data) or crc32(data[offset + _CHECKED_FROM : end]) != checksum:
                break
            numbers = array(_NUMBERS, data[offset + _FRAME.size : end])
            gone, rest = numbers[:gone_count], numbers[gone_count:]
            self._apply(gone, rest[:added_count], rest[added_count:])
            self._metas = (metas[0], metas[1])
            offset = end
        self._log_bytes = offset if offset == len(data) else 0
        return offset > 0

    # Updating the checksums after each commit.

    def _follow(self, metas: tuple[bytes, bytes]) -> None:
        """Save checksums for the pages written since the last known commit, and verify the pages that they replace."""
        with self._reading_trees():
            self._map_all()
            trees = self._find_trees(metas)
            gone, added = changed_pages(self.trees, trees, self._page)
            replaced, numbers = array(_NUMBERS, sorted(gone)), array(_NUMBERS, sorted(added))
            checksums = self._compute(replaced, may_be_on_disk=True)
            for number, checksum in zip(replaced, checksums, strict=True):
                if checksum != self._sums[number]:
                    raise self.damage(number)
            # `_replaced` is filled before `_apply` clears these checksums in `_sums`. So a concurrent `check_between`
            # always finds them in one of the two.
            self._replaced = dict(zip(replaced, checksums, strict=True))
            sums = self._compute(numbers)
        self._apply(replaced, numbers, sums)
        self._metas, self.trees = metas, trees
        with self._lock:
            if self._saved_path is not None:
                self._save(self._saved_path, replaced, numbers, sums)

    def _compute(self, numbers: "array[int]", *, may_be_on_disk: bool = False) -> "array[int]":
        """The checksums of some pages. They are computed in batches, so that the event loop gets the GIL in between."""
        size, view, sums = self._page_bytes, self._view, array(_NUMBERS)
        if numbers and (numbers[-1] + 1) * size > len(view):
            raise IndexError(f"page {numbers[-1]} is behind the end of the file")
        for start in range(0, len(numbers), PAGES_PER_PIECE):
            piece = numbers[start : start + PAGES_PER_PIECE]
            if may_be_on_disk:
                self._load_runs(piece)
            pages = [view[number * size : (number + 1) * size] for number in piece]
            sums.extend([checksum or 1 for checksum in map(crc32, pages)])
            time.sleep(0)
        return sums

    def _load_runs(self, numbers: Sequence[int]) -> None:
        """Load the long runs among these pages into the page cache, without holding the GIL.

        LMDB frees a large value without reading it. Through the memory map, each of its pages would be a separate read
        from disk, during which this thread holds the GIL and so blocks the event loop.
        """
        for run in _runs(numbers):
            if len(run) >= _RUN_PAGES_MIN:
                with contextlib.suppress(OSError):  # The memory map then reads these pages itself.
                    self._read(run.start, len(run))

    def _apply(self, gone: "array[int]", added: "array[int]", sums: "array[int]") -> None:
        table = self._sums
        for number in gone:
            table[number] = _NOT_IN_USE
        if added and added[-1] >= len(table):
            table.extend([_NOT_IN_USE] * (added[-1] + 1 - len(table)))
        for number, checksum in zip(added, sums, strict=True):
            table[number] = checksum

    def _save(self, path: str, gone: "array[int]", added: "array[int]", sums: "array[int]") -> None:
        """Append one commit's record to the checksum file, or rewrite the file if it has grown large.

        After an error, the next commit rewrites the file.
        """
        is_whole = not self._log_bytes or self._log_bytes > REWRITTEN_FROM_BYTES + 16 * len(self._sums)
        if is_whole:
            gone = array(_NUMBERS)
            added = array(_NUMBERS, [number for number, checksum in enumerate(self._sums) if checksum])
            sums = array(_NUMBERS, [checksum for checksum in self._sums if checksum])
        body = _FRAME.pack(_MAGIC, 0, len(gone), len(added), *self._metas)[_CHECKED_FROM:]
        body += gone.tobytes() + added.tobytes() + sums.tobytes()
        frame = _MAGIC + struct.pack("<I", crc32(body)) + body
        target = path + ".tmp" if is_whole else path
        try:
            file = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | (os.O_TRUNC if is_whole else 0), 0o600)
            try:
                written = os.pwrite(file, frame, 0 if is_whole else self._log_bytes)
                if written < len(frame):
                    raise OSError("the frame was not written completely")
                system_calls.fdatasync(file)
            finally:
                os.close(file)
            if is_whole:
                os.replace(target, path)
            self._log_bytes = len(frame) + (0 if is_whole else self._log_bytes)
        except OSError as error:
            log.warning("the checksums of %s cannot be saved for now: %s", self._path, error)
            self._log_bytes = 0

    # Reading the store's file.

    @contextlib.contextmanager
    def _reading_trees(self) -> Iterator[None]:
        """Raise Corruption in place of the errors that damaged pages cause."""
        try:
            yield
        except _NOT_A_TREE as error:
            raise damage(self._path, f"its pages do not form a tree: {error}") from error

    def _find_trees(self, metas: tuple[bytes, bytes]) -> Trees:
        return all_trees(self._newest(metas), self._page)

    def _newest(self, metas: tuple[bytes, bytes]) -> Meta:
        meta = read_meta(max(metas, key=_transaction))
        if meta is None:
            raise damage(self._path, "it has no meta page")
        return meta

    def _read_metas(self) -> tuple[bytes, bytes]:
        first, second = (os.pread(self.file, META_BYTES, offset) for offset in (0, self._page_bytes))
        return first, second

    def _read(self, first: int, count: int) -> bytes:
        return os.pread(self.file, count * self._page_bytes, first * self._page_bytes)

    def _read_run(self, run: range) -> list[memoryview]:
        data, size = memoryview(self._read(run.start, len(run))), self._page_bytes
        return [data[start : start + size] for start in range(0, len(run) * size, size)]

    def _page(self, number: int) -> memoryview:
        """A page, read through the memory map as LMDB does. Raises IndexError if it is past the end of the file."""
        start = number * self._page_bytes
        if start + self._page_bytes > len(self._view):
            raise IndexError(f"page {number} is behind the end of the file")
        return self._view[start : start + self._page_bytes]

    def _map_all(self) -> None:
        if os.fstat(self.file).st_size > len(self._view):
            self._unmap()
            self._map = mmap.mmap(self.file, 0, prot=mmap.PROT_READ)
            self._map.madvise(mmap.MADV_RANDOM)  # Read-ahead would load unverified pages into the page cache.
            self._view = memoryview(self._map)

    def _unmap(self) -> None:
        self._view.release()
        self._view = memoryview(b"")
        if self._map is not None:
            # The traceback of an error about a damaged page may still hold views of the map. The map is then closed
            # when the last view is freed.
            with contextlib.suppress(BufferError):
                self._map.close()
            self._map = None


def _runs(numbers: Sequence[int]) -> Iterator[range]:
    """Split page numbers into runs of consecutive pages, each of at most PAGES_PER_STEP."""
    start = 0
    for end in range(1, len(numbers) + 1):
        if end == len(numbers) or numbers[end] != numbers[end - 1] + 1 or end - start == PAGES_PER_STEP:
            yield range(numbers[start], numbers[end - 1] + 1)
            start = end


def _transaction(meta_page: bytes) -> int:
    """The number of the commit that wrote a meta page; -1 if the bytes are not a meta page."""
    meta = read_meta(meta_page)
    return -1 if meta is None else meta.transaction


def remove_sums(store_path: str) -> None:
    """Delete the checksum file. Call it before replacing a closed store's file, which the checksums describe."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(store_path + SUMS_SUFFIX)


def damage(path: str, what: str, offset: int | None = None) -> Corruption:
    """The error for a damaged store file."""
    error = data_error(Corruption, f"{path} is damaged ({what})", file=path)
    if offset is not None:
        error.details["offset"] = offset
    return error
