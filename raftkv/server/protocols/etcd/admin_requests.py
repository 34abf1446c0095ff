"""Helpers for the handlers of the etcd API: admin requests, membership changes, read barriers and retries."""

import asyncio
from typing import Any, Final, Mapping

from raftkv.errors import MembershipBusy, NotLeader, RaftKVError
from raftkv.server.api import audit
from raftkv.server.api.admin import AdminRequest, handle_admin_request
from raftkv.server.member.answer_waiter import AnswerWaiter
from raftkv.server.protocols.etcd.handlers import RpcCall
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.replica.leader_wait import is_retriable
from raftkv.server.replica.watch_service import BARRIER
from raftkv.wire import builders
from raftkv.wire.commands import Answer, Command
from raftkv.wire.identity import MEMBER, Caller

RETRY_INTERVAL_S: Final = 0.1


async def admin_request(server: EtcdServer, command: Command, caller: Caller, *, is_long: bool = False) -> Answer:
    """Have this member carry out an admin request (see server/api/admin.py). Raises RaftKVError.

    With `is_long`, the request has no timeout and runs until the call is cancelled.
    """
    waiter = AnswerWaiter()
    timeout_ms = 0 if is_long else server.api.request_timeout_ms
    request = AdminRequest(command, timeout_ms, waiter.set_answer, caller, is_abandoned=lambda: waiter.is_done)
    handle_admin_request(server.api, request)
    return await waiter.answer()


def authorize(server: EtcdServer, command: Command, caller: Caller) -> None:
    """Raises RaftKVError if the caller lacks the permission for the command."""
    server.api.service.access.check(command, *caller)


def authorize_audited(server: EtcdServer, command: Command, caller: Caller) -> None:
    """Like `authorize`, but a refusal is written to the audit trail.

    `command` is not executed, so it may omit arguments that the audit trail does not record.
    """
    try:
        authorize(server, command, caller)
    except RaftKVError as error:
        audit.refused(command, caller, error)
        raise


async def barrier(server: EtcdServer, timeout_ms: int = 0) -> None:
    """Wait until this member has applied everything that was acknowledged before the call. Raises RaftKVError."""
    await server.api.execute(BARRIER, MEMBER, timeout_ms)


async def retry_until_known(server: EtcdServer, command: Command, caller: Caller) -> Answer:
    """Carry out an idempotent command, and repeat it while its outcome is unknown or there is no leader.

    Raises RaftKVError for any other error, and when the request timeout has passed.
    """
    loop = asyncio.get_running_loop()
    ends = loop.time() + server.api.request_timeout_ms / 1000
    while True:
        left_ms = max(1, int((ends - loop.time()) * 1000))
        try:
            return await server.api.execute(command, caller, left_ms)
        except RaftKVError as error:
            may_help = is_retriable(error, is_idempotent=True) and not server.api.service.is_closing
            if not may_help or loop.time() + RETRY_INTERVAL_S >= ends:
                raise
        await asyncio.sleep(RETRY_INTERVAL_S)


async def change_members(
    server: EtcdServer, call: RpcCall, mapping: Mapping[str, Any], done_if: type[RaftKVError]
) -> Mapping[str, Any] | None:
    """Have the leader change the membership.

    If the leader itself is to be removed, it first transfers leadership. The request then goes to the new leader.

    The request is repeated while its outcome is unknown. If a repetition fails with the error type `done_if`, an
    earlier attempt has succeeded, and the result is None. Raises RaftKVError.
    """
    loop = asyncio.get_running_loop()
    ends = loop.time() + server.api.timeout_ms(call.timeout_ms) / 1000
    unknown: RaftKVError | None = None
    while True:
        left_ms = max(1, int((ends - loop.time()) * 1000))
        try:
            answer = await server.api.execute(builders.change_members(mapping), call.caller, left_ms)
        except RaftKVError as error:
            if unknown is not None and isinstance(error, done_if):
                await barrier(server, left_ms)
                return None
            if error.may_have_happened:
                unknown = error
            elif unknown is None and not isinstance(error, NotLeader | MembershipBusy):
                raise
            if loop.time() + RETRY_INTERVAL_S >= ends:
                raise unknown or error from None
        else:
            changed: Mapping[str, Any] = answer[1]
            return changed
        await asyncio.sleep(RETRY_INTERVAL_S)
