"""Data above the cluster's limit for one value, stored in pieces, and the leases that chords and pieces share.

Pieces are written only after the cluster has refused the whole value, because the limit can change at any time.
"""

from contextlib import suppress
from hashlib import sha256
from typing import Callable, Final, TypeVar

import raftkv
from raftkv.client.process import clock
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.errors import LeaseExists, LeaseNotFound, RequestTooLarge, TooManyKeys, ValueTooLarge
from raftkv.integrations.celery.result_leases import put_or_reserve

TOO_LARGE: Final = (ValueTooLarge, RequestTooLarge)
PIECE_BYTES: Final = 512 * 1024
REFERENCE: Final = b"\0pieces:"
"""The start of a value that refers to pieces. The digest of the data follows."""
SLOT: Final = 0.05
"""The fraction of its lifetime for which a lease gets new keys, and after which a process renews it again."""
RENEWALS_MAX: Final = 1_000

T = TypeVar("T")


class Leases:
    """Leases for expiring keys of one purpose, which all processes share.

    The id of a lease is derived from the purpose and the current slot of time, so processes agree on it without a
    request. When a lease has reached its limit of keys, the next id of that slot is used.
    """

    def __init__(self, kv: raftkv.Client, purpose: bytes, ttl_s: float) -> None:
        self._kv = kv
        self._purpose = purpose
        self.ttl_s = ttl_s
        self._renewed_at: dict[int, float] = {}

    def use(self, write: Callable[[int], T]) -> T:
        """Call `write` with the id of a lease that lasts at least `ttl_s` from now, or with 0 if `ttl_s` is 0."""
        if not self.ttl_s:
            return write(0)
        slot, number = clock.time() // (self.ttl_s * SLOT), 0
        while True:
            digest = sha256(b"%s %f %d %d" % (self._purpose, self.ttl_s, slot, number)).digest()
            with suppress(TooManyKeys):
                return self._use(int.from_bytes(digest[:8], "big") >> 1, write)
            number += 1

    def _use(self, lease_id: int, write: Callable[[int], T]) -> T:
        try:
            self.renew(lease_id)
            return write(lease_id)
        except LeaseNotFound:
            with suppress(LeaseExists):
                run(reserve.grant(blocking(self._kv), self.ttl_s * (1 + SLOT), lease_id, ends_work=True))
            return write(lease_id)

    def renew(self, lease_id: int) -> None:
        """Make a lease last for at least `ttl_s` from now. Raises LeaseNotFound."""
        now = clock.monotonic()
        renewed_at = self._renewed_at.get(lease_id)
        if lease_id and (renewed_at is None or now - renewed_at >= self.ttl_s * SLOT):
            self._kv.lease_keep_alive_once(lease_id)
            if len(self._renewed_at) >= RENEWALS_MAX:
                self._renewed_at.clear()
            self._renewed_at[lease_id] = now


def store(kv: raftkv.Client, folder: bytes, data: bytes, lease_id: int) -> bytes:
    """Write the pieces below `folder`, and return the reference to them. It is safe to repeat."""
    digest = sha256(data).hexdigest().encode()
    for start in range(0, len(data), PIECE_BYTES):
        put_or_reserve(kv, b"%s%s/%012d" % (folder, digest, start), data[start : start + PIECE_BYTES], lease_id)
    return REFERENCE + digest


def load(kv: raftkv.Client, folder: bytes, value: bytes) -> bytes:
    """Return `value` itself, or the data that it refers to. Raises LookupError if pieces are missing."""
    if not value.startswith(REFERENCE):
        return value
    digest = value.removeprefix(REFERENCE)
    data = b"".join(pair.value for pair in kv.scan(folder + digest + b"/"))
    if sha256(data).hexdigest().encode() != digest:
        raise LookupError(f"the keys below {folder + digest!r} have expired or were deleted")
    return data
