"""Tracks how much of its quotas each role uses.

The quotas are replicated (auth/users.py). Each member derives the usage from its state, and apply never reads it.
Instead, the leader refuses writes over a quota before it proposes them (replica/shares.py).
"""

from typing import Final, Hashable, Sequence

from raftkv.server.store.auth.permissions import Grants
from raftkv.server.store.auth.users import Auth
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.range_sizes import RangeSize, RangeSizes
from raftkv.server.store.tally import Tally
from raftkv.wire.users import QUOTA_BYTES, QUOTA_LEASES, QUOTA_POOL_REQUESTS, ROOT

KEYS_PER_STEP: Final = 512


class QuotaUse:
    """The quota usage of each role. `update` must be called after each change of users and roles."""

    def __init__(self, auth: Auth, mvcc: Mvcc, pool_requests: Tally) -> None:
        self._auth = auth
        self._mvcc = mvcc
        self._tallies = {QUOTA_LEASES: mvcc.leases.by_user, QUOTA_POOL_REQUESTS: pool_requests}
        self._roles_of: dict[Hashable, Sequence[str]] = {}
        self._sizes: dict[str, RangeSize] = {}
        self.uncounted: list[RangeSize] = []
        """The roles' byte counters for which `step` has not yet scanned all existing keys."""
        self.update()

    def update(self) -> None:
        """Adopt the current users, roles and quotas. A role's bytes are recounted only if its ranges have changed."""
        auth = self._auth
        if not (auth.quotas or self._roles_of or self._sizes):
            return
        self._roles_of = {
            name: roles
            for name, user in auth.users.items()
            if ROOT not in user.roles and (roles := [role for role in user.roles if role in auth.quotas])
        }
        for tally in self._tallies.values():
            tally.group_by(self._roles_of)
        sizes: dict[str, RangeSize] = {}
        for role, quota in auth.quotas.items():
            if QUOTA_BYTES in quota:
                ranges = Grants("", (), auth.roles[role], is_root=False).write.ranges()
                known = self._sizes.get(role)
                sizes[role] = known if known is not None and known.ranges == ranges else RangeSize(ranges)
        if sizes != self._sizes:
            self._sizes = sizes
            self._mvcc.sizes = RangeSizes(sizes.values()) if sizes else None
            self.uncounted = [size for size in sizes.values() if size.resume is not None]

    def step(self) -> None:
        """Scan the next few existing keys of one role, and add their sizes to its usage.

        Such a scan is needed when a quota of bytes is new, and after the store was opened.
        """
        mvcc = self._mvcc
        if self.uncounted and not mvcc.is_applying:
            # The roles are scanned round-robin, so that one with many keys does not delay the others.
            size = self.uncounted.pop(0)
            size.step(lambda start, end: mvcc.scan(start, end, None, KEYS_PER_STEP))
            if size.resume is not None:
                self.uncounted.append(size)

    def roles_of(self, user: str | None) -> Sequence[str]:
        """The roles whose quotas apply to a user. No quota applies to a user with the role root."""
        return self._roles_of.get(user, ())

    def used(self, role: str, kind: str) -> int:
        """A role's usage of one quota. Its usage in bytes is incomplete until `step` has scanned all its keys."""
        return self._sizes[role].size_bytes if kind == QUOTA_BYTES else self._tallies[kind].by_role.get(role, 0)

    def covers(self, role: str, key: bytes) -> bool:
        """Whether a key counts for the role's quota of bytes."""
        sizes = self._mvcc.sizes
        return sizes is not None and self._sizes.get(role) in sizes.containing(key)

    def record_of(self, key: bytes) -> bytes | None:
        return self._mvcc.get(key)

    def report(self, role: str) -> dict[str, list[int | None]]:
        """The limit and the use of each quota of a role, as ROLE_GET answers them."""
        self.step()  # One step is enough to finish counting a role with few keys.
        found: dict[str, list[int | None]] = {}
        for kind, limit in self._auth.quotas[role].items():
            is_known = kind != QUOTA_BYTES or self._sizes[role].resume is None
            found[kind] = [limit, self.used(role, kind) if is_known else None]
        return found
