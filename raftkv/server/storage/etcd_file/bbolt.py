"""Reads a file of bbolt, the B+tree in which etcd keeps its data. A snapshot of etcd is such a file and its SHA-256.

The file is a sequence of pages. Pages 0 and 1 are meta pages. They point to the root of a tree whose leaves are the
buckets, and each bucket is a tree of keys and values. Only the meta pages have checksums, so every number from another
page is checked before it is used. Numbers are little-endian, as etcd writes them on amd64 and arm64.
"""

import fcntl
import hashlib
import os
import struct
from typing import BinaryIO, Final, Iterator, NamedTuple

from raftkv.errors import Corruption, DataDirectoryInUse, Unsupported

_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_PAGE: Final = struct.Struct("<QHHI")  # page number, kind, element count, overflow page count
_META: Final = struct.Struct("<IIIIQQQQQ")  # magic, version, page size, flags, root, sequence, free list, end, txn
_CHECKSUM: Final = struct.Struct("<Q")
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")  # offset of the key from the element, its size, the child's page
_LEAF_ELEMENT: Final = struct.Struct("<IIII")  # flags, offset of the key from the element, its size, the value's size
_BUCKET: Final = struct.Struct("<QQ")  # root page, sequence. If the root is 0, the bucket's only page follows inline.
_BRANCH, _LEAF = 1, 2
_META_PAGES: Final = 2
_DEPTH_MAX: Final = 64  # No real tree is this deep. The limit stops a cycle of pages.
_ALIGNMENT: Final = 512  # etcd detects an appended SHA-256 by the remainder of the file size modulo this number.
_SHA256_BYTES: Final = 32
_PIECE_BYTES: Final = 1 << 20


class _Meta(NamedTuple):
    transaction: int
    page_bytes: int
    root: int
    end: int  # the number of pages in use


def is_bbolt(file: BinaryIO) -> bool:
    """Whether the file begins with bbolt's magic number."""
    return os.pread(file.fileno(), 4, _PAGE.size) == _MAGIC.to_bytes(4, "little")


class BboltFile:
    """Reads the buckets of an open bbolt file. All methods may raise OSError, or Corruption if the file is damaged.

    `size_bytes` and `sha256` cover the pages only, without the appended checksum.
    """

    def __init__(self, file: BinaryIO) -> None:
        """Verify the checksum, if there is one. Raises DataDirectoryInUse while an etcd has the file open."""
        self._file = file
        self._lock()
        total_bytes = os.fstat(file.fileno()).st_size
        if total_bytes % _ALIGNMENT not in (0, _SHA256_BYTES):
            raise self.damage("it is truncated")
        self.has_checksum = total_bytes % _ALIGNMENT == _SHA256_BYTES
        self.size_bytes = total_bytes - total_bytes % _ALIGNMENT
        self.sha256 = self._verified_hash()
        # Both meta pages must be valid. bbolt uses the older one if the newer is damaged, which silently loses writes.
        first = self._read_meta(0)
        self._meta = max(first, self._read_meta(first.page_bytes))
        if self._meta.end * self._meta.page_bytes > self.size_bytes:
            raise self.damage("it is truncated")
        self._buckets = dict(self._in_order(self._page(self._meta.root)))

    def damage(self, found: str) -> Corruption:
        """Build the error that reports damage in this file."""
        return Corruption(
            f"{self._file.name} is a file of etcd, but is damaged: {found}. Save a new snapshot, or use another member"
        )

    def has_bucket(self, name: bytes) -> bool:
        return name in self._buckets

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The keys and values of a bucket, in order. A bucket that does not exist is empty."""
        value = self._buckets.get(bucket)
        if value is None:
            return iter(())
        if len(value) < _BUCKET.size:
            raise self.damage(f"the bucket {bucket.decode()} has no root")
        root = _BUCKET.unpack_from(value)[0]
        return self._in_order(self._page(root) if root else value[_BUCKET.size :])

    def _lock(self) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DataDirectoryInUse(
                f"{self._file.name} belongs to an etcd that is running: stop it, or use `etcdctl snapshot save`"
            ) from None
        except OSError:
            pass  # The file system does not support locks, so etcd cannot be running on it.

    def _verified_hash(self) -> str:
        digest, descriptor = hashlib.sha256(), self._file.fileno()
        for start in range(0, self.size_bytes, _PIECE_BYTES):
            digest.update(os.pread(descriptor, min(_PIECE_BYTES, self.size_bytes - start), start))
        if self.has_checksum and os.pread(descriptor, _SHA256_BYTES, self.size_bytes) != digest.digest():
            raise self.damage("its checksum does not match")
        return digest.hexdigest()

    def _read_meta(self, offset: int) -> _Meta:
        data = os.pread(self._file.fileno(), _META.size + _CHECKSUM.size, offset + _PAGE.size)
        if data[_META.size :] != _CHECKSUM.pack(_fnv1a(data[: _META.size])):
            raise self.damage("one of its first two pages is invalid")
        _, version, page_bytes, _, root, _, _, end, transaction = _META.unpack_from(data)
        if version != _VERSION:
            raise Unsupported(f"{self._file.name} has version {version} of etcd's file format; raftkv reads {_VERSION}")
        return _Meta(transaction, page_bytes, root, end)

    def _page(self, number: int) -> bytes:
        """Read a page together with its overflow pages."""
        descriptor, page_bytes = self._file.fileno(), self._meta.page_bytes
        if not _META_PAGES <= number < self._meta.end:
            raise self.damage(f"it refers to page {number}, which it does not have")
        page = os.pread(descriptor, page_bytes, number * page_bytes)
        stated, _, _, further = _PAGE.unpack_from(page)
        if stated != number or number + further >= self._meta.end:
            raise self.damage(f"page {number} has an invalid header")
        return os.pread(descriptor, (1 + further) * page_bytes, number * page_bytes) if further else page

    def _in_order(self, root: bytes) -> Iterator[tuple[bytes, bytes]]:
        last = b""
        try:
            for key, value in self._walk(root, depth=0):
                if key <= last:  # This check also detects a page that is referenced twice.
                    raise self.damage("its keys are not in order")
                last = key
                yield key, value
        except struct.error:
            raise self.damage("a page has more elements than it can hold") from None

    def _walk(self, page: bytes, depth: int, first_key: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values below a page.

        The page must start with `first_key`, which comes from its parent. This check detects a damaged page number in
        the parent that points to an outdated page.
        """
        number, kind, count, _ = _PAGE.unpack_from(page)
        is_empty_bucket = kind == _LEAF and depth == 0
        if kind not in (_BRANCH, _LEAF) or depth > _DEPTH_MAX or not (count or is_empty_bucket):
            raise self.damage(f"page {number} is no part of a tree")
        # Branch and leaf elements have the same size. The keys and values follow the last element, without gaps.
        end = _PAGE.size + count * _LEAF_ELEMENT.size
        for element in range(_PAGE.size, end, _LEAF_ELEMENT.size):
            if kind == _BRANCH:
                offset, key_bytes, child = _BRANCH_ELEMENT.unpack_from(page, element)
                value_bytes = 0
            else:
                _, offset, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(page, element)
            start, end = end, end + key_bytes + value_bytes
            if element + offset != start or end > len(page):
                raise self.damage(f"page {number} has an invalid element")
            if element == _PAGE.size and first_key not in (None, page[start : start + key_bytes]):
                raise self.damage(f"page {number} does not begin with the key that leads to it")
            if kind == _BRANCH:
                yield from self._walk(self._page(child), depth + 1, page[start:end])
            else:
                yield page[start : start + key_bytes], page[start + key_bytes : end]


def _fnv1a(data: bytes) -> int:
    """The 64-bit FNV-1a hash, which bbolt uses as the checksum of its first two pages."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return value
