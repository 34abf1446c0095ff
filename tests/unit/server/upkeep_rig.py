"""A leader that does the upkeep of jobs, and jobs as the last release wrote them."""

from types import SimpleNamespace

from raftkv.client.recipes.base.idle_workers import MARK
from raftkv.errors import Overloaded
from raftkv.jobs.storage.keys import INDEXED
from raftkv.server.upkeep import JobUpkeep
from raftkv.wire.commands import GET, error_of
from raftkv.wire.identity import MEMBER_USER
from raftkv.wire.protocol import MEMBERS
from tests.support.waiting import eventually


class FakeApi:
    """As much of a LocalApi as the upkeep uses. The next `refusals` requests are refused."""

    def __init__(self, cluster):
        store = cluster.store
        self.view = SimpleNamespace(leases=store.leases, has_key=self.has_key, knows_leader=True)
        self.view.members = lambda: cluster.answer([MEMBERS])[1]
        self.requests = self.refusals = 0
        self._cluster = cluster

    async def has_key(self, key):
        return self._cluster.store.read([GET, 0, key])[2] is not None

    async def execute(self, command, caller, timeout_ms):
        assert caller.user == MEMBER_USER, "it needs no login"
        self.requests += 1
        if self.refusals:
            self.refusals -= 1
            raise Overloaded
        answer = self._cluster.answer(command)
        if answer[0]:
            raise error_of(answer)
        return answer


def write_as_last_release(cluster):
    """Clients up to version 0.3.0 write no mark, and leave the entries of indexes empty."""
    answer = cluster.answer

    def unmarked(part):
        return [*map(unmarked, part)] if isinstance(part, list) else b"" if part in (MARK, INDEXED) else part

    cluster.answer = lambda command: answer(unmarked(command))


def leader(cluster):
    return JobUpkeep(FakeApi(cluster), lambda: True)


async def quiet(member):
    """Let it do all that it has to."""
    for _ in range(3):
        member.tick()
        await eventually(lambda: member._task is None)
