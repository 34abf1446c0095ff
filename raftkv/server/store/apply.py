"""Applies a committed batch of commands, in order.

Apply is deterministic: it reads only the batch and the state, never a clock, a random source or the order of a set. A
command that is refused is answered with a failure and has changed nothing. Only corruption raises. Each command is
atomic and, if it changes anything, creates one revision. `_HANDLERS` lists every command that can be in the log. The
handler of a possibly large command returns a generator (steps.py), so that the event loop can run between its steps.
"""

import re
import struct
from typing import Any, Callable, Final

from raftkv.common.units import Milliseconds
from raftkv.errors import (
    AnswerDropped,
    Corruption,
    FencingTokenStale,
    FutureRevision,
    InvalidRequest,
    NotANumber,
    RaftKVError,
    SessionExpired,
    SessionWindow,
    TooManySessions,
    ValueTooLarge,
)
from raftkv.errors.base import SESSIONS_ADVICE, how_to_raise
from raftkv.server.store.alarms import check_alarms
from raftkv.server.store.answer_size import TOO_LARGE
from raftkv.server.store.auth.access import caller_error, check_access, is_system_command
from raftkv.server.store.auth.commands import AUTH_HANDLERS
from raftkv.server.store.leases import commands as lease_commands
from raftkv.server.store.limit_commands import set_limits
from raftkv.server.store.mvcc import operations
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.ranges import compacted
from raftkv.server.store.mvcc.records import create_revision_of, lease_of, value_of
from raftkv.server.store.mvcc.transactions import apply_txn
from raftkv.server.store.pools.commands import POOL_HANDLERS, schedule_pools
from raftkv.server.store.sessions import StoredSession, kept_bytes_max
from raftkv.server.store.sorted_keys import SortedKeys
from raftkv.server.store.state import State
from raftkv.server.store.steps import POOL_REQUESTS_PER_STEP, TXNS_PER_STEP, WORK_PER_STEP, Steps
from raftkv.wire.admin_layouts import AlarmCommand, DowngradeCommand
from raftkv.wire.commands import (
    ALARM,
    APPEND,
    CHECKPOINT_LEASES,
    COMPACT,
    CREATE_CLUSTER,
    DELETE_RANGE,
    DOWNGRADE,
    EXPIRE_LEASES,
    EXPIRE_SESSIONS,
    FORGET_MEMBER,
    GUARDED,
    INCREMENT,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASED_TXN,
    LIMITS_SET,
    OK,
    PUBLISH_MEMBER,
    PUT,
    READS,
    RECORD_MEMBER,
    RESERVED,
    SET_ALARM,
    TAKE,
    TXN,
    Answer,
    Command,
    failure,
)
from raftkv.wire.layouts import AppendCommand, CompactCommand, IncrementCommand, ReservedCommand, TakeCommand
from raftkv.wire.protocol import SESSION_ID_BYTES
from raftkv.wire.validate import count_plain_puts, validate

_INT64_MIN: Final = -(2**63)
_INT64_MAX: Final = 2**63 - 1
_DECIMAL: Final = re.compile(rb"-?[0-9]{1,19}\Z")
_COMPACT_EFFECT: Final = struct.Struct(">7sq")
_SESSION_EFFECT: Final = struct.Struct(">16sQQI")


def apply_batch(state: State, time_ms: Milliseconds, groups: list[Any]) -> Steps[list[list[Answer]]]:
    """Apply the write groups of one log entry, and return one list of answers per group.

    A write group is a list of commands with their session and user.
    """
    state.clock_ms = max(state.clock_ms, time_ms)
    pools = state.pools
    pools.seen = pools.requests.pace.done = 0
    answers: list[list[Answer]] = []
    stats = state.mvcc.stats
    txns_before = stats.txns
    for group in groups:
        # While a slow log entry is applied, hundreds of clients' transactions can queue up and be batched into one
        # entry. Yielding keeps that entry from blocking the event loop.
        if stats.txns - txns_before >= TXNS_PER_STEP:
            txns_before = stats.txns
            yield
        answers += [(yield from _apply_group(state, group))]
    if state.answers.has_too_large:
        _use_kept_answers(state, groups, answers)
    if pools.requests.by_id or pools.dirty:
        # If this entry freed capacity in a resource pool, grant it to waiting requests.
        yield from schedule_pools(state)
    if pools.requests.pace.done:  # Pools end their own steps, but the replica adds up the work of several entries.
        state.mvcc.work += pools.requests.pace.done * WORK_PER_STEP // POOL_REQUESTS_PER_STEP
    return answers


def _use_kept_answers(state: State, groups: list[Any], answers: list[list[Answer]]) -> None:
    """Send the answers that were too large for their entry if their session still has them.

    They need no further memory, and a take must return its keys however many others share its entry. If the entry has
    several attempts of a write, only the last one is answered so.
    """
    places: dict[tuple[bytes, int], tuple[list[Answer], int]] = {}
    for group, group_answers in zip(groups, answers, strict=True):
        for place, answer in enumerate(group_answers):
            if answer is TOO_LARGE and type(group[0]) is bytes:
                places[group[0], _sequence_of(group[5][place])] = group_answers, place
    for (session_id, sequence), (group_answers, place) in places.items():
        session = state.sessions.get(session_id)
        if session is not None:
            group_answers[place] = session.answers.get(sequence) or TOO_LARGE


def _apply_group(state: State, group: Any) -> Steps[list[Answer]]:
    if type(group) is not list or len(group) != 6 or type(group[5]) is not list:
        return []
    session_id, register, ack_below, user, auth_revision, commands = group
    state.user, state.auth_revision = user, auth_revision
    if state.auth_enabled:
        refusal = caller_error(state)
        # Check the user before the session is used. Otherwise the session would cache the refusal, and a retry after a
        # new login would get the same answer.
        if refusal is not None:
            return (yield from _run_some(state, commands, is_system_command, refusal))
    if session_id is None:
        answers: list[Answer] = []
        while len(answers) < len(commands):
            puts = _next_plain_puts(state, commands, len(answers))
            if puts:
                answers += _put_all(state, puts)
                if state.mvcc.has_worked_a_step():
                    yield
                continue
            answer = _run(state, commands[len(answers)])
            if type(answer) is not list:
                answer = yield from _run_steps(state, answer)
            answers.append(state.answers.end_write(answer))
            if state.mvcc.has_worked_a_step():
                yield
        return answers
    session = None
    try:
        session = _open_session(state, session_id, bool(register), ack_below, user)
    except RaftKVError as error:
        no_session = failure(error)
    if session is None:
        return (yield from _run_some(state, commands, lambda command: _sequence_of(command) == 0, no_session))
    answers = yield from _run_once(state, session, commands)
    state.effects.append(_SESSION_EFFECT.pack(session_id, session.ack_below, session.deadline_ms, len(session.answers)))
    return answers


def _run_some(
    state: State, commands: list[Any], is_allowed: Callable[[Any], bool], refusal: Answer
) -> Steps[list[Answer]]:
    """Run the commands for which `is_allowed` is true, and answer all others with `refusal`."""
    answers: list[Answer] = []
    for command in commands:
        if not is_allowed(command):
            answers.append(refusal)
            continue
        answer = _run(state, command)
        if type(answer) is not list:
            answer = yield from _run_steps(state, answer)
        answers.append(state.answers.end_write(answer))
        if state.mvcc.has_worked_a_step():
            yield
    return answers


def _open_session(state: State, session_id: Any, register: bool, ack_below: Any, user: Any) -> StoredSession:
    """Find or register the session, and renew it. Raises InvalidRequest, SessionExpired or TooManySessions."""
    if type(session_id) is not bytes or len(session_id) != SESSION_ID_BYTES:
        raise InvalidRequest(f"a session id must have {SESSION_ID_BYTES} bytes")
    if type(ack_below) is not int or not 0 <= ack_below <= _INT64_MAX or not (user is None or type(user) is str):
        raise InvalidRequest("the ack_below or user of a write group is invalid")
    settings = state.cluster.settings
    session = state.sessions.get(session_id)
    if session is None:
        if not register:
            raise SessionExpired()
        if len(state.sessions) >= settings.sessions_max:
            raise TooManySessions(
                f"the limit of {settings.sessions_max} sessions is reached (sessions_max): {SESSIONS_ADVICE}; "
                f"{how_to_raise('sessions_max')}"
            )
        session = state.sessions.create(session_id, user)
    elif session.user != user:
        _check_owner(state, session, user)
    session.acknowledge(ack_below)
    state.sessions.renew(session_id, session, state.clock_ms, settings)
    return session


def _check_owner(state: State, session: StoredSession, user: Any) -> None:
    """Raises InvalidRequest if the session belongs to another user.

    A session that was created while authentication was off belongs to the first user that continues it. While
    authentication is off, any client that knows the id may use the session.
    """
    if session.user is None:
        session.user = user
        state.sessions.by_user.add(user, 1)
    elif state.auth_enabled or user is not None:
        raise InvalidRequest("the session belongs to another user")


def _run_once(state: State, session: StoredSession, commands: list[Any]) -> Steps[list[Answer]]:
    """Run the commands that the session has not seen. A retried command only gets the answer of its first run."""
    settings = state.cluster.settings
    kept, kept_bytes = session.answers, kept_bytes_max(settings)
    window_start = session.ack_below
    window_end = window_start + settings.session_window
    answers: list[Answer] = []
    while len(answers) < len(commands):
        puts = _next_plain_puts(state, commands, len(answers))
        if puts:
            sequences = [command[1] for command in puts]
            if session.are_new(sequences, settings):
                new = _put_all(state, puts)
                session.keep_small(sequences[: len(new)], new)
                answers += new
                if state.mvcc.has_worked_a_step():
                    yield
                continue
        for command in puts or (commands[len(answers)],):
            sequence = _sequence_of(command)
            if sequence <= 0:
                answer = _run(state, command)
                if type(answer) is not list:
                    answer = yield from _run_steps(state, answer)
                answer = state.answers.end_write(answer)
            elif sequence in kept:
                answer = state.answers.repeat(
                    kept[sequence] or failure(AnswerDropped()), session.large.get(sequence, 0)
                )
            elif window_start <= sequence < window_end:
                answer = _run(state, command, kept_bytes)
                if type(answer) is not list:
                    answer = yield from _run_steps(state, answer)
                if state.answers.size.is_dropped:
                    session.keep_dropped(sequence)
                else:
                    session.keep(sequence, answer, settings)
                answer = state.answers.end_write(answer)
            else:
                details = {"ack_below": window_start, "window": settings.session_window}
                answer = failure(SessionWindow(details=details, may_have_happened=sequence < window_start))
            answers.append(answer)
            if state.mvcc.has_worked_a_step():
                yield
    return answers


def _next_plain_puts(state: State, commands: list[Any], start: int) -> list[Command]:
    """The consecutive commands from `start` on that `_put_all` can apply: permitted puts without lease and flags.

    The list is empty if only one command is left, because this fast path does not pay off for a single command.
    """
    first = commands[start]
    if type(first) is not list or not first or first[0] != PUT or len(commands) - start < 2 or state.cluster.alarms:
        return []
    end = start + count_plain_puts(commands, start, state.key_bytes_max, state.fast_value_bytes_max)
    if state.auth_enabled:
        for number in range(start, end):
            try:
                check_access(state, commands[number])
            except RaftKVError:
                end = number
                break
    return commands[start:end]


def _put_all(state: State, puts: list[Command]) -> list[Answer]:
    """Apply plain puts, or as many of the first ones as fit into a step.

    This is the hot path; `_run` would give the same answers, events and digest.
    """
    return [[OK, revision, None] for revision in state.mvcc.put_all(puts)]


def _sequence_of(command: Any) -> int:
    """The session sequence number of a command.

    It is -1 for a malformed command. `_run` refuses such a command, and the session keeps no answer for it.
    """
    if type(command) is list and len(command) > 1 and type(command[1]) is int:
        sequence: int = command[1]
        return sequence
    return -1


def _run_steps(state: State, steps: Any) -> Steps[Answer]:
    """Run the generator that the handler of a large command has returned. A refusal becomes a failure answer."""
    try:
        answer: Answer = yield from steps
        return answer
    except Corruption:
        raise
    except RaftKVError as error:
        assert not state.mvcc.sub, "a refused command changes nothing"
        return failure(error)


def _run(state: State, command: Any, kept_bytes: int = 0) -> Any:
    """Run a command. Returns its answer (a list), or a generator of steps that returns the answer.

    The answer may be incomplete, so pass it through `state.answers.end_write`. One of up to `kept_bytes` is complete.
    """
    state.answers.begin_write(kept_bytes)
    try:
        if type(command) is not list or not command or type(command[0]) is not int:
            raise InvalidRequest("a command must be a list that starts with its operation")
        handler = _HANDLERS.get(command[0])
        if handler is None:
            raise _unknown_operation(command[0])
        if state.auth_enabled:
            check_access(state, command)
        cluster = state.cluster
        if cluster.alarms:
            check_alarms(command, cluster)
        return handler(state, command)
    except Corruption:
        raise
    except RaftKVError as error:
        assert not state.mvcc.sub, "a refused command changes nothing"
        return failure(error)


def _unknown_operation(operation: int) -> RaftKVError:
    """The error for an operation that this version does not support.

    Members with a newer version execute the operation. Answering it with a failure would make this store differ from
    theirs, so the process must stop. Leaders do not propose operations that a member does not support
    (replica/service.py). This check matters only if a member runs an older version than the one it has reported.
    """
    if operation in READS:
        return InvalidRequest(f"operation {operation} is not a write")
    if operation == LEASED_TXN:
        return InvalidRequest("LEASED_TXN is logged as a grant and a transaction")
    return Corruption(
        f"the log holds operation {operation}, which this version of raftkv does not know: upgrade this member; "
        "its data is intact"
    )


def _put(state: State, command: Command) -> Answer:
    mvcc = state.mvcc
    if count_plain_puts((command,), 0, state.key_bytes_max, state.fast_value_bytes_max):
        return [OK, mvcc.put_all((command,)).start, None]
    validate(command, state.cluster.settings)
    _, _, key, _, lease, _ = command  # PutCommand
    mvcc.leases.check(lease, key)
    previous = operations.put(mvcc, command)
    if previous is not None:
        state.answers.size.add_all((previous,))
    return [OK, mvcc.finish(), previous]


def _delete_range(state: State, command: Command) -> Steps[Answer]:
    validate(command, state.cluster.settings)
    deleted, previous = yield from operations.delete_range(state.mvcc, command, state.answers.size)
    return [OK, state.mvcc.finish(), deleted, previous]  # DeleteAnswer


def _txn(state: State, command: Command) -> Steps[Answer]:
    settings = state.cluster.settings
    if not state.auth_enabled:  # With authentication on, `check_access` has already validated the command.
        validate(command, settings)
    return apply_txn(state.mvcc, command, settings.range_reply_bytes_max, state.answers.size)


def _increment(state: State, command: Command) -> Answer:
    """INCREMENT: add to the decimal number in a key.

    An existing key keeps its lease, so that a counter is still deleted with its owner. A new key gets the lease that
    the command names.
    """
    validate(command, state.cluster.settings)
    mvcc = state.mvcc
    increment = IncrementCommand(*command)
    key = increment.key
    old = mvcc.get(key)
    number = 0
    if old is not None:
        text = value_of(old)
        if _DECIMAL.match(text) is None:
            raise NotANumber()
        number = int(text)
    total = number + increment.delta
    if not (_INT64_MIN <= number <= _INT64_MAX and _INT64_MIN <= total <= _INT64_MAX):
        raise NotANumber("the value or the sum does not fit in 64 bits")
    mvcc.put_over(old, key, b"%d" % total, _lease_after(mvcc, old, increment))
    return [OK, mvcc.finish(), total]


def _append(state: State, command: Command) -> Answer:
    """APPEND: append bytes to the value of a key. An existing key keeps its lease; a new one gets the named lease."""
    settings = state.cluster.settings
    validate(command, settings)
    mvcc = state.mvcc
    append = AppendCommand(*command)
    key, tail = append.key, append.value
    old = mvcc.get(key)
    value = tail if old is None else value_of(old) + tail
    if len(value) > settings.value_bytes_max:
        raise ValueTooLarge(
            f"the value would have {len(value)} bytes, "
            f"at most {settings.value_bytes_max} are accepted (value_bytes_max); " + how_to_raise("value_bytes_max")
        )
    mvcc.put_over(old, key, value, _lease_after(mvcc, old, append))
    return [OK, mvcc.finish(), len(value)]


def _lease_after(mvcc: Mvcc, old: bytes | None, command: IncrementCommand | AppendCommand) -> int:
    """The lease that a key has after an INCREMENT or APPEND. Raises LeaseNotFound or TooManyKeys."""
    if old is not None:
        return lease_of(old)
    mvcc.leases.check(command.lease, command.key)
    return command.lease


def _guarded(state: State, command: Command) -> Steps[Answer]:
    """GUARDED: run the inner write only if every guard key still exists and was created at the given revision."""
    validate(command, state.cluster.settings)
    _, _, guards, inner = command  # GuardedCommand
    yield from _check_guards(state.mvcc, guards)
    answer = _HANDLERS[inner[0]](state, inner)
    if isinstance(answer, list):
        return answer
    return (yield from _run_steps(state, answer))


def _reserved(state: State, command: Command) -> Answer | Steps[Answer]:
    """RESERVED: run the inner write even during a NOSPACE alarm.

    The leader has checked that it fits into the space set aside for such writes.
    """
    validate(command, state.cluster.settings)
    reserved = ReservedCommand(*command)
    return _HANDLERS[reserved.inner[0]](state, reserved.inner)


def _take(state: State, command: Command) -> Steps[Answer]:
    settings = state.cluster.settings
    validate(command, settings)
    yield from _check_guards(state.mvcc, TakeCommand(*command).guards)
    # The answer must fit in the session's cache of answers. Otherwise a client that retries could not learn which keys
    # its first attempt has removed.
    bytes_max = min(settings.range_reply_bytes_max, settings.session_answer_bytes_max // 4)
    taken = yield from operations.take(state.mvcc, command, bytes_max, settings.key_bytes_max)
    state.answers.size.add_all(taken)
    return [OK, state.mvcc.finish(), taken]


def _check_guards(mvcc: Mvcc, guards: list[Any]) -> Steps[None]:
    """Raise FencingTokenStale unless each guard key has the given create revision (0: the key is absent)."""
    for key, create_revision in guards:
        if mvcc.has_worked_a_step():
            yield
        record = mvcc.get(key)
        actual = 0 if record is None else create_revision_of(record)
        if actual != create_revision:
            raise FencingTokenStale(
                f"the guard key was created at revision {create_revision}, "
                + (f"but was created again at revision {actual}" if actual else "but no longer exists"),
                details={"key": key, "create_revision": create_revision, "actual": actual},
            )


def _compact(state: State, command: Command) -> Answer:
    """COMPACT: refuse reads below the revision from now on.

    mvcc/compaction.py frees the space later. Creates no revision.
    """
    validate(command, state.cluster.settings)
    mvcc = state.mvcc
    revision = CompactCommand(*command).revision
    if revision <= mvcc.compact_revision:
        raise compacted(revision, mvcc.compact_revision)
    if revision > mvcc.revision:
        raise FutureRevision(f"revision {revision} has not been reached, the store is at {mvcc.revision}")
    mvcc.compact_revision = revision
    state.effects.append(_COMPACT_EFFECT.pack(b"compact", revision))
    return [OK, mvcc.revision]


def _publish_member(state: State, command: Command) -> Answer:
    state.cluster.publish(command)
    state.change_cluster()
    return [OK, state.mvcc.revision]


def _create_cluster(state: State, command: Command) -> Answer:
    state.cluster.create(command)
    state.change_cluster()
    return [OK, state.mvcc.revision]


def _set_alarm(state: State, command: Command) -> Answer:
    state.cluster.set_alarm(command)
    state.change_cluster()
    return [OK, state.mvcc.revision]


def _record_member(state: State, command: Command) -> Answer:
    state.cluster.record(command)
    state.change_cluster()
    return [OK, state.mvcc.revision]


def _forget_member(state: State, command: Command) -> Answer:
    state.cluster.forget(command)
    state.change_cluster()
    return [OK, state.mvcc.revision]


def _alarm(state: State, command: Command) -> Answer:
    validate(command, state.cluster.settings)
    alarm = AlarmCommand(*command)
    if not state.cluster.raise_alarm(alarm.member, alarm.kind, alarm.on):
        return [OK, state.mvcc.revision, []]
    state.change_cluster()
    return [OK, state.mvcc.revision, [[alarm.member, alarm.kind]]]


def _downgrade(state: State, command: Command) -> Answer:
    validate(command, state.cluster.settings)
    changed = state.cluster.announce_downgrade(DowngradeCommand(*command).version)
    if changed:
        state.change_cluster()
    return [OK, state.mvcc.revision, changed]


def _expire_sessions(state: State, command: Command) -> Steps[Answer]:
    expired = SortedKeys()
    while (session_id := state.sessions.expire_next(state.clock_ms)) is not None:
        expired.add(session_id)
        if state.mvcc.has_worked_a_step():
            yield
    state.effects.extend(expired)
    return [OK, state.mvcc.revision, len(expired)]


_HANDLERS: Final[dict[int, Callable[[State, Command], Answer | Steps[Answer]]]] = {
    PUT: _put,
    DELETE_RANGE: _delete_range,
    TXN: _txn,
    INCREMENT: _increment,
    APPEND: _append,
    COMPACT: _compact,
    LIMITS_SET: set_limits,
    LEASE_GRANT: lease_commands.grant,
    LEASE_REVOKE: lease_commands.revoke,
    GUARDED: _guarded,
    TAKE: _take,
    RESERVED: _reserved,
    PUBLISH_MEMBER: _publish_member,
    CREATE_CLUSTER: _create_cluster,
    EXPIRE_SESSIONS: _expire_sessions,
    EXPIRE_LEASES: lease_commands.expire,
    CHECKPOINT_LEASES: lease_commands.checkpoint,
    SET_ALARM: _set_alarm,
    RECORD_MEMBER: _record_member,
    FORGET_MEMBER: _forget_member,
    **AUTH_HANDLERS,
    **POOL_HANDLERS,
    ALARM: _alarm,
    DOWNGRADE: _downgrade,
}
