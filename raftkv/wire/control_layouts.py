"""The fields of the control commands of the native protocol (protocol.py), and of their answers.

layouts.py explains these views. It also has those that every client needs: for KEEP_ALIVE, WATCH_CREATE and WAIT.
"""

from typing import Any, NamedTuple

from raftkv.common.units import Revision


class AckCommand(NamedTuple):
    """ACK: the state of the client's session, for the writes that follow (WriteGroupItems in commands.py)."""

    op: int
    ack_below: int
    register: bool


class ForwardCommand(NamedTuple):
    """FORWARD: have the leader answer a command. It makes one hop, and is never retried."""

    op: int
    session: bytes | None
    register: bool
    ack_below: int
    inner: list[Any]


class AuthenticateCommand(NamedTuple):
    """AUTHENTICATE."""

    op: int
    user: str
    password: str


class WaitValuesCommand(NamedTuple):
    """WAIT_VALUES: wait until the keys prefix + name all exist.

    Unlike WAIT, it is cheap when a thousand ranks each ask for a thousand keys.
    """

    op: int
    prefix: bytes
    joined_names: bytes  # Zero bytes separate the names.


class BackupReadCommand(NamedTuple):
    """BACKUP_READ."""

    op: int
    backup_id: int
    offset: int
    size_bytes: int


class WatchStarted(NamedTuple):
    """The first answer to WATCH_CREATE."""

    status: int
    kind: int  # WATCH_CREATE
    revision: Revision


class WatchEvents(NamedTuple):
    """A further answer to WATCH_CREATE. One without events means that everything up to `revision` was sent.

    An event is [kind (0 put, 1 delete), key-value, previous key-value or None]. After a deletion, the key-value has
    only key and mod_revision.
    """

    status: int
    kind: int  # WATCH_EVENTS
    revision: Revision
    more: bool  # More events of the last revision follow.
    events: list[list[Any]]
