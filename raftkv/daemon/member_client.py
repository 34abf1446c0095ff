"""The operations of the asyncio client, carried out by this member itself in the name of one user.

So the console uses the recipes, and every access rule, as they are.
"""

import asyncio
from typing import Final, Iterable, Sequence

from raftkv.client import requests
from raftkv.client.options import Options
from raftkv.client.results import LeaseInfo, lease_info
from raftkv.client.retry import WRITE_WITHOUT_SESSION
from raftkv.client.verbs import AsyncVerbs
from raftkv.daemon.answer_waiter import AnswerWaiter
from raftkv.daemon.etcd.server import EtcdServer
from raftkv.replica.groups import Group
from raftkv.units import Milliseconds
from raftkv.wire.commands import LEASE_TTL, OK, READS, SERIALIZABLE, WITH_KEYS, Answer, Command
from raftkv.wire.identity import Caller

TIMEOUT_S: Final = 5.0


class _GroupWaiter(AnswerWaiter):
    """Waits for the answers of a whole group."""

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        self.set_answer([OK, *answers])


class MemberClient(AsyncVerbs):
    """`reads_here`: reads are answered from the state that is applied here, without asking the leader."""

    def __init__(self, server: EtcdServer, caller: Caller, *, reads_here: bool) -> None:
        self._server = server
        self._caller = caller
        self._reads_here = reads_here
        self._options = Options(timeout_s=TIMEOUT_S)
        self._write_kind = WRITE_WITHOUT_SESSION
        self._submit = self._execute

    def _check_loop(self) -> None:
        """The member has one event loop."""

    async def _execute(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        if self._reads_here and command[0] in READS:
            command[1] |= SERIALIZABLE
            await asyncio.sleep(0)  # such a read is answered at once, and a page may need hundreds of them
        if command[0] == LEASE_TTL and not self._server.view.knows_leader:
            return self._lease_without_leader(command)
        timeout_ms: Milliseconds = round(1000 * (self._options.timeout_s if timeout_s is None else timeout_s))
        return await self._server.execute(command, self._caller, max(1, timeout_ms))

    async def lease_infos(self, leases: Iterable[int]) -> dict[int, LeaseInfo]:
        """Those of the leases that exist, with one request to the leader. Raises RaftKVError."""
        commands = [requests.lease_ttl(lease, False) for lease in dict.fromkeys(leases)]
        if not commands:
            return {}
        if self._server.view.knows_leader:
            waiting, service = _GroupWaiter(), self._server.service
            deadline_ms = service.deadline(round(1000 * TIMEOUT_S))
            service.forward(Group(waiting, [0] * len(commands), commands, deadline_ms=deadline_ms, caller=self._caller))
            answers = (await waiting.answer())[1:]
        else:
            answers = list(map(self._lease_without_leader, commands))
        rows = zip(commands, answers, strict=True)
        return {
            command[2]: lease_info(answer, command[2]) for command, answer in rows if answer[0] == OK and answer[2] >= 0
        }

    def _lease_without_leader(self, command: Command) -> Answer:
        """No lease expires without a leader: each one has at least the time that the next leader grants it."""
        self._server.service.access.check(command, *self._caller)
        lease = self._server.view.leases.get(command[2])
        if lease is None:
            return [OK, self._server.view.revision, -1, 0, []]
        keys = sorted(lease.keys) if command[1] & WITH_KEYS else []
        return [OK, self._server.view.revision, lease.remaining_ms, lease.ttl_ms, keys]
