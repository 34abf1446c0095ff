"""A set of byte strings that stays in order, so that a large set never has to be sorted in one step.

It is a list of short sorted blocks. Adding or removing a key moves only the keys of one block.
"""

import ctypes
from bisect import bisect_left
from collections.abc import MutableSet
from itertools import chain
from operator import itemgetter
from typing import Final, Iterator

BLOCK_KEYS_MAX = 1_024  # A block with more keys than this is split in two.

_last: Final = itemgetter(-1)
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def _new_block(keys: list[bytes]) -> list[bytes]:
    """Hide a list from the garbage collector, which is safe because a list of bytes cannot be part of a cycle.

    Otherwise one garbage collection would visit every key of every new list. For a million keys that blocks the event
    loop for 50 to 200 ms.
    """
    _untrack(keys)
    return keys


class SortedKeys(MutableSet[bytes]):
    """A sorted set of byte strings. It must not change while one of its iterators is in use."""

    __slots__ = ("_blocks", "_count")

    def __init__(self) -> None:
        self._blocks: list[list[bytes]] = []  # No block is empty.
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._blocks)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and next(self.starting_at(key), None) == key

    def add(self, value: bytes) -> None:
        """Add a key, unless it is there."""
        blocks = self._blocks
        if not blocks:
            blocks.append(_new_block([value]))
            self._count = 1
            return
        # A key that is greater than all others goes into the last block.
        number = bisect_left(blocks, value, 0, len(blocks) - 1, key=_last)
        block = blocks[number]
        position = bisect_left(block, value)
        if position < len(block) and block[position] == value:
            return
        block.insert(position, value)
        self._count += 1
        if len(block) > BLOCK_KEYS_MAX:
            half = len(block) // 2
            blocks[number : number + 1] = _new_block(block[:half]), _new_block(block[half:])

    def discard(self, value: bytes) -> None:
        """Remove a key, if it is there."""
        blocks = self._blocks
        number = bisect_left(blocks, value, key=_last)
        if number == len(blocks):
            return
        block = blocks[number]
        position = bisect_left(block, value)
        if block[position] == value:
            del block[position]
            self._count -= 1
            if not block:
                del blocks[number]

    def starting_at(self, start: bytes) -> Iterator[bytes]:
        """The keys from `start` on, ascending."""
        blocks = self._blocks
        for number in range(bisect_left(blocks, start, key=_last), len(blocks)):
            block = blocks[number]
            for position in range(bisect_left(block, start), len(block)):
                yield block[position]

    def last_before(self, end: bytes) -> bytes | None:
        """The greatest key below `end`, if there is one."""
        blocks = self._blocks
        number = bisect_left(blocks, end, key=_last)
        if number < len(blocks) and (position := bisect_left(blocks[number], end)):
            return blocks[number][position - 1]
        return blocks[number - 1][-1] if number else None

    def take_blocks(self) -> list[list[bytes]]:
        """Empty the set and return its blocks of keys, so that the caller can free them a few at a time."""
        blocks, self._blocks, self._count = self._blocks, [], 0
        return blocks
