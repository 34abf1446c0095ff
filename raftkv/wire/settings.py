"""The cluster-wide limits, which the state machine checks when it applies a log entry.

An entry must have the same result on every member, whatever its configuration file says. So the first leader puts
these limits into CREATE_CLUSTER, the state machine keeps them, and LIMITS_SET changes them (limit_changes.py). A
member's own limits bound only its local resources. This module is not in store/, because replica/ needs it too and the
two packages do not import each other.
"""

from dataclasses import asdict, dataclass, fields
from typing import Any, Final

from raftkv.common.limits import DEFAULT_LIMITS, Limits

_INT64_MAX = 2**63 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The limits that the state machine enforces. Names and units are those of raftkv.common.limits.Limits."""

    key_bytes_max: int = DEFAULT_LIMITS.key_bytes_max
    value_bytes_max: int = DEFAULT_LIMITS.value_bytes_max
    request_bytes_max: int = DEFAULT_LIMITS.request_bytes_max
    txn_operations_max: int = DEFAULT_LIMITS.txn_operations_max
    range_reply_bytes_max: int = DEFAULT_LIMITS.range_reply_bytes_max
    session_window: int = DEFAULT_LIMITS.session_window
    session_answer_bytes_max: int = DEFAULT_LIMITS.session_answer_bytes_max
    sessions_max: int = DEFAULT_LIMITS.sessions_max
    session_ttl_ms: int = DEFAULT_LIMITS.session_ttl_ms
    leases_max: int = DEFAULT_LIMITS.leases_max
    lease_keys_max: int = DEFAULT_LIMITS.lease_keys_max
    lease_ttl_ms_min: int = DEFAULT_LIMITS.lease_ttl_ms_min
    lease_expiry_keys_max: int = DEFAULT_LIMITS.lease_expiry_keys_max
    pools_max: int = DEFAULT_LIMITS.pools_max
    pool_requests_max: int = DEFAULT_LIMITS.pool_requests_max
    users_max: int = DEFAULT_LIMITS.users_max
    roles_max: int = DEFAULT_LIMITS.roles_max
    role_permissions_max: int = DEFAULT_LIMITS.role_permissions_max

    # LIMITS_SET maintains the following fields. Each is 0, and not stored, until it is needed.
    former_key_bytes_max: int = 0  # Keys of this length may still exist from before the limit was lowered.
    former_request_bytes_max: int = 0  # Requests of this size may remain in logs or clients after the limit is lowered.
    peer_message_bytes: int = 0  # Members must accept peer messages of this size, even above their own limits.
    value_is_set: int = 0  # 1 once LIMITS_SET has set value_bytes_max. Native and etcd clients then share that limit.

    @property
    def readable_key_bytes_max(self) -> int:
        """The longest key that can be read, compared and deleted."""
        former = self.former_key_bytes_max
        return former if former > self.key_bytes_max else self.key_bytes_max

    def to_items(self) -> dict[str, int]:
        """The non-zero fields as a dict, for CREATE_CLUSTER and the stored cluster record."""
        return {field.name: value for field in fields(self) if (value := getattr(self, field.name))}


NAMES: Final = tuple(field.name for field in fields(Settings) if hasattr(DEFAULT_LIMITS, field.name))
"""The names of the limits that are replicated across the cluster. Each member configures all other limits itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Merged(Limits):
    """A member's limits, with the cluster's limits overriding its own configuration."""

    settings: Settings

    def __post_init__(self) -> None:
        """Skip the consistency checks of Limits.

        The cluster's limits may exceed this member's own limit on peer messages. That is valid here, because
        `peer_message_bytes` raises the peer limit to match.
        """

    @property
    def readable_key_bytes_max(self) -> int:
        return self.settings.readable_key_bytes_max

    @property
    def frame_bytes_max(self) -> int:
        return max(self.request_bytes_max, self.settings.former_request_bytes_max)


class LimitsInForce:
    """The limits that a member checks requests against. They are valid until the cluster's `settings` change."""

    __slots__ = ("any_protocol", "native", "peer_message_bytes", "settings")

    def __init__(self, own: Limits, settings: Settings) -> None:
        self.settings = settings
        values = asdict(own) | {name: getattr(settings, name) for name in NAMES}
        self.any_protocol: Limits = _Merged(**values, settings=settings)
        # By default, etcd clients may write larger values than native clients. A new cluster replicates the larger
        # limit (Limits.with_etcd_values). Native clients keep the smaller one until LIMITS_SET sets value_bytes_max.
        if not settings.value_is_set and own.value_bytes_max < settings.value_bytes_max <= own.etcd_value_bytes_max:
            values["value_bytes_max"] = own.value_bytes_max
        self.native: Limits = _Merged(**values, settings=settings)
        self.peer_message_bytes: int = settings.peer_message_bytes
        # The cluster's request limit can exceed this member's own without any LIMITS_SET, if the member that created
        # the cluster had a different configuration. Peer messages must have room for such requests, too.
        if self.native.frame_bytes_max > own.request_bytes_max:
            self.peer_message_bytes = max(self.peer_message_bytes, 2 * self.native.frame_bytes_max)

    def to_items(self) -> dict[str, int]:
        """The limits of the cluster as users see them: the answer to LIMITS."""
        return {name: getattr(self.native, name) for name in NAMES}


def settings_of(limits: Limits) -> Settings:
    """Extract from a member's configured limits those that must be the same across the cluster."""
    return Settings(**{name: getattr(limits, name) for name in NAMES})


def settings_from(items: Any) -> Settings | None:
    """The inverse of `Settings.to_items`; None if `items` is not such a mapping.

    A missing name gets its default, and an unknown name is ignored.
    """
    if type(items) is not dict:
        return None
    known = {field.name for field in fields(Settings)}
    chosen = {name: value for name, value in items.items() if name in known}
    if not all(type(value) is int and 0 < value <= _INT64_MAX for value in chosen.values()):
        return None
    return Settings(**chosen)
