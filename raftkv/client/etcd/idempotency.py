"""Idempotency keys make it safe to retry a write on etcd, which has no client sessions of its own.

A client's session is a lease with numbered keys attached. Each write also puts one of these keys, in the same
transaction, on the condition that the key still has the version that the client knows. If an attempt gets no answer,
the retry finds the version one higher exactly if that attempt was applied. The key's mod revision then tells when, and
the answer is rebuilt from history. An attempt that arrives late does nothing, because it finds a higher version, or no
lease if the session has expired or was revoked.

When a write is abandoned with an unknown outcome (deadline, cancellation), the client raises the version of its key
before the next write, and never uses that key again. So an abandoned write is applied before the client's later writes
or never, as in a raftkv session.

Processes that are restored from one memory snapshot have the same keys. So each write puts a random mark into the
value. A write that finds another mark leaves the session to the other process.
"""

import os
from itertools import count
from typing import Callable, Final

from raftkv.client.process.clock import MACHINE

IDEMPOTENCY_PREFIX: Final = b"raftkv-sessions/"
TTL_S: Final = 60
RENEW_AFTER: Final = 0.5  # a session is renewed after this fraction of its TTL
_SESSION_TAG: Final = 0x7EA5  # the high bits that mark a lease id as that of a session
_SESSION_TAG_SHIFT: Final = 48


class IdempotencyKey:
    """A key that one write at a time uses, with the version that the client knows."""

    __slots__ = ("key", "mark", "version")

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.version = 0
        self.mark = b""
        """Tells the write that uses the key now from all others."""


class EtcdSession:
    """A lease and its idempotency keys. Threads share it."""

    __slots__ = ("_doubtful", "_free", "_numbers", "gone", "lease_id", "renew_at", "valid_until")

    def __init__(self, lease_id: int, sent_at: float, ttl_s: float) -> None:
        self.lease_id = lease_id
        self.gone = False
        self._free: list[IdempotencyKey] = []
        self._doubtful: dict[IdempotencyKey, None] = {}
        self._numbers = count(1)
        self.renewed(sent_at, ttl_s)

    def renewed(self, sent_at: float, ttl_s: float) -> None:
        self.valid_until = sent_at + ttl_s
        self.renew_at = sent_at + ttl_s * RENEW_AFTER

    def take(self) -> IdempotencyKey:
        """Take an unused idempotency key for one write."""
        try:
            taken = self._free.pop()
        except IndexError:
            taken = IdempotencyKey(IDEMPOTENCY_PREFIX + b"%x/%d" % (self.lease_id, next(self._numbers)))
        taken.mark = os.urandom(6).hex().encode()
        return taken

    def give_back(self, idempotency_key: IdempotencyKey) -> None:
        """Make a key available again. The outcome of its write is known."""
        self._free.append(idempotency_key)

    def doubt(self, idempotency_key: IdempotencyKey) -> None:
        """Record that the key's write was abandoned, and may still be applied."""
        self._doubtful[idempotency_key] = None

    def doubtful(self) -> list[IdempotencyKey]:
        """The keys of abandoned writes, whose versions have to be raised before the next write."""
        return list(self._doubtful)

    def settle(self, idempotency_keys: list[IdempotencyKey]) -> None:
        """Forget these keys of abandoned writes. Their versions have been raised."""
        for idempotency_key in idempotency_keys:
            self._doubtful.pop(idempotency_key, None)


class EtcdSessions:
    """Holds the current session of one client. The dispatcher lets only one call at a time open it."""

    __slots__ = ("_clock", "_draw_id", "current")

    def __init__(self, draw_id: Callable[[], int], clock: Callable[[], float] = MACHINE.lease_clock) -> None:
        self.current: EtcdSession | None = None
        self._clock = clock
        self._draw_id = draw_id

    @property
    def is_due(self) -> bool:
        """Whether the session has to be opened or renewed before the next write."""
        session = self.current
        return session is None or session.gone or self._clock() >= session.renew_at

    @property
    def lease_id(self) -> int | None:
        """The id of the session's lease, or None if no session is open or it has expired."""
        session = self.current
        return None if session is None or session.gone or self._clock() >= session.valid_until else session.lease_id

    def now(self) -> float:
        return self._clock()

    def draw_id(self) -> int:
        return self._draw_id()


def draw_lease_id() -> int:
    """Return a random lease id. The client chooses ids, so that a retry finds the lease of the first attempt."""
    return 1 + int.from_bytes(os.urandom(8), "little") % (_SESSION_TAG << _SESSION_TAG_SHIFT)


def draw_session_id() -> int:
    """Return a random lease id that `is_session` recognises."""
    return _SESSION_TAG << _SESSION_TAG_SHIFT | int.from_bytes(os.urandom(6), "little")


def is_session(lease_id: int) -> bool:
    """Whether a lease is a client's session, not one that an application has granted."""
    return lease_id >> _SESSION_TAG_SHIFT == _SESSION_TAG


def covers_idempotency_keys(key: bytes, range_end: bytes) -> bool:
    """Whether a range contains idempotency keys. etcd refuses a transaction that deletes and puts the same key."""
    if not range_end:
        return key.startswith(IDEMPOTENCY_PREFIX)
    past = IDEMPOTENCY_PREFIX[:-1] + bytes((IDEMPOTENCY_PREFIX[-1] + 1,))
    return key < past and (range_end == b"\0" or range_end > IDEMPOTENCY_PREFIX)
