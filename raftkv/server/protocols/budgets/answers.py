"""Limits the memory of large answers: those that are being built, and those that clients have not read yet."""

import asyncio
from collections import deque
from typing import Callable, Final
from weakref import WeakKeyDictionary, ref

from raftkv.common.limits import GIB, MIB
from raftkv.errors import Overloaded
from raftkv.wire.etcd.statuses import RESOURCE_EXHAUSTED, Status

STALL_S: Final = 10.0
READ_BYTES_MIN: Final = 1 * MIB  # A client that reads less than this within STALL_S counts as stalled.
# While the member is short of memory, a range response is refused once it has grown to this size.
BUILT_BYTES_WHEN_SHORT: Final = 16 * MIB
WHOLE_BYTES_MAX: Final = 256 * MIB  # A larger answer would take too long to encode in one step.
POLL_S: Final = 0.02  # Polling is needed because a transport does not report that its client has read some bytes.


class AnswerHolder:
    """A connection or a response with bytes that its client has not read."""

    __slots__ = ()

    @property
    def unread_bytes(self) -> int:
        """The answer bytes that are still in memory because the client has not read them."""
        raise NotImplementedError

    def end_unread(self) -> None:
        """Close the connection, because its client does not read."""
        raise NotImplementedError


class ListPermit:
    """The exclusive right to build a long list (a range response of several pages). It works like a lock.

    The right is released when the last reference to this object is dropped, whatever the call's outcome.
    """

    __slots__ = ("__weakref__", "built_bytes")

    def __init__(self) -> None:
        self.built_bytes = 0


class AnswerBudget:
    """One memory budget for the large answers of all connections of a member.

    - While the budget is used up, reads with large answers wait (replica/reads.py), and so do large watch events
      and large answers to waits (store/watch/). Small ones continue.
    - Range responses of several pages ("lists") are built one at a time, so that half-built lists cannot block each
      other by holding memory. A list may use three quarters of the budget; the rest is for shorter answers.
    - A list that can never fit is refused. A long list is also refused while the whole member is short of memory.
    - A client that reads less than a MiB in ten seconds is disconnected if other reads are waiting for memory.
    """

    def __init__(self, bytes_max: int = GIB) -> None:
        # This callback returns an error while the whole member is short of memory, and otherwise None.
        self.shortage: Callable[[], Overloaded | None] = lambda: None
        self._list_bytes_max = bytes_max * 3 // 4
        self._bytes_max = bytes_max
        # The limit of a watch's response that cannot be sent in pieces. Encoding makes several copies of it.
        self.whole_bytes_max = min(bytes_max // 6, WHOLE_BYTES_MAX)
        # What the watches of etcd's API hold of revisions that they have not received in full (etcd/watch.py).
        self.collected_bytes = 0
        # This maps each connection to (unread bytes, time), to detect clients that have stalled. The pair is reset each
        # time the client has read another READ_BYTES_MIN. Each new answer adds its size to the unread bytes.
        self._holders: WeakKeyDictionary[AnswerHolder, tuple[int, float]] = WeakKeyDictionary()
        self._held_bytes = 0  # The unread bytes at the last `_count`, plus the answers added since.
        self._next_count_s = 0.0
        self._permit: ref[ListPermit] | None = None
        self._waiting_lists: deque[Callable[[ListPermit], None]] = deque()

    def hold(self, holder: AnswerHolder, size_bytes: int) -> None:
        """Count a large answer against the budget until the holder's client has read it."""
        self._held_bytes += size_bytes
        unread_bytes, since_s = self._holders.get(holder, (0, 0.0))
        # If the client has read all earlier answers, its stall timer starts again.
        if not unread_bytes or holder.unread_bytes <= size_bytes:
            unread_bytes, since_s = 0, asyncio.get_running_loop().time()
        self._holders[holder] = unread_bytes + size_bytes, since_s

    def has_room(self) -> bool:
        """Whether another large answer may be read from the store."""
        return self._has_room(self._bytes_max)

    def has_room_for_list(self) -> bool:
        """Whether the range response that is being built may grow by a page. If not, ask again after POLL_S."""
        return self._has_room(self._list_bytes_max)

    def _has_room(self, bytes_max: int) -> bool:
        permit = None if self._permit is None else self._permit()
        built_bytes = 0 if permit is None else permit.built_bytes
        if built_bytes + self._held_bytes < bytes_max:
            return True
        now_s = asyncio.get_running_loop().time()
        if now_s < self._next_count_s:
            return False
        self._next_count_s = now_s + POLL_S
        self._count(now_s)
        return built_bytes + self._held_bytes < bytes_max

    def _count(self, now_s: float) -> None:
        """Recount the unread bytes, and disconnect stalled clients.

        It may have to visit thousands of connections, so it runs only while a read waits for memory.
        """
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
        """The error that aborts a partly built range response if it can never fit or memory is short; else None."""
        if built_bytes >= self._list_bytes_max:
            most = f"{self._list_bytes_max // MIB} MiB, which is what this member has memory for"
            return Status(RESOURCE_EXHAUSTED, f"the answer is larger than {most}: set a limit, and read page by page")
        shortage = self.shortage() if built_bytes >= BUILT_BYTES_WHEN_SHORT else None
        return None if shortage is None else Status(RESOURCE_EXHAUSTED, shortage.message)

    # Only one range response of several pages (a "list") is built at a time. The others wait for the permit.

    def take_permit(self) -> ListPermit | None:
        """Try to take the exclusive right to build a range response of several pages.

        Returns None while another call holds that right or waits for it. Then call `wait_for_permit`.
        """
        if self._permit is not None or self._waiting_lists:
            return None
        return self._new_permit()

    def wait_for_permit(self, start: Callable[[ListPermit], None]) -> None:
        """Queue `start`. It is called with the ListPermit once all earlier range responses are built."""
        self._waiting_lists.append(start)

    def _new_permit(self) -> ListPermit:
        permit, loop = ListPermit(), asyncio.get_running_loop()
        self._permit = ref(permit, lambda _: loop.is_closed() or loop.call_soon_threadsafe(self._next_permit))
        return permit

    def _next_permit(self) -> None:
        self._permit = None
        if self._waiting_lists:
            self._waiting_lists.popleft()(self._new_permit())
