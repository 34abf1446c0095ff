"""The native client protocol: a preface, then msgpack arrays in both directions. Shared by the client and the daemon.

The client opens with PREFACE and a HELLO request; nothing is answered before the HELLO. Then it pipelines requests;
answers come in any order.

    request   [id, timeout_ms, command]     id > 0 and not in use on this connection; timeout_ms 0 means none
    notice    [0, 0, [ACK, ack_below]]      once per burst of writes, before them; never answered
    answer    [id, answer]                  answer as in wire/layouts.py

Control commands (everything else is in wire/layouts.py):

| command | items | answer after the status |
|---|---|---|
| HELLO | op, options: protocol, cluster_name or None, session (16 bytes) or None, client (a name for logs) | a mapping: protocol, version, cluster_id, cluster_name, member_id, member_name, incarnation, leader, members, limits |
| ACK | op, ack_below, register | none |
| STATUS | op, optionally WITH_USAGE | a mapping, see `status -o json` in docs/reference/cli.md; from 0.3.2 on with `usage`, if asked for |
| MEMBERS | op | [{id, name, address, peer_address, voter, learner, version}, ...] |
| MOVE_LEADER | op, target name or "" for the best | {leader: {...}} |
| CHANGE_MEMBERS | op, mapping: any of add [[name, peer_address, learner or None, incarnation or None], ...], promote, demote, remove [name, ...], move [[name, peer_address], ...], force | {members, ids: {name: id}, cluster_id}; only the leader does it |
| FORWARD | op, session, register, ack_below, command | the answer of that command, from the leader: one hop, never retried |
| PING | op | nothing |
| WATCH_CREATE | WatchCommand in wire/layouts.py | WATCH_CREATE, revision: the watch has started. Then any number of answers with its id: WATCH_EVENTS, revision, more, events. A failure ends it |
| WATCH_CANCEL | op, id of the WATCH_CREATE | whether the watch existed; no further answers with its id |
| WATCH_PROGRESS | op | revision, once all watches of this connection have received everything up to it |
| WAIT | WaitCommand | revision, key-values or None, one per key, once the condition holds; `deadline_exceeded` at the timeout |
| WAIT_VALUES | op, prefix, names with a zero byte between them | revision, [value, ...], once the keys prefix + name all exist. As WAIT, but cheap when a thousand ranks each ask for a thousand keys. Older members answer `unsupported` |
| BACKUP_OPEN | op | a mapping: id, size_bytes, checksum (CRC-32), index, revision, cluster_id, cluster_name; once a quorum has confirmed that this member is current, and its store is copied |
| BACKUP_OPEN | op, options: stale (ask no quorum), confirms (the client will say whether it has saved the backup) | as BACKUP_WAIT. Members up to 0.3.0 ignore the options, ask no quorum, and answer when the store is copied |
| BACKUP_WAIT | op, id | the mapping of BACKUP_OPEN once the store is copied; until then, after half a second, a mapping: id, copied_bytes, expected_bytes |
| BACKUP_READ | op, id, offset, size | bytes, at most 1 MiB; empty after the end |
| BACKUP_CLOSE | op, id | nothing |
| BACKUP_CLOSE | op, id, whether it was saved | nothing. Only if the mapping of BACKUP_OPEN has `confirms`: members up to 0.4.0 refuse this form |
| DEFRAGMENT | op | a mapping: before_bytes, after_bytes, seconds; after this member's store was copied to a file without free pages |
| AUTHENTICATE | op, name, password | the auth revision. Later requests of this connection belong to this user, earlier ones are not affected |
| KEEP_ALIVE | KeepAliveCommand | revision, [ttl_ms, ...]: the full TTL, counted from before the request; 0 for a lease that does not exist |

An event is [kind (0 put, 1 delete), key-value, previous key-value or None]; after a deletion, the key-value has only
key and mod_revision. `more` means that more events of the last revision follow. An answer without events means that
everything up to `revision` was sent.

A member is the mapping {id, name, address}; `leader` is one of those or None. A HELLO that pins another cluster name is
refused with `cluster_mismatch` and the connection is closed. A connection that sends anything but such arrays is
closed too.
"""  # noqa: E501 (a row of a table cannot be wrapped)

from typing import TYPE_CHECKING, Any, Final, Mapping

import msgpack

from raftkv.errors import InvalidRequest, ProtocolError

if TYPE_CHECKING:  # Importing limits loads dataclasses, which would slow the command line by 10 ms.
    from raftkv.common.limits import Limits

PREFACE: Final = b"RKV1"
PROTOCOL_VERSION: Final = 1

HELLO: Final = 96
ACK: Final = 97
STATUS: Final = 98
WITH_USAGE: Final = "usage"  # This argument asks STATUS to include usage figures. Older members ignore it.
MEMBERS: Final = 99
MOVE_LEADER: Final = 100
FORWARD: Final = 101
PING: Final = 102
CHANGE_MEMBERS: Final = 103
WATCH_CREATE: Final = 110
WATCH_CANCEL: Final = 111
WATCH_PROGRESS: Final = 112
WATCH_EVENTS: Final = 113
WAIT: Final = 114
WAIT_VALUES: Final = 115
KEEP_ALIVE: Final = 117
BACKUP_OPEN: Final = 118
BACKUP_READ: Final = 119
BACKUP_CLOSE: Final = 120
DEFRAGMENT: Final = 121
BACKUP_WAIT: Final = 122
AUTHENTICATE: Final = 125
# REPORT asks another member about its own state, and is forwarded like a write. Its items are op and the question
# (server/api/reports.py). Clients cannot send it. Older members refuse it like any unknown write.
REPORT: Final = 126

SESSION_ID_BYTES: Final = 16


def new_packer() -> msgpack.Packer:
    """A packer for one connection; `pack` is about 0.3 us per small message."""
    return msgpack.Packer(autoreset=True, use_bin_type=True)


_READ_BYTES_MAX: Final = 1 << 20  # One socket read returns less than this.


def new_unpacker(limits: "Limits") -> msgpack.Unpacker:
    """A streaming unpacker for what arrives on a connection."""
    buffer_bytes = max(limits.connection_in_flight_bytes_max, 2 * limits.frame_bytes_max, _READ_BYTES_MAX)
    # `read_size` is the buffer's initial size; it grows as needed. msgpack's default costs a megabyte per connection.
    return msgpack.Unpacker(max_buffer_size=buffer_bytes, read_size=8 * 1024, **_unpack_options(limits))


def unpack_request(data: bytes | memoryview, limits: "Limits") -> Any:
    """Decode one complete request without a copy of its bytes. Raises the exceptions of msgpack."""
    return msgpack.unpackb(data, **_unpack_options(limits))


def _unpack_options(limits: "Limits") -> dict[str, Any]:
    return {
        "raw": False,
        "strict_map_key": False,
        "use_list": True,
        "max_bin_len": limits.frame_bytes_max,
        "max_str_len": limits.frame_bytes_max,
        "max_array_len": 131_072,
        "max_map_len": 1_024,
        "max_ext_len": 0,
    }


def hello_options(
    *, cluster_name: str | None, session: bytes | None, client: str, extra: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """The options of a HELLO."""
    return {
        "protocol": PROTOCOL_VERSION,
        "cluster_name": cluster_name,
        "session": session,
        "client": client,
        **(extra or {}),
    }


def check_session(session: Any) -> None:
    """Raises ProtocolError unless `session` is None or a well-formed session id."""
    if session is not None and not (type(session) is bytes and len(session) == SESSION_ID_BYTES):
        raise ProtocolError(f"a session id must have {SESSION_ID_BYTES} bytes")


def check_keep_alive(command: list[Any], leases_max: int) -> None:
    """Raises InvalidRequest for a KEEP_ALIVE that is malformed or has too many leases."""
    ids = command[1] if len(command) == 2 else None
    if type(ids) is not list or not 0 < len(ids) <= leases_max:
        raise InvalidRequest(f"KEEP_ALIVE needs a list of 1 to {leases_max} lease ids (keep_alive_leases_max)")
    if not all(type(lease_id) is int and -(2**63) <= lease_id < 2**63 for lease_id in ids):
        raise InvalidRequest("the id of a lease must be a 64-bit integer")


# A server process that cannot run its member refuses requests with a message that begins with one of these texts.
# Clients up to version 0.5.0 recognize them (RELEASED_PHRASES in causes.py).
WAITS_TO_JOIN: Final = "this member has no data, and waits to join the cluster"
SECOND_CLUSTER: Final = "this member was restored or recovered, and has found another cluster with its name"
DIRECTORY_LOST: Final = "this member has lost its data directory"
# A member that loses its data directory tries to save a backup from its open files. If it has saved none, one of these
# texts can follow DIRECTORY_LOST in the error message.
DIRECTORY_MOVED: Final = "Its files still exist"
NOT_SAVED_YET: Final = "Do not stop this process"
# A line of `damaged/found`, and so of the status. A store with unusable checksums gets new ones when it is opened, and
# only this line shows it afterwards.
UNCHECKED_STORE: Final = "its store cannot be checked and is served as it is, so replace this member"
