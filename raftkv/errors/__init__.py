"""The error classes. Each has a stable code and says whether the write may have happened.

A caller decides about a retry by `may_have_happened`. False: the request changed nothing and never will. True: the
outcome is unknown. Protocols carry the code, not the class; `from_code` returns the class. Two classes with the same
code fail at import. The first paragraph of a class's docstring is its default message.
"""

from raftkv.errors.auth import *  # noqa: F403
from raftkv.errors.base import InvalidRequest as InvalidRequest
from raftkv.errors.base import RaftKVError as RaftKVError
from raftkv.errors.base import all_codes as all_codes
from raftkv.errors.base import from_code as from_code
from raftkv.errors.coordination import *  # noqa: F403

# The member cannot serve the request: nothing changed, and another member may be able to.


class NotLeader(RaftKVError):
    """This member is not the leader."""

    # details: leader {id, name, address}, None during an election; members [{id, name, address}]
    code = "not_leader"
    retryable = True


class NoQuorum(RaftKVError):
    """This member cannot reach a majority of the cluster."""

    # details: members [{id, name, address}]. may_have_happened is True for pending writes, False for new ones.
    code = "no_quorum"
    retryable = True


class ShuttingDown(RaftKVError):
    """This member is shutting down."""

    code = "shutting_down"
    retryable = True


class Overloaded(RaftKVError):
    """Too many requests are pending; try again later."""

    code = "overloaded"
    retryable = True


# The outcome is unknown.


class OutcomeUnknown(RaftKVError):
    """The write may have happened: the connection failed, the leader changed or the time ran out before the answer."""

    code = "outcome_unknown"
    may_have_happened = True


class LeadershipLost(RaftKVError):
    """The leader lost leadership before the write was committed; the next leader may still commit it."""

    code = "leadership_lost"
    retryable = True
    may_have_happened = True


class DeadlineExceeded(RaftKVError):
    """The request was not completed before its deadline."""

    code = "deadline_exceeded"
    retryable = True


class SessionExpired(RaftKVError):
    """The client session has expired, so it is unknown whether the write was applied: read the key before you repeat
    it.
    """

    code = "session_expired"
    may_have_happened = True


class SessionWindow(RaftKVError):
    """The sequence number of the write is outside the session's window, so its answer is not kept."""

    code = "session_window"
    may_have_happened = True


class AnswerDropped(RaftKVError):
    """The write was already applied, but its answer was too large to keep for a retry."""

    code = "answer_dropped"
    may_have_happened = True


# The request is refused: nothing changed.


class TooManySessions(RaftKVError):
    """The maximum number of client sessions (sessions_max) is reached."""

    code = "too_many_sessions"


class KeyEmpty(InvalidRequest):
    """The key is empty."""

    code = "key_empty"


class KeyTooLarge(InvalidRequest):
    """The key is larger than the limit (key_bytes_max)."""

    code = "key_too_large"


class ValueTooLarge(InvalidRequest):
    """The value is larger than the limit (value_bytes_max)."""

    code = "value_too_large"


class RequestTooLarge(InvalidRequest):
    """The request is larger than the limit (request_bytes_max): split it."""

    code = "request_too_large"


class TooManyOperations(InvalidRequest):
    """The transaction has more operations than the limit (txn_operations_max): split it."""

    code = "too_many_operations"


class DuplicateKey(InvalidRequest):
    """The transaction changes a key twice."""

    code = "duplicate_key"


class ValueProvided(InvalidRequest):
    """A value and ignore_value cannot be combined."""

    code = "value_provided"


class LeaseProvided(InvalidRequest):
    """A lease and ignore_lease cannot be combined."""

    code = "lease_provided"


class KeyNotFound(RaftKVError):
    """The request needs an existing key, but the key does not exist."""

    code = "key_not_found"


class NotANumber(RaftKVError):
    """The value is not a 64-bit decimal integer, so it cannot be incremented."""

    code = "not_a_number"


class LeaseNotFound(RaftKVError):
    """The lease does not exist."""

    code = "lease_not_found"


class LeaseExists(RaftKVError):
    """A lease with this id already exists."""

    code = "lease_exists"


class LeaseTtlTooLarge(InvalidRequest):
    """The lease TTL exceeds the maximum of 9,000,000,000 seconds."""

    code = "lease_ttl_too_large"


class TooManyLeases(RaftKVError):
    """The maximum number of leases (leases_max), the user's share of it, or the quota of a role is reached."""

    # details: role, quota, limit, used (of a role's quota); reserve (True: RESERVED may still succeed)
    code = "too_many_leases"


class TooManyKeys(RaftKVError):
    """The lease has reached its maximum number of keys (lease_keys_max): use another lease."""

    code = "too_many_keys"


class FencingTokenStale(RaftKVError):
    """The fencing token is no longer valid: the lock was released, lost or acquired by another client."""

    # details: key, create_revision (the expected one), actual (0: the key does not exist)
    code = "fencing_token_stale"


class Compacted(RaftKVError):
    """The requested revision has been compacted: use a newer one."""

    code = "compacted"


class WatchCompacted(Compacted):
    """Events that the watch has not received yet have been compacted: read the keys again, then watch from that
    revision.
    """

    # details: compact_revision (the oldest revision that is kept), wanted_revision
    code = "watch_compacted"

    @property
    def compact_revision(self) -> int:
        """The oldest revision that can be watched from."""
        return int(self.details.get("compact_revision", 0))


class FutureRevision(RaftKVError):
    """The requested revision is newer than the current one."""

    code = "future_revision"


class NoSpace(RaftKVError):
    """The disk is full, or the quota of the store or of a role is reached: writes are refused, reads still work.
    Free space, or delete keys and compact.
    """

    code = "no_space"


class CorruptAlarm(RaftKVError):
    """The CORRUPT alarm is raised: writes are refused until it is disarmed."""

    # details: members (the ones for which it was raised)
    code = "corrupt_alarm"


class Unsupported(RaftKVError):
    """This member or this version of the cluster does not support the operation."""

    code = "unsupported"


class TransferRefused(RaftKVError):
    """Leadership cannot be transferred as requested."""

    code = "transfer_refused"


class MembershipRefused(RaftKVError):
    """The membership cannot be changed as requested; nothing was changed."""

    code = "membership_refused"


class MemberNotFound(MembershipRefused):
    """There is no member with this name or id."""

    code = "member_not_found"


class PeerAddressTaken(MembershipRefused):
    """Another member has this peer address."""

    code = "peer_address_taken"


class NotALearner(MembershipRefused):
    """The member is already a voter."""

    code = "not_a_learner"


class LearnerNotReady(MembershipRefused):
    """The learner cannot be promoted yet: it has not caught up with the leader."""

    code = "learner_not_ready"


class QuorumWouldBeLost(MembershipRefused):
    """The change would leave too few reachable voters for a quorum."""

    code = "quorum_would_be_lost"


class MembershipBusy(RaftKVError):
    """Another membership change is in progress; try again in a moment."""

    code = "membership_busy"
    retryable = True


# The connection: wrong cluster, wrong protocol, no connection.


class ClusterMismatch(RaftKVError):
    """The other side belongs to another cluster: check the address and the cluster name."""

    code = "cluster_mismatch"


class IncarnationMismatch(RaftKVError):
    """The member's data directory was replaced: remove the member from the cluster, then add it again."""

    code = "incarnation_mismatch"


class ProtocolError(RaftKVError):
    """The received data does not follow the protocol: check the port, or upgrade the older side."""

    code = "protocol_error"


class Unreachable(RaftKVError):
    """No member of the cluster could be reached; nothing was sent."""

    code = "unreachable"
    retryable = True


class ClientClosed(RaftKVError):
    """The client was closed."""

    code = "client_closed"


# The local process and its disk.


class ConfigError(RaftKVError):
    """A setting has an invalid value."""

    code = "config"


class DataDirectoryInUse(RaftKVError):
    """Another process is using this data directory."""

    code = "data_directory_in_use"


class WrongDataDirectory(RaftKVError):
    """The data directory belongs to another cluster or another member."""

    code = "wrong_data_directory"


class Corruption(RaftKVError):
    """Stored data is damaged."""

    # details: file, offset. The message names both and says what to do.
    code = "corruption"


class DiskFailure(RaftKVError):
    """Reading or writing the log or the store failed, so this member must stop."""

    code = "disk_failure"


class Diverged(RaftKVError):
    """This member's store differs from that of a quorum, so this member must stop."""

    # details: index, digest (this member's), agreed_digest (the quorum's). The message says what to do.
    code = "diverged"


class MissingExtra(RaftKVError):
    """An optional part of raftkv is not installed."""

    code = "missing_extra"


class Internal(RaftKVError):
    """A bug in raftkv. Please report it with the logs."""

    code = "internal"
    may_have_happened = True
