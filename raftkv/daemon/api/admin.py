"""Requests to one member itself: status, members, leadership, backups, defragmentation. None of them is on the hot path.

Each handler checks the shape of its command and calls `done` once with the answer, now or later. A new request needs a handler and
a row in HANDLERS.
"""

from typing import Any, Callable, Final, Protocol, TypeAlias

from raftkv.daemon.auth.authenticator import Authenticator
from raftkv.daemon.storage.backups import PIECE_BYTES_MAX, Backups
from raftkv.daemon.storage.defrag import Defragmentation
from raftkv.errors import InvalidRequest, ProtocolError, RaftKVError
from raftkv.replica.reconfiguration import read_request
from raftkv.replica.service import Service
from raftkv.wire.commands import OK, Answer, Command, failure
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.protocol import (
    BACKUP_CLOSE,
    BACKUP_OPEN,
    BACKUP_READ,
    CHANGE_MEMBERS,
    DEFRAGMENT,
    MEMBERS,
    MOVE_LEADER,
    PING,
    STATUS,
)

Done: TypeAlias = Callable[[Answer], None]


def answer_bytes(command: Command) -> int:
    """The size of a large answer, which is made while others wait to be sent; 0 for small ones."""
    if command[0] != BACKUP_READ or len(command) != 4 or type(command[3]) is not int:
        return 0
    return max(0, min(command[3], PIECE_BYTES_MAX))


class MemberAdmin(Protocol):
    """What the protocol handlers need of the member besides the service (daemon/member.py)."""

    cluster_name: str
    authenticator: Authenticator
    backups: Backups
    defragmentation: Defragmentation

    def hello(self) -> dict[str, Any]: ...

    def status(self) -> dict[str, Any]: ...

    def members(self) -> list[dict[str, Any]]: ...

    def move_leader(self, target: str, done: Done) -> None: ...


def handle_admin_request(
    member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done, caller: Caller = ANONYMOUS
) -> None:
    """Carry out one command of HANDLERS if the caller has the permission. Raises ProtocolError for a malformed command."""
    # A ping reveals nothing. Without a store nobody can log in, and the status has only what is public.
    is_public = command[0] == PING or (command[0] == STATUS and service.no_store is not None)
    if service.access.is_on and not is_public:
        try:
            service.access.check(command, *caller)
        except RaftKVError as error:
            done(failure(error))
            return
    HANDLERS[command[0]](member, service, command, timeout_ms, done)


def _ping(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    done([OK])


def _status(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    done([OK, member.status()])


def _members(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    done([OK, member.members()])


def _move_leader(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    if len(command) != 2 or type(command[1]) is not str:
        raise ProtocolError("MOVE_LEADER needs the name of a member")
    member.move_leader(command[1], done)


def _change_members(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    try:
        request = read_request(command[1] if len(command) == 2 else None)
    except InvalidRequest as error:
        done(failure(error))
        return
    service.change_members(request, done, timeout_ms)


def _open_backup(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    member.backups.open(done)


def _read_backup(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    if len(command) != 4 or not all(type(item) is int and item >= 0 for item in command[1:]):
        raise ProtocolError("BACKUP_READ needs id, offset and size")
    member.backups.read(command[1], command[2], command[3], done)


def _close_backup(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    if len(command) != 2 or type(command[1]) is not int:
        raise ProtocolError("BACKUP_CLOSE needs an id")
    member.backups.close(command[1])
    done([OK])


def _defragment(member: MemberAdmin, service: Service, command: Command, timeout_ms: int, done: Done) -> None:
    member.defragmentation.start(done)


HANDLERS: Final[dict[int, Callable[[MemberAdmin, Service, Command, int, Done], None]]] = {
    PING: _ping,
    STATUS: _status,
    MEMBERS: _members,
    MOVE_LEADER: _move_leader,
    CHANGE_MEMBERS: _change_members,
    BACKUP_OPEN: _open_backup,
    BACKUP_READ: _read_backup,
    BACKUP_CLOSE: _close_backup,
    DEFRAGMENT: _defragment,
}
