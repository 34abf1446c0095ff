"""Lets code inside a member use the asyncio client's API on behalf of one user, without a network connection.

The web console and the background maintenance of job queues thus reuse the client's high-level code (recipes)
unchanged. All access rules still apply.
"""

import asyncio
from typing import Final, Iterable, NoReturn, Sequence

from raftkv.client.engine import AsyncSubmit
from raftkv.client.options import Options
from raftkv.client.results import LeaseInfo, lease_info
from raftkv.client.sansio import requests
from raftkv.client.verbs.combined import AsyncVerbs
from raftkv.common.units import Milliseconds
from raftkv.errors import Unsupported
from raftkv.server.api.local import LocalApi
from raftkv.server.member.answer_waiter import AnswerWaiter
from raftkv.server.replica.groups import Group
from raftkv.wire.commands import LEASE_TTL, OK, READS, SERIALIZABLE, WITH_KEYS, Answer, Command
from raftkv.wire.identity import Caller
from raftkv.wire.layouts import LeaseTtlAnswer, LeaseTtlCommand, view
from raftkv.wire.protocol import MEMBERS

TIMEOUT_S: Final = 5.0


class _GroupWaiter(AnswerWaiter):
    """Waits for the answers to all requests of a `Group` (a batch of requests)."""

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        self.set_answer([OK, *answers])


class MemberClient(AsyncVerbs):
    """The asyncio client's methods on a MemberEngine. See that class for the arguments."""

    def __init__(self, api: LocalApi, caller: Caller, *, reads_here: bool) -> None:
        engine = MemberEngine(api, caller, reads_here=reads_here)
        self._use_engine(engine)
        self.lease_infos = engine.lease_infos


def _refuse(*_: object) -> NoReturn:
    raise Unsupported("a member has no waits, watches, kept leases, passwords or endpoints for its own requests")


class MemberEngine:
    """A back end for the asyncio client (AsyncEngine in client/engine.py) that runs single commands in this member.

    With `reads_here`, reads are answered from this member's applied state, without asking the leader.
    """

    def __init__(self, api: LocalApi, caller: Caller, *, reads_here: bool) -> None:
        # The user name is passed only so that a job's history can record who acted. No login takes place.
        login = (caller.user, "") if caller.user else None
        self.options: Final = Options(timeout_s=TIMEOUT_S, session=False, login=login)
        self._api = api
        self._caller = caller
        self._reads_here = reads_here

    wait = ask = ask_status = separate = open_watch = lease_renewer = hash = _refuse

    @property
    def cluster_view(self) -> NoReturn:
        _refuse()

    def bind(self) -> AsyncSubmit:
        return self._execute

    def new_session(self, window: int) -> AsyncSubmit:
        return self._execute

    def read_notices(self) -> None:
        """There are none, because this engine has no connections."""

    def check_loop(self) -> None:
        """There is nothing to check, because the member has only one event loop."""

    async def close(self, idle_leases: Sequence[int]) -> None:
        """There is nothing to close."""

    async def _execute(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        if command[0] == MEMBERS:
            return [OK, self._api.view.members()]
        if self._reads_here and command[0] in READS:
            command[1] |= SERIALIZABLE
            # A local read never yields to the event loop by itself, and one web console page may need hundreds of them.
            await asyncio.sleep(0)
        if command[0] == LEASE_TTL and not self._api.view.knows_leader:
            return self._lease_without_leader(command)
        timeout_ms: Milliseconds = round(1000 * (TIMEOUT_S if timeout_s is None else timeout_s))
        return await self._api.execute(command, self._caller, max(1, timeout_ms))

    async def lease_infos(self, leases: Iterable[int]) -> dict[int, LeaseInfo]:
        """Look up the leases with one request to the leader, and return those that exist. Raises RaftKVError."""
        commands = [requests.lease_ttl(lease, False) for lease in dict.fromkeys(leases)]
        if not commands:
            return {}
        if self._api.view.knows_leader:
            waiting, service = _GroupWaiter(), self._api.service
            deadline_ms = service.deadline(round(1000 * TIMEOUT_S))
            service.forward(Group(waiting, [0] * len(commands), commands, deadline_ms=deadline_ms, caller=self._caller))
            answers = (await waiting.answer())[1:]
        else:
            answers = list(map(self._lease_without_leader, commands))
        rows = zip(commands, answers, strict=True)
        return {
            LeaseTtlCommand(*command).lease: lease_info(answer, LeaseTtlCommand(*command).lease)
            for command, answer in rows
            if answer[0] == OK and view(LeaseTtlAnswer, answer).remaining_ms >= 0
        }

    def _lease_without_leader(self, command: Command) -> Answer:
        """Answer LEASE_TTL locally, because there is no leader to ask.

        The answer has the remaining time that the log last recorded. The lease will last at least that long.
        """
        self._api.service.access.check(command, *self._caller)
        asked = LeaseTtlCommand(*command)
        lease = self._api.view.leases.get(asked.lease)
        if lease is None:
            return [OK, self._api.view.revision, -1, 0, []]  # LeaseTtlAnswer
        keys = list(lease.keys) if asked.flags & WITH_KEYS else []
        return [OK, self._api.view.revision, lease.remaining_ms, lease.ttl_ms, keys]  # LeaseTtlAnswer
