"""etcd's Cluster service on members of one process: called on a leader and on a follower."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftkv.server.protocols.etcd import cluster
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from tests.support.member_loop import Run
from tests.unit.server.protocols.etcd.calls import CLUSTER_ID, ServerRig, unary

SERVICE = "/etcdserverpb.Cluster/"
NOT_FOUND = Status(5, "etcdserver: member not found")
INVALID = Status(3, "etcdserver: given member URLs are invalid")
TAKEN = Status(9, "etcdserver: Peer URLs already exists")


class Cluster:
    """Three members, and the EtcdServer of one of them."""

    def __init__(self, *, through_leader: bool) -> None:
        self.rig = ServerRig(size=3)
        self.rig.cluster.pass_time(2_000)
        member = self.rig.leader if through_leader else self.rig.cluster.followers()[0]
        self.server: EtcdServer = self.rig.of(member)

    async def add(self, *urls: str, learner: bool = False) -> Any:
        return await unary(self.server, f"{SERVICE}MemberAdd", rpc.MemberAddRequest(peerURLs=urls, isLearner=learner))

    async def remove(self, node_id: int) -> Any:
        return await unary(self.server, f"{SERVICE}MemberRemove", rpc.MemberRemoveRequest(ID=node_id))

    async def update(self, node_id: int, *urls: str) -> Any:
        return await unary(self.server, f"{SERVICE}MemberUpdate", rpc.MemberUpdateRequest(ID=node_id, peerURLs=urls))

    async def promote(self, node_id: int) -> Any:
        return await unary(self.server, f"{SERVICE}MemberPromote", rpc.MemberPromoteRequest(ID=node_id))

    async def members(self, *, linearizable: bool = True) -> Any:
        request = rpc.MemberListRequest(linearizable=linearizable)
        return await unary(self.server, f"{SERVICE}MemberList", request)


@pytest.fixture(params=[True, False], ids=["leader", "follower"])
def on_both(request: pytest.FixtureRequest, run: Run) -> Callable[[Callable[[Cluster], Awaitable[None]]], None]:
    def run_on_both(scenario: Callable[[Cluster], Awaitable[None]]) -> None:
        async def main() -> None:
            await scenario(Cluster(through_leader=request.param))

        run(main())

    return run_on_both


RunOnBoth = Callable[[Callable[[Cluster], Awaitable[None]]], None]


def test_the_members_with_their_urls(on_both: RunOnBoth) -> None:
    async def scenario(cluster: Cluster) -> None:
        response = await cluster.members()
        assert (response.header.cluster_id, response.header.revision) == (CLUSTER_ID, 0)
        assert response.header.member_id == cluster.server.header_ids().member_id
        assert list(response.members) == [
            rpc.Member(ID=i, name=f"n{i}", peerURLs=[f"http://n{i}:2380"], clientURLs=[f"http://n{i}:2379"])
            for i in (1, 2, 3)
        ]
        assert await cluster.members(linearizable=False) == response

    on_both(scenario)


def test_a_member_is_added_by_its_peer_url(on_both: RunOnBoth) -> None:
    async def scenario(cluster: Cluster) -> None:
        added = await cluster.add("http://n4:2380")
        assert added.header.revision == 0
        assert added.member == rpc.Member(ID=added.member.ID, peerURLs=["http://n4:2380"])
        assert [member.ID for member in added.members] == sorted([1, 2, 3, added.member.ID])
        assert not added.member.isLearner, "it is on its way to a vote"
        cluster.rig.cluster.pass_time(200)
        assert (await cluster.members()).members == added.members
        assert await cluster.add("http://n4:2380") == TAKEN
        assert await cluster.add("http://n1:2380") == TAKEN
        removed = await cluster.remove(added.member.ID)
        assert [member.ID for member in removed.members] == [1, 2, 3]
        assert await cluster.remove(added.member.ID) == NOT_FOUND

    on_both(scenario)


def test_one_learner_at_a_time_and_it_waits_for_a_promotion(on_both: RunOnBoth) -> None:
    async def scenario(cluster: Cluster) -> None:
        added = await cluster.add("http://n4:2380", learner=True)
        assert added.member.isLearner
        assert await cluster.add("http://n5:2380", learner=True) == Status(
            9, "etcdserver: too many learner members in cluster"
        )
        for taken in ("http://n1:2380", "http://n4:2380"):
            assert await cluster.add(taken, learner=True) == TAKEN
        assert await cluster.promote(added.member.ID) == Status(
            9, "etcdserver: can only promote a learner member which is in sync with leader"
        )

    on_both(scenario)


def test_promoting_a_voter_or_an_unknown_member_fails(on_both: RunOnBoth) -> None:
    async def scenario(cluster: Cluster) -> None:
        assert await cluster.promote(2) == Status(9, "etcdserver: can only promote a learner member")
        assert await cluster.promote(9) == NOT_FOUND
        assert await cluster.remove(9) == NOT_FOUND
        assert await cluster.update(9, "http://n9:2380") == NOT_FOUND

    on_both(scenario)


def test_peer_urls_change_and_invalid_ones_are_refused(on_both: RunOnBoth) -> None:
    async def scenario(cluster: Cluster) -> None:
        added = await cluster.add("http://n4:2380")
        moved = await cluster.update(added.member.ID, "https://elsewhere:2380")
        assert [list(one.peerURLs) for one in moved.members if one.ID == added.member.ID] == [["http://elsewhere:2380"]]
        assert await cluster.update(added.member.ID, "http://n1:2380") == TAKEN
        for urls in ([], ["nonsense"], ["http://a:1", "http://b:1"]):
            assert await cluster.update(added.member.ID, *urls) == INVALID
            assert await cluster.add(*urls) == INVALID

    on_both(scenario)


def test_a_removed_leader_transfers_leadership_and_the_next_one_removes_it(on_both: RunOnBoth) -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = cluster.rig.leader.raft.node_id
        removing = asyncio.ensure_future(cluster.remove(leader))
        while not removing.done():
            cluster.rig.cluster.pass_time(25)
            await asyncio.sleep(0.002)
        assert [member.ID for member in removing.result().members] == sorted({1, 2, 3} - {leader})

    on_both(scenario)


def test_the_last_member_stays(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()
        rig.cluster.pass_time(2_000)
        refused = await unary(rig.server, f"{SERVICE}MemberRemove", rpc.MemberRemoveRequest(ID=1))
        assert refused == Status(9, "etcdserver: re-configuration failed due to not enough started members")

    run(scenario())


class Schemes:
    client_scheme = "https"
    peer_scheme = "http"


@pytest.mark.parametrize(
    ("urls", "expected"),
    [
        (["http://h1:2380"], "h1:2380"),
        ([" https://h1:2380 "], "h1:2380"),
        (["http://[::1]:2380"], "[::1]:2380"),
        ([], None),
        (["h1:2380"], None),
        (["http://h1"], None),
        (["http://:2380"], None),
        (["http://h1:0"], None),
        (["http://h1:99999"], None),
        (["http://h1:x"], None),
        (["http://h1:2380/"], None),
        (["http://h1:2380/path"], None),
        (["http://h1:2380?q"], None),
        (["http://user@h1:2380"], None),
        (["ftp://h1:2380"], None),
        (["unix://h1:2380"], None),
        (["http://h 1:2380"], None),
        (["http://h1:2380", "http://h2:2380"], None),
    ],
)
def test_the_url_of_a_peer(urls: list[str], expected: str | None) -> None:
    assert cluster.peer_address(urls) == expected


def test_members_are_sorted_and_have_no_name_before_their_start() -> None:
    table = [
        {"id": n, "name": f"n{n}", "address": f"h{n}:2379", "peer_address": f"h{n}:2380", "wants_vote": False} | more
        for n, more in ((9, {"version": "", "voter": True}), (2, {"version": "1", "voter": False}))
    ]
    assert cluster.member_messages(table, Schemes()) == [
        rpc.Member(ID=2, name="n2", peerURLs=["http://h2:2380"], clientURLs=["https://h2:2379"], isLearner=True),
        rpc.Member(ID=9, peerURLs=["http://h9:2380"]),
    ]


def test_the_members_after_a_change() -> None:
    row = {"name": "n2", "address": "h2:2379", "peer_address": "h2:2380", "version": "1", "wants_vote": False}
    answer = {"members": [{**row, "id": 3, "voter": False}, {**row, "id": 2, "voter": True}]}
    response = cluster.member_messages(answer["members"], Schemes())
    assert [(one.ID, one.isLearner) for one in response] == [(2, False), (3, True)]
    on_its_way = {"members": [{**row, "id": 4, "voter": False, "wants_vote": True, "version": "", "name": ""}]}
    assert cluster.member_messages(on_its_way["members"], Schemes()) == [rpc.Member(ID=4, peerURLs=["http://h2:2380"])]
