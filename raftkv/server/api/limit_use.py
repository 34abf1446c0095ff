"""The usage of role quotas and of the limits that clients share, for `raftkv doctor`, the log and the metrics."""

from typing import Final, NamedTuple

from raftkv.errors.base import how_to_raise
from raftkv.server.replica.admission import RESERVE_PERCENT
from raftkv.server.store.store import Store
from raftkv.server.store.tally import SHARE_PERCENT, Tally
from raftkv.wire.users import QUOTA_LEASES

# A limit is reported as nearly used up once this percentage of it is in use. From the same percentage on, the store may
# refuse a user who holds too much of a limit that all users share (store/tally.py).
NOTICE_PERCENT: Final = SHARE_PERCENT
ROLES_SHOWN_MAX: Final = 10


class LimitUse(NamedTuple):
    """The usage of one limit of the cluster. `name` is the limit's name, and `what` names the things it counts."""

    name: str
    what: str
    used: int
    limit: int
    holders: Tally


class RoleUse(NamedTuple):
    """One quota of a role."""

    role: str
    kind: str
    used: int
    limit: int


class ExpiringUse(NamedTuple):
    """The leases in use, and the number at which new expiring keys are refused. That is half of `whole`."""

    whole: str
    remedy: str
    used: int
    limit: int


def use_of_expiring_keys(store: Store, *, shows_names: bool = False) -> list[ExpiringUse]:
    """The limits that replica/shares.py puts on expiring keys, the fullest first. Empty if there is no such key."""
    leases, leases_max, remedy = store.leases, store.cluster.settings.leases_max, how_to_raise("leases_max")
    if not leases.key_lease_count:
        return []
    found = [ExpiringUse("leases_max", remedy, len(leases), leases_max // 2)]
    if user := leases.by_user.largest_user():
        own = leases.by_user.of(user)
        share = max(own + leases_max - len(leases), 0) * SHARE_PERCENT // 100
        whole = f"the share of user {user!r}" if shows_names else "the share of a user"
        found.append(ExpiringUse(whole, remedy, own, share // 2))
    for use in use_of_roles(store):
        if use.kind == QUOTA_LEASES and use.used:
            whole = f"the quota of role {use.role!r}" if shows_names else "the quota of a role"
            found.append(ExpiringUse(whole, "`raftkv role set-quota` raises the quota", use.used, use.limit // 2))
    return sorted(found, key=lambda use: -use.used / max(use.limit, 1))


def use_of_limits(store: Store) -> list[LimitUse]:
    """The limits of the cluster that ordinary clients can use up."""
    settings, leases, sessions, pools = store.cluster.settings, store.leases, store.sessions, store.pools
    return [
        LimitUse("leases_max", "leases", len(leases), settings.leases_max, leases.by_user),
        LimitUse("sessions_max", "sessions", len(sessions), settings.sessions_max, sessions.by_user),
        LimitUse(
            "pool_requests_max", "pool requests", len(pools.requests), settings.pool_requests_max, pools.counts.tally
        ),
    ]


def use_of_roles(store: Store) -> list[RoleUse]:
    """All quotas of roles, the fullest first."""
    found = [
        RoleUse(role, kind, store.quota_use.used(role, kind), limit)
        for role, quotas in store.auth.quotas.items()
        for kind, limit in quotas.items()
    ]
    return sorted(found, key=lambda use: (-use.used / max(use.limit, 1), use.role, use.kind))


def near_limits(store: Store, *, shows_names: bool) -> list[tuple[str, str]]:
    """The limits and quotas that are nearly used up, each as a description and a remedy.

    Roles and users are named only with `shows_names`.
    """
    found = [_limit_notice(use, shows_names) for use in use_of_limits(store) if _is_near(use)]
    expiring = use_of_expiring_keys(store, shows_names=shows_names)
    found += [_expiring_notice(use) for use in expiring[:ROLES_SHOWN_MAX] if _is_near(use)]
    # A quota of 0 is always full, but it is a deliberate ban. So it is not reported while the role uses nothing.
    roles = [use for use in use_of_roles(store) if use.used and _is_near(use)]
    found += [_role_notice(use, shows_names) for use in roles[:ROLES_SHOWN_MAX]]
    if len(roles) > ROLES_SHOWN_MAX:
        text = f"{len(roles) - ROLES_SHOWN_MAX} more quotas of roles are nearly used up"
        found.append((text, "`raftkv role get ROLE` shows the quotas of a role"))
    return found


def _is_near(use: LimitUse | RoleUse | ExpiringUse) -> bool:
    return 100 * use.used >= NOTICE_PERCENT * use.limit


def _limit_notice(use: LimitUse, shows_names: bool) -> tuple[str, str]:
    text = f"uses {use.used} of {use.limit} {use.what} ({use.name})"
    if use.used >= use.limit:
        text += ", so new ones are refused"
    elif use.name == "leases_max" and use.limit - use.used <= use.limit * RESERVE_PERCENT // 100:
        text += ", and the rest is reserved for locks and for work that ends"
    if shows_names and (user := use.holders.largest_user()):
        text += f"; user {user!r} has the most: {use.holders.of(user)}"
    return text, f"end the {use.what} that are not needed; {how_to_raise(use.name)}"


def _expiring_notice(use: ExpiringUse) -> tuple[str, str]:
    text = f"uses {use.used} of the {use.limit} leases that limit expiring keys (half of {use.whole})"
    if use.used >= use.limit:
        text += ", so new keys with a TTL are refused"
    return text, f"delete expiring keys, use shorter TTLs, or put many keys on one lease; {use.remedy}"


def _role_notice(use: RoleUse, shows_names: bool) -> tuple[str, str]:
    role = f"role {use.role!r}" if shows_names else "a role"
    text = f"{role} uses {use.used} of its quota of {use.limit} {use.kind.replace('_', ' ')}"
    repair = "its users are refused at the quota: have them free some, or raise it with `raftkv role set-quota`"
    return text, repair if shows_names else f"{repair}. `raftkv doctor` names the role to a user with the role root"
