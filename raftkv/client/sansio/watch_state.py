"""The state of a watch apart from its connection: the events received, the next request, and the choice of a member.

Members split large revisions into fragments. This module joins them, and delivers a revision only when it is complete.
So a watch always resumes at the start of a revision, on any member, without a gap or a duplicate. Both clients use
this code, which does no I/O.
"""

from collections import deque
from typing import Any, Callable, Final, Literal, NamedTuple

from raftkv.client.results import KeyValue
from raftkv.client.sansio.debug_log import debug
from raftkv.client.sansio.endpoints import ClusterView, hint_of
from raftkv.client.sansio.protocol import failure_of
from raftkv.client.sansio.retry import (
    ATTEMPT_TIMEOUT_S_MAX,
    BACKOFF_S_MAX,
    BACKOFF_S_MIN,
    LEAVE_PAUSE_S,
    REFUSED_LOGINS,
    ROUND_BACKOFF_S_MAX,
    STALE_LOGINS,
)
from raftkv.common.units import Revision
from raftkv.errors import ClusterMismatch, InvalidRequest, ProtocolError, RaftKVError, WatchCompacted
from raftkv.wire import builders, causes
from raftkv.wire.commands import OK, Answer, Command
from raftkv.wire.control_layouts import WatchStarted
from raftkv.wire.layouts import WatchCommand, view
from raftkv.wire.protocol import WATCH_CREATE, WATCH_EVENTS
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV, WATCH_PROGRESS_NOTIFY

Only = Literal["put", "delete"]

SILENCE_ATTEMPTS: Final = 3
"""A watch leaves a member that has sent nothing for this many attempt timeouts."""
START_TIMEOUT_S_MAX: Final = 5.0
"""A member that cannot confirm within this time that it is current cancels all its watches."""
FOREVER_S: Final = 1e9


def is_transient(error: RaftKVError, login: tuple[str, str] | None) -> bool:
    """Whether the watch can continue on another connection after this error. A client with a `login` logs in again."""
    stale = login is not None and error.code in STALE_LOGINS
    return stale or error.retryable or isinstance(error, ProtocolError)


class Event(NamedTuple):
    """One change of one key, as a watch reports it.

    Attributes:
        type: "put" or "delete".
        kv: The key after the change. For a deleted key, only `key` and `mod_revision` are set.
        prev_kv: The key before this revision. None without `prev_kv=True`, if the key did not exist, or if that state
            has been compacted.
    """

    type: Literal["put", "delete"]
    kv: KeyValue
    prev_kv: KeyValue | None

    @property
    def key(self) -> bytes:
        """The key that has changed."""
        return self.kv.key

    @property
    def value(self) -> bytes:
        """The new value, which is empty for a deleted key."""
        return self.kv.value

    @property
    def text(self) -> str:
        """The value as text, empty for a deleted key. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.kv.text

    @property
    def revision(self) -> Revision:
        """The revision of the change."""
        return self.kv.mod_revision


class WatchBatch(NamedTuple):
    """All events of one revision, as `batches()` of a watch yields them.

    Attributes:
        revision: The revision. The watch has delivered all events up to and including it.
        events: The changes, in order. Empty in a batch that only reports progress (`progress=True`).
    """

    revision: Revision
    events: list[Event]


def watch_command(
    key: bytes, range_end: bytes, *, start_revision: Revision, prev_kv: bool, only: Only | None
) -> Command:
    """Raises InvalidRequest."""
    if start_revision < 0:
        raise InvalidRequest("the start revision of a watch must not be negative")
    if only not in (None, "put", "delete"):
        raise InvalidRequest(f"only must be 'put' or 'delete', not {only!r}")
    flags = WATCH_PROGRESS_NOTIFY | (WATCH_PREV_KV if prev_kv else 0)
    flags |= {"put": NO_DELETE, "delete": NO_PUT}.get(only or "", 0)
    return builders.watch(key, range_end, start_revision=start_revision, flags=flags)


class WatchState:
    """The progress of one watch."""

    __slots__ = ("_command", "_partial", "_progress", "_reported_revision", "began", "next_revision")

    def __init__(self, command: Command, *, progress: bool) -> None:
        self._command = WatchCommand(*command)
        self._progress = progress
        self._partial: list[Event] = []
        self._reported_revision: Revision = 0
        self.next_revision: Revision = self._command.start_revision
        """The next revision to receive. A watch from now has 0 here, until a member reports the current revision."""
        self.began = False

    def shown(self, name: str, *, is_closed: bool) -> str:
        """The `__repr__` of its watch: `<Watch 'models/': next revision 41>`."""
        state = "closed" if is_closed else f"next revision {self.next_revision}" if self.began else "not started"
        return f"<{name} {self._command.key.decode(errors='replace')!r}: {state}>"

    def command(self) -> Command:
        """The request that starts or resumes the watch. An incomplete revision is dropped, and received again."""
        self._partial = []
        return list(self._command._replace(start_revision=self.next_revision))

    def receive(self, answer: Answer) -> list[WatchBatch]:
        """The batches that an answer completes. Raises the member's refusal, WatchCompacted, or ProtocolError."""
        try:
            if answer[0] != OK:
                raise _refusal(failure_of(answer), self.next_revision)
            if answer[1] == WATCH_CREATE:
                self.began = True
                self.next_revision = self.next_revision or view(WatchStarted, answer).revision + 1
                return []
            if answer[1] != WATCH_EVENTS:
                raise ValueError(f"kind {answer[1]!r}")
            _, _, revision, more, events = answer  # WatchEvents
            return self._add_events(revision, more, [_event(*items) for items in events])
        except (ValueError, TypeError, IndexError, KeyError) as error:
            raise ProtocolError(f"the member sent a malformed watch message: {error}") from None

    def _add_events(self, revision: Revision, more: bool, events: list[Event]) -> list[WatchBatch]:
        batches: list[WatchBatch] = []
        for event in events:
            if self._partial and self._partial[-1].revision != event.revision:
                self._complete(batches)
            if event.revision >= self.next_revision:
                self._partial.append(event)
        if not more:
            self._complete(batches)
            self.next_revision = max(self.next_revision, revision + 1)
            if self._progress and not events and revision > self._reported_revision:
                batches.append(WatchBatch(revision, []))
            self._reported_revision = max(self._reported_revision, revision)
        return batches

    def _complete(self, batches: list[WatchBatch]) -> None:
        if self._partial:
            revision = self._partial[-1].revision
            batches.append(WatchBatch(revision, self._partial))
            self._partial = []
            self.next_revision = revision + 1


def _event(kind: int, kv: list[Any], prev: list[Any] | None) -> Event:
    return Event("delete" if kind else "put", KeyValue(*kv), KeyValue(*prev) if prev else None)


def first_unread(state: WatchState, events: deque[Event], batches: deque[WatchBatch]) -> Revision:
    """The revision at which a new watch must start, so that it gets all that is still buffered for the program."""
    if events:
        return events[0].revision
    if batches:
        # A batch without events reports progress: its own revision has nothing more to deliver.
        return batches[0].revision if batches[0].events else batches[0].revision + 1
    return state.next_revision


def rest_of_batch(events: deque[Event]) -> WatchBatch | None:
    """Remove the events of a revision that the program has begun to read one by one, and return them as a batch."""
    if not events:
        return None
    batch = WatchBatch(revision=events[0].revision, events=list(events))
    events.clear()
    return batch


def _refusal(error: RaftKVError, wanted: Revision) -> RaftKVError:
    if error.code != "compacted":
        return error
    oldest = error.details.get("compact_revision", 0)
    return WatchCompacted(
        f"the watch needs revision {wanted}, but history starts at {oldest}: read the keys again, "
        "then watch from the revision of that read + 1",
        details={**error.details, "wanted_revision": wanted},
    )


REPLACED_S: Final = 15.0
"""How long a watch looks for its own cluster after it has met another one at the address of a member."""


class MemberSelector:
    """Chooses the member that serves the watches: the leader first, then the others.

    After a round in which every member has failed, it backs off.
    """

    __slots__ = (
        "_attempt_timeout_s",
        "_cluster_view",
        "_connect_timeouts",
        "_draw",
        "_left_at",
        "_mismatches",
        "_replaced_since",
        "_rounds",
        "_visited",
    )

    def __init__(
        self, cluster_view: ClusterView, draw: Callable[[], float], attempt_timeout_s: float = ATTEMPT_TIMEOUT_S_MAX
    ) -> None:
        self._attempt_timeout_s = attempt_timeout_s
        self._cluster_view = cluster_view
        self._draw = draw
        self._visited: set[str] = set()
        self._connect_timeouts: dict[str, int] = {}
        self._mismatches: set[str] = set()
        self._replaced_since: float | None = None
        """Since when another cluster answers at a member's address, and no member has answered."""
        self._left_at = float("-inf")
        self._rounds = 0

    def choose(self, now: float) -> tuple[str, float]:
        """The next address, and the seconds to wait before connecting."""
        cluster_view = self._cluster_view
        pause_s = 0.0
        candidates = [*cluster_view.ways_to_leader(now, self._attempt_timeout_s), *cluster_view.candidates(now)]
        fresh = [address for address in candidates if address not in self._visited]
        if not fresh:
            cluster_view.on_all_failed(now)
            self._visited.clear()
            ceiling_s = min(ROUND_BACKOFF_S_MAX, BACKOFF_S_MAX * 2 ** min(self._rounds, 8))
            pause_s = BACKOFF_S_MIN + (ceiling_s - BACKOFF_S_MIN) * self._draw()
            self._rounds += 1
            fresh = candidates
        self._visited.add(fresh[0])
        return fresh[0], pause_s

    def connect_timeout_s(self, address: str) -> float:
        """The time to connect to the chosen address, and then again to be greeted."""
        timeouts = self._connect_timeouts.get(address, 0)
        return self._cluster_view.connect_timeout_s(address, self._attempt_timeout_s / 2, timeouts)

    def start_timeout_s(self) -> float:
        """The time that a member gets to confirm that it is current, before it starts a watch.

        At first it is short, so that the watch soon leaves a member that is cut off. It doubles with each round in
        which no member has served the watch, because all of them may be slow.
        """
        return min(self._attempt_timeout_s * (1 << min(self._rounds, 8)), START_TIMEOUT_S_MAX)

    def leaves_slow(self, address: str, now: float) -> bool:
        """Whether the watches move on now, because the member is slow and another is reachable. That is no failure."""
        if now < self._left_at + LEAVE_PAUSE_S or not self._cluster_view.ways_from_slow(address, now):
            return False
        debug("%s: the member is slow or far behind, so watches continue on another one", address)
        self._left_at = now
        self._visited.clear()
        return True

    def on_served(self) -> None:
        """The member serves the watches: the next search starts with all members."""
        self._visited.clear()
        self._connect_timeouts.clear()
        self._mismatches.clear()
        self._replaced_since = None
        self._rounds = 0

    def on_failed(self, address: str, now: float, error: RaftKVError) -> RaftKVError | None:
        """The member did not serve the watches.

        Returns an error that stops the search: the login is refused, or every endpoint belongs to another cluster, or
        another cluster has answered at a member's address for REPLACED_S while no member has.
        """
        self._visited.add(address)
        cluster_view = self._cluster_view
        if error.code in REFUSED_LOGINS:
            return error
        if isinstance(error, ClusterMismatch):
            cluster_view.on_mismatch(address, now)
            self._mismatches.add(address)
            if self._replaced_since is None and cluster_view.has_member_at(address):
                self._replaced_since = now
            is_replaced = self._replaced_since is not None and now >= self._replaced_since + REPLACED_S
            return error if is_replaced or self._mismatches >= set(cluster_view.endpoints) else None
        if error.code != "unreachable" or "lacks" in error.details:  # a member has answered
            self._replaced_since = None
        cluster_view.on_members(hint_of(error)[1])
        if error.code in ("no_quorum", "shutting_down"):
            cluster_view.on_refusal(address, now)
        elif error.code in STALE_LOGINS:
            self._visited.discard(address)
        elif not error.retryable or error.code == "unreachable":
            cause = causes.cause_of(error)
            if cause == causes.TIMED_OUT:
                self._connect_timeouts[address] = self._connect_timeouts.get(address, 0) + 1
            cluster_view.on_unreachable(address, now, cause)
        return None
