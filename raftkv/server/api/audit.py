"""Which requests get a line in the audit trail, and what the line says.

The member that the client is connected to writes the line when it has the answer, because only it knows the client's
address. Forwarded requests and log replay bypass this module. Every write and every admin request is either in AUDITED
or in NOT_AUDITED. A Row lists the command fields to show, so a password hash cannot get into a line by accident.
"""

from collections import OrderedDict
from functools import partial
from typing import Any, Callable, Final, NamedTuple, Sequence

from raftkv.common.input_text import without_password
from raftkv.common.printable import json_line
from raftkv.errors import RaftKVError
from raftkv.server.replica.service import Service
from raftkv.server.support import audit_log
from raftkv.wire import commands, pools, protocol, users
from raftkv.wire.admin_layouts import NamedCommand
from raftkv.wire.alarms import CORRUPT, NOSPACE
from raftkv.wire.commands import OK, TXN, Answer, Command, failure
from raftkv.wire.identity import MEMBER_USER, Caller, address_of
from raftkv.wire.layouts import Failure, TxnAnswer, view
from raftkv.wire.lock_break import broken_hold


class Row(NamedTuple):
    """What the audit line of one operation shows.

    A command is a list. `subject` is the index of the item that the command acts on, such as a user name, or 0 if there
    is none. `details` maps each further field of the audit line to the index of its value.
    """

    action: str
    subject: int = 0
    details: dict[str, int] = {}  # noqa: RUF012 - it is never changed


AUDITED: Final[dict[int, Row]] = {
    users.AUTH_ENABLE: Row("auth.enable"),
    users.AUTH_DISABLE: Row("auth.disable"),
    users.USER_ADD: Row("user.add", 2),
    users.USER_DELETE: Row("user.delete", 2),
    users.USER_CHANGE_PASSWORD: Row("user.passwd", 2),
    users.USER_GRANT_ROLE: Row("user.grant-role", 2, {"role": 3}),
    users.USER_REVOKE_ROLE: Row("user.revoke-role", 2, {"role": 3}),
    users.ROLE_ADD: Row("role.add", 2),
    users.ROLE_DELETE: Row("role.delete", 2),
    users.ROLE_GRANT_PERMISSION: Row("role.grant-permission", 2, {"permission": 3, "key": 4, "range_end": 5}),
    users.ROLE_REVOKE_PERMISSION: Row("role.revoke-permission", 2, {"key": 3, "range_end": 4}),
    users.ROLE_SET_QUOTA: Row("role.set-quota", 2, {"quota": 3}),
    pools.POOL_SET: Row("pool.set", 2, {"settings": 4}),
    pools.POOL_SET_MACHINES: Row("pool.set-machines", 2, {"settings": 4, "machines": 5}),
    pools.POOL_CONFIGURE: Row("pool.set", 2, {"settings": 4}),
    pools.POOL_DELETE: Row("pool.delete", 2),
    # Releasing resources of a pool is audited only if another user had requested them.
    pools.POOL_RELEASE: Row("pool.end-grant", 2, {"token": 3}),
    # A transaction is audited only if it breaks a lock, that is, deletes the holder's key by force. `begin` reduces it
    # to [TXN, key, fencing token], and the positions in this Row refer to that list.
    commands.TXN: Row("lock.break", 1, {"token": 2}),
    commands.LIMITS_SET: Row("limits.set", 0, {"limits": 2}),
    commands.COMPACT: Row("compact", 2),
    commands.ALARM: Row("alarm", 2, {"alarm": 3, "on": 4}),
    commands.DOWNGRADE: Row("downgrade", 2),
    protocol.CHANGE_MEMBERS: Row("member.change", 1),
    protocol.MOVE_LEADER: Row("leader.move", 1),
    protocol.BACKUP_OPEN: Row("backup", 0, {"options": 1}),
    protocol.DEFRAGMENT: Row("defrag"),
}
NOT_AUDITED: Final = frozenset(
    {
        # These are the ordinary writes of applications.
        *(commands.PUT, commands.DELETE_RANGE, commands.INCREMENT, commands.APPEND, commands.GUARDED, commands.TAKE),
        *(commands.LEASE_GRANT, commands.LEASE_REVOKE, commands.RESERVED, commands.LEASED_TXN),
        *(pools.POOL_REQUEST, pools.POOL_ASK, pools.POOL_ASK_EXTENDED),
        # No client can send these.
        *commands.SYSTEM_WRITES,
        # These change nothing, or continue a backup whose start was audited.
        *(protocol.PING, protocol.STATUS, protocol.MEMBERS),
        *(protocol.BACKUP_WAIT, protocol.BACKUP_READ, protocol.BACKUP_CLOSE),
    }
)

# For these details, the audit line shows a word instead of the number in the command.
_WORDS: Final[dict[str, dict[int, str]]] = {
    "permission": {users.READ: "read", users.WRITE: "write", users.READWRITE: "readwrite"},
    "alarm": {NOSPACE: "NOSPACE", CORRUPT: "CORRUPT"},
}
# These errors get no audit line, because the request had no effect and the client retries it.
_TRIED_AGAIN: Final = frozenset(
    {"not_leader", "no_quorum", "unreachable", "shutting_down", "session_expired", "membership_busy"}
)
ANSWERED_KEPT_MAX: Final = 1024
_ITEMS_SHOWN_MAX: Final = 500
_DEPTH_SHOWN_MAX: Final = 4

OnAnswer = Callable[[Answer], None]

# This holds a hash of each recently audited write, by client session and sequence number. A client retries a write
# whose answer was lost, and the retry must not get a second audit line.
_answered: Final[OrderedDict[tuple[bytes, int], int]] = OrderedDict()


def begin(service: Service, command: Command, caller: Caller, session: bytes | None = None) -> OnAnswer | None:
    """Return a callback that takes the answer to this valid command and writes its audit line; None for no line."""
    operation = command[0]
    if operation not in AUDITED or caller.user == MEMBER_USER:
        return None
    if operation == TXN:
        # When raftkv's client uses the etcd API, it sends the transaction as the only operation of an outer one.
        _, _, _, success, _ = command  # TxnCommand
        is_wrapped = len(success) == 1 and success[0][0] == TXN
        hold = broken_hold(success[0] if is_wrapped else command)
        if hold is None:
            return None
        on_break = _once(command, session, partial(record, [TXN, *hold], caller))
        return partial(_unwrap, on_break) if is_wrapped else on_break
    if operation == pools.POOL_RELEASE and not service.is_request_of_another(
        view(NamedCommand, command).name, caller.user
    ):
        return None
    return _once(command, session, partial(record, command, caller))


def _unwrap(on_answer: OnAnswer, answer: Answer) -> None:
    """Pass the answer of the wrapped (inner) transaction to `on_answer`.

    If the outer comparison failed, the inner transaction did not run and the client retries. That gets no audit line.
    """
    if answer[0] != OK:
        on_answer(answer)
    elif (outer := TxnAnswer(*answer)).succeeded:
        _, *fields = outer.responses[0]
        on_answer([OK, *fields])


def _once(command: Command, session: bytes | None, write_line: OnAnswer) -> OnAnswer:
    def on_answer(answer: Answer) -> None:
        if answer[0] == OK and session is not None and command[1] > 0:
            fingerprint = hash(repr(command))
            if _answered.get((session, command[1])) == fingerprint:
                return
            _answered[session, command[1]] = fingerprint
            if len(_answered) > ANSWERED_KEPT_MAX:
                _answered.popitem(last=False)
        write_line(answer)

    return on_answer


def finish(pending: dict[int, OnAnswer], answered: Sequence[Command], answers: Sequence[Answer]) -> None:
    """Pass each answer of a batch to its audit callback. `pending` maps a command's `id()` to the result of `begin`."""
    for command, answer in zip(answered, answers, strict=True):
        if (on_answer := pending.pop(id(command), None)) is not None:
            on_answer(answer)


def refused(command: Command, caller: Caller, error: RaftKVError) -> None:
    """Audit a command that is refused before it is submitted. The command may be malformed."""
    if command[0] in AUDITED and command[0] not in (TXN, pools.POOL_RELEASE):
        # Only the operation of a malformed command is logged, because any of its other fields may be a password.
        record(command[:1] if error.code == "invalid_request" else command, caller, failure(error))


def record(command: Command, caller: Caller, answer: Answer) -> None:
    """Write the audit line for a command that is listed in AUDITED."""
    if answer[0] == OK:
        has_ended_before = command[0] == TXN and not TxnAnswer(*answer).succeeded
        outcome, reason = (audit_log.REFUSED, "not_held") if has_ended_before else (audit_log.DONE, "")
    elif (error := view(Failure, answer)).may_have_happened:
        outcome, reason = audit_log.UNKNOWN, error.code
    elif error.code in _TRIED_AGAIN:
        return
    else:
        outcome, reason = audit_log.REFUSED, error.code
    row = AUDITED[command[0]]
    subject = _plain(command[row.subject]) if 0 < row.subject < len(command) else ""
    # A name may be NAME:PASSWORD by mistake. It is shown in full only if that user or role is known to exist.
    is_unproven = outcome != audit_log.DONE
    if (is_unproven and row.action.startswith(("user.", "role."))) or command[0] == users.USER_ADD:
        subject = without_password(subject if type(subject) is str else json_line(subject))
    if command[0] == protocol.MOVE_LEADER and not subject and answer[0] == OK and answer[1]["leader"]:
        subject = answer[1]["leader"]["name"]  # The request named no target, so show the new leader.
    details = {name: _plain(command[place]) for name, place in row.details.items() if place < len(command)}
    for name, value in details.items():
        if name in _WORDS and type(value) is int:
            details[name] = _WORDS[name].get(value, value)
        elif name == "role" and is_unproven and type(value) is str:  # User and role are easily swapped.
            details[name] = without_password(value)
    audit_log.record(
        caller.user,
        address_of(caller),
        row.action,
        subject if type(subject) is str else json_line(subject),
        outcome,
        reason=reason,
        detail=details or "",
    )


def _plain(item: Any) -> Any:
    """Convert an item to a JSON value of limited size. A refused request is audited too, and can be huge."""
    items_left = _ITEMS_SHOWN_MAX

    def convert(item: Any, depth: int) -> Any:
        nonlocal items_left
        items_left -= 1
        if isinstance(item, bytes):
            return item[: audit_log.TEXT_LETTERS_MAX + 1].decode(errors="backslashreplace")
        if isinstance(item, str):
            return item[: audit_log.TEXT_LETTERS_MAX + 1]
        if isinstance(item, list) and depth:
            return [convert(each, depth - 1) for each in item[:_ITEMS_SHOWN_MAX] if items_left > 0]
        if isinstance(item, dict) and depth:
            return {str(convert(name, 0)): convert(each, depth - 1) for name, each in item.items() if items_left > 0}
        return item if item is None or isinstance(item, int | float) else "..."

    return convert(item, _DEPTH_SHOWN_MAX)
