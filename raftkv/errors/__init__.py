"""The errors of raftkv. All derive from RaftKVError, have a stable code, and say whether the write may have happened.

Check `may_have_happened` before you retry a write. If it is False, the call has changed nothing and never will. If
it is True, the write may have been applied, or may still be: repeat it only with a condition such as `if_revision`.

Protocols carry the code, and `from_code` turns it back into an error. Two classes with the same code fail at import.
A class's `default_message` is what programs print, so keep it when you reword the docstring.
"""

from raftkv.errors.auth import *  # noqa: F403
from raftkv.errors.base import InvalidRequest as InvalidRequest
from raftkv.errors.base import RaftKVError as RaftKVError
from raftkv.errors.base import all_codes as all_codes
from raftkv.errors.base import from_code as from_code
from raftkv.errors.coordination import *  # noqa: F403

# The member cannot serve the request: nothing changed, and another member may be able to.


class NotLeader(RaftKVError):
    """This member is not the leader.

    The client follows this redirect by itself, so programs rarely see it. Try again when the election is over.
    `details` has the `leader` (None during an election) and the `members`, each with `id`, `name` and `address`.
    """

    code = "not_leader"
    default_message = "This member is not the leader."
    retryable = True


class NoQuorum(RaftKVError):
    """This member cannot reach a majority of the cluster.

    The client raises it when no member has had a quorum until the deadline. Start the missing members or repair the
    network; `raftkv doctor` helps. Writes that were already pending may have happened, new writes have not. When a
    member sends it, `details` has the `members`, each with `id`, `name` and `address`.
    """

    code = "no_quorum"
    default_message = "This member cannot reach a majority of the cluster."
    retryable = True


class ShuttingDown(RaftKVError):
    """This member is shutting down.

    The client asks another member by itself. For a call to one particular member, try again after its restart.
    """

    code = "shutting_down"
    default_message = "This member is shutting down."
    retryable = True


class Overloaded(RaftKVError):
    """Too many requests are pending; try again later.

    The client backs off and retries until its deadline. If the error persists, keep fewer requests in flight. If
    `details` has a `user`, only that user has reached its share.
    """

    code = "overloaded"
    default_message = "Too many requests are pending; try again later."
    retryable = True


# The outcome is unknown.


class OutcomeUnknown(RaftKVError):
    """The write may have happened: the connection failed, the leader changed or the time ran out before the answer.

    It is raised when the client cannot safely retry, mainly with `session=False`. The write can still be applied
    later, so repeat it only with a condition such as `if_revision`.
    """

    code = "outcome_unknown"
    default_message = (
        "The write may have happened: the connection failed, the leader changed or the time ran out before the answer."
    )
    may_have_happened = True


class LeadershipLost(RaftKVError):
    """The leader lost leadership before the write was committed; the next leader may still commit it.

    A client with a session retries by itself. Otherwise, repeat the write only with a condition.
    """

    code = "leadership_lost"
    default_message = "The leader lost leadership before the write was committed; the next leader may still commit it."
    retryable = True
    may_have_happened = True


class DeadlineExceeded(RaftKVError):
    """The request was not completed before its deadline.

    The cluster was slow or unavailable, or the condition of a wait did not hold in time. Check `may_have_happened`
    before you repeat a write, and consider a longer `timeout`. If the `cause` in `details` is `not_sent`, the call has
    waited behind other work of its own program: make fewer calls at once.
    """

    code = "deadline_exceeded"
    default_message = "The request was not completed before its deadline."
    retryable = True


class SessionExpired(RaftKVError):
    """The client session has expired, so it is unknown whether the write was applied: read the key before you repeat
    it.

    The cluster forgets a client that was cut off for too long, ten minutes by default. The client stays usable, with a
    new session.
    """

    code = "session_expired"
    default_message = (
        "The client session has expired, so it is unknown whether the write was applied: read the key before you "
        "repeat it."
    )
    may_have_happened = True


class SessionWindow(RaftKVError):
    """The sequence number of the write is outside the session's window, so its answer is not kept.

    Another process that was restored from the same memory snapshot has used the session. Read the key before you repeat
    the write.
    """

    code = "session_window"
    default_message = "The sequence number of the write is outside the session's window, so its answer is not kept."
    may_have_happened = True


class AnswerDropped(RaftKVError):
    """The write, or one of the branches of the transaction, has run, but its answer was too large.

    It was too large to send, or it was lost and too large to keep for a retry. Do not repeat the write; read the keys
    to learn the result.
    """

    code = "answer_dropped"
    default_message = "The write, or one of the branches of the transaction, has run, but its answer was too large."
    may_have_happened = True


# The request is refused: nothing changed.


class TooManySessions(RaftKVError):
    """The maximum number of client sessions (sessions_max) is reached.

    Share one client instead of making many, because the session of a closed client stays until it expires. `raftkv
    limits set sessions_max=N` raises the limit, and needs no session itself.
    """

    code = "too_many_sessions"
    default_message = "The maximum number of client sessions (sessions_max) is reached."


class KeyEmpty(InvalidRequest):
    """The key is empty.

    A key needs at least one byte. Check for a variable that is empty by mistake.
    """

    code = "key_empty"
    default_message = "The key is empty."


class KeyTooLarge(InvalidRequest):
    """The key is larger than the limit (key_bytes_max).

    Use a shorter key, or raise the limit with `raftkv limits set`. The default is 16 KiB.
    """

    code = "key_too_large"
    default_message = "The key is larger than the limit (key_bytes_max)."


class ValueTooLarge(InvalidRequest):
    """The value is larger than the limit (value_bytes_max).

    Split the value or store it elsewhere, or raise the limit with `raftkv limits set`. The default is 1 MiB.
    """

    code = "value_too_large"
    default_message = "The value is larger than the limit (value_bytes_max)."


class RequestTooLarge(InvalidRequest):
    """The request is larger than the limit (request_bytes_max): split it.

    A transaction counts with all of its keys and values. `raftkv limits set` raises the limit. A read gets this
    error, too, if its whole answer would be too large.
    """

    code = "request_too_large"
    default_message = "The request is larger than the limit (request_bytes_max): split it."


class TooManyOperations(InvalidRequest):
    """The transaction has more operations than the limit (txn_operations_max): split it.

    The limit applies to each branch, and is 128 by default. `raftkv limits set` raises it.
    """

    code = "too_many_operations"
    default_message = "The transaction has more operations than the limit (txn_operations_max): split it."


class DuplicateKey(InvalidRequest):
    """The transaction changes a key twice.

    Within one branch, a key that is put cannot be put again or deleted. Keep only the change that should last.
    """

    code = "duplicate_key"
    default_message = "The transaction changes a key twice."


class ValueProvided(InvalidRequest):
    """A value and ignore_value cannot be combined.

    etcd's `ignore_value` keeps the current value of the key, so send an empty value with it.
    """

    code = "value_provided"
    default_message = "A value and ignore_value cannot be combined."


class LeaseProvided(InvalidRequest):
    """A lease and ignore_lease cannot be combined.

    etcd's `ignore_lease` keeps the current lease of the key, so send no lease with it.
    """

    code = "lease_provided"
    default_message = "A lease and ignore_lease cannot be combined."


class KeyNotFound(RaftKVError):
    """The request needs an existing key, but the key does not exist.

    A put with etcd's `ignore_value` or `ignore_lease` raises it: create the key first. The client's `get` does not
    raise it, but returns its default.
    """

    code = "key_not_found"
    default_message = "The request needs an existing key, but the key does not exist."


class PreconditionFailed(RaftKVError):
    """The key does not have the revision that `if_revision` names, so nothing was changed.

    Read the key again before you retry. `details` has the `key` and its `mod_revision`, which is 0 for a missing key.
    """

    code = "precondition_failed"
    default_message = "The key does not have the expected revision."


class NotANumber(RaftKVError):
    """The value is not a 64-bit decimal integer, so it cannot be incremented.

    It is also raised if the sum would not fit in 64 bits. Check what else writes to the key, or reset its value.
    """

    code = "not_a_number"
    default_message = "The value is not a 64-bit decimal integer, so it cannot be incremented."


class LeaseNotFound(RaftKVError):
    """The lease does not exist.

    It has expired, was revoked, or was never granted, and any keys that it had are deleted. Grant a new lease, and
    write the keys again.
    """

    code = "lease_not_found"
    default_message = "The lease does not exist."


class LeaseExists(RaftKVError):
    """A lease with this id already exists.

    `lease_grant` raises it for a `lease_id` that is in use. Choose another id, or let the cluster choose.
    """

    code = "lease_exists"
    default_message = "A lease with this id already exists."


class LeaseTtlTooLarge(InvalidRequest):
    """The lease TTL exceeds the maximum of 9,000,000,000 seconds.

    Check that the TTL is given in seconds. A key that should never expire needs no lease.
    """

    code = "lease_ttl_too_large"
    default_message = "The lease TTL exceeds the maximum of 9,000,000,000 seconds."


class TooManyLeases(RaftKVError):
    """The maximum number of leases (leases_max), the user's share of it, or the quota of a role is reached.

    Revoke leases that are not needed, attach several keys to one lease, or have the limit raised. For the quota of a
    role, `details` has `role`, `quota`, `limit` and `used`.
    """

    # If `details["reserve"]` is True, the grant may still succeed when it is wrapped in the command RESERVED.
    code = "too_many_leases"
    default_message = (
        "The maximum number of leases (leases_max), the user's share of it, or the quota of a role is reached."
    )


class TooManyKeys(RaftKVError):
    """The lease has reached its maximum number of keys (lease_keys_max): use another lease.

    A write that would attach one more key to the lease raises it.
    """

    code = "too_many_keys"
    default_message = "The lease has reached its maximum number of keys (lease_keys_max): use another lease."


class FencingTokenStale(RaftKVError):
    """The fencing token is no longer valid: the lock was released, lost or acquired by another client.

    A guarded write raises it, and has changed nothing. Stop the work that relied on the lock, or acquire the lock
    again. `details` has the guard's `key`, the expected `create_revision`, and the `actual` one, which is 0 if the key
    does not exist.
    """

    code = "fencing_token_stale"
    default_message = "The fencing token is no longer valid: the lock was released, lost or acquired by another client."


class Compacted(RaftKVError):
    """The requested revision has been compacted: use a newer one.

    The cluster keeps old revisions only for a limited time. Read at the current revision, or restart a scan.
    """

    code = "compacted"
    default_message = "The requested revision has been compacted: use a newer one."


class WatchCompacted(Compacted):
    """Events that the watch has not received yet have been compacted: read the keys again.

    The watch started too far in the past, or fell behind, and is closed. After the new read, start a watch at the
    revision of that read plus one. `details` has `compact_revision`, the oldest revision that is kept, and
    `wanted_revision`.
    """

    code = "watch_compacted"
    default_message = (
        "Events that the watch has not received yet have been compacted: read the keys again, then watch from that "
        "revision."
    )

    @property
    def compact_revision(self) -> int:
        """The oldest revision that can be watched from."""
        return int(self.details.get("compact_revision", 0))


class FutureRevision(RaftKVError):
    """The requested revision is newer than the current one.

    Check where the revision came from: it may be that of another cluster, or from before a backup was restored. A
    stale read can also reach a member that is behind.
    """

    code = "future_revision"
    default_message = "The requested revision is newer than the current one."


class NoSpace(RaftKVError):
    """The disk is full, or the quota of the store or of a role is reached: writes are refused, reads still work.
    Free space, or delete keys and compact.

    `raftkv doctor --usage` shows what uses the space. For the quota of a role, `details` has `role`, `quota`, `limit`
    and `used`.
    """

    code = "no_space"
    default_message = (
        "The disk is full, or the quota of the store or of a role is reached: writes are refused, reads still work. "
        "Free space, or delete keys and compact."
    )


class CorruptAlarm(RaftKVError):
    """The CORRUPT alarm is raised: writes are refused until it is disarmed.

    Find the cause, then run `etcdctl alarm disarm`. `details` has the `members` for which the alarm was raised.
    """

    code = "corrupt_alarm"
    default_message = "The CORRUPT alarm is raised: writes are refused until it is disarmed."


class Unsupported(RaftKVError):
    """This member or this version of the cluster does not support the operation.

    If `details` has a `version`, upgrade every member to it. Some operations are also unavailable on etcd.
    """

    code = "unsupported"
    default_message = "This member or this version of the cluster does not support the operation."


class TransferRefused(RaftKVError):
    """Leadership cannot be transferred as requested.

    The message says why. Name a voter that is running and has caught up, as `raftkv status` shows.
    """

    code = "transfer_refused"
    default_message = "Leadership cannot be transferred as requested."


class MembershipRefused(RaftKVError):
    """The membership cannot be changed as requested; nothing was changed.

    The message says why. Subclasses such as MemberNotFound and QuorumWouldBeLost stand for the common causes.
    """

    code = "membership_refused"
    default_message = "The membership cannot be changed as requested; nothing was changed."


class MemberNotFound(MembershipRefused):
    """There is no member with this name or id.

    A membership change raises it. `raftkv status` shows the names of the members.
    """

    code = "member_not_found"
    default_message = "There is no member with this name or id."


class PeerAddressTaken(MembershipRefused):
    """Another member has this peer address.

    Give the new member another address, or first remove the member that it replaces.
    """

    code = "peer_address_taken"
    default_message = "Another member has this peer address."


class NotALearner(MembershipRefused):
    """The member is already a voter.

    Only a learner can be promoted. If the member is meant to vote, there is nothing to do.
    """

    code = "not_a_learner"
    default_message = "The member is already a voter."


class LearnerNotReady(MembershipRefused):
    """The learner cannot be promoted yet: it has not caught up with the leader.

    Check that the learner is running, and try again when it has caught up.
    """

    code = "learner_not_ready"
    default_message = "The learner cannot be promoted yet: it has not caught up with the leader."


class QuorumWouldBeLost(MembershipRefused):
    """The change would leave too few reachable voters for a quorum.

    Start the missing members first, and let them catch up. `force` overrides the check, at the risk of an outage.
    """

    code = "quorum_would_be_lost"
    default_message = "The change would leave too few reachable voters for a quorum."


class MembershipBusy(RaftKVError):
    """Another membership change is in progress; try again in a moment.

    A new leader also answers this for a moment. The client retries by itself, and raises it only at the deadline.
    """

    code = "membership_busy"
    default_message = "Another membership change is in progress; try again in a moment."
    retryable = True


# The connection: wrong cluster, wrong protocol, no connection.


class ClusterMismatch(RaftKVError):
    """The other side belongs to another cluster: check the address and the cluster name.

    Either the cluster's name differs from `cluster_name`, or the client has talked to another cluster before. After a
    restore or a recovery of the cluster, restart the program.
    """

    code = "cluster_mismatch"
    default_message = "The other side belongs to another cluster: check the address and the cluster name."


class IncarnationMismatch(RaftKVError):
    """The member's data directory was replaced: remove the member from the cluster, then add it again.

    A member that has lost its log and its votes must not take part under its old id. This error concerns servers, not
    clients.
    """

    code = "incarnation_mismatch"
    default_message = "The member's data directory was replaced: remove the member from the cluster, then add it again."


class ProtocolError(RaftKVError):
    """The received data does not follow the protocol: check the port, or upgrade the older side.

    The address may lead to another service, or the two sides speak different versions of the protocol.
    """

    code = "protocol_error"
    default_message = "The received data does not follow the protocol: check the port, or upgrade the older side."


class Unreachable(RaftKVError):
    """No member of the cluster could be reached; nothing was sent.

    The message lists each address with its reason. Check the endpoints, the TLS settings, and that the members are
    running. With a short `timeout`, "timed out" can also mean that the members or the program were too busy to connect.
    If `details` has `lacks`, the member runs but has no store yet.
    """

    code = "unreachable"
    default_message = "No member of the cluster could be reached; nothing was sent."
    retryable = True


class ClientClosed(RaftKVError):
    """The client was closed.

    Calls after `close` raise it, and so do calls that were in flight, whose writes may have happened. Make a new
    client to continue.
    """

    code = "client_closed"
    default_message = "The client was closed."


# The local process and its disk.


class ConfigError(RaftKVError):
    """A setting has an invalid value.

    The message names the argument, environment variable or server setting to correct.
    """

    code = "config"
    default_message = "A setting has an invalid value."


class DataDirectoryInUse(RaftKVError):
    """Another process is using this data directory.

    Stop that process, or give this member a directory of its own.
    """

    code = "data_directory_in_use"
    default_message = "Another process is using this data directory."


class WrongDataDirectory(RaftKVError):
    """The data directory belongs to another cluster or another member.

    A server raises it at its start. Check the path of the directory, and the names of the member and the cluster.
    """

    code = "wrong_data_directory"
    default_message = "The data directory belongs to another cluster or another member."


class Corruption(RaftKVError):
    """Stored data is damaged.

    The message says what to do. For a damaged file it names the file and the offset, which `details` has as `file` and
    `offset`. If `backup` raises it, the download was damaged: fetch it again.
    """

    code = "corruption"
    default_message = "Stored data is damaged."


class DiskFailure(RaftKVError):
    """Reading or writing the log or the store failed, so this member must stop.

    Check the member's disk, then start the member again.
    """

    code = "disk_failure"
    default_message = "Reading or writing the log or the store failed, so this member must stop."


class Diverged(RaftKVError):
    """This member's store differs from that of a quorum, so this member must stop.

    The message says how to replace the member. `details` has the log `index`, this member's `digest`, and the quorum's
    `agreed_digest`.
    """

    code = "diverged"
    default_message = "This member's store differs from that of a quorum, so this member must stop."


class MissingExtra(RaftKVError):
    """An optional part of raftkv is not installed.

    The message says what to install.
    """

    code = "missing_extra"
    default_message = "An optional part of raftkv is not installed."


class Internal(RaftKVError):
    """A bug in raftkv. Please report it with the logs.

    The request may have been applied, so repeat a write only with a condition.
    """

    code = "internal"
    default_message = "A bug in raftkv. Please report it with the logs."
    may_have_happened = True
