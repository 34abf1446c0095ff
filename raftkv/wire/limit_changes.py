"""Which changes of the cluster's limits (settings.py) are accepted: the rules of LIMITS_SET.

Every member must apply a LIMITS_SET alike, so changing a bound in this file needs a new store format (versions.py).
A limit may be lowered below the current usage: existing data stays, and only further growth is refused.
"""

from dataclasses import fields, replace
from typing import Any, Final, Mapping, NamedTuple

from raftkv.common.limits import KIB, MIB, Limits, show_limit
from raftkv.errors import InvalidRequest
from raftkv.wire.settings import Settings

REQUEST_BYTES_CEILING: Final = 16 * MIB
_COUNT_MAX: Final = 2**31 - 1


class Rule(NamedTuple):
    """What a limit bounds, and the range in which it can be set."""

    meaning: str
    lowest: int = 1
    highest: int = _COUNT_MAX
    why_lowest: str = "the cluster's own locks, jobs and pools need that much"


RULES: Final[Mapping[str, Rule]] = {
    # The limits on keys, values, requests and transactions cannot be lowered below their defaults. The job queue, for
    # example, rewrites stored jobs. If a job exceeded a lowered limit, that write would fail and block its queue.
    "key_bytes_max": Rule("largest key", 16 * KIB, 64 * KIB),
    "value_bytes_max": Rule("largest value", MIB, REQUEST_BYTES_CEILING),
    "request_bytes_max": Rule("keys and values of one request", 1536 * KIB, REQUEST_BYTES_CEILING),
    "txn_operations_max": Rule("operations in one branch of a transaction", 128, 10_000),
    "range_reply_bytes_max": Rule("one answer to a range; clients read on", 64 * KIB, 32 * MIB),
    "session_window": Rule("unanswered writes of one client", 1024, 65_536, "clients send that many writes at once"),
    "session_answer_bytes_max": Rule(
        "answers kept for the retries of one client", MIB, 64 * MIB, "a retry of `take` needs its first answer"
    ),
    "sessions_max": Rule("clients that have written recently"),
    "session_ttl_ms": Rule("how long an idle client's session is kept", 1, 86_400_000),
    "leases_max": Rule("leases"),
    "lease_keys_max": Rule("keys of one lease"),
    "lease_ttl_ms_min": Rule("shortest TTL of a new lease", 1_000, 60_000, "a lease must outlast a late renewal"),
    "lease_expiry_keys_max": Rule("keys that expiring leases delete in one step"),
    "pools_max": Rule("pools"),
    "pool_requests_max": Rule("pool requests, granted and waiting"),
    "users_max": Rule("users"),
    "roles_max": Rule("roles"),
    "role_permissions_max": Rule("permissions of one role"),
}


def check_name(name: Any) -> None:
    """Raises InvalidRequest unless this is the name of a limit of the cluster."""
    if type(name) is str and name in RULES:
        return
    if any(field.name == name for field in fields(Limits)):
        raise InvalidRequest(
            f"{name} is a limit of each member, not of the cluster: set it under [limits] in the member's "
            f"configuration file or as RAFTKV_LIMITS_{name.upper()}, and restart the member"
        )
    raise InvalidRequest(f"there is no limit {name!r:.80}: `raftkv limits` lists them")


def check_limits_set(command: Any, bounds: Limits | Settings) -> int:
    """Check the shape of a LIMITS_SET for validate.py. Raises InvalidRequest."""
    limits = command[2] if len(command) == 3 else None
    if type(limits) is not dict or not limits:
        raise InvalidRequest("LIMITS_SET needs at least one limit with its value")
    for name, value in limits.items():
        check_name(name)
        if type(value) is not int or not 0 < value < 2**63:
            raise InvalidRequest(f"{name} must be a positive integer of at most 63 bits")
    return 0


def changed(old: Settings, changes: Mapping[str, int]) -> Settings:
    """The settings after a valid LIMITS_SET. Raises InvalidRequest if they would not be safe."""
    for name, value in changes.items():
        _check_range(name, getattr(old, name), value)
    new = replace(old, **changes)
    if "value_bytes_max" in changes:
        new = replace(new, value_is_set=1)
    if new.key_bytes_max < old.readable_key_bytes_max:
        new = replace(new, former_key_bytes_max=old.readable_key_bytes_max)
    if new.request_bytes_max < old.request_bytes_max:
        new = replace(new, former_request_bytes_max=max(old.former_request_bytes_max, old.request_bytes_max))
    if new.range_reply_bytes_max > old.range_reply_bytes_max or new.request_bytes_max > old.request_bytes_max:
        # The limits count only keys and values. The factor 2 leaves room for the encoding of a peer message.
        needed_bytes = 2 * max(new.request_bytes_max + MIB, new.range_reply_bytes_max)
        new = replace(new, peer_message_bytes=max(old.peer_message_bytes, needed_bytes))
    if changes.keys() & {"key_bytes_max", "value_bytes_max", "request_bytes_max"}:
        _check_together(new)
    return new


def _check_range(name: str, old: int, new: int) -> None:
    """Raises InvalidRequest if `new` is outside the allowed range of this limit.

    A cluster may have been created with a value outside the range. It may keep that value, or move it closer.
    """
    rule, wanted = RULES[name], show_limit(name, new)
    if new > max(old, rule.highest):
        raise InvalidRequest(f"{wanted} is too high: the highest is {show_limit(name, rule.highest)}")
    if new < min(old, rule.lowest):
        raise InvalidRequest(f"{wanted} is too low: the lowest is {show_limit(name, rule.lowest)}; {rule.why_lowest}")
    if name == "session_ttl_ms" and new < old:
        # There is a second reason besides the one in the message: sessions must expire in the order of their last use
        # (server/store/sessions.py), and a lower TTL would break that order.
        raise InvalidRequest(
            f"{wanted} is below the current {old}: it cannot be lowered, "
            "because connected clients rely on it to apply each write exactly once"
        )


def _check_together(new: Settings) -> None:
    request = show_limit("request_bytes_max", new.request_bytes_max)
    if new.value_bytes_max > new.request_bytes_max:
        raise InvalidRequest(
            f"{show_limit('value_bytes_max', new.value_bytes_max)} must not be above {request}, "
            "because a value must fit into a request: set both in one command"
        )
    if 4 * new.readable_key_bytes_max > new.request_bytes_max:
        raise InvalidRequest(
            f"{request} must be at least four times {show_limit('key_bytes_max', new.readable_key_bytes_max)}, "
            "the longest key that can be stored, so that a transaction can compare and delete it"
        )
