"""The page format of LMDB 0.9: which pages belong to the trees of a store file, and which of them a commit has changed.

LMDB has no checksums, so page_sums.py keeps them, and must know what each commit has written. Pages are never changed
in place: a commit writes the path from each changed leaf up to the root to free pages. So two successive states of a
tree share whole subtrees, and their differences are found without reading the shared parts.

The file begins with two meta pages, which commits write alternately. They lead to the tree of free pages and to the
main tree, whose records are the tables' names and trees. All leaves of a tree are at the same depth. Values that are
too large for a leaf are in overflow pages.

This format is private to LMDB. docs/contributing/decisions/0010-checksums-of-lmdb-pages.md says what depends on it.
"""

import struct
from bisect import bisect_right
from dataclasses import dataclass
from functools import partial
from typing import Callable, Final, TypeAlias

MAGIC: Final = 0xBEEFC0DE
# LMDB uses the page size of the machine on which it creates a file.
PAGE_SIZES: Final = (4096, 8192, 16384, 32768, 65536)

# These structs mirror LMDB's.
# _PAGE, a page header: page number, padding, flags, end of the array of node offsets, start of the nodes.
# _META, a meta page: magic, version, map address, map size, two tree records, last page number, transaction number.
# _TREE, a tree record: padding, flags, depth, counts of branch, leaf and overflow pages, count of entries, root page.
_PAGE: Final = struct.Struct("<QHHHH")
_META: Final = struct.Struct("<II16x48s48sQQ")
_TREE: Final = struct.Struct("<IHHQQQQQ")
META_BYTES: Final = _PAGE.size + _META.size
# A node header: size of the value, flags, size of the key. In a branch page, the first 48 bits are the child's page
# number.
_NODE: Final = struct.Struct("<IHH")
_POINTERS_END: Final = 12
_CHILD: Final = struct.Struct("<I")  # Only 32 of the child number's 48 bits are read, which covers 16 TiB of pages.
_FLAGS_OFFSET: Final = 4
_IN_PAGES_OF_ITS_OWN: Final = 0x01
_IS_TREE: Final = 0x02
_NO_PAGE: Final = 2**64 - 1

ReadPage: TypeAlias = Callable[[int], bytes | memoryview]  # A function that returns the page with a given number.


@dataclass(frozen=True, slots=True)
class Tree:
    """A B-tree: its root page and its depth, which counts the root's level too.

    `large`: the tree may have values in overflow pages.
    """

    root: int = 0
    depth: int = 0
    large: bool = False


@dataclass(frozen=True, slots=True)
class Meta:
    """One of the two meta pages: a committed state of the file."""

    page_bytes: int
    transaction: int
    last_page: int
    free: Tree
    main: Tree
    flags: tuple[int, int]  # The flags of the tree of free pages and of the main tree. No commit changes them.


Trees: TypeAlias = dict[bytes, Tree]


def read_meta(page: bytes) -> Meta | None:
    """Parse a meta page. Returns None if it is not one."""
    if len(page) < META_BYTES:
        return None
    magic, _, free, main, last_page, transaction = _META.unpack_from(page, _PAGE.size)
    if magic != MAGIC:
        return None
    (page_bytes, free_flags, *_), (_, main_flags, *_) = _TREE.unpack(free), _TREE.unpack(main)
    return Meta(page_bytes, transaction, last_page, _tree(free), _tree(main), (free_flags, main_flags))


def all_trees(meta: Meta, read: ReadPage) -> Trees:
    """The B-trees of one committed state, by table name.

    Two trees have no name in the file. Here they are called `free` and `main`, with a leading zero byte.
    """
    trees = {b"\0free": meta.free, b"\0main": meta.main}
    for number in _leaves(meta.main, read):
        page = read(number)
        for offset in _offsets(page):
            value_bytes, flags, key_bytes = _NODE.unpack_from(page, offset)
            if flags & _IS_TREE and value_bytes == _TREE.size:
                key_end = offset + _NODE.size + key_bytes
                trees[bytes(page[key_end - key_bytes : key_end])] = _tree(page[key_end : key_end + _TREE.size])
    return trees


def is_free(wanted: int, free: Tree, read: ReadPage) -> bool:
    """Whether the tree of free pages lists a page. Each of its values is a count, followed by page numbers."""
    for number in _leaves(free, read):
        page = read(number)
        for offset in _offsets(page):
            value_bytes, flags, key_bytes = _NODE.unpack_from(page, offset)
            value = bytes(page[offset + _NODE.size + key_bytes :])
            if flags & _IN_PAGES_OF_ITS_OWN:
                first = int.from_bytes(value[:8], "little")
                last = first + (_PAGE.size + value_bytes - 1) // len(page)
                value = b"".join(map(read, range(first, last + 1)))[_PAGE.size :]
            listed = memoryview(value)[:value_bytes].cast("Q")
            if wanted in listed[1 : 1 + listed[0]]:
                return True
    return False


def _leaves(tree: Tree, read: ReadPage) -> set[int]:
    level = {tree.root} if tree.depth else set()
    for _ in range(tree.depth - 1):
        level = {child for number in level for child in _children(read(number))}
    return level


def changed_pages(old: Trees, new: Trees, read: ReadPage) -> tuple[set[int], set[int]]:
    """The pages that only the old state has, and those that only the new one has.

    `read` must be able to read the pages of both states. That holds for the last two commits, because LMDB does not yet
    reuse the pages of the older one.
    """
    gone: set[int] = set()
    added: set[int] = set()
    for name in old.keys() | new.keys():
        _compare(old.get(name, Tree()), new.get(name, Tree()), read, gone, added)
    return gone, added


def _compare(old: Tree, new: Tree, read: ReadPage, gone: set[int], added: set[int]) -> None:
    """Compare two trees level by level from the top, and add the differing pages to `gone` and `added`.

    The levels are counted from the leaves, because the two trees may differ in depth.
    """
    only_old: set[int] = set()
    only_new: set[int] = set()
    for height in range(max(old.depth, new.depth), 0, -1):
        below_old = {child for number in only_old for child in _children(read(number))}
        below_new = {child for number in only_new for child in _children(read(number))}
        if height == old.depth:
            below_old.add(old.root)
        if height == new.depth:
            below_new.add(new.root)
        only_old, only_new = below_old - below_new, below_new - below_old
        gone |= only_old
        added |= only_new
    if old.large or new.large:
        large_old = {number for leaf in only_old for number in _large_values(read(leaf))}
        large_new = {number for leaf in only_new for number in _large_values(read(leaf))}
        gone |= large_old - large_new
        added |= large_new - large_old


def read_between(
    tree: Tree, start: bytes, end: bytes | None, read: ReadPage, *, beside: int = 1, values: bool = True
) -> list[int]:
    """Read the branch and leaf pages that LMDB needs for the keys from `start` to `end` (None: all that follow).

    Returns the numbers of the overflow pages of their large values, which the caller can read in bulk.

    `beside`: the number of neighbouring nodes to include on each side, because a cursor may have visited them.
    `values`: whether to list the overflow pages.
    """
    level = [tree.root] if tree.depth else []
    for height in range(tree.depth, 0, -1):
        below: list[int] = []
        for page in map(read, level):
            offsets = _offsets(page)
            # The first key of a branch page is empty. Its child holds all keys that are smaller than the second key.
            first = max(bisect_right(offsets, start, 1, key=partial(_key, page)) - 1 - beside, 0)
            last = len(offsets) if end is None else bisect_right(offsets, end, 1, key=partial(_key, page)) + beside
            if height > 1:
                below += _children(page, offsets[first:last])
            elif values and tree.large:
                below += _large_values(page, offsets[first:last])
        level = below
    return level


def find_small_value(tree: Tree, key: bytes, read: ReadPage) -> bytes | None:
    """The value of a key. None if the key is missing, or if its value is in overflow pages."""
    node = _find_node(tree, key, read)
    if node is None:
        return None
    page, offset = node
    value_bytes, flags, key_bytes = _NODE.unpack_from(page, offset)
    start = offset + _NODE.size + key_bytes
    return None if flags & _IN_PAGES_OF_ITS_OWN else bytes(page[start : start + value_bytes])


def find_size(tree: Tree, key: bytes, read: ReadPage) -> int:
    """The size of a key's value, or 0 if the key is missing. No overflow page is read."""
    node = _find_node(tree, key, read)
    return 0 if node is None else int(_NODE.unpack_from(*node)[0])


def _find_node(tree: Tree, key: bytes, read: ReadPage) -> tuple[bytes | memoryview, int] | None:
    """The leaf page of a key, and the offset of its node. None if the key is missing."""
    number = tree.root
    for height in range(tree.depth, 0, -1):
        page = read(number)
        offsets = _offsets(page)
        offset = offsets[bisect_right(offsets, key, 1, key=partial(_key, page)) - 1]
        if height == 1 and _key(page, offset) == key:
            return page, offset
        number = _CHILD.unpack_from(page, offset)[0]
    return None


def _key(page: bytes | memoryview, offset: int) -> bytes:
    _, _, key_bytes = _NODE.unpack_from(page, offset)
    start = offset + _NODE.size
    return bytes(page[start : start + key_bytes])


def _tree(data: bytes | memoryview) -> Tree:
    _, _, depth, _, _, overflow_pages, _, root = _TREE.unpack(data)
    return Tree() if root == _NO_PAGE else Tree(root, depth, overflow_pages > 0)


def _offsets(page: bytes | memoryview) -> memoryview:
    """The offsets of a page's nodes. A node is LMDB's entry for one key."""
    end = int.from_bytes(page[_POINTERS_END : _POINTERS_END + 2], "little")
    return memoryview(page)[_PAGE.size : end].cast("H")


def _children(page: bytes | memoryview, offsets: memoryview | None = None) -> list[int]:
    number_at = _CHILD.unpack_from
    return [number_at(page, offset)[0] for offset in (_offsets(page) if offsets is None else offsets)]


def _large_values(page: bytes | memoryview, offsets: memoryview | None = None) -> list[int]:
    """The numbers of all pages that hold the large values of a leaf."""
    numbers: list[int] = []
    offsets = _offsets(page) if offsets is None else offsets
    for offset in [offset for offset in offsets if page[offset + _FLAGS_OFFSET] & _IN_PAGES_OF_ITS_OWN]:
        value_bytes, _, key_bytes = _NODE.unpack_from(page, offset)
        start = offset + _NODE.size + key_bytes
        first = int.from_bytes(page[start : start + 8], "little")
        numbers += range(first, first + (_PAGE.size + value_bytes - 1) // len(page) + 1)
    return numbers
