"""The checkpoint of the index by needs, which has an entry for each queued job with resources. kinds.py reads both.

`q/` remains authoritative. Jobs without resources have no index entry, so they cost no extra write. Clients up to
version 0.3.1 neither write nor delete index entries. So the checkpoint `is/scanned` says where the jobs without an
entry are: all that were queued up to the checkpoint's revision lie within its spans of `q/`.

A checkpoint stays valid forever, because an index entry is never deleted before the job's entry in `q/`. A newer
checkpoint only saves work.
"""

import re
from itertools import pairwise
from typing import Final, Iterable, NamedTuple, Sequence

from raftkv.client.results import KeyValue
from raftkv.common.units import Revision

SPANS_MAX: Final = 128
SPAN_GAP: Final = 32
"""Spans that are this close are merged, because reading the few entries between them costs less than a request."""

_ORDERS: Final = 10**20
_CHECKPOINT: Final = re.compile(rb"raftkv jobs up to (\d{19}) are indexed or in((?: \d{1,31}\+\d{1,31})*)")


# A position encodes a place in `q/` (priority and order) as one number, so that distances can be computed.


def position_of(name: bytes) -> int:
    priority, order, _ = name.split(b"/", 2)
    return int(priority) * _ORDERS + int(order)


def with_order(position: int, order: int) -> int:
    """The position of the same priority with another order number."""
    return position - position % _ORDERS + order


def name_at(position: int) -> bytes:
    """The prefix of the names in `q/` at a position."""
    return b"%010d/%020d/" % divmod(position, _ORDERS)


class Span(NamedTuple):
    """The half-open range of positions [start, end)."""

    start: int
    end: int


def joined(spans: Iterable[Span]) -> list[Span]:
    """Merge spans into at most SPANS_MAX sorted spans that cover them all. The smallest gaps are closed first."""
    apart: list[Span] = []
    for span in sorted(spans):
        if apart and span.start <= apart[-1].end + SPAN_GAP:
            apart[-1] = Span(apart[-1].start, max(apart[-1].end, span.end))
        else:
            apart.append(span)
    if len(apart) <= SPANS_MAX:
        return apart
    by_gap = sorted(range(1, len(apart)), key=lambda number: apart[number - 1].end - apart[number].start)
    firsts = [0, *sorted(by_gap[: SPANS_MAX - 1]), len(apart)]
    return [Span(apart[first].start, apart[end - 1].end) for first, end in pairwise(firsts)]


class Checkpoint(NamedTuple):
    """Each job that was queued up to `revision`, and still is, has an entry in the index or lies in one of `spans`."""

    revision: Revision = 0
    spans: Sequence[Span] = ()

    def pack(self) -> bytes:
        """Encode the checkpoint. The value of a checkpoint with a later revision sorts later."""
        spans = b"".join(b" %d+%d" % (start, end - start) for start, end in self.spans)
        return b"raftkv jobs up to %019d are indexed or in%s" % (self.revision, spans)


def unpack_checkpoint(stored: KeyValue) -> Checkpoint | None:
    """Decode a checkpoint. Returns None if the key holds something else."""
    found = _CHECKPOINT.fullmatch(stored.value)
    if found is None:
        return None
    if int(found[1]) >= stored.mod_revision:  # the queue was copied, and this is a revision of another cluster
        return Checkpoint()
    pairs = (map(int, each.split(b"+")) for each in found[2].split())
    return Checkpoint(int(found[1]), [Span(start, start + length) for start, length in pairs])
