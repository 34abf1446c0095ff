"""The client's side of exactly-once writes: sessions, sequence numbers and acknowledgements (dissertation 6.3). No I/O.

A write gets the next sequence number when it is opened, and keeps it for all attempts. It is finished when it has an
answer or will not be sent again. The next group of writes acknowledges everything below the lowest unfinished number.
A session is registered with its first writes, and only once. If the cluster has forgotten the session, its writes move
to a new one. Those that may have been applied fail with an unknown outcome instead.

Processes that are restored from one memory snapshot have the same session, and cannot tell. If they numbered their
writes alike, the cluster would take the write of one for a retry of the other's, and not apply it. So a session without
unfinished writes skips a random number of sequences before the next one. The cluster then refuses the process that has
fallen behind the acknowledgement of the other, and that process moves to a new session.
"""

from os import urandom
from typing import Callable, Final

from raftkv.errors import OutcomeUnknown, RaftKVError, SessionExpired

WINDOW: Final = 1024
DEFAULT_TTL_S: Final = 600.0
_NEVER: Final = float("inf")
SKIP_BYTES: Final = 4
SEQUENCE_MAX: Final = 2**61
"""A session is replaced after this sequence, which takes a billion skips. The cluster accepts up to 2**63 - 1."""
ENDS_SESSION: Final = frozenset({"session_expired", "session_window"})
"""The codes of the refusals after which a session cannot be used: it is forgotten, or another process uses it."""


class ClientSession:
    """One session id and the writes made under it."""

    __slots__ = (
        "_finished",
        "_opened_at",
        "_skips",
        "_used_at",
        "ack_below",
        "gone",
        "id",
        "next_sequence",
        "registered",
        "ttl_s",
        "window",
    )

    def __init__(
        self, session_id: bytes, *, window: int = WINDOW, ttl_s: float = DEFAULT_TTL_S, skips: bool = False
    ) -> None:
        """`skips` leaves out random numbers of sequences. Only a simulation, which must repeat itself, does without."""
        assert window > 0, "a session has room for at least one write"
        assert ttl_s > 0, "and a time to live"
        self.id = session_id
        self._skips = skips
        self.window = window
        self.ttl_s = ttl_s
        self.ack_below = 1
        """All lower sequences are finished: the cluster may forget their answers."""
        self.registered = False
        """A write of this session was answered, so the cluster knows the session."""
        self.gone = False
        """The cluster has refused this session with one of ENDS_SESSION."""
        self._used_at = _NEVER
        self._opened_at = _NEVER
        self.next_sequence = 1
        """The sequence number for the next write."""
        self._finished: set[int] = set()

    @property
    def outstanding(self) -> int:
        """The number of writes that are opened and not finished."""
        return self.next_sequence - self.ack_below - len(self._finished)

    def open(self, now: float) -> int:
        """Return the sequence number for a new write, or 0 if the write must wait for room or for a new session.

        The cluster keeps the answers of only `window` writes. A session that was idle for half of its TTL has to be
        replaced: the cluster may drop it soon, and without unfinished writes a new session costs nothing.
        """
        unacknowledged = self.next_sequence - self.ack_below
        if unacknowledged >= self.window:
            return 0
        if not unacknowledged:
            if self.is_stale(now):
                return 0
            if self._skips:
                skipped = int.from_bytes(urandom(SKIP_BYTES))
                self.ack_below = self.next_sequence = self.next_sequence + skipped
        # Read and increment in adjacent lines, so that a signal handler that writes does not get the same number.
        sequence = self.next_sequence
        self.next_sequence = sequence + 1
        self._used_at = now
        if now < self._opened_at:
            self._opened_at = now
        return sequence

    def finish(self, sequence: int) -> None:
        """Record that a write has its answer or will not be sent again, and advance `ack_below` if possible."""
        assert self.ack_below <= sequence < self.next_sequence, "a write is opened once and finished once"
        settled = self._finished
        if sequence != self.ack_below:
            settled.add(sequence)
            return
        sequence += 1
        while sequence in settled:
            settled.remove(sequence)
            sequence += 1
        self.ack_below = sequence

    def is_stale(self, now: float) -> bool:
        """Whether the session has no unfinished writes, and has been idle for half of its TTL or is used up."""
        is_old = now > self._used_at + self.ttl_s / 2 or self.next_sequence > SEQUENCE_MAX
        return is_old and self.next_sequence == self.ack_below

    def retry_refusal(self, now: float) -> RaftKVError | None:
        """The error that fails an uncertain write if a retry in this session is unsafe. None if it is safe."""
        if self.gone:
            return SessionExpired()
        if not self.registered and now - self._opened_at > self.ttl_s / 2:
            # The first write may have registered the session, and the session may have expired since. Registering it
            # again could do the write twice.
            return OutcomeUnknown("the write may have happened: no answer came before its session may have expired")
        return None


def draw_session_id() -> bytes:
    return urandom(16)


class ClientSessions:
    """Holds the current session of one client, and replaces it after a long idle time or when the cluster drops it."""

    __slots__ = ("_draw_id", "_skips", "_ttl_s", "_window", "current")

    def __init__(
        self, draw_id: Callable[[], bytes], *, window: int = WINDOW, ttl_s: float = DEFAULT_TTL_S, skips: bool = False
    ) -> None:
        self._draw_id = draw_id
        self._skips = skips
        self._window = window
        self._ttl_s = ttl_s
        self.current = self._begin()

    def learn_ttl(self, ttl_s: float) -> None:
        """Adopt the TTL of idle sessions that a member has announced in its handshake."""
        if ttl_s > 0:
            self._ttl_s = self.current.ttl_s = ttl_s

    def renew_if_stale(self, now: float) -> bool:
        """Replace the session if it is stale. Call this before a write is opened.

        Returns True if the session was replaced. The connections must then be replaced too, because each has sent the
        session id in its handshake.
        """
        if not self.current.is_stale(now):
            return False
        self.current = self._begin()
        return True

    def renew(self) -> None:
        """Start a new session unconditionally. A forked child must, or its sequence numbers would collide."""
        self.current = self._begin()

    def expire(self, session: ClientSession) -> None:
        """Record that the cluster refuses this session, and replace it if it is the current one."""
        if session is self.current:
            self.current = self._begin()
        # Set this last, so that the current session is never marked as gone.
        session.gone = True

    def _begin(self) -> ClientSession:
        return ClientSession(self._draw_id(), window=self._window, ttl_s=self._ttl_s, skips=self._skips)
