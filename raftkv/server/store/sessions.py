"""Client sessions: every write is applied exactly once, however often it is sent (Raft dissertation 6.3).

A session keeps the answers to its writes by sequence, within a window that the client advances with `ack_below`. A
retry inside the window gets the first answer. A retry below the window or in an unknown session is refused, because its
outcome is no longer known. Apply decides this from the log alone. Sessions are few and small compared to the data. All
are kept in memory, and each commit writes those that have changed.
"""

from collections import OrderedDict
from typing import Any, Callable, Final, Iterator

import msgpack

from raftkv.common.units import Milliseconds
from raftkv.server.store.keyspace.keyspace import SESSIONS, Item, Keyspace
from raftkv.server.store.tally import Tally
from raftkv.wire.commands import FAILED, Answer
from raftkv.wire.settings import Settings

# Answers up to this size contain no keys or values. A session keeps them even when it is over its size limit.
SMALL_ANSWER_BYTES: Final = 64
FAILURE_BYTES: Final = 256  # An error answer counts as this many bytes, whatever its real size (see `answer_bytes`).
_SCAN_ITEMS: Final = 1024
_SCAN_BYTES: Final = 16 * 1024 * 1024


def _pack(items: Any) -> bytes:
    packed: bytes = msgpack.packb(items, use_bin_type=True)
    return packed


# Creating a packer takes longer than packing most answers, so apply reuses this one. Other threads must not use it.
_pack_in_apply: Final = msgpack.Packer(autoreset=True, use_bin_type=True).pack

SessionState = tuple[int, int, str | None, list[tuple[int, Answer | None]]]


class StoredSession:
    """The answers to one client's unacknowledged writes, in order. An answer that was too large to keep is None."""

    __slots__ = ("ack_below", "answer_bytes", "answers", "deadline_ms", "large", "user")

    def __init__(self, user: str | None) -> None:
        self.user = user
        self.ack_below = 0
        self.deadline_ms: Milliseconds = 0
        self.answers: dict[int, Answer | None] = {}
        # The size of each large answer by sequence number, oldest first. Only these answers are dropped to save space.
        self.large: dict[int, int] = {}
        self.answer_bytes = 0  # The sum of the sizes in `large`.

    def acknowledge(self, ack_below: int) -> None:
        """Forget the answers that the client has received."""
        answers = self.answers
        if ack_below <= self.ack_below:
            return
        if ack_below - self.ack_below >= len(answers) and max(answers, default=0) < ack_below:
            # All answers are acknowledged, which is usual under load. Clearing takes a tenth of the time of the loop
            # below.
            answers.clear()
            self.large.clear()
            self.answer_bytes = 0
            self.ack_below = ack_below
            return
        if ack_below - self.ack_below <= len(answers):
            gone = [sequence for sequence in range(self.ack_below, ack_below) if sequence in answers]
        else:
            gone = [sequence for sequence in answers if sequence < ack_below]
        for sequence in gone:
            del answers[sequence]
            if self.large:
                self.answer_bytes -= self.large.pop(sequence, 0)
        self.ack_below = ack_below

    def keep(self, sequence: int, answer: Answer, settings: Settings) -> None:
        """Store the answer to a write, so that a retry gets the same answer.

        If the session's answers exceed their size limit, the oldest large ones are replaced by None.
        """
        answers = self.answers
        assert sequence not in answers, "a write is answered once"
        # Hot path: nearly all answers have three items and no nested list. They are small, so they are not measured.
        if len(answer) == 3 and type(answer[2]) is not list:
            answers[sequence] = answer
            return
        assert self.ack_below <= sequence < self.ack_below + settings.session_window, (
            "the sequence is inside the window"
        )
        size = answer_bytes(answer, _pack_in_apply)
        if size <= SMALL_ANSWER_BYTES:
            self.answers[sequence] = answer
            return
        if size > settings.session_answer_bytes_max:
            self.answers[sequence] = None
            return
        self.answers[sequence] = answer
        self.large[sequence] = size
        self.answer_bytes += size
        while self.answer_bytes > settings.session_answer_bytes_max:
            oldest = next(iter(self.large))
            self.answer_bytes -= self.large.pop(oldest)
            self.answers[oldest] = None

    def keep_dropped(self, sequence: int) -> None:
        """Like `keep` for an answer that has more than `kept_bytes_max`, and was therefore not built."""
        assert sequence not in self.answers, "a write is answered once"
        self.answers[sequence] = None

    def are_new(self, sequences: list[int], settings: Settings) -> bool:
        """Whether all of these writes are inside the window and have no answer yet."""
        answers, start = self.answers, max(self.ack_below, 1)
        end = self.ack_below + settings.session_window
        for sequence in sequences:
            if not start <= sequence < end or sequence in answers:
                return False
        return len(sequences) == 1 or len(set(sequences)) == len(sequences)

    def keep_small(self, sequences: list[int], answers: list[Answer]) -> None:
        """Store the answers to several new writes, for retries. Each answer must have at most SMALL_ANSWER_BYTES."""
        kept = self.answers
        for sequence, answer in zip(sequences, answers, strict=True):
            kept[sequence] = answer

    def state(self) -> SessionState:
        """A copy of the session for the commit thread to pack. The answers are shared, because they never change."""
        return self.ack_below, self.deadline_ms, self.user, list(self.answers.items())


class Sessions:
    """All sessions in the order in which they expire. All have the same TTL, and each use moves one to the end."""

    __slots__ = ("_dirty", "by_id", "by_user")

    def __init__(self) -> None:
        self.by_id: OrderedDict[bytes, StoredSession] = OrderedDict()
        self.by_user = Tally()
        self._dirty: set[bytes] = set()  # The sessions that have changed or expired since the last `take_changes`.

    def __len__(self) -> int:
        return len(self.by_id)

    def get(self, session_id: bytes) -> StoredSession | None:
        return self.by_id.get(session_id)

    def create(self, session_id: bytes, user: str | None) -> StoredSession:
        assert session_id not in self.by_id, "a session is created once"
        session = self.by_id[session_id] = StoredSession(user)
        self.by_user.add(user, 1)
        return session

    def renew(self, session_id: bytes, session: StoredSession, now_ms: Milliseconds, settings: Settings) -> None:
        """Extend a session to a full TTL from now, in replicated time."""
        assert self.by_id[session_id] is session, "the session exists"
        session.deadline_ms = now_ms + settings.session_ttl_ms
        self.by_id.move_to_end(session_id)
        self._dirty.add(session_id)

    def expire_next(self, now_ms: Milliseconds) -> bytes | None:
        """Delete the session that expires first, if its deadline has passed. Returns its id, or None."""
        deadline_ms = self.earliest_deadline_ms()
        if deadline_ms is None or deadline_ms > now_ms:
            return None
        session_id, session = self.by_id.popitem(last=False)
        self.by_user.add(session.user, -1)
        self._dirty.add(session_id)
        return session_id

    def earliest_deadline_ms(self) -> Milliseconds | None:
        """The replicated time at which the next session expires. None without sessions."""
        for session in self.by_id.values():
            return session.deadline_ms
        return None

    def release(self, sessions_max: int) -> bool:
        """Free some sessions of a closed store. Returns True when none are left."""
        for _ in range(min(sessions_max, len(self.by_id))):
            self.by_id.popitem()
        return not self.by_id

    def take_changes(self) -> tuple[list[tuple[bytes, SessionState]], list[bytes]]:
        """The sessions that a commit must write, and the ids that it must delete.

        Both lists are sorted, so that the result does not depend on the order of a set.
        """
        changed: list[tuple[bytes, SessionState]] = []
        gone: list[bytes] = []
        for session_id in sorted(self._dirty):
            session = self.by_id.get(session_id)
            if session is None:
                gone.append(session_id)
            else:
                changed.append((session_id, session.state()))
        self._dirty.clear()
        return changed, gone


def load_sessions(keyspace: Keyspace) -> Sessions:
    """Load the sessions from disk."""
    loaded: list[tuple[int, bytes, StoredSession]] = []
    start: bytes | None = b"\0"
    while start is not None:
        window = keyspace.window(SESSIONS, start, None, _SCAN_ITEMS, _SCAN_BYTES)
        for session_id, data in window.items:
            session = _unpack_session(data)
            loaded.append((session.deadline_ms, session_id, session))
        start = window.resume
    sessions = Sessions()
    for _, session_id, session in sorted(loaded, key=lambda item: item[:2]):
        sessions.by_id[session_id] = session
        sessions.by_user.add(session.user, 1)
    return sessions


def pack_sessions(changed: list[tuple[bytes, SessionState]]) -> Iterator[Item]:
    """Serialize the changed sessions as records for the table SESSIONS."""
    for session_id, state in changed:
        yield session_id, _pack(state)


def kept_bytes_max(settings: Settings) -> int:
    """The size of the largest answer that a session keeps. A larger one does not displace others."""
    return max(SMALL_ANSWER_BYTES, settings.session_answer_bytes_max)


def answer_bytes(answer: Answer, pack: Callable[[Any], bytes] = _pack) -> int:
    """How much an answer counts towards its session's limit on stored answers. All members must agree on it.

    The message of a failure may be worded differently in two versions. So the size of a failure is a constant:
    otherwise two members could drop different answers.
    """
    return FAILURE_BYTES if answer[0] == FAILED else len(pack(answer))


def _unpack_session(data: bytes) -> StoredSession:
    ack_below, deadline_ms, user, answers = msgpack.unpackb(data, strict_map_key=False)
    session = StoredSession(user)
    session.ack_below, session.deadline_ms = ack_below, deadline_ms
    for sequence, answer in answers:
        session.answers[sequence] = answer
        if answer is not None:
            size = answer_bytes(answer)
            if size > SMALL_ANSWER_BYTES:
                session.large[sequence] = size
                session.answer_bytes += size
    return session
