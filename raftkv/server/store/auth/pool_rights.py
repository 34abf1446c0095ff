"""Per-pool permissions, and the ownership of pool requests. Both apply from the store format TEAMS_FORMAT on.

A pool right is an ordinary key permission on a special key, which need not exist. Write permission on `pool_key` allows
administering the pool, and read permission allows seeing it. Write permission on `use_key` allows making requests in
the pool. Write permission on `grant_key(id)` allows a request with that id in every pool.

Deleting a request's key removes the request, so every write must respect the request's owner. This module therefore
removes the keys of other users' requests from the ranges that a user may write. The rules in access.py for puts,
deletes, transactions and leases then need no special case for pools.
"""

from typing import Any, Final, Iterable, Sequence

from raftkv.errors import PermissionDenied
from raftkv.server.store.auth.permissions import Coverage, Grants
from raftkv.server.store.members import Cluster
from raftkv.server.store.pools.model import Request
from raftkv.server.store.pools.pools import Pools
from raftkv.wire.admin_layouts import ListAnswer, NamedCommand
from raftkv.wire.commands import Answer, prefix_range_end
from raftkv.wire.layouts import view
from raftkv.wire.pools import (
    GRANT_PREFIX,
    KEY_PREFIX,
    POOL_WHY,
    POOLS,
    REQUEST_PREFIX,
    grant_key,
    pool_key,
    request_key,
    use_key,
)
from raftkv.wire.versions import TEAMS_FORMAT

_REQUEST_PREFIXES: Final = (REQUEST_PREFIX, GRANT_PREFIX)
_REQUEST_KEYS: Final = Coverage((prefix, prefix_range_end(prefix)) for prefix in _REQUEST_PREFIXES)


def administers(grants: Grants, pool: str) -> bool:
    return grants.is_root or grants.write.covers_key(pool_key(pool))


def _key_of(request: Request) -> bytes:
    return request_key(request.id) if request.waits else grant_key(request.id)


def _touches(coverage: Coverage, prefix: bytes) -> bool:
    return bool(coverage.parts(prefix, prefix_range_end(prefix)))


class PoolGrants(Grants):
    """The permissions of a user who may access some keys below `raftkv.pools/`.

    Permissions on those keys imply rights to see, use or administer resource pools. This class adds those rights.
    """

    __slots__ = ("_pools", "administers_all", "granted", "sees_any")

    def __init__(self, granted: Grants, pools: Pools) -> None:
        for name in Grants.__slots__:
            setattr(self, name, getattr(granted, name))
        self.granted = granted
        self._pools = pools
        every_pool = pool_key("")
        self.administers_all = granted.write.covers(every_pool, prefix_range_end(every_pool))
        self.sees_any = (
            _touches(granted.read, every_pool)
            or _touches(granted.write, every_pool)
            or _touches(granted.write, use_key(""))
        )
        self.read = _Readable(self)
        self.write = _Writable(self)

    def request_at(self, key: bytes) -> Request | None:
        """The pool request whose id follows REQUEST_PREFIX or GRANT_PREFIX in `key`; None if there is none."""
        return self._pools.requests.get(key[len(GRANT_PREFIX) :].decode(errors="replace"))

    def sees(self, pool: str) -> bool:
        return self.granted.read.covers_key(pool_key(pool)) or self._uses(pool)

    def _uses(self, pool: str) -> bool:
        return self.granted.write.covers_key(use_key(pool)) or administers(self.granted, pool)

    def may_request(self, request_id: str, pools: Iterable[str]) -> bool:
        return self.granted.write.covers_key(grant_key(request_id)) or all(map(self._uses, pools))

    def controls(self, request: Request) -> bool:
        """Whether the user may remove or change the request."""
        if any(administers(self.granted, pool) for pool in request.demand):
            return True
        # A request has no owner if it was made while authentication was off, or before the store format had owners.
        if not request.user:
            return self.granted.write.covers_key(grant_key(request.id))
        return request.user == self.user and self.may_request(request.id, request.demand)

    def check_request(self, request_id: str, pools: Iterable[str]) -> None:
        """Raise PermissionDenied unless the user may use all these pools.

        The owner of an existing request is not checked here. The request's key is attached to its lease, and access.py
        requires write permission on all keys of that lease. That protects the requests of other users.
        """
        for pool in sorted(pools):
            if not self.may_request(request_id, (pool,)):
                raise PermissionDenied(
                    f"user {self.user!r} may not use pool {pool!r}: it needs write on {use_key(pool).decode()}"
                )

    def check_release(self, request_id: str) -> None:
        """Raise PermissionDenied unless the user may release the request."""
        request = self._pools.requests.get(request_id)
        if request is None and not (self.sees_any or self.granted.write.covers_key(grant_key(request_id))):
            raise PermissionDenied(f"user {self.user!r} has no request {request_id!r}, and no right for any pool")
        if request is not None and request.user != self.user and not self.controls(request):
            pool = next(filter(self.sees, sorted(request.demand)), "NAME")
            raise PermissionDenied(
                f"user {self.user!r} may not end request {request_id!r}: only its owner can, and an administrator of "
                f"one of its pools, who needs write on {pool_key(pool).decode()}"
            )

    def owns_key(self, key: bytes) -> bool:
        """Whether the key represents one of this user's pool requests.

        Users may always see and remove their own requests.
        """
        request = self.request_at(key) if key.startswith(_REQUEST_PREFIXES) else None
        return request is not None and request.user == self.user

    def may_end_key(self, key: bytes) -> bool:
        request = self.request_at(key)
        if request is not None and request.user == self.user and key == _key_of(request):
            return True
        return self.write.covers_key(key)

    def check_read(self, command: Sequence[Any]) -> None:
        """Raise PermissionDenied unless the user may see the pool that is read.

        For a read of all pools, one visible pool is enough: `PoolRights.visible` removes the others from the answer.
        """
        name = "" if command[0] == POOLS else view(NamedCommand, command).name
        pools: Iterable[str] = ()
        if command[0] == POOL_WHY:
            request = self._pools.requests.get(name)
            pools = () if request is None else request.demand
        elif name:
            pools = (name,)
        if not (any(map(self.sees, pools)) if pools else self.sees_any):
            # The message must not reveal the pool of another user's request.
            pool = "" if command[0] == POOL_WHY else name
            what = f"pool {pool!r}" if pool else "the pool of this request" if pools else "any pool"
            raise PermissionDenied(
                f"user {self.user!r} may not see {what}: it needs read on {pool_key(pool or 'NAME').decode()}"
            )


class _Readable(Coverage):
    """The keys that a user may read: the granted ranges, and the key of each request in a pool that it may see."""

    __slots__ = ("_grants",)

    def __init__(self, grants: PoolGrants) -> None:
        self._starts, self._ends = grants.granted.read._starts, grants.granted.read._ends
        self._grants = grants

    def covers_key(self, key: bytes) -> bool:
        if Coverage.covers_key(self, key):
            return True
        if not key.startswith(_REQUEST_PREFIXES):
            # `raftkv pool acquire` reads this key to check that it can reach the cluster.
            return key == KEY_PREFIX and self._grants.sees_any
        # A client learns that its request was removed by finding the key gone. So a user who may see any pool may also
        # read the key of a request that does not exist.
        request = self._grants.request_at(key)
        return self._grants.sees_any if request is None else any(map(self._grants.sees, request.demand))

    def covers(self, key: bytes, range_end: bytes) -> bool:
        # The right to see a pool does not permit range reads or watches of its requests' keys, because those can read
        # history. At an older revision, the same key may have belonged to a request in a pool that the user may not
        # see.
        return self._grants.granted.read.covers(key, range_end)


class _Writable(Coverage):
    """The keys that a user may write: the granted ranges, with one exception.

    A request for a pool's capacity is represented by a key. That key is writable exactly if the user may remove or
    change the request (`PoolGrants.controls`).
    """

    __slots__ = ("_grants",)

    def __init__(self, grants: PoolGrants) -> None:
        self._starts, self._ends = grants.granted.write._starts, grants.granted.write._ends
        self._grants = grants

    def covers_key(self, key: bytes) -> bool:
        request = self._grants.request_at(key) if key.startswith(_REQUEST_PREFIXES) else None
        if request is None:
            return Coverage.covers_key(self, key)
        return self._grants.controls(request) and (key == _key_of(request) or Coverage.covers_key(self, key))

    def covers(self, key: bytes, range_end: bytes) -> bool:
        # Only an administrator of all pools may write a range that overlaps the keys of pool requests. For other users,
        # the owner of each request in the range would have to be checked, which would take too long.
        if range_end and not self._grants.administers_all and _REQUEST_KEYS.parts(key, range_end):
            return False
        return Coverage.covers(self, key, range_end)

    def covers_all(self, keys: Iterable[bytes]) -> bool:
        if self._grants.administers_all:
            return Coverage.covers_all(self, keys)
        return all(map(self.covers_key, keys))


class PoolRights:
    """Extends each user's key permissions with the rights to see, use and administer resource pools."""

    __slots__ = ("_by_user", "_cluster", "_generation", "_pools")

    def __init__(self, pools: Pools, cluster: Cluster) -> None:
        self._pools = pools
        self._cluster = cluster
        self._by_user: dict[str, Grants] = {}
        self._generation = -1

    def extended(self, grants: Grants, generation: int) -> Grants:
        """A non-root user's permissions, with pool rights added. `generation` is the current `Auth.generation`."""
        if self._cluster.format < TEAMS_FORMAT:
            return grants
        if generation != self._generation:
            self._by_user, self._generation = {}, generation
        found = self._by_user.get(grants.user)
        if found is None:
            has_rights = _touches(grants.read, KEY_PREFIX) or _touches(grants.write, KEY_PREFIX)
            found = self._by_user[grants.user] = PoolGrants(grants, self._pools) if has_rights else grants
        return found

    def of_outsider(self, grants: Grants) -> PoolGrants | None:
        """Wrap the permissions of a user who has no right on any resource pool, but may still own requests in one.

        Returns None for all other users, and while the store's format is older than TEAMS_FORMAT.
        """
        if self._cluster.format < TEAMS_FORMAT or isinstance(grants, PoolGrants):
            return None
        return PoolGrants(grants, self._pools)

    def visible(self, grants: Grants, command: Sequence[Any], answer: Answer) -> Answer:
        """Remove what the user may not see from the answer to a permitted read of resource pools."""
        if command[0] == POOL_WHY:
            return answer
        pools = self._pools.pools
        seen = set(filter(grants.sees, pools)) if isinstance(grants, PoolGrants) else set(pools)
        listing = ListAnswer(*answer)
        if command[0] != POOLS:
            rows = [row for row in listing.rows if not seen.isdisjoint(row["demand"])]
        else:
            rows = [row for row in listing.rows if row["name"] in seen]
        return list(listing._replace(rows=rows))
