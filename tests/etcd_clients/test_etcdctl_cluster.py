"""etcdctl: member, endpoint, move-leader, alarm, defrag, snapshot, and check."""

import hashlib
import re
from pathlib import Path
from typing import Any, Callable

import pytest

from tests.support.waiting import wait_until

from .etcdctl import Etcdctl
from .servers import ETCD, Servers, make_servers

pytestmark = pytest.mark.integration

MIB = 1024 * 1024


@pytest.fixture(scope="module")
def three_shared(kind: str) -> Any:
    with make_servers(kind, size=3) as servers:
        servers.start()
        yield servers


@pytest.fixture
def three(three_shared: Servers) -> Servers:
    """Three members, for tests that leave them as they were."""
    return three_shared


@pytest.fixture
def ctl3(three: Servers) -> Etcdctl:
    return Etcdctl(three.endpoints)


def rows(table: str) -> list[list[str]]:
    """The cells of --write-out=table."""
    return [
        [cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines() if line.startswith("|")
    ]


def test_member_list(ctl3: Etcdctl, three: Servers) -> None:
    members = ctl3.json("member", "list")["members"]
    assert sorted(member["name"] for member in members) == ["n1", "n2", "n3"]
    assert {url for member in members for url in member["clientURLs"]} == {
        f"http://{node.client_endpoint}" for node in three.nodes
    }
    assert {url for member in members for url in member["peerURLs"]} == {
        f"http://{node.peer_endpoint}" for node in three.nodes
    }
    assert [member["ID"] for member in members] == sorted(member["ID"] for member in members)
    lines = ctl3("member", "list").splitlines()
    assert all(re.match(r"[0-9a-f]+, started, n\d, http://\S+, http://\S+, false$", line) for line in lines), lines
    table = rows(ctl3("member", "list", "--write-out=table"))
    assert table[0] == ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"]
    assert [row[1] for row in table[1:]] == ["started"] * 3
    assert ctl3.fields("member", "list")["IsLearner"] == "false"


def test_endpoint_health(ctl3: Etcdctl, three: Servers, closed_address: str) -> None:
    said = ctl3.run("endpoint", "health")
    lines = (said.stdout + said.stderr).decode().splitlines()
    assert said.returncode == 0
    assert len([line for line in lines if "is healthy: successfully committed proposal" in line]) == 3
    assert all(row["health"] for row in ctl3.json("endpoint", "health", "--cluster"))
    one = Etcdctl(three.nodes[0].client_endpoint)
    assert len(one.json("endpoint", "health", "--cluster")) == 3, "the others are found through the list of members"
    nobody = Etcdctl(f"{three.nodes[0].client_endpoint},{closed_address}", "--command-timeout=2s", "--dial-timeout=1s")
    assert f"{closed_address} is unhealthy" in nobody.refused("endpoint", "health")


def test_endpoint_status(ctl3: Etcdctl, three: Servers) -> None:
    ctl3("put", "status", "1")
    found = {row["Endpoint"]: row["Status"] for row in ctl3.json("endpoint", "status")}
    assert set(found) == {node.client_endpoint for node in three.nodes}
    assert len({row["leader"] for row in found.values()}) == 1
    assert len({row["header"]["cluster_id"] for row in found.values()}) == 1
    assert len({row["header"]["member_id"] for row in found.values()}) == 3
    leader = three.leader()
    assert found[leader.client_endpoint]["leader"] == found[leader.client_endpoint]["header"]["member_id"]
    for row in found.values():
        assert re.fullmatch(r"3\.[5-7]\.\d+", row["version"])
        assert 0 < row["dbSizeInUse"] <= row["dbSize"]
        assert row["raftTerm"] > 0
        assert 0 < row["raftAppliedIndex"] <= row["raftIndex"]
    table = rows(ctl3("endpoint", "status", "--write-out=table"))
    assert table[0][:5] == ["ENDPOINT", "ID", "VERSION", "DB SIZE", "IS LEADER"]
    assert sorted(row[4] for row in table[1:]) == ["false", "false", "true"]


def test_endpoint_hashkv(ctl3: Etcdctl, kind: str) -> None:
    """The same on all members, another after a change, and that of a revision stays."""
    revision = ctl3.json("put", "hashkv", "1")["header"]["revision"]

    def hashes(*flags: str) -> set[int]:
        return {row["HashKV"]["hash"] for row in ctl3.json("endpoint", "hashkv", *flags)}

    def all_reached(wanted: int) -> bool:
        """A member that has not applied so far refuses the revision as a future one, as etcd's does."""
        return all(row["Status"]["header"]["revision"] >= wanted for row in ctl3.json("endpoint", "status"))

    wait_until(lambda: all_reached(revision), "all members to have the first put")
    at_revision = hashes(f"--rev={revision}")
    assert len(at_revision) == 1
    ctl3("put", "hashkv", "2")
    wait_until(lambda: all_reached(revision + 1), "all members to have the second put")
    assert hashes(f"--rev={revision}") == at_revision
    assert hashes(f"--rev={revision + 1}") != at_revision
    wait_until(lambda: len(hashes()) == 1, "all members to be at the same revision")
    # The verb ends with 5 after trouble with any endpoint.
    assert b"future revision" in ctl3.run("endpoint", "hashkv", f"--rev={2**40}").stderr


def test_move_leader(ctl3: Etcdctl, three: Servers) -> None:
    leader, target = three.leader(), three.followers()[0]
    ids = {member["name"]: format(member["ID"], "x") for member in ctl3.json("member", "list")["members"]}
    said = ctl3("move-leader", ids[target.name])
    assert said == f"Leadership transferred from {ids[leader.name]} to {ids[target.name]}\n"
    assert three.leader() is target
    at_follower = Etcdctl(leader.client_endpoint)
    assert "no leader endpoint given" in at_follower.run("move-leader", ids[leader.name]).stderr.decode()
    assert "etcdserver: bad leader transferee" in ctl3.run("move-leader", "7b").stderr.decode()


def added(ctl: Etcdctl, address: str) -> str:
    done = ctl.run("member", "add", "late", "--learner", f"--peer-urls=http://{address}")
    assert done.returncode == 0 or b"etcdserver: unhealthy cluster" in done.stderr, done.stderr.decode()
    return done.stdout.decode()


def test_members_come_and_go(ctl3: Etcdctl, three: Servers, new_closed_address: Callable[[], str]) -> None:
    """A learner that never starts: added, seen, moved, not promoted, removed."""
    address, other = new_closed_address(), new_closed_address()
    cluster_id = ctl3.json("member", "list")["header"]["cluster_id"]
    said = wait_until(lambda: added(ctl3, address), "all voters to have been connected for some seconds")
    member_id, cluster = re.match(r"Member ([ 0-9a-f]+) added to cluster ([ 0-9a-f]+)\n", said).groups()
    assert int(cluster, 16) == cluster_id
    assert 'ETCD_NAME="late"' in said
    assert 'ETCD_INITIAL_CLUSTER_STATE="existing"' in said
    assert f"late=http://{address}" in said
    member_id = member_id.strip()
    (late,) = [row for row in ctl3.json("member", "list")["members"] if format(row["ID"], "x") == member_id]
    assert (late.get("name", ""), late.get("clientURLs"), late["isLearner"]) == ("", None, True)
    assert f"{member_id}, unstarted, , http://{address}, , true" in ctl3("member", "list").splitlines()
    taken = "etcdserver: Peer URLs already exists"
    assert taken in ctl3.refused("member", "add", "again", f"--peer-urls=http://{three.nodes[0].peer_endpoint}")
    assert "too many learner members" in ctl3.refused("member", "add", "b", "--learner", f"--peer-urls=http://{other}")
    moved = ctl3("member", "update", member_id, f"--peer-urls=http://{other}")
    assert re.match(rf"Member +{member_id} updated in cluster +{cluster.strip()}\n", moved)
    assert "in sync with leader" in ctl3.refused("member", "promote", member_id)
    voter = format(ctl3.json("endpoint", "status")[0]["Status"]["leader"], "x")
    assert "can only promote a learner" in ctl3.refused("member", "promote", voter)
    removed = ctl3("member", "remove", member_id)
    assert re.match(rf"Member +{member_id} removed from cluster +{cluster.strip()}\n", removed)
    assert "etcdserver: member not found" in ctl3.refused("member", "remove", member_id)
    assert "etcdserver: member not found" in ctl3.refused("member", "update", "7b", f"--peer-urls=http://{address}")
    assert len(ctl3("member", "list").splitlines()) == 3


@pytest.mark.long
def test_a_learner_joins_is_promoted_and_leaves(kind: str, make: Any) -> None:
    """Announced by its URL, then started; it gets all that is there, a vote when it has caught up, and stops when it is
    removed.
    """
    servers = make(size=1)
    ctl = Etcdctl(servers.endpoints)
    for number in range(50):
        ctl("put", f"before/{number}", str(number))
    node = servers.add_node("n2", join=servers.nodes[0].client_endpoint)
    said = ctl("member", "add", "n2", "--learner", f"--peer-urls=http://{node.peer_endpoint}")
    member_id = said.split()[1]
    if kind == ETCD:
        node.etcd_flags = {**node.etcd_flags, "initial-cluster": re.search('ETCD_INITIAL_CLUSTER="(.*)"', said)[1]}
    node.start()

    def row() -> dict[str, Any]:
        return next(each for each in ctl.json("member", "list")["members"] if format(each["ID"], "x") == member_id)

    wait_until(lambda: row().get("clientURLs"), "the member to have started", deadline_s=40, seen=row)
    assert (row()["name"], row().get("isLearner")) == ("n2", True)
    promote = lambda: ctl.run("member", "promote", member_id)  # noqa: E731
    wait_until(lambda: promote().returncode == 0, "a vote", deadline_s=40, seen=lambda: promote().stderr)
    assert not row().get("isLearner")
    there = Etcdctl(node.client_endpoint)
    assert there("get", "before/49", "--print-value-only") == "49\n"
    assert there("put", "after", "v") == "OK\n"
    remove = lambda: ctl.run("member", "remove", member_id)  # noqa: E731  (etcd wants members to have been connected for a while)
    said = wait_until(lambda: remove().stdout.decode(), "it to be removed", seen=lambda: remove().stderr)
    assert re.match(rf"Member +{member_id} removed", said)  # ids are padded to 16 digits
    wait_until(lambda: not node.running, "a removed member to stop", deadline_s=40)
    assert ctl("get", "after", "--print-value-only") == "v\n"
    assert len(ctl("member", "list").splitlines()) == 1


@pytest.mark.long
def test_alarm(kind: str, make: Any) -> None:
    """A store that is full says so, takes deletes, and no puts until somebody has made room and, with etcd, disarmed
    it.
    """
    full = make(quota_bytes=16 * MIB)
    ctl = Etcdctl(full.endpoints)
    assert ctl("alarm", "list") == ""
    value = "v" * 512 * 1024
    for number in range(100):
        put = ctl.run("put", f"fill/{number}", given=value)
        if put.returncode:
            break
    assert b"etcdserver: mvcc: database space exceeded" in put.stderr
    status = ctl.json("endpoint", "status")[0]["Status"]
    alarm = f"memberID:{status['header']['member_id']} alarm:NOSPACE "
    assert ctl("alarm", "list").strip() == alarm.strip()
    assert any(alarm.strip() in error for error in status["errors"])
    assert ctl("get", "fill/0", "--print-value-only") == value + "\n"
    assert int(ctl("del", "fill/", "--prefix")) == number
    if kind == ETCD:
        assert "database space exceeded" in ctl.refused("put", "fill/0", "v"), "the alarm is still there"
    ctl("compaction", "--physical", str(ctl.json("get", "x")["header"]["revision"]))
    assert "Finished defragmenting" in ctl("defrag")
    # raftkv takes it back itself with its next commit below the quota: often after the deletes, surely after the
    # compaction.
    if kind != ETCD:
        wait_until(lambda: ctl("alarm", "list") == "", "the alarm to be taken back", seen=lambda: ctl("alarm", "list"))
    ctl("alarm", "disarm")
    assert ctl("alarm", "list") == ""
    assert ctl("put", "fill/0", "v") == "OK\n"


@pytest.mark.long
def test_defrag(ctl3: Etcdctl, three: Servers) -> None:
    for number in range(20):
        ctl3("put", f"defrag/{number}", "v" * 1000)
    ctl3("del", "defrag/", "--prefix")
    said = ctl3("defrag")
    for node in three.nodes:
        assert f"Finished defragmenting etcd member[{node.client_endpoint}]" in said
    assert ctl3("defrag", "--cluster").count("Finished defragmenting") == 3
    assert ctl3("put", "defrag", "after") == "OK\n"


def test_snapshot_save(ctl: Etcdctl, key: str, tmp_path: Path) -> None:
    for number in range(8):
        ctl("put", f"{key}{number}", given=f"value of {number}".ljust(200_000, "."))
    path = tmp_path / "backup.db"
    said = ctl.run("snapshot", "save", str(path))
    assert said.returncode == 0, said.stderr.decode()
    assert f"Snapshot saved at {path}" in said.stdout.decode()
    data = path.read_bytes()
    assert len(data) % 512 == 32, "what etcdctl checks before it says that it saved anything"
    assert data[-32:] == hashlib.sha256(data[:-32]).digest()
    assert len(data) > 1_600_000, "the values are in it"


@pytest.mark.long
def test_check_perf(make: Any) -> None:
    """A minute of puts; the verdict on the speed is the machine's, that it was measured is not."""
    ctl = Etcdctl(make().endpoints)
    said = ctl.run("check", "perf", "--load=s", seconds=120)
    text = said.stdout.decode()
    assert said.returncode in (0, 1), said.stderr.decode()
    verdict = text.rpartition("%")[2]  # behind the progress bar
    assert re.search(r"(PASS|FAIL): Throughput", verdict), verdict + said.stderr.decode()
    assert re.search(r"PASS: Slowest request took|Slowest request took too long", verdict), verdict
    assert "error" not in verdict.lower(), verdict


@pytest.mark.long
def test_check_datascale(make: Any) -> None:
    ctl = Etcdctl(make().endpoints)
    said = ctl.run("check", "datascale", "--load=s", seconds=120)
    assert b"Approximate system memory used" in said.stdout, said.stdout + said.stderr
