"""The state of one watch without its connection: which events were received, the next request, and the choice of a
member. SANS-IO; for both clients.

Members split large revisions into fragments. They are joined here, and a revision is delivered when it is complete. So
a watch always continues at the start of a revision, on any member, without gap or duplicate.
"""

from typing import Any, Callable, Final, Literal, NamedTuple

from raftkv.client.results import KeyValue
from raftkv.client.sansio.endpoints import ClusterView, hint_of
from raftkv.client.sansio.protocol import failure_of
from raftkv.client.sansio.retry import BACKOFF_S_MAX, BACKOFF_S_MIN, REFUSED_LOGINS, ROUND_BACKOFF_S_MAX, STALE_LOGINS
from raftkv.common.units import NO_NODE, Revision
from raftkv.errors import ClusterMismatch, InvalidRequest, ProtocolError, RaftKVError, WatchCompacted
from raftkv.wire.commands import OK, Answer, Command
from raftkv.wire.protocol import WATCH_CREATE, WATCH_EVENTS
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV, WATCH_PROGRESS_NOTIFY

Only = Literal["put", "delete"]

SILENCE_ATTEMPTS: Final = 3  # a member that sends nothing for the time of so many attempts is left
FOR_EVER_S: Final = 1e9


def is_transient(error: RaftKVError, login: tuple[str, str] | None) -> bool:
    """Whether the watch continues on another connection. `login`: that of the client, which logs in again there."""
    stale = login is not None and error.code in STALE_LOGINS
    return stale or error.retryable or isinstance(error, ProtocolError)


class Event(NamedTuple):
    """One change of one key."""

    type: str
    """"put" or "delete"."""
    kv: KeyValue
    """The key after the change. For a deleted key only `key` and `mod_revision` are set."""
    prev_kv: KeyValue | None
    """The key before the revision, with `prev_kv=True`. None if it did not exist, or is compacted."""

    @property
    def key(self) -> bytes:
        return self.kv.key

    @property
    def value(self) -> bytes:
        return self.kv.value

    @property
    def text(self) -> str:
        """The value as text, empty for a deleted key. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.kv.text

    @property
    def revision(self) -> Revision:
        return self.kv.mod_revision


class WatchBatch(NamedTuple):
    """All events of one revision. Without events (`progress=True`): everything up to `revision` has been received."""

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
    return [WATCH_CREATE, key, range_end, start_revision, flags]


class WatchState:
    """The progress of one watch."""

    __slots__ = ("_command", "_partial", "_progress", "_reported_revision", "began", "next_revision")

    def __init__(self, command: Command, *, progress: bool) -> None:
        self._command = command
        self._progress = progress
        self._partial: list[Event] = []
        self._reported_revision: Revision = 0
        self.next_revision: Revision = command[3]
        """The next revision to receive. 0: the current one, until a member has said which that is."""
        self.began = False

    def shown(self, name: str, *, is_closed: bool) -> str:
        """The `__repr__` of its watch: `<Watch 'models/': next revision 41>`."""
        state = "closed" if is_closed else f"next revision {self.next_revision}" if self.began else "not started"
        return f"<{name} {self._command[1].decode(errors='replace')!r}: {state}>"

    def command(self) -> Command:
        """The request for the next member."""
        self._partial = []
        return [*self._command[:3], self.next_revision, self._command[4]]

    def receive(self, answer: Answer) -> list[WatchBatch]:
        """The batches that an answer completes. Raises the member's refusal, WatchCompacted, or ProtocolError."""
        try:
            if answer[0] != OK:
                raise _refusal(failure_of(answer), self.next_revision)
            if answer[1] == WATCH_CREATE:
                self.began = True
                self.next_revision = self.next_revision or answer[2] + 1
                return []
            if answer[1] != WATCH_EVENTS:
                raise ValueError(f"kind {answer[1]!r}")
            _, _, revision, more, events = answer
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


def _refusal(error: RaftKVError, wanted: Revision) -> RaftKVError:
    if error.code != "compacted":
        return error
    oldest = error.details.get("compact_revision", 0)
    return WatchCompacted(
        f"the watch needs revision {wanted}, but history starts at {oldest}: read the keys again, "
        "then watch from that revision",
        details={**error.details, "wanted_revision": wanted},
    )


class MemberSelector:
    """Chooses the member to watch: the leader first, then the others.

    After a round in which all have failed it pauses.
    """

    __slots__ = ("_cluster_view", "_draw", "_mismatches", "_rounds", "_visited")

    def __init__(self, cluster_view: ClusterView, draw: Callable[[], float]) -> None:
        self._cluster_view = cluster_view
        self._draw = draw
        self._visited: set[str] = set()
        self._mismatches: set[str] = set()
        self._rounds = 0

    def choose(self, now: float) -> tuple[str, float]:
        """The next address, and the seconds to wait before connecting."""
        cluster_view = self._cluster_view
        pause_s = 0.0
        candidates = cluster_view.candidates(now)
        if cluster_view.leader_id != NO_NODE:
            leading = [
                a for a in cluster_view.addresses_of(cluster_view.leader_id) if not cluster_view.is_unreachable(a, now)
            ]
            candidates = [*leading, *candidates]
        fresh = [address for address in candidates if address not in self._visited]
        if not fresh:
            self._visited.clear()
            ceiling_s = min(ROUND_BACKOFF_S_MAX, BACKOFF_S_MAX * 2 ** min(self._rounds, 8))
            pause_s = BACKOFF_S_MIN + (ceiling_s - BACKOFF_S_MIN) * self._draw()
            self._rounds += 1
            fresh = candidates
        self._visited.add(fresh[0])
        return fresh[0], pause_s

    def on_served(self) -> None:
        """The member serves the watches: the next search starts with all members."""
        self._visited.clear()
        self._mismatches.clear()
        self._rounds = 0

    def on_failed(self, address: str, now: float, error: RaftKVError) -> RaftKVError | None:
        """The member did not serve the watches.

        Returns an error that ends the search: the login is refused, or every endpoint belongs to another cluster.
        """
        self._visited.add(address)
        cluster_view = self._cluster_view
        if error.code in REFUSED_LOGINS:
            return error
        if isinstance(error, ClusterMismatch):
            cluster_view.on_mismatch(address, now)
            self._mismatches.add(address)
            return error if self._mismatches >= set(cluster_view.endpoints) else None
        cluster_view.on_members(hint_of(error)[1])
        if error.code in ("no_quorum", "shutting_down"):
            cluster_view.on_refusal(address, now)
        elif error.code in STALE_LOGINS:
            self._visited.discard(address)
        elif not error.retryable or error.code == "unreachable":
            cluster_view.on_unreachable(address, now)
        return None
