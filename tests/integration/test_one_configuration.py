"""The runbooks of the manual as local processes, with the settings of docker-compose.yml and of the
StatefulSet.

One configuration serves every start: founding, restart, an emptied disk, growth, a restored backup.
"""

import pytest

import raftkv
from raftkv.server.storage.member_file import node_id_of
from raftkv.wire.protocol import SECOND_CLUSTER
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.in_process import run_in_process
from tests.support.processes.bulk import put_all
from tests.support.processes.deployments import lose_disk, wait_not_ready, with_settings_of
from tests.support.processes.ledger import check_everywhere
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def command(cluster: Cluster, *words: str) -> str:
    done = run_raftkv("--endpoints", cluster.endpoints, *words)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


def doctor(cluster: Cluster) -> str:
    return run_raftkv("--endpoints", cluster.endpoints, "doctor").stdout.decode()


def wait_voters(cluster: Cluster, *names: str) -> None:
    with raftkv.Client(cluster.endpoints, timeout=15) as kv:
        wait_until(
            lambda: {member.name for member in kv.members() if member.voter} == set(names),
            f"{names} to vote",
            deadline_s=20,
            seen=kv.members,
        )


def test_a_lost_disk_is_repaired_with_one_command_and_the_cluster_grows(make_cluster):
    cluster = with_settings_of("kubernetes", make_cluster(), "new")
    first, lost, late, new = cluster.nodes
    for node in (first, lost):
        node.start(environment={"RAFTKV_FOUND_WITHOUT": late.name})
    cluster.wait_ready()
    late.start()  # a founder that comes when the cluster exists already
    late.wait_ready()
    with raftkv.Client(cluster.endpoints) as kv:
        kv.put("kept", "1")
    old_id = str(lost.status()["id"])
    lose_disk(lost)
    lost.start()
    lost.daemon.wait_logged(f"`raftkv member remove {old_id}`")
    assert lost.status() is None, "it serves nobody, and votes for nobody"
    assert lost.http_get("/livez")[0] == 200
    wait_not_ready(lost, f"raftkv member remove {old_id}")
    command(cluster, "member", "remove", old_id)
    lost.wait_ready()
    repeated = run_raftkv("--endpoints", cluster.endpoints, "member", "remove", old_id)
    assert b"there is no member" in repeated.stderr
    wait_voters(cluster, first.name, lost.name, late.name)
    new.start()
    new.wait_ready()
    wait_voters(cluster, *(node.name for node in cluster.nodes))
    cluster.wait_applied_equal()
    lost.kill()
    lost.start()
    lost.wait_ready()


def test_an_emptied_member_that_finds_nobody_to_ask(make_cluster):
    """After a power failure it starts first, and takes itself for a founder: the others do not accept its vote."""
    cluster = with_settings_of("compose", make_cluster()).start()
    with raftkv.Client(cluster.endpoints) as kv:
        kv.put("kept", "1")
    cluster.wait_applied_equal()
    first, *others = cluster.nodes
    for node in others:
        node.kill()
    lose_disk(first)
    first.start()
    wait_until(lambda: first.status() is not None, "the emptied member to run")
    for node in others:
        node.start()
    for node in others:
        node.wait_ready()
    first.daemon.wait_logged("joins as a new one")
    first.daemon.wait_logged(f"raftkv member remove {node_id_of(cluster.cluster_name, 'n1')}")
    command(cluster, "member", "remove", "n1")
    first.wait_ready()
    wait_voters(cluster, "n1", "n2", "n3")
    cluster.wait_applied_equal()


def test_a_cluster_is_founded_when_its_last_member_comes(make_cluster):
    """`join` need not name them all. A member may restart while it waits, also with another empty volume."""
    cluster = make_cluster(environment={"RAFTKV_HEARTBEAT_MS": "25", "RAFTKV_ELECTION_TIMEOUT_MS": "300"})
    first, second, last = cluster.nodes
    for node in cluster.nodes:
        node.flags["join"] = first.client_endpoint
    first.start()
    second.start()
    first.daemon.wait_logged("--found-without")  # after several election timeouts
    for node in (first, second):
        wait_not_ready(node, "It waits for n3 at")
        assert node.http_get("/livez")[0] == 200
        assert node.status()["term"] == 0
    assert "founding: this member has no data" in doctor(cluster)
    first.kill()
    first.start()
    wait_not_ready(first, "It waits for n3 at")
    lose_disk(second)
    second.start()
    wait_not_ready(second, "It waits for n3 at")
    last.start()
    cluster.wait_ready()
    wait_voters(cluster, "n1", "n2", "n3")


@pytest.mark.long
def test_a_late_founder_follows_the_leader_although_it_reaches_no_join_address(make_cluster):
    """The cluster runs, so it does not wait for the founder that is still missing."""
    cluster = make_cluster(size=5)
    *early, late, absent = cluster.nodes
    for node in early:
        node.start()
    cluster.wait_ready()
    late.flags["join"] = absent.client_endpoint
    late.start()
    late.wait_ready()


def with_one_copy_left(cluster: Cluster) -> list[Node]:
    """Stores a key, stops all members, and empties all but the last."""
    with raftkv.Client(cluster.endpoints, timeout=15) as kv:
        kv.put("kept", "1")
    cluster.wait_applied_equal()
    assert cluster.nodes[2].terminate() == 0
    for node in cluster.nodes[:2]:
        lose_disk(node)
    return cluster.nodes


def recover_and_check(cluster: Cluster, survivor: Node) -> None:
    done = run_raftkv("recover", "--data-dir", str(survivor.data_directory), "--yes")
    assert done.returncode == 0, done.stderr.decode()
    cluster.start()
    with raftkv.Client(cluster.endpoints, timeout=15) as kv:
        assert kv.get("kept") == b"1"


def test_an_emptied_majority_waits_for_the_last_copy(make_cluster):
    cluster = with_settings_of("compose", make_cluster()).start()
    *emptied, survivor = with_one_copy_left(cluster)
    for node in emptied:
        node.start()
    for node in emptied:
        wait_not_ready(node, "It waits for n3 at")
    survivor.start()
    for node in emptied:
        wait_not_ready(node, "waits to join the cluster")
    advice = doctor(cluster)
    assert "its data is on n3" in advice
    assert "member remove" not in advice
    assert survivor.terminate() == 0
    recover_and_check(cluster, survivor)


@pytest.mark.long
def test_all_say_who_has_the_older_data_if_an_empty_cluster_was_founded(make_cluster):
    cluster = with_settings_of("compose", make_cluster()).start()
    *emptied, survivor = with_one_copy_left(cluster)
    for node in emptied:
        node.start(environment={"RAFTKV_FOUND_WITHOUT": "n3"})
    cluster.wait_ready()
    assert "member remove" not in doctor(cluster), "even before n3 has shown its data"
    assert survivor.start().wait_exit(20) == 1
    for said in (survivor.daemon.log_text().splitlines()[-1], doctor(cluster)):
        assert "The older data is on n3" in said
        assert "raftkv recover" in said
        assert "member remove" not in said
    refused = run_raftkv("recover", "--data-dir", str(survivor.data_directory), "--yes")
    assert "runs in another cluster with the same name" in refused.stderr.decode()
    for node in emptied:
        lose_disk(node)
    recover_and_check(cluster, survivor)


def test_a_removed_member_ends_cleanly_at_each_start_until_it_is_added_again(make_cluster):
    """Exit code 0: nothing has failed, so systemd does not start it again. Its volume may be used again."""
    cluster = with_settings_of("compose", make_cluster()).start()
    removed = cluster.followers()[0]
    command(cluster, "member", "remove", removed.name)
    assert removed.daemon.wait_exit(20) == 0
    for _ in range(2):
        assert removed.start().wait_exit(20) == 0
        assert "was removed from the cluster" in removed.daemon.log_text()
    command(cluster, "member", "add", removed.name, removed.peer_endpoint)
    removed.start()
    removed.wait_ready()
    wait_voters(cluster, "n1", "n2", "n3")
    cluster.wait_applied_equal()
    # Now it is removed while it is down, and learns that only at its next start.
    assert removed.terminate() == 0
    command(cluster, "member", "remove", removed.name)
    command(cluster, "member", "add", removed.name, removed.peer_endpoint)
    removed.start()
    wait_voters(cluster, "n1", "n2", "n3")
    cluster.wait_applied_equal()


@pytest.mark.long
def test_a_backup_that_is_restored_on_each_machine_does_not_split_the_cluster(make_cluster):
    """As etcd requires it. The members start at the same time, and then the operator follows their advice."""
    cluster = with_settings_of("compose", make_cluster()).start()
    backup = str(cluster.directory / "backup.rkv")
    command(cluster, "put", "saved", "1")
    command(cluster, "snapshot", "save", backup)
    for node in cluster.nodes:
        node.kill()
        place = ("--data-dir", str(node.data_directory), "--name", node.name, "--replace")
        assert run_in_process("snapshot", "restore", backup, *place, environment={}).returncode == 0
    for node in cluster.nodes:
        node.start()

    def refusing() -> list[Node]:
        return [node for node in cluster.nodes if SECOND_CLUSTER in node.http_get("/readyz")[1]]

    wait_until(lambda: len(refusing()) >= 2, "all members but one at most to refuse", deadline_s=30)
    assert "move their data directories aside" in doctor(cluster)
    chosen = refusing()[0]
    for node in cluster.others(chosen):
        lose_disk(node)
    assert chosen.terminate() == 0
    cluster.start()
    wait_voters(cluster, "n1", "n2", "n3")
    assert command(cluster, "get", "saved") == "1\n"


def test_a_backup_is_restored(make_cluster):
    """Onto one member; the others lose their data and join it, even if they are started first."""
    cluster = with_settings_of("compose", make_cluster()).start()
    first, *others = cluster.nodes
    backup = str(cluster.directory / "backup.rkv")
    with raftkv.Client(cluster.endpoints) as kv:
        kv.put("saved", "1")
        cluster.wait_applied_equal()
        assert run_raftkv("--endpoints", first.client_endpoint, "snapshot", "save", backup).returncode == 0
        kv.put("saved", "wrong")
    for node in cluster.nodes:
        node.terminate()
    restore = ("snapshot", "restore", backup, "--data-dir", str(first.data_directory), "--name", "n1", "--replace")
    command(cluster, *restore)
    for node in others:
        lose_disk(node)
        node.start()
    for node in others:
        wait_not_ready(node, "It waits for n1 at")
    first.start()
    cluster.wait_ready()
    wait_voters(cluster, "n1", "n2", "n3")
    cluster.wait_applied_equal()
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.get("saved") == b"1"


@pytest.mark.long
@pytest.mark.parametrize("values", [100, pytest.param(20_000, marks=pytest.mark.long)])
def test_from_one_member_to_three_to_five_and_back(make_cluster, values):
    """Under writes. Each new member has the configuration that the documentation asks for, and joins by itself."""
    cluster = make_cluster(size=1, environment=SMALL_LOG)  # so that new members need snapshots
    names = ["n1", "n2", "n3", "n4", "n5"]
    for name in names[1:]:
        cluster.add_node(name, join="")
    for node in cluster.nodes:
        node.flags = {"join": cluster.endpoints}
        node.initial_cluster = ",".join(f"{other.name}={other.peer_endpoint}" for other in cluster.nodes)
    first, *later = cluster.nodes
    first.initial_cluster = f"n1={first.peer_endpoint}"
    first.start()
    first.wait_ready()
    put_all(first, ((b"data/%d" % number, bytes(1024)) for number in range(values)))
    with LibraryWorkload(cluster.endpoints, pause_s=0.01) as workload:
        for count, node in enumerate(later, start=2):
            node.start()
            node.wait_ready()
            wait_voters(cluster, *names[:count])
            workload.wait_acknowledged(20)
        leader = cluster.leader()
        for removed in (leader, next(node for node in cluster.nodes if node is not leader)):
            command(cluster, "member", "remove", removed.name)
            assert removed.daemon.wait_exit(20) == 0
            cluster.nodes.remove(removed)
            workload.wait_acknowledged(20)
        ledger = workload.stop()
    wait_voters(cluster, *(node.name for node in cluster.nodes))
    check_everywhere(cluster, ledger)
    with raftkv.Client(cluster.endpoints) as kv:
        assert kv.count("data/") == values
