"""etcd's locks and elections, run by members of one process, on a leader and on a follower."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftkv.errors import NoQuorum
from raftkv.server.protocols.etcd.handlers import RpcHandler
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire.commands import LEASE_GRANT, LEASE_REVOKE, LEASES, PUT, RANGE
from raftkv.wire.etcd import election_pb2 as election
from raftkv.wire.etcd import kv_pb2 as kv
from raftkv.wire.etcd import lock_pb2 as lock
from raftkv.wire.etcd.statuses import Status
from raftkv.wire.identity import Caller
from raftkv.wire.users import (
    AUTH_ENABLE,
    READWRITE,
    ROLE_ADD,
    ROLE_GRANT_PERMISSION,
    USER_ADD,
    USER_CHANGE_PASSWORD,
    USER_DELETE,
    USER_GRANT_ROLE,
    USER_REVOKE_ROLE,
)
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.hashes import HASH, OTHER
from tests.unit.server.protocols.etcd.calls import CLUSTER_ID, RecordingCall, ServerRig, opened, unary

EXPIRED = Status(2, "mutex: session is expired")


class Scene:
    """Three members, the EtcdServer of one of them, and some leases."""

    def __init__(self, *, through_leader: bool) -> None:
        self.rig = ServerRig(size=3)
        self.rig.cluster.pass_time(1_000)
        member = self.rig.leader if through_leader else self.rig.cluster.followers()[0]
        self.watches = member.storage.watches
        self.server: EtcdServer = self.rig.of(member)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Passes time, because followers learn the commit index from heartbeats."""
        await eventually(condition, interval_s=0, step=lambda: self.rig.cluster.pass_time(25))

    async def turns(self, count: int = 40) -> None:
        """Enough for anything that could happen to happen."""
        for _ in range(count):
            self.rig.cluster.pass_time(25)
            await asyncio.sleep(0)

    async def grant(self, *leases: int) -> None:
        for lease in leases:
            await self.server.api.execute([LEASE_GRANT, 0, lease, 10**12])  # time flies here

    async def revoke(self, lease: int) -> None:
        await self.server.api.execute([LEASE_REVOKE, 0, lease])

    async def enable_users(self) -> tuple[Caller, Caller]:
        """Root, and ann who may read and write everything."""
        for name in ("root", "ann"):
            await self.server.api.execute([USER_ADD, 0, name, HASH, False])
        await self.server.api.execute([USER_GRANT_ROLE, 0, "root", "root"])
        await self.server.api.execute([ROLE_ADD, 0, "all"])
        await self.server.api.execute([ROLE_GRANT_PERMISSION, 0, "all", READWRITE, b"\0", b"\0"])
        await self.server.api.execute([USER_GRANT_ROLE, 0, "ann", "all"])
        await self.server.api.execute([AUTH_ENABLE, 0])
        revision = self.rig.leader.storage.store.auth.revision
        await self.turns()
        return Caller("root", revision), Caller("ann", revision)

    async def keys(self) -> list[bytes]:
        answer = await self.server.api.execute([RANGE, 0, b"\0", b"\0", 0, 0, 0, 0, 0, 0, 0, 0])
        return [items[0] for items in answer[2]]

    def begin(self, path: str, request: Any) -> tuple[RecordingCall, RpcHandler]:
        return opened(self.server, path, request)

    async def lock(self, name: bytes, lease: int) -> Any:
        return await unary(self.server, "/v3lockpb.Lock/Lock", lock.LockRequest(name=name, lease=lease))

    def begin_lock(self, name: bytes, lease: int) -> tuple[RecordingCall, RpcHandler]:
        return self.begin("/v3lockpb.Lock/Lock", lock.LockRequest(name=name, lease=lease))

    async def unlock(self, key: bytes) -> Any:
        return await unary(self.server, "/v3lockpb.Lock/Unlock", lock.UnlockRequest(key=key))

    async def election(self, name: str, request: Any) -> Any:
        return await unary(self.server, f"/v3electionpb.Election/{name}", request)

    async def campaign(self, lease: int, value: bytes) -> Any:
        return await self.election("Campaign", election.CampaignRequest(name=b"e", lease=lease, value=value))

    def begin_campaign(self, lease: int, value: bytes) -> tuple[RecordingCall, RpcHandler]:
        request = election.CampaignRequest(name=b"e", lease=lease, value=value)
        return self.begin("/v3electionpb.Election/Campaign", request)


RunOnBoth = Callable[[Callable[[Scene], Awaitable[None]]], None]


@pytest.fixture(params=[True, False], ids=["leader", "follower"])
def on_both(request: pytest.FixtureRequest, run: Run) -> RunOnBoth:
    def run_on_both(scenario: Callable[[Scene], Awaitable[None]]) -> None:
        async def main() -> None:
            await scenario(Scene(through_leader=request.param))

        run(main())

    return run_on_both


def test_the_key_of_a_lock_and_its_header(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(4242, -1)
        held = await scene.lock(b"lock", 4242)
        assert held.key == b"lock/1092"
        assert (held.header.cluster_id, held.header.revision) == (CLUSTER_ID, 2)
        again = await scene.lock(b"lock", 4242)
        assert (again.key, again.header.revision) == (b"lock/1092", 2), "it is held already"
        assert (await scene.lock(b"", -1)).key == b"/-1"
        assert (await scene.unlock(b"lock/1092")).header.revision == 4
        assert (await scene.unlock(b"nothing")).header.revision == 4
        assert await scene.unlock(b"") == Status(2, "etcdserver: key is not provided")
        assert await scene.lock(b"lock", 9) == Status(2, "etcdserver: requested lease not found")
        assert await scene.keys() == [b"/-1"]

    on_both(scenario)


def test_a_lock_without_a_lease_gets_one_for_a_minute(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        held = await scene.lock(b"lock", 0)
        (lease,) = (await scene.server.api.execute([LEASES, 0]))[2]
        assert held.key == b"lock/%x" % lease
        granted = scene.rig.leader.storage.store.leases.get(lease)
        assert granted is not None
        assert granted.ttl_ms == 60_000

    on_both(scenario)


def test_the_oldest_entry_holds_the_lock_and_the_next_one_follows(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2, 3)
        assert (await scene.lock(b"l", 1)).key == b"l/1"
        second, _ = scene.begin_lock(b"l", 2)
        await scene.turns()
        third, _ = scene.begin_lock(b"l", 3)
        await scene.turns()
        assert not second.ended
        await scene.unlock(b"l/1")
        await scene.until(lambda: bool(second.ended))
        assert second.replies[0].key == b"l/2"
        await scene.turns()
        assert not third.ended
        await scene.revoke(2)
        await scene.until(lambda: bool(third.ended))
        assert await scene.keys() == [b"l/3"]

    on_both(scenario)


def test_a_client_that_enters_again_is_last(on_both: RunOnBoth) -> None:
    """It must not be waited for under its old place."""

    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2)
        await scene.lock(b"l", 1)
        second, _ = scene.begin_lock(b"l", 2)
        await scene.turns()
        await scene.server.api.execute([RANGE, 0, b"l/1", b"", 0, 0, 0, 0, 0, 0, 0, 0])
        await scene.unlock(b"l/1")
        first, _ = scene.begin_lock(b"l", 1)
        await scene.until(lambda: bool(second.ended))
        await scene.turns()
        assert second.ended == [None]
        assert not first.ended

    on_both(scenario)


def test_a_cancelled_call_leaves_the_queue(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2, 3)
        await scene.lock(b"l", 1)
        second, receiver = scene.begin_lock(b"l", 2)
        await scene.turns()
        assert await scene.keys() == [b"l/1", b"l/2"]
        receiver.on_abort()
        await scene.until(lambda: not scene.server.background_tasks)
        await scene.turns()
        assert await scene.keys() == [b"l/1"]
        assert not second.ended
        hasty, receiver = scene.begin_lock(b"l", 3)
        receiver.on_abort()  # before anything of it was answered
        await scene.turns()
        await scene.until(lambda: not scene.server.background_tasks)
        assert await scene.keys() == [b"l/1"]
        assert not hasty.ended

    on_both(scenario)


CHANGES = {
    "password": [USER_CHANGE_PASSWORD, 0, "ann", OTHER],
    "role": [USER_REVOKE_ROLE, 0, "ann", "all"],
    "user": [USER_DELETE, 0, "ann"],
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("waits", ["Lock", "Campaign"])
def test_a_user_who_loses_the_login_while_waiting_gives_up_the_place(
    on_both: RunOnBoth, change: str, waits: str
) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2, 3)
        root, ann = await scene.enable_users()
        everything = [RANGE, 0, b"\0", b"\0", 0, 0, 0, 0, 0, 0, 0, 0]

        def begin(lease: int, caller: Caller) -> RecordingCall:
            if waits == "Lock":
                return opened(scene.server, "/v3lockpb.Lock/Lock", lock.LockRequest(name=b"l", lease=lease), caller)[0]
            request = election.CampaignRequest(name=b"l", lease=lease)
            return opened(scene.server, "/v3electionpb.Election/Campaign", request, caller)[0]

        first = begin(1, root)
        await scene.until(lambda: bool(first.ended))
        second = begin(2, ann)
        await scene.turns()
        third = begin(3, root)
        await scene.turns()
        await scene.server.api.execute(CHANGES[change], root)
        await scene.server.api.execute([LEASE_REVOKE, 0, 1], root)
        await scene.until(lambda: bool(second.ended) and bool(third.ended))
        assert second.ended != [None]
        assert third.ended == [None]
        assert [items[0] for items in (await scene.server.api.execute(everything, root))[2]] == [b"l/3"]

    on_both(scenario)


def test_a_lease_that_expires_during_the_wait_ends_it(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2)
        await scene.lock(b"l", 1)
        second, _ = scene.begin_lock(b"l", 2)
        await scene.turns()
        await scene.revoke(2)
        await scene.until(lambda: bool(second.ended))
        assert second.ended == [EXPIRED]

    on_both(scenario)


def test_a_wait_continues_after_its_watches_were_interrupted(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2)
        await scene.lock(b"l", 1)
        second, _ = scene.begin_lock(b"l", 2)
        await scene.turns()
        scene.server.api.service.watch_service.end_all(NoQuorum())
        await scene.unlock(b"l/1")
        await scene.until(lambda: bool(second.ended))
        assert second.ended == [None]
        assert second.replies[0].key == b"l/2"

    on_both(scenario)


STOPPED = Status(14, "etcdserver: server stopped")


def test_waiting_calls_end_as_unavailable_before_the_member_stops(on_both: RunOnBoth) -> None:
    """Clients then wait on another member. An entry that is still in the queue would be theirs, and end soon after."""

    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2)
        await scene.lock(b"l", 1)
        await scene.campaign(1, b"one")
        waiting = [scene.begin_lock(b"l", 2)[0], scene.begin_campaign(2, b"two")[0]]
        for name in (b"e", b"nobody"):
            observing, _ = scene.begin("/v3electionpb.Election/Observe", election.LeaderRequest(name=name))
            waiting.append(observing)
        await scene.turns()
        assert await scene.keys() == [b"e/1", b"e/2", b"l/1", b"l/2"]
        scene.server.api.end_waits()
        for call in waiting:
            await scene.until(lambda: bool(call.ended))  # noqa: B023 - used at once
            assert call.ended == [STOPPED]
        assert await scene.keys() == [b"e/1", b"l/1"]
        late, _ = scene.begin_lock(b"l", 2)
        await scene.until(lambda: bool(late.ended))
        assert late.ended == [STOPPED]

    on_both(scenario)


def test_a_member_that_stops_without_notice_ends_the_wait(run: Run) -> None:
    async def scenario() -> None:
        scene = Scene(through_leader=True)
        await scene.grant(1, 2)
        await scene.lock(b"l", 1)
        second, _ = scene.begin_lock(b"l", 2)
        await scene.turns()
        scene.server.api.service.begin_shutdown()
        await scene.until(lambda: bool(second.ended))
        assert second.ended == [STOPPED]
        await scene.until(lambda: not scene.server.background_tasks)

    run(scenario())


def test_an_election_from_campaign_to_resignation(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2)
        name = election.LeaderRequest(name=b"e")
        assert await scene.election("Leader", name) == Status(2, "election: no leader")
        won = await scene.campaign(1, b"one")
        assert won.leader == election.LeaderKey(name=b"e", key=b"e/1", rev=2, lease=1)
        assert won.header.revision == 2
        again = await scene.campaign(1, b"uno")
        assert (again.leader.rev, again.header.revision) == (2, 2), "another value is proclaimed"
        response = await scene.election("Leader", name)
        assert response.kv == kv.KeyValue(
            key=b"e/1", create_revision=2, mod_revision=3, version=2, value=b"uno", lease=1
        )
        second, _ = scene.begin_campaign(2, b"two")
        await scene.turns()
        assert not second.ended
        proclaimed = await scene.election("Proclaim", election.ProclaimRequest(leader=won.leader, value=b"eins"))
        assert proclaimed.header.revision == 5
        assert (await scene.election("Leader", name)).kv.value == b"eins"
        assert (await scene.election("Resign", election.ResignRequest(leader=won.leader))).header.revision == 6
        await scene.until(lambda: bool(second.ended))
        assert second.replies[0].leader.key == b"e/2"
        lost = await scene.election("Proclaim", election.ProclaimRequest(leader=won.leader, value=b"x"))
        assert lost == Status(2, "election: not leader")
        resigned = await scene.election("Resign", election.ResignRequest(leader=won.leader))
        assert resigned.header.revision == 6, "not elected any more: nothing to do"
        missing = Status(2, '"leader" field must be provided')
        assert await scene.election("Proclaim", election.ProclaimRequest(value=b"x")) == missing
        assert await scene.election("Resign", election.ResignRequest()) == missing

    on_both(scenario)


def test_a_campaign_ends_with_its_call_or_its_lease(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2, 3)
        await scene.campaign(1, b"one")
        second, receiver = scene.begin_campaign(2, b"two")
        third, _ = scene.begin_campaign(3, b"three")
        await scene.turns()
        receiver.on_abort()
        await scene.turns()
        await scene.until(lambda: not scene.server.background_tasks)
        assert await scene.keys() == [b"e/1", b"e/3"]
        await scene.revoke(3)
        await scene.until(lambda: bool(third.ended))
        assert third.ended == [Status(2, "election: not leader")]
        assert not second.ended

    on_both(scenario)


def test_observe_streams_every_leader_and_every_value(on_both: RunOnBoth) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.grant(1, 2)
        observer, receiver = scene.begin("/v3electionpb.Election/Observe", election.LeaderRequest(name=b"e"))
        late: RecordingCall | None = None
        await scene.turns()
        assert not observer.replies, "there is no leader yet"
        won = (await scene.campaign(1, b"one")).leader
        following, _ = scene.begin_campaign(2, b"four")  # its key is older than the last words of the first
        await scene.turns()
        for value in (b"two", b"three"):
            await scene.election("Proclaim", election.ProclaimRequest(leader=won, value=value))
        await scene.turns()
        late, _ = scene.begin("/v3electionpb.Election/Observe", election.LeaderRequest(name=b"e"))
        await scene.until(lambda: late is not None and len(late.replies) == 1)
        await scene.server.api.execute([PUT, 0, b"e2/9", b"not of this election", 0, 0])
        scene.server.api.service.watch_service.end_all(NoQuorum())
        await scene.election("Resign", election.ResignRequest(leader=won))
        await scene.until(lambda: bool(following.ended))
        await scene.until(lambda: len(observer.replies) == 4 and len(late.replies) == 2)
        assert said(observer) == [(b"e/1", b"one"), (b"e/1", b"two"), (b"e/1", b"three"), (b"e/2", b"four")]
        assert said(late) == [(b"e/1", b"three"), (b"e/2", b"four")]
        revisions = [reply.header.revision for reply in observer.replies]
        assert revisions == sorted(revisions)
        await scene.until(lambda: scene.watches.count == 2)  # both have started again
        receiver.on_abort()
        await scene.turns()
        assert not observer.ended
        assert scene.watches.count == 1, "that of the other observer"

    on_both(scenario)


def said(call: RecordingCall) -> list[tuple[bytes, bytes]]:
    return [(reply.kv.key, reply.kv.value) for reply in call.replies]
