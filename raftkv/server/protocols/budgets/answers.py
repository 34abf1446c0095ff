"""Limits the memory of large answers: those that are being built, and those that clients have not read yet."""

import asyncio
from collections import deque
from typing import Callable, Final
from weakref import WeakKeyDictionary, ref

from raftkv.common.limits import GIB, MIB
from raftkv.errors import Overloaded
from raftkv.wire.etcd.statuses import RESOURCE_EXHAUSTED, Status

STALL_S: Final = 10.0
READ_BYTES_MIN: Final = 1 * MIB  # within STALL_S
BUILT_BYTES_WHEN_SHORT: Final = 16 * MIB
POLL_S: Final = 0.02  # transports do not tell when a client has read a part


class AnswerHolder:
    """A connection or a response with bytes that its client has not read."""

    __slots__ = ()

    @property
    def unread_bytes(self) -> int:
        """What is left in memory."""
        raise NotImplementedError

    def end_unread(self) -> None:
        """Close the connection: its client does not read."""
        raise NotImplementedError


class ListTurn:
    """Held by the call whose long list is being built.

    The turn ends when nobody refers to it, however the call ends.
    """

    __slots__ = ("__weakref__", "built_bytes")

    def __init__(self) -> None:
        self.built_bytes = 0


class AnswerBudget:
    """One budget for the large answers of all connections of a member. It promises:

    - While it is used up, reads with large answers wait (replica/reads.py), and small reads go on.
    - Lists of several pages are built one after the other, so that none waits for memory that another one holds. They
      leave a quarter of the budget to shorter answers. A list that can never fit is refused, and a long one also when
      the whole member is short of memory.
    - A client that reads less than a MiB in ten seconds is disconnected if others wait for its memory.
    """

    def __init__(self, bytes_max: int = GIB) -> None:
        # The error while the whole member is short of memory.
        self.shortage: Callable[[], Overloaded | None] = lambda: None
        self._list_bytes_max = bytes_max * 3 // 4
        self._bytes_max = bytes_max
        # With what was unread when the client had last read READ_BYTES_MIN, or came later, and that time.
        self._holders: WeakKeyDictionary[AnswerHolder, tuple[int, float]] = WeakKeyDictionary()
        self._held_bytes = 0  # at the last count, with all that came later
        self._next_count_s = 0.0
        self._turn: ref[ListTurn] | None = None
        self._waiting_lists: deque[Callable[[ListTurn], None]] = deque()

    def hold(self, holder: AnswerHolder, size_bytes: int) -> None:
        """A large answer was handed to this holder. It counts until it is read."""
        self._held_bytes += size_bytes
        unread_bytes, since_s = self._holders.get(holder, (0, 0.0))
        if not unread_bytes or holder.unread_bytes <= size_bytes:  # it has read all others
            unread_bytes, since_s = 0, asyncio.get_running_loop().time()
        self._holders[holder] = unread_bytes + size_bytes, since_s

    def has_room(self) -> bool:
        """Whether another large answer may be read from the store."""
        return self._has_room(self._bytes_max)

    def has_room_for_list(self) -> bool:
        """Whether the list that is being built may grow by a page. If not, ask again after POLL_S."""
        return self._has_room(self._list_bytes_max)

    def _has_room(self, bytes_max: int) -> bool:
        turn = None if self._turn is None else self._turn()
        built_bytes = 0 if turn is None else turn.built_bytes
        if built_bytes + self._held_bytes < bytes_max:
            return True
        now_s = asyncio.get_running_loop().time()
        if now_s < self._next_count_s:
            return False
        self._next_count_s = now_s + POLL_S
        self._count(now_s)
        return built_bytes + self._held_bytes < bytes_max

    def _count(self, now_s: float) -> None:
        """Somebody waits: ask all holders what is left, and end those that do not read. There may be thousands."""
        self._held_bytes = 0
        for holder, (before_bytes, since_s) in list(self._holders.items()):
            unread_bytes = holder.unread_bytes
            if not unread_bytes:
                del self._holders[holder]
            elif before_bytes - unread_bytes >= READ_BYTES_MIN:
                self._holders[holder] = unread_bytes, now_s
            elif now_s - since_s >= STALL_S:
                del self._holders[holder]
                holder.end_unread()
                continue
            self._held_bytes += unread_bytes

    def refusal_of_list(self, built_bytes: int) -> Status | None:
        """Why a list that is built in part must end: it can never fit, or the member is short of memory."""
        if built_bytes >= self._list_bytes_max:
            most = f"{self._list_bytes_max // MIB} MiB, which is what this member has memory for"
            return Status(RESOURCE_EXHAUSTED, f"the answer is larger than {most}: set a limit, and read page by page")
        shortage = self.shortage() if built_bytes >= BUILT_BYTES_WHEN_SHORT else None
        return None if shortage is None else Status(RESOURCE_EXHAUSTED, shortage.message)

    # Turns of long lists.

    def take_turn(self) -> ListTurn | None:
        """Start to build a list of several pages. None: another one is being built, so call `wait_for_turn`."""
        if self._turn is not None or self._waiting_lists:
            return None
        return self._new_turn()

    def wait_for_turn(self, start: Callable[[ListTurn], None]) -> None:
        """Have `start` called when the lists before it are built."""
        self._waiting_lists.append(start)

    def _new_turn(self) -> ListTurn:
        turn, loop = ListTurn(), asyncio.get_running_loop()
        self._turn = ref(turn, lambda _: loop.is_closed() or loop.call_soon_threadsafe(self._next_turn))
        return turn

    def _next_turn(self) -> None:
        self._turn = None
        if self._waiting_lists:
            self._waiting_lists.popleft()(self._new_turn())
