"""Runs one conditional transaction on etcd, and retries it until its outcome is known (see idempotency.py).

The outer transaction compares the version of the idempotency key, the guards, and the key that must not have changed.
The user's comparisons are in a nested transaction, so that one response tells whether the user's conditions failed or
the client's. Throughout, `again` means that an earlier attempt got no answer and may have been applied.
"""

from typing import Any, Final, NamedTuple, Sequence

from raftkv.client.etcd import rpcs
from raftkv.client.etcd.idempotency import IDEMPOTENCY_PREFIX, EtcdSession, IdempotencyKey
from raftkv.client.etcd.lost_answer import rebuild_items
from raftkv.client.etcd.messages import branch_items, equals, kv_items, operation, writes
from raftkv.client.etcd.retry import Uncertain
from raftkv.client.etcd.rpcs import Rpc, Steps
from raftkv.common.units import Revision
from raftkv.errors import (
    FencingTokenStale,
    LeaseNotFound,
    PermissionDenied,
    RaftKVError,
    SessionExpired,
)
from raftkv.wire.commands import (
    COMPARE_CREATE,
    COMPARE_MOD,
    COMPARE_VERSION,
    Command,
    KeyValueItems,
)
from raftkv.wire.etcd import rpc_pb2 as rpc

# Operations per nested transaction. etcd counts the nested and the outer operations against the same limit.
NESTED_OPERATIONS_MAX = 64
OPERATIONS_MAX: Final = 128  # etcd's default limit for the operations of a transaction
# The value of an idempotency key records which branch was applied, or that the write was abandoned. Its mark follows.
_THEN, _ELSE, _SETTLED = b"1", b"0", b""


class Request(NamedTuple):
    """The operations of a transaction, and their conditions."""

    guards: Sequence[tuple[bytes, Revision]]
    compares: Sequence[Any]
    success: Sequence[Command]
    failure: Sequence[Command]
    unchanged: tuple[bytes, Revision] | None = None
    """A key and its mod revision: the key must not have changed since."""


class Applied(NamedTuple):
    """The transaction was applied at this revision, by this attempt or by one whose answer was lost."""

    revision: Revision
    succeeded: bool
    items: list[list[Any]]


class Changed(NamedTuple):
    """The transaction was not applied, because the key `unchanged` has changed. `kv` is its current state."""

    kv: KeyValueItems | None


class SessionGone(Exception):
    """The session's lease has expired or was revoked, or another process uses the session. Nothing was applied."""


def attempt(session: EtcdSession | None, idempotency_key: IdempotencyKey | None, request: Request) -> Steps:
    """Send the transaction until its outcome is known. Returns Applied or Changed.

    Raises FencingTokenStale, SessionGone and SessionExpired. Raises Uncertain only if there is no idempotency key.
    """
    again = False
    while True:
        try:
            response = yield Rpc(rpcs.TXN, _outer(session, idempotency_key, request, again), safe=not _writes(request))
        except Uncertain:
            if idempotency_key is None:
                raise
            again = True
            continue
        except LeaseNotFound as error:
            if idempotency_key is not None and session is not None:
                yield from _check_session(session, again)
            raise _with_uncertainty(error, again) from None
        except PermissionDenied as error:
            if idempotency_key is None:
                raise
            raise _denied(error, again) from None
        except RaftKVError as error:
            raise _with_uncertainty(error, again) from None
        if response.succeeded or _is_plain(idempotency_key, request):
            return _applied(idempotency_key, request, response)
        if idempotency_key is not None:
            found = response.responses[0].response_range.kvs
            puts = found[0].version - idempotency_key.version if found else 0
            # The key has this write's mark: an earlier attempt was applied, and only its answer was lost.
            if puts == 1 and found[0].value[1:] == idempotency_key.mark:
                idempotency_key.version += 1
                succeeded, revision = found[0].value.startswith(_THEN), found[0].mod_revision
                items = yield from rebuild_items(request.success if succeeded else request.failure, revision)
                return Applied(revision, succeeded, items)
            yield from _check_key(session, idempotency_key, puts, exists=bool(found), again=again)
        return _refused(request, response.responses[0 if idempotency_key is None else 1 :])


def _check_key(
    session: EtcdSession | None, idempotency_key: IdempotencyKey, puts: int, *, exists: bool, again: bool
) -> Steps:
    """Raise unless the idempotency key shows that no attempt was applied. `puts` is the change of its version."""
    # A copy of this process has put the key. After several puts, an earlier attempt may be one of them.
    if puts > 0:
        raise _session_gone(again and puts > 1)
    if puts < 0 and session is not None:
        session.gone = True  # Its other keys may have lost puts, too.
        raise _contradiction()
    # The key existed before, so it has been deleted with the session's lease.
    if idempotency_key.version and not exists:
        raise _session_gone(again)
    # An earlier attempt may have created the key, which was then deleted with the session.
    if again and not exists and session is not None:
        yield from _check_session(session, again)


def finish_abandoned(session: EtcdSession) -> Steps:
    """Make sure that abandoned writes are either applied by now, or never will be.

    Raises SessionGone, PermissionDenied.
    """
    while idempotency_keys := session.doubtful()[:OPERATIONS_MAX]:
        puts = [
            _put_idempotency_key(session, idempotency_key, _SETTLED, True)[0] for idempotency_key in idempotency_keys
        ]
        try:
            yield Rpc(rpcs.TXN, rpc.TxnRequest(success=puts), safe=True)
        except LeaseNotFound:
            raise SessionGone() from None
        except PermissionDenied as error:
            raise _denied(error, again=False) from None
        except RaftKVError as error:
            raise _with_uncertainty(error, again=False) from None
        session.settle(idempotency_keys)


def _outer(session: EtcdSession | None, idempotency_key: IdempotencyKey | None, request: Request, again: bool) -> Any:
    """Build the outer transaction. Its failure branch reads the compared keys, to show which condition failed."""
    if _is_plain(idempotency_key, request):
        branches = [operation(one) for one in request.success], [operation(one) for one in request.failure]
        return rpc.TxnRequest(compare=request.compares, success=branches[0], failure=branches[1])
    compares = [equals(COMPARE_CREATE, key, revision) for key, revision in request.guards]
    failure = [rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key, _ in request.guards]
    if request.unchanged is not None:
        key, revision = request.unchanged
        compares.append(equals(COMPARE_MOD, key, revision))
        failure.append(rpc.RequestOp(request_range=rpc.RangeRequest(key=key)))
    if idempotency_key is not None:
        compares.insert(0, equals(COMPARE_VERSION, idempotency_key.key, idempotency_key.version))
        failure.insert(0, rpc.RequestOp(request_range=rpc.RangeRequest(key=idempotency_key.key)))
    then = [
        *_put_idempotency_key(session, idempotency_key, _THEN, again or writes(request.success)),
        *map(operation, request.success),
    ]
    if not _writes(request) and not request.compares:
        parts = [
            then[start : start + NESTED_OPERATIONS_MAX] for start in range(0, len(then), NESTED_OPERATIONS_MAX)
        ] or [[]]
        then = [rpc.RequestOp(request_txn=rpc.TxnRequest(success=part)) for part in parts]
    elif request.compares:
        other = [
            *_put_idempotency_key(session, idempotency_key, _ELSE, again or writes(request.failure)),
            *map(operation, request.failure),
        ]
        inner = rpc.TxnRequest(compare=request.compares, success=then, failure=other)
        then = [rpc.RequestOp(request_txn=inner)]
    return rpc.TxnRequest(compare=compares, success=then, failure=failure)


def _put_idempotency_key(
    session: EtcdSession | None, idempotency_key: IdempotencyKey | None, value: bytes, is_needed: bool
) -> list[Any]:
    """Return the operation that puts the idempotency key, in a list, or an empty list if it is not needed.

    A branch without writes needs it only if an earlier attempt may still arrive, which has to find a higher version.
    """
    if idempotency_key is None or session is None or not is_needed:
        return []
    put = rpc.PutRequest(key=idempotency_key.key, value=value + idempotency_key.mark, lease=session.lease_id)
    return [rpc.RequestOp(request_put=put)]


def _is_plain(idempotency_key: IdempotencyKey | None, request: Request) -> bool:
    """Whether the transaction can be sent without an outer one, and so with as many operations as etcd allows.

    A read-only transaction cannot. Up to 3.5.4, etcd executes it under the caller's deadline, and *panics* when that
    passes. Nesting avoids this, because a transaction that contains another goes through the log.
    """
    return idempotency_key is None and not request.guards and request.unchanged is None and _writes(request)


def _writes(request: Request) -> bool:
    return writes(request.success) or writes(request.failure)


def _applied(idempotency_key: IdempotencyKey | None, request: Request, response: Any) -> Applied:
    """Extract the results of the user's operations from the response, undoing the nesting of `_outer`."""
    revision = response.header.revision
    succeeded, responses = True, list(response.responses)
    if _is_plain(idempotency_key, request):
        succeeded = response.succeeded
    elif not _writes(request) and not request.compares:
        responses = [one for part in responses for one in part.response_txn.responses]
    elif request.compares:
        inner = responses[0].response_txn
        succeeded, responses = inner.succeeded, list(inner.responses)
    branch = request.success if succeeded else request.failure
    if len(responses) == len(branch) + 1:
        assert idempotency_key is not None, "only the idempotency key is put first"
        idempotency_key.version += 1
        del responses[0]
    return Applied(revision, succeeded, branch_items(branch, responses, revision))


def _refused(request: Request, responses: Sequence[Any]) -> Changed:
    """Find out which outer condition failed.

    A stale guard raises FencingTokenStale, even if the key has changed too.
    """
    for (key, wanted), response in zip(request.guards, responses, strict=False):
        kvs = response.response_range.kvs
        actual = kvs[0].create_revision if kvs else 0
        if actual != wanted:
            raise FencingTokenStale(
                f"{key.decode(errors='replace')!r}: the guard was created at revision {wanted}, "
                + (f"the key is of revision {actual} now" if actual else "the key is gone"),
                details={"key": key, "create_revision": wanted, "actual": actual},
            )
    if request.unchanged is None:
        raise _contradiction()
    kvs = responses[-1].response_range.kvs
    return Changed(kv_items(kvs[0]) if kvs else None)


def _check_session(session: EtcdSession, again: bool) -> Steps:
    """Raise an error if the session's lease is gone. etcd's "lease not found" may also mean the user's lease."""
    response = yield Rpc(rpcs.LEASE_TTL, rpc.LeaseTimeToLiveRequest(ID=session.lease_id), safe=True)
    if response.TTL < 0:
        raise _session_gone(again)


def _session_gone(again: bool) -> Exception:
    if again:
        return SessionExpired("the session ended while the write was repeated: it may have happened")
    return SessionGone()


def _contradiction() -> SessionExpired:
    """The write must not be repeated: if only the answering member has lost data, the others have applied it."""
    return SessionExpired(
        "etcd's answer contradicts an earlier one, so the write may or may not have happened: "
        "unless etcd was restored from a backup, compare its members with `etcdctl endpoint hashkv --cluster`"
    )


def _denied(error: PermissionDenied, again: bool) -> PermissionDenied:
    return PermissionDenied(
        f"{error.message}: the user needs write permission for the key, "
        f"and for {IDEMPOTENCY_PREFIX.decode()} unless session=False",
        may_have_happened=again,
    )


def _with_uncertainty(error: RaftKVError, again: bool) -> RaftKVError:
    """Mark the error as `may_have_happened` if an earlier attempt got no answer.

    A refusal covers only the last attempt.
    """
    error.may_have_happened = again
    return error
