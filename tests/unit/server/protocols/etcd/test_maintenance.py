"""etcd's Maintenance service on members of one process; backups and defragmentation as small fakes."""

import asyncio
from pathlib import Path
from typing import Any, ClassVar

import pytest

from raftkv.errors import Corruption, Overloaded
from raftkv.server.api.status import MemberStatus
from raftkv.server.protocols.etcd import maintenance
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.responses import HeaderIds
from raftkv.server.store import backup
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.wire.alarms import CORRUPT, NOSPACE
from raftkv.wire.commands import COMPACT, OK, PUT, Answer, failure
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import CLUSTER_ID, ServerRig, opened, unary
from tests.unit.server.store.stores import LIMITS, Driver, put

SERVICE = "/etcdserverpb.Maintenance/"
GET, ACTIVATE, DEACTIVATE = rpc.AlarmRequest.GET, rpc.AlarmRequest.ACTIVATE, rpc.AlarmRequest.DEACTIVATE
VALIDATE, ENABLE, CANCEL = range(3)


async def ask(server: EtcdServer, name: str, request: Any) -> Any:
    return await unary(server, SERVICE + name, request)


async def alarm(server: EtcdServer, action: int, member: int = 0, kind: int = 0) -> Any:
    answer = await ask(server, "Alarm", rpc.AlarmRequest(action=action, memberID=member, alarm=kind))
    return answer if isinstance(answer, Status) else [(one.memberID, one.alarm) for one in answer.alarms]


def test_every_member_reports_its_own_status(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        rig.cluster.pass_time(500)
        follower = rig.cluster.followers()[0]
        response = await ask(rig.of(follower), "Status", rpc.StatusRequest())
        assert response.header.cluster_id == CLUSTER_ID
        assert response.header.member_id == follower.raft.node_id
        assert response.leader == rig.leader.raft.node_id
        assert response.raftTerm == response.header.raft_term == rig.leader.raft.term
        assert response.raftIndex >= response.raftAppliedIndex > 0
        assert (response.version[:4], response.storageVersion[:4]) == ("3.7.", "3.7.")
        assert (response.dbSize, response.dbSizeInUse, response.dbSizeQuota) == (4096, 2048, 1 << 30)
        assert not response.errors

    run(scenario())


@pytest.mark.parametrize("through_leader", [True, False])
def test_alarms_are_raised_and_cleared(run: Run, through_leader: bool) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        server = rig.server if through_leader else rig.of(rig.cluster.followers()[0])
        assert await alarm(server, GET) == []
        assert await alarm(server, ACTIVATE, 5, rpc.NOSPACE) == [(5, rpc.NOSPACE)]
        assert await alarm(server, ACTIVATE, 5, rpc.NOSPACE) == [(5, rpc.NOSPACE)]
        assert await alarm(server, ACTIVATE, 2**64 - 1, rpc.CORRUPT) == [(2**64 - 1, rpc.CORRUPT)]
        assert await alarm(server, GET) == [(5, rpc.NOSPACE), (2**64 - 1, rpc.CORRUPT)]
        assert await alarm(server, GET, 0, rpc.CORRUPT) == [(2**64 - 1, rpc.CORRUPT)]
        status = await ask(server, "Status", rpc.StatusRequest())
        assert list(status.errors) == ["memberID:5 alarm:NOSPACE ", f"memberID:{2**64 - 1} alarm:CORRUPT "]
        assert await alarm(server, DEACTIVATE, 5, rpc.CORRUPT) == []
        assert await alarm(server, ACTIVATE, 7, rpc.NONE) == []
        assert await alarm(server, DEACTIVATE, 5, rpc.NOSPACE) == [(5, rpc.NOSPACE)]
        assert await alarm(server, DEACTIVATE, 2**64 - 1, rpc.CORRUPT) == [(2**64 - 1, rpc.CORRUPT)]
        assert await alarm(server, GET) == []
        # Each of these ends the process of an etcd 3.5.1.
        assert (await alarm(server, ACTIVATE, 7, 9)).number == 3
        assert (await alarm(server, 7, 7, rpc.NOSPACE)).number == 3

    run(scenario())


async def downgrade(server: EtcdServer, action: int, version: str = "") -> Any:
    return await ask(server, "Downgrade", rpc.DowngradeRequest(action=action, version=version))


def test_a_downgrade_is_enabled_and_cancelled(run: Run) -> None:
    async def scenario() -> None:
        server = ServerRig().server
        none = Status(9, "etcdserver: no inflight downgrade job")
        runs = Status(9, "etcdserver: cluster has a downgrade job in progress")
        assert (await downgrade(server, VALIDATE, "3.6")).version == "3.7"
        assert await downgrade(server, VALIDATE, "x") == Status(3, "etcdserver: wrong downgrade target version format")
        assert await downgrade(server, ENABLE, "3.9") == Status(3, "etcdserver: invalid downgrade target version")
        assert await downgrade(server, CANCEL) == none
        assert (await downgrade(server, ENABLE, "3.6")).version == "3.7"
        assert await downgrade(server, ENABLE, "3.6") == runs
        assert await downgrade(server, VALIDATE, "3.6") == runs
        status = await ask(server, "Status", rpc.StatusRequest())
        assert status.downgradeInfo == rpc.DowngradeInfo(enabled=True, targetVersion="3.6.0")
        assert (await downgrade(server, CANCEL)).version == "3.7"
        assert await downgrade(server, CANCEL) == none
        assert (await downgrade(server, 7, "3.6")).number == 3

    run(scenario())


def test_an_empty_store_has_a_hash(run: Run) -> None:
    """JSON leaves out a field that is 0, and programs for etcd read it."""

    async def scenario() -> None:
        server = ServerRig().server
        assert (await ask(server, "HashKV", rpc.HashKVRequest())).hash != 0
        assert (await ask(server, "Hash", rpc.HashRequest())).hash != 0

    run(scenario())


def test_hashes_of_members_are_equal(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        for number in range(20):
            await rig.server.api.execute([PUT, 0, b"k%d" % (number % 5), b"v%d" % number, 0, 0])
        await rig.server.api.execute([COMPACT, 0, 10])
        rig.cluster.pass_time(500)
        servers = [rig.of(member) for member in rig.cluster.members.values()]
        for revision in (0, 10, 15):
            response = [await ask(server, "HashKV", rpc.HashKVRequest(revision=revision)) for server in servers]
            assert len({one.hash for one in response}) == 1
            assert {(one.compact_revision, one.hash_revision) for one in response} == {(10, revision or 21)}
            assert {one.header.revision for one in response} == {21}
        assert len({(await ask(server, "Hash", rpc.HashRequest())).hash for server in servers}) == 1
        refused = await ask(servers[0], "HashKV", rpc.HashKVRequest(revision=9))
        assert refused == Status(11, "etcdserver: mvcc: required revision has been compacted")
        refused = await ask(servers[0], "HashKV", rpc.HashKVRequest(revision=99))
        assert refused == Status(11, "etcdserver: mvcc: required revision is a future revision")

    run(scenario())


def test_only_the_leader_transfers_leadership_and_only_to_a_voter(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig(size=3)
        rig.cluster.pass_time(2_000)
        moved: list[str] = []

        def move_leader(target: str, done: Any) -> None:
            moved.append(target)
            done([OK, {"leader": None}])

        control: Any = rig.server.api
        control.move_leader = move_leader
        follower = rig.cluster.followers()[0]
        request = rpc.MoveLeaderRequest(targetID=follower.raft.node_id)
        assert await ask(rig.of(follower), "MoveLeader", request) == Status(9, "etcdserver: not leader")
        nobody = rpc.MoveLeaderRequest(targetID=99)
        assert await ask(rig.server, "MoveLeader", nobody) == Status(9, "etcdserver: bad leader transferee")
        assert await ask(rig.server, "MoveLeader", request) == rpc.MoveLeaderResponse()
        assert moved == [str(follower.raft.node_id)]

    run(scenario())


def test_defragment_responds_when_it_is_done(run: Run) -> None:
    async def scenario() -> None:
        rig = ServerRig()

        class Defragmentation:
            answer: ClassVar[Answer] = [OK, {}]

            def start(self, done: Any) -> None:
                asyncio.get_running_loop().call_soon(done, self.answer)

        control: Any = rig.server.api
        control.defragmentation = Defragmentation()
        assert await ask(rig.server, "Defragment", rpc.DefragmentRequest()) == rpc.DefragmentResponse()
        Defragmentation.answer = failure(Overloaded("writes came faster"))
        assert await ask(rig.server, "Defragment", rpc.DefragmentRequest()) == Status(
            8, "etcdserver: too many requests"
        )

    run(scenario())


class FileBackups:
    """Backups of one file."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.open_ids: set[int] = set()

    def open(self, *, is_stale: bool, confirms: bool) -> int:
        assert not is_stale
        self.open_ids.add(9)
        return 9

    def wait(self, backup_id: int, done: Any) -> None:
        done([OK, {"id": 9, "size_bytes": len(self.data)}])

    def read(self, backup_id: int, offset: int, size: int, done: Any) -> None:
        done([OK, self.data[offset : offset + size]])

    def note_client(self, backup_id: int, is_disconnected: Any) -> None: ...

    def close(self, backup_id: int) -> None:
        self.open_ids.discard(backup_id)


@pytest.fixture
def store_file(tmp_path: Path) -> Path:
    path = tmp_path / "store.mdb"
    driver = Driver(LmdbKeyspace.open(str(path), LIMITS))
    driver.apply(*(put(b"k%d" % number, b"v" * 1000) for number in range(500)))
    driver.commit()
    copy = tmp_path / "copy.mdb"
    driver.store.keyspace.copy(str(copy))
    driver.store.close()
    return copy


def test_a_snapshot_is_a_backup_that_raftkv_accepts(run: Run, store_file: Path, tmp_path: Path) -> None:
    backups = FileBackups(store_file.read_bytes())
    saved = tmp_path / "saved.db"

    async def scenario() -> None:
        rig = ServerRig()
        control: Any = rig.server.api
        control.backups = backups
        call, _ = opened(rig.server, f"{SERVICE}Snapshot", rpc.SnapshotRequest())
        await eventually(lambda: call.ended, interval_s=0)
        assert call.ended == [None]
        assert not backups.open_ids
        saved.write_bytes(b"".join(message.blob for message in call.replies if not isinstance(message, bytes)))

    run(scenario())
    size_bytes, _ = backup.verify(str(saved))
    assert size_bytes == len(backups.data)
    assert backup.inspect(str(saved)).revision == 501
    backup.extract(str(saved), str(tmp_path / "extracted"))
    assert (tmp_path / "extracted").read_bytes() == backups.data
    damage_is_seen(saved)


def damage_is_seen(saved: Path) -> None:
    good = saved.read_bytes()
    for at in (100, len(good) - 200, len(good) - 70, len(good) - 60, len(good) - 10):
        bad = bytearray(good)
        bad[at] ^= 1
        saved.write_bytes(bad)
        with pytest.raises(Corruption):
            backup.verify(str(saved))
    for cut in (good[:-1], good[:-32], good[:-512], good[:40], b"", good[4096:]):
        saved.write_bytes(cut)
        with pytest.raises(Corruption):
            backup.verify(str(saved))


def test_a_snapshot_waits_for_a_slow_client_and_is_closed_with_its_call(run: Run, store_file: Path) -> None:
    backups = FileBackups(store_file.read_bytes())

    async def scenario() -> None:
        rig = ServerRig()
        control: Any = rig.server.api
        control.backups = backups
        call, receiver = opened(rig.server, f"{SERVICE}Snapshot", rpc.SnapshotRequest())
        call.takes_messages = False
        for _ in range(50):
            await asyncio.sleep(0)
        assert len(call.replies) == 1
        assert backups.open_ids == {9}
        receiver.on_abort()
        await eventually(lambda: not backups.open_ids, interval_s=0)
        assert not call.ended

    run(scenario())


def test_a_snapshot_is_closed_when_its_call_ends_during_the_copy(run: Run) -> None:
    backups, waiting = FileBackups(b""), []
    backups.wait = lambda backup_id, done: waiting.append(done)

    async def scenario() -> None:
        rig = ServerRig()
        rig.server.api.backups = backups
        _, receiver = opened(rig.server, f"{SERVICE}Snapshot", rpc.SnapshotRequest())
        await eventually(lambda: waiting, interval_s=0)
        rig.cluster.pass_time(2 * rig.server.api.request_timeout_ms)
        waiting.pop()([OK, {"id": 9, "copied_bytes": 1}])
        await eventually(lambda: waiting, interval_s=0)
        assert backups.open_ids, "a copy may take longer than a request"
        receiver.on_abort()
        waiting.pop()([OK, {"id": 9, "copied_bytes": 2}])
        assert not backups.open_ids

    run(scenario())


def facts(**changed: object) -> MemberStatus:
    values = dict.fromkeys(MemberStatus._fields, 0) | {"alarms": [], "errors": [], "downgrade_target": ""}
    return MemberStatus(**{**values, **changed})


def test_the_status_lists_a_missing_leader_and_alarms_as_go_prints_them() -> None:
    response = maintenance.status_response(
        facts(alarms=[(0, CORRUPT), (123, NOSPACE)], errors=["disk_stalled: x"], revision=7, quota_bytes=9),
        HeaderIds(77, 5, 3),
    )
    assert list(response.errors) == [
        "etcdserver: no leader",
        "alarm:CORRUPT ",
        "memberID:123 alarm:NOSPACE ",
        "disk_stalled: x",
    ]
    assert (response.header.revision, response.header.cluster_id, response.dbSizeQuota) == (7, 77, 9)
    assert not response.downgradeInfo.enabled
    announced = maintenance.status_response(facts(leader=4, downgrade_target="3.6.0"), HeaderIds(77, 5, 3))
    assert not announced.errors
    assert announced.downgradeInfo == rpc.DowngradeInfo(enabled=True, targetVersion="3.6.0")


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("", maintenance.WRONG_FORMAT),
        ("3", maintenance.WRONG_FORMAT),
        ("x.y", maintenance.WRONG_FORMAT),
        ("v3.6", maintenance.WRONG_FORMAT),
        ("3.6.0.1", maintenance.WRONG_FORMAT),
        ("3.6", None),
        ("3.6.7", None),
        ("3.6.0-rc1", None),
        ("3.7.0", maintenance.INVALID_TARGET),
        ("3.3", maintenance.INVALID_TARGET),
        ("4.4", maintenance.INVALID_TARGET),
    ],
)
def test_a_downgrade_goes_one_minor_version_down(version: str, expected: object) -> None:
    assert maintenance.downgrade_refusal(version) == expected


def test_the_downgrade_target_has_patch_version_0() -> None:
    assert maintenance.downgrade_target("3.6.7") == "3.6.0"
    assert maintenance.downgrade_target("3.6") == "3.6.0"
