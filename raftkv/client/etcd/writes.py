"""The programs that write keys: PUT, DELETE_RANGE, TXN, INCREMENT and APPEND, each with or without guards.

INCREMENT and APPEND are compare-and-swap loops. They read the value, compute the new one, and write it if the key has
not changed. Otherwise they try again with the current value, which the failed transaction returns.
"""

import re
from typing import Callable, Final, Sequence

from raftkv.client.etcd import rpcs
from raftkv.client.etcd.idempotency import (
    IDEMPOTENCY_PREFIX,
    TTL_S,
    EtcdSession,
    EtcdSessions,
    IdempotencyKey,
    covers_idempotency_keys,
)
from raftkv.client.etcd.idempotent_txn import OPERATIONS_MAX, Applied, Request, SessionGone, attempt, finish_abandoned
from raftkv.client.etcd.messages import compare, kv_items, read, writes
from raftkv.client.etcd.rpcs import Pause, Program, Rpc, Steps
from raftkv.common.units import Revision
from raftkv.errors import (
    DeadlineExceeded,
    InvalidRequest,
    LeaseExists,
    NotANumber,
    RaftKVError,
    SessionExpired,
    Unreachable,
)
from raftkv.wire import builders
from raftkv.wire.commands import (
    APPEND,
    DELETE_RANGE,
    GUARDED,
    INCREMENT,
    KEY_FIELD,
    OK,
    PUT,
    TXN,
    Command,
    KeyValueItems,
    unwrap,
    walk,
)
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import (
    AppendCommand,
    DeleteCommand,
    GuardedCommand,
    IncrementCommand,
    KeyValueFields,
    PutCommand,
    TxnCommand,
)

RACES_WITHOUT_PAUSE: Final = 3  # after this many lost races, each attempt is preceded by a pause
PAUSE_S_MAX: Final = 0.1
SESSIONS_MAX: Final = 3  # how many sessions may expire during one call before it fails
_DECIMAL: Final = re.compile(rb"-?[0-9]{1,19}\Z")
_INT64_MIN, _INT64_MAX = -(2**63), 2**63 - 1


def write(sessions: EtcdSessions | None, command: Command, draw: Callable[[], float]) -> Program:
    """The program of a write.

    Without a session, or without room for an idempotency key, the write is not retried after an unanswered attempt.
    With a session, abandoned writes are always settled first.
    """
    guards: Sequence[tuple[bytes, Revision]] = ()
    inner = command
    if command[0] == GUARDED:
        guarded = GuardedCommand(*command)
        guards, inner = [(key, revision) for key, revision in guarded.guards], guarded.inner
        # etcd gives a missing key the create revision 0, so a guard with 0 or None would hold without any key.
        if not all(type(revision) is int and 0 < revision <= _INT64_MAX for _, revision in guards):
            raise InvalidRequest("a guard must be a key and the revision above 0 that created it")
    if sessions is None:
        return (yield from _execute(None, None, guards, inner, draw))
    for _ in range(SESSIONS_MAX):
        session = (yield from open_session(sessions)) if sessions.is_due else sessions.current
        assert session is not None, "it is open"
        try:
            yield from finish_abandoned(session)
            if not _has_room(inner, len(guards)):
                return (yield from _execute(None, None, guards, inner, draw))
            return (yield from _write_once(session, guards, inner, draw))
        except SessionGone:
            session.gone = True
    raise SessionExpired("new sessions expire immediately", may_have_happened=False)


def _write_once(
    session: EtcdSession, guards: Sequence[tuple[bytes, Revision]], command: Command, draw: Callable[[], float]
) -> Program:
    """Do the write exactly once, with an idempotency key. Raises SessionGone."""
    idempotency_key = session.take()
    try:
        answer = yield from _execute(session, idempotency_key, guards, command, draw)
    except BaseException as error:  # includes the GeneratorExit when the deadline passes
        if isinstance(error, RaftKVError) and not error.may_have_happened:
            session.give_back(idempotency_key)
        else:
            session.doubt(idempotency_key)
        raise
    session.give_back(idempotency_key)
    return answer


def open_session(sessions: EtcdSessions) -> Steps:
    """Renew the session or open a new one, and return it.

    A session is replaced only when etcd says that it has expired or was revoked. Until then its abandoned writes may
    still be applied.
    """
    session, sent_at = sessions.current, sessions.now()
    if session is not None and not session.gone:
        request = rpc.LeaseKeepAliveRequest(ID=session.lease_id)
        (response,) = yield Rpc(rpcs.LEASE_KEEP_ALIVE, [request], safe=True, streams=True)
        if response.TTL > 0:
            session.renewed(sent_at, response.TTL)
            return session
        session.gone = True
    lease_id, ttl_s = sessions.draw_id(), TTL_S
    try:
        ttl_s = (yield Rpc(rpcs.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease_id, TTL=TTL_S), safe=True)).TTL
    except LeaseExists:
        pass  # the id is random, so an unanswered attempt of this call has granted it
    sessions.current = EtcdSession(lease_id, sent_at, ttl_s)
    return sessions.current


def _execute(
    session: EtcdSession | None,
    idempotency_key: IdempotencyKey | None,
    guards: Sequence[tuple[bytes, Revision]],
    command: Command,
    draw: Callable[[], float],
) -> Program:
    kind = command[0]
    if kind in (INCREMENT, APPEND):
        return (yield from _read_modify_write(session, idempotency_key, guards, command, draw))
    if kind == TXN:
        txn = TxnCommand(*command)
        compares = [compare(*items) for items in txn.compares]
        done = yield from attempt(session, idempotency_key, Request(guards, compares, txn.success, txn.failure))
        return [OK, done.revision, done.succeeded, done.items]  # TxnAnswer
    assert kind in (PUT, DELETE_RANGE), "calls.py passes no other commands"
    done = yield from attempt(session, idempotency_key, Request(guards, (), [command], ()))
    return [OK, *done.items[0][1:]]


def _read_modify_write(
    session: EtcdSession | None,
    idempotency_key: IdempotencyKey | None,
    guards: Sequence[tuple[bytes, Revision]],
    command: Command,
    draw: Callable[[], float],
) -> Program:
    """Do an INCREMENT or APPEND. An existing key keeps its lease, and a new key gets the command's lease."""
    change = IncrementCommand(*command) if command[0] == INCREMENT else AppendCommand(*command)
    key = change.key
    response = yield read(rpc.RangeRequest(key=key))
    kv: KeyValueItems | None = kv_items(response.kvs[0]) if response.kvs else None
    lost_races = 0
    while True:
        old = KeyValueFields(key, 0, 0, 0, change.lease, b"") if kv is None else KeyValueFields(*kv)
        value = _new_value(command, old.value, kv is not None)
        put = builders.put(key, value, lease=old.lease)
        done = yield from attempt(session, idempotency_key, Request(guards, (), [put], (), (key, old.mod_revision)))
        if isinstance(done, Applied):
            # An attempt whose answer was lost wrote the same value, because it had the same condition.
            return [OK, done.revision, int(value) if command[0] == INCREMENT else len(value)]
        kv = done.kv
        lost_races += 1
        if lost_races > RACES_WITHOUT_PAUSE:
            yield Pause(min(PAUSE_S_MAX, 0.002 * 2 ** min(lost_races - RACES_WITHOUT_PAUSE, 8)) * draw())


def _new_value(command: Command, old: bytes, exists: bool) -> bytes:
    """Return the value after the INCREMENT or APPEND. Raises NotANumber and InvalidRequest."""
    if command[0] == APPEND:
        return old + bytes(AppendCommand(*command).value)
    delta = IncrementCommand(*command).delta
    if type(delta) is not int or not _INT64_MIN <= delta <= _INT64_MAX:
        raise InvalidRequest(f"the number to add must be a 64-bit integer, not {delta!r}")
    if exists and _DECIMAL.match(old) is None:
        raise NotANumber()
    number = int(old) if exists else 0
    total = number + delta
    if not (_INT64_MIN <= number <= _INT64_MAX and _INT64_MIN <= total <= _INT64_MAX):
        raise NotANumber("the value or the sum does not fit in 64 bits")
    return b"%d" % total


def _has_room(command: Command, guards: int) -> bool:
    """Whether the command's transaction has room for an idempotency key, and does not itself write to such keys."""
    if command[0] == DELETE_RANGE:
        return not _touches_idempotency_keys(command)
    if command[0] != TXN:
        return guards < OPERATIONS_MAX - 2
    if not writes([command]):
        return bool(guards)
    txn = TxnCommand(*command)
    width = max(len(txn.compares), len(txn.success), len(txn.failure))
    return width + 1 + max(1, guards + 1) <= OPERATIONS_MAX and not any(map(_touches_idempotency_keys, walk(command)))


def _touches_idempotency_keys(operation: Command) -> bool:
    if operation[0] == DELETE_RANGE:
        delete = DeleteCommand(*operation)
        return covers_idempotency_keys(delete.key, delete.range_end)
    return operation[0] == PUT and bytes(PutCommand(*operation).key).startswith(IDEMPOTENCY_PREFIX)


def contended_key(command: Command) -> bytes | None:
    """Return the key of an INCREMENT or APPEND, or None. A client's calls on the same such key run serially."""
    inner = unwrap(command)
    return bytes(inner[KEY_FIELD]) if inner[0] in (INCREMENT, APPEND) else None


def no_session_error(timeout_s: float) -> Unreachable:
    """Return the error for a write that timed out while another call of this client tried to open the session."""
    return Unreachable(f"no member could be reached within {timeout_s:.3g} s: no session could be opened for the write")


def key_lock_timeout_error(timeout_s: float) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"not sent within {timeout_s:.3g} s: other calls of this client change the same key", may_have_happened=False
    )


def is_write_of_keys(command: Command) -> bool:
    return command[0] in (PUT, DELETE_RANGE, TXN, INCREMENT, APPEND, GUARDED)
