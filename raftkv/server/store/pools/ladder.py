"""A sorted index whose queries return sets, stored as the bits of an integer.

Each machine and each waiting request has a bit. An operation on a set of 10,000 takes less than a microsecond, so the
scheduler can ask "which requests want at most 4 GPUs" without iterating over them.
"""

from bisect import bisect_left, insort
from functools import reduce
from itertools import accumulate, compress, count
from operator import itemgetter, or_
from typing import Any, Callable, Final, Iterable, Iterator, TypeAlias

Bits: TypeAlias = int
# An item of the index holds its sort key, then the number of the bit that represents it in a bit set.
Item: TypeAlias = tuple[Any, ...]

BLOCK_ITEMS = 24  # a block is split at twice this size
_LAST: Final = itemgetter(-1)
_FLAGS: Final = bytes.maketrans(b"01", b"\0\1")


def flags(bits: Bits) -> bytes:
    """Expand a bit set to one byte (0 or 1) per bit, lowest bit first, as a selector for `itertools.compress`."""
    return bin(bits)[:1:-1].encode().translate(_FLAGS)


def numbers(bits: Bits) -> list[int]:
    """The numbers of the bits that are set, ascending."""
    if bits.bit_count() * 16 > bits.bit_length():
        return list(compress(count(), flags(bits)))
    found = []
    while bits:
        found.append(bits.bit_length() - 1)
        bits ^= 1 << found[-1]
    return found[::-1]


class Ladder:
    """A sorted index that answers queries with bit sets. `all` is the bit set of all items.

    Each item is a tuple, whose last field `bits_of` turns into the item's bit set. By default that field is the number
    of one bit. The sets of two items must not overlap. The items are kept in blocks, and each block stores the union of
    its items' sets.
    """

    __slots__ = ("_before", "_bits", "_bits_of", "_blocks", "_known", "all")

    def __init__(self, items: Iterable[Item] = (), bits_of: Callable[[int], Bits] = (1).__lshift__) -> None:
        ordered = sorted(items)
        self._bits_of = bits_of
        self._blocks = [ordered[start : start + BLOCK_ITEMS] for start in range(0, len(ordered), BLOCK_ITEMS)]
        self._bits = [self._union(block) for block in self._blocks]
        self._before = [0]  # Entry n is the union of the first n blocks' bit sets. It is computed on demand.
        self._known: dict[tuple[int, int], Bits] = {}  # Recent results of `below`, by block and index in the block.
        self.all: Bits = reduce(or_, self._bits, 0)

    def __iter__(self) -> Iterator[Item]:
        return (item for block in self._blocks for item in block)

    def add(self, item: Item) -> None:
        if not self._blocks:
            self._blocks.append([item])
            self._bits.append(0)
            self._flip(0, item)
            return
        index = min(bisect_left(self._blocks, item, key=_LAST), len(self._blocks) - 1)
        block = self._blocks[index]
        insort(block, item)
        self._flip(index, item)
        if len(block) >= 2 * BLOCK_ITEMS:
            self._blocks[index : index + 1] = halves = [block[:BLOCK_ITEMS], block[BLOCK_ITEMS:]]
            self._bits[index : index + 1] = map(self._union, halves)

    def remove(self, item: Item) -> None:
        blocks = self._blocks
        index = bisect_left(blocks, item, key=_LAST)
        removed = blocks[index].pop(bisect_left(blocks[index], item))
        assert removed == item, "only what was added is removed"
        self._flip(index, item)
        if not blocks[index]:
            del blocks[index], self._bits[index]
        elif index + 1 < len(blocks) and len(blocks[index]) + len(blocks[index + 1]) <= BLOCK_ITEMS:
            blocks[index] += blocks.pop(index + 1)
            self._bits[index] |= self._bits.pop(index + 1)

    def below(self, bound: Item) -> Bits:
        """The set of the items that sort before `bound`. The bound may be a prefix of an item's fields."""
        index = bisect_left(self._blocks, bound, key=_LAST)
        if index == len(self._blocks):
            return self.all
        block = self._blocks[index]
        place = bisect_left(block, bound)
        found = self._known.get((index, place))
        if found is None:
            if len(self._known) > 1024:
                self._known.clear()
            if 2 * place <= len(block):
                found = self._prefixes(index)[index] | self._union(block[:place])
            else:
                found = self._prefixes(index + 1)[index + 1] ^ self._union(block[place:])
            self._known[index, place] = found
        return found

    def above(self, amount: int) -> Bits:
        """The set of the items whose first field is greater than `amount`."""
        return self.all ^ self.below((amount + 1,))

    def first(self, among: Bits) -> Item:
        """The first item whose bit is in `among`. There must be such an item."""
        before = self._prefixes(len(self._blocks))
        index = bisect_left(before, True, key=lambda bits: bits & among != 0) - 1
        bits_of = self._bits_of
        return next(item for item in self._blocks[index] if bits_of(item[-1]) & among)

    def last(self, among: Bits) -> Item:
        """The last item whose bit is in `among`. There must be such an item."""
        among &= self.all
        index = bisect_left(self._prefixes(len(self._blocks)), True, key=lambda bits: bits & among == among) - 1
        bits_of = self._bits_of
        return next(item for item in reversed(self._blocks[index]) if bits_of(item[-1]) & among)

    def _prefixes(self, blocks: int) -> list[Bits]:
        before = self._before
        if len(before) <= blocks:
            before[-1:] = accumulate(self._bits[len(before) - 1 : blocks], or_, initial=before[-1])
        return before

    def _flip(self, index: int, item: Item) -> None:
        bits = self._bits_of(item[-1])
        self._bits[index] ^= bits
        self.all ^= bits
        del self._before[index + 1 :]
        self._known.clear()

    def _union(self, items: list[Item]) -> Bits:
        return reduce(or_, map(self._bits_of, map(_LAST, items)), 0)
