"""Bounds the size of whole answers: that of one request, and those of all writes in one log entry.

A read that exceeds its limit is refused. A write is applied in full whatever its answer, because every version must
apply an entry alike. Only its answer is dropped. So these limits are not replicated, and may differ between versions.
What a session keeps is replicated (sessions.py), so an answer is built for as long as its session might keep it.

The leader fills an entry so that its answers fit (replica/answer_weights.py). The limit per entry is a safeguard.
"""

from typing import Any, Final, Sequence

from raftkv.common.limits import KIB, MIB, show_size
from raftkv.errors import AnswerDropped, RequestTooLarge
from raftkv.wire.commands import Answer, failure
from raftkv.wire.settings import Settings

ANSWER_BYTES_MAX = 40 * MIB
ENTRY_ANSWERS_BYTES_MAX = 64 * MIB
WAIT_ANSWER_BYTES_MAX = 64 * MIB  # A wait has few keys and is not translated. The client reads no larger answer.
# A write may have an answer of this size whatever the others in its entry have used. An entry has 2,048 writes at most.
GRANTED_BYTES = 8 * KIB
# The memory that the objects of a key-value need beside its key and value. This also bounds the number of key-values,
# and so the time to encode them.
ITEM_BYTES: Final = 320
# msgpack needs at least this much for a key-value beside its key and value: three headers and four numbers.
_PACKED_ITEM_BYTES_MIN: Final = 9

TOO_LARGE: Final = failure(
    AnswerDropped(
        "the write was applied, but its answer is too large to send: do not repeat the write; read the keys to learn "
        "the result, and ask for fewer ranges and previous values at once"
    )
)
"""The answer to a write whose own answer exceeds a limit."""


def answer_bytes_max(settings: Settings) -> int:
    """The limit for one request. One full range and the largest value always fit, however high their limits are."""
    return max(ANSWER_BYTES_MAX, 4 * max(settings.range_reply_bytes_max, settings.request_bytes_max))


def read_too_large(bytes_max: int, advice: str) -> RequestTooLarge:
    """The refusal of a read whose answer would exceed `bytes_max`."""
    return RequestTooLarge(
        f"the answer would be larger than {show_size(bytes_max)}: {advice}", details={"answer_bytes_max": bytes_max}
    )


class AnswerSize:
    """Counts the key-values of one answer while it is built.

    `is_too_large`: the answer exceeds its limit. `is_dropped`: no session would keep it either, so nothing more is
    added to it, and it is incomplete.
    """

    __slots__ = ("_kept_bytes_max", "_packed_bytes_min", "bytes_max", "is_dropped", "is_too_large", "size_bytes")

    def __init__(self, bytes_max: int) -> None:
        self.restart(bytes_max, 0)

    def restart(self, bytes_max: int, kept_bytes_max: int) -> None:
        """Begin another answer. Its session keeps it if it has at most `kept_bytes_max` when it is packed."""
        self.bytes_max = bytes_max
        self._kept_bytes_max = kept_bytes_max
        self._packed_bytes_min = 0
        self.size_bytes = 0
        self.is_too_large = False
        self.is_dropped = False

    def add(self, count: int, data_bytes: int) -> None:
        """Count key-values whose keys and values have `data_bytes` in total."""
        self.size_bytes += data_bytes + count * ITEM_BYTES
        self._packed_bytes_min += data_bytes + count * _PACKED_ITEM_BYTES_MIN
        if self.size_bytes > self.bytes_max:
            self.is_too_large = True
            self.is_dropped = self._packed_bytes_min > self._kept_bytes_max

    def add_all(self, key_values: Sequence[list[Any]]) -> None:
        """Count key-values that are already built."""
        data_bytes = 0
        for items in key_values:
            data_bytes += len(items[0]) + len(items[5])
        self.add(len(key_values), data_bytes)


class EntryAnswers:
    """Shares one limit among the answers to the writes of a log entry. `size` counts that of the write in progress."""

    __slots__ = ("_left_bytes", "_next_bytes_max", "_write_bytes_max", "has_too_large", "size")

    def __init__(self) -> None:
        self.size = AnswerSize(0)
        self._write_bytes_max = 0
        self._left_bytes = 0
        self._next_bytes_max = GRANTED_BYTES
        self.has_too_large = False

    def begin_entry(self, settings: Settings, is_awaited: bool) -> None:
        """`is_awaited` is False if no client waits for the answers from this member."""
        self._write_bytes_max = answer_bytes_max(settings)
        self._set_left(max(ENTRY_ANSWERS_BYTES_MAX, self._write_bytes_max) if is_awaited else 0)
        self.has_too_large = False

    def begin_write(self, kept_bytes_max: int) -> None:
        """`kept_bytes_max` is the size of the largest answer that the write's session keeps, or 0 without a session."""
        self.size.restart(self._next_bytes_max, kept_bytes_max)

    def repeat(self, answer: Answer, size_bytes: int) -> Answer:
        """Like `end_write` for an answer that a session has kept."""
        self.begin_write(0)
        self.size.add(0, size_bytes)
        return self.end_write(answer)

    def end_write(self, answer: Answer) -> Answer:
        """The answer for the client. One that is too large uses none of the entry's limit."""
        if self.size.is_too_large:
            self.has_too_large = True
            return TOO_LARGE
        if self.size.size_bytes:
            self._set_left(self._left_bytes - self.size.size_bytes)
        return answer

    def _set_left(self, left_bytes: int) -> None:
        self._left_bytes = left_bytes
        self._next_bytes_max = max(GRANTED_BYTES, min(self._write_bytes_max, left_bytes))
