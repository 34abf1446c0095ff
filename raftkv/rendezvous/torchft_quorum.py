"""Who takes part in the next step of a torchft job: the rules of torchft's lighthouse, without I/O.

raftkv/torch/lighthouse_host.py applies these rules. A *call* is a replica's gRPC request for the next quorum. The keys
of a job are those of the round `JOB.torchft` (round.py):

- `replica/ID` exists while the replica sends heartbeats to the lighthouse on its host. The value is its waiting or its
  last call: a random id of CALL_BYTES bytes, then torchft's QuorumMember. It is empty before the first call.
- `quorum`: the options of the job, and its last quorum. Only the elected lighthouse forms new quorums.
- `quorum-members`: the QuorumMembers as they were when the list of replicas last changed. `quorum` stores only the
  differences from these, because it is rewritten with each training step.
- `lead/`: the election.

A quorum lists the calls that it answers, and the already answered calls of replicas that are still computing. Every
other call is waiting. So no order of writes, retries and reads can answer a call twice, or count it for two quorums.
"""

from typing import Final, Mapping, NamedTuple

import msgpack

from raftkv.common.printable import printable
from raftkv.common.units import Milliseconds
from raftkv.common.varints import varint
from raftkv.errors import InvalidRequest
from raftkv.rendezvous.round import round_prefix

CALL_BYTES: Final = 8
SUFFIX: Final = ".torchft"
REPLICA: Final = b"replica/"
QUORUM: Final = b"quorum"
MEMBERS: Final = b"quorum-members"
LEAD: Final = b"lead"
SUCCEEDED: Final = b"succeeded"  # A host has succeeded. This key outlives the generation, for operators to see.
NAMES_MAX: Final = 10  # the most replicas that one list in a message names

_REPLICA_ID, _ADDRESS, _STEP, _SHRINK_ONLY, _COMMIT_FAILURES = 1, 2, 4, 6, 8  # protobuf field numbers
_FIXED_BYTES: Final = {1: 8, 5: 4}  # the sizes of protobuf's fixed-width wire types


def job_prefix(job: str) -> bytes:
    """What the keys of a job start with."""
    return round_prefix(job + SUFFIX, 0)


class Options(NamedTuple):
    """The settings of a job, with torchft's names and defaults."""

    min_replicas: int
    join_timeout_ms: Milliseconds = 60_000
    quorum_tick_ms: Milliseconds = 100
    heartbeat_timeout_ms: Milliseconds = 5_000


class QuorumMember(NamedTuple):
    """The fields of torchft's message QuorumMember that the rules and the operator's view need.

    torchft gets the original bytes of the message back, because newer versions add fields.
    """

    replica_id: str
    address: str
    step: int
    shrink_only: bool
    commit_failures: int


class Replica(NamedTuple):
    """A replica that sends heartbeats, as the elected lighthouse sees it."""

    call: bytes
    """The value of the replica's key."""
    since_ms: Milliseconds
    """When the elected lighthouse first saw this call."""


class Quorum(NamedTuple):
    """The last quorum of a job. A Quorum without calls means that no quorum has been formed yet."""

    number: int
    created_ms: Milliseconds
    """The wall-clock time at which the quorum was formed. Only torchft's clients read it."""
    calls: dict[str, bytes]
    """The calls that this quorum answers, by replica id."""
    answered: dict[str, bytes]
    """The ids of other replicas' calls that earlier quorums have answered, by replica id."""

    def changes(self, options: Options, values: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the new values of the keys QUORUM and MEMBERS that store this quorum, given their current values."""
        members = _members(values)
        written: dict[bytes, bytes] = {}
        if members.keys() != self.calls.keys():
            members = {name: call[CALL_BYTES:] for name, call in self.calls.items()}
            written[MEMBERS] = msgpack.packb(members)
        # Each call is stored as its id, the length of the prefix that it shares with its entry in MEMBERS, and the rest
        # of its message.
        calls: list[tuple[bytes, int, bytes]] = []
        for name, message in members.items():
            call, new = self.calls[name][:CALL_BYTES], self.calls[name][CALL_BYTES:]
            pairs = enumerate(zip(message, new, strict=False))
            same = next((place for place, (one, other) in pairs if one != other), min(len(message), len(new)))
            calls.append((call, same, new[same:]))
        written[QUORUM] = msgpack.packb([options, self.number, self.created_ms, calls, self.answered])
        return written

    @classmethod
    def read(cls, values: Mapping[bytes, bytes]) -> "tuple[Options, Quorum]":
        """Decode the options of the job and its last quorum from the values of the keys QUORUM and MEMBERS."""
        options, number, created_ms, written, answered = msgpack.unpackb(values[QUORUM])
        calls = {
            name: call + message[:same] + rest
            for (name, message), (call, same, rest) in zip(_members(values).items(), written, strict=True)
        }
        return Options(*options), cls(number, created_ms, calls, answered)

    def awaits(self, name: str, call: bytes) -> bool:
        """Whether the last call of a replica waits for the next quorum."""
        return call[:CALL_BYTES] not in (b"", self.calls.get(name, b"")[:CALL_BYTES], self.answered.get(name))

    def message(self) -> bytes:
        """Encode this quorum as torchft's protobuf message LighthouseQuorumResponse."""
        members = (b"\x12" + sized(call[CALL_BYTES:]) for call in self.calls.values())
        created = b"\x08" + varint(self.created_ms // 1000) + b"\x10" + varint(self.created_ms % 1000 * 1_000_000)
        return b"\x0a" + sized(b"\x08" + varint(self.number) + b"".join(members) + b"\x1a" + sized(created))


def _members(values: Mapping[bytes, bytes]) -> dict[str, bytes]:
    members: dict[str, bytes] = msgpack.unpackb(values[MEMBERS]) if MEMBERS in values else {}
    return members


class Waiting(NamedTuple):
    """Why there is no new quorum yet."""

    reason: str
    """The explanation for logs. It is empty if no replica waits for a quorum."""
    missing: list[str]
    """The replicas that the next quorum waits for."""


def next_quorum(
    replicas: Mapping[str, Replica], last: Quorum, options: Options, now_ms: Milliseconds, created_ms: Milliseconds
) -> Quorum | Waiting:
    """Form the next quorum by the rules of torchft's lighthouse, or return what it is waiting for.

    `now_ms` is on the same clock as `Replica.since_ms`.
    """
    joined = {name: replica.call for name, replica in replicas.items() if last.awaits(name, replica.call)}
    if not joined:
        return Waiting("", [])
    # If all members of the last quorum are waiting again, the next quorum forms at once, without these checks.
    if not last.calls or not last.calls.keys() <= joined.keys():
        absent = sorted(replicas.keys() - joined.keys())
        if len(joined) < options.min_replicas:
            return Waiting(f"{len(joined)} of at least {options.min_replicas} replicas wait", absent)
        if 2 * len(joined) <= len(replicas):  # the others may go on in a quorum of their own
            return Waiting(f"only {len(joined)} of {len(replicas)} replicas wait, which is no majority", absent)
        if absent and now_ms - min(replicas[name].since_ms for name in joined) < options.join_timeout_ms:
            return Waiting(f"others may join within {options.join_timeout_ms / 1000:g} s", absent)
    members = {name: read_member(call[CALL_BYTES:]) for name, call in joined.items()}
    calls = {name: joined[name] for name in sorted(joined)}
    if last.calls and any(member.shrink_only for member in members.values()):
        calls = {name: call for name, call in calls.items() if name in last.calls}
        if not calls:
            return Waiting("a replica accepts only members of the last quorum", list(last.calls))
    # torchft's managers build new process groups if and only if the quorum's number has changed.
    is_new = calls.keys() != last.calls.keys() or any(members[name].commit_failures for name in calls)
    computing = {name: one.call[:CALL_BYTES] for name, one in replicas.items() if one.call and name not in joined}
    return Quorum(last.number + is_new, created_ms, calls, computing)


def describe_wait(
    calls: Mapping[str, bytes], last: Quorum, options: Options, uncounted: Mapping[str, str] | None = None
) -> str:
    """Describe for a log which replicas wait for the next quorum and which are missing.

    `calls` has the values of the replicas' keys. `uncounted` has the replicas that wait on this host although their
    keys do not show it, each with the reason.
    """
    uncounted = uncounted or {}
    waiting = {name for name, call in calls.items() if last.awaits(name, call)} | uncounted.keys()
    came = [f"{name} ({uncounted[name]})" if name in uncounted else name for name in sorted(waiting)]
    silent = [f"{name} (no heartbeats)" for name in last.calls if name not in calls and name not in waiting]
    missing = [*sorted(calls.keys() - waiting), *silent]
    unknown = options.min_replicas - len(came) - len(missing)
    following = next_quorum({name: Replica(call, 0) for name, call in calls.items()}, last, options, 0, 0)
    reason = following.reason if isinstance(following, Waiting) else "the elected lighthouse has not formed it yet"
    absent = [_listed(missing)] * bool(missing) + [f"{unknown} that did not start yet"] * (unknown > 0)
    parts = reason, f"came: {_listed(came) or 'none'}", f"missing: {', '.join(absent) or 'none'}"
    return "; ".join(filter(None, parts))


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return printable(", ".join(names[:NAMES_MAX])) + more


def read_member(message: bytes) -> QuorumMember:
    """The fields of a QuorumMember. Raises InvalidRequest."""
    fields = read_fields(message)
    text = [fields.get(number, b"") for number in (_REPLICA_ID, _ADDRESS)]
    numbers = [fields.get(number, 0) for number in (_STEP, _SHRINK_ONLY, _COMMIT_FAILURES)]
    if not all(isinstance(one, bytes) for one in text) or not all(isinstance(one, int) for one in numbers):
        raise InvalidRequest("the message is not a QuorumMember of torchft")
    replica_id, address = (bytes(one).decode(errors="replace") for one in text)
    step, shrink_only, commit_failures = map(int, numbers)
    return QuorumMember(replica_id, address, step, bool(shrink_only), commit_failures)


def read_fields(message: bytes) -> dict[int, int | bytes]:
    """Decode a protobuf message into its fields by number.

    A repeated field keeps its last value. Raises InvalidRequest.
    """
    fields: dict[int, int | bytes] = {}
    position = 0
    try:
        while position < len(message):
            tag, position = _read_varint(message, position)
            kind = tag & 7
            if kind == 0:
                fields[tag >> 3], position = _read_varint(message, position)
                continue
            size, start = _read_varint(message, position) if kind == 2 else (_FIXED_BYTES[kind], position)
            position = start + size
            fields[tag >> 3] = message[start:position]
    except LookupError:
        position = len(message) + 1
    if position > len(message):
        raise InvalidRequest("the message is not valid protobuf")
    return fields


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Return the varint at `position` and the position after it. Raises IndexError if it is cut off or too long."""
    number = shift = 0
    while data[position] > 0x7F:
        number |= (data[position] & 0x7F) << shift
        shift += 7
        position += 1
        if shift > 63:
            raise IndexError("a varint has at most ten bytes")
    return number | data[position] << shift, position + 1


def sized(data: bytes) -> bytes:
    """Prefix `data` with its length, as protobuf encodes a string, bytes or a nested message."""
    return varint(len(data)) + data
