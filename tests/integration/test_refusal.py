"""Data directories that must not be used: each is refused with one line that says what to do, and exit code 1."""

import shutil

import pytest

from raftkv.server.storage.member_file import load_membership
from raftkv_jepsen.machines.cluster import SMALL_LOG
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import Process, raftkv_environment, run_raftkv
from tests.support.processes.damage import EXIT_DEADLINE_S, damage, find_in_log, last_words
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def start_as(node: Node, **overrides: str) -> Process:
    """Starts a daemon like `node` with other flags."""
    return Process(node.arguments(**overrides), node.log_path, environment=raftkv_environment(node.environment))


@pytest.fixture
def single(make_cluster):
    """One member, ready, with a little data."""
    cluster = make_cluster(size=1).start()
    with cluster.nodes[0].connect() as connection:
        connection.put(b"key", b"value")
    return cluster


def test_second_daemon_on_the_same_directory(single, make_cluster):
    """The first one goes on."""
    node = single.nodes[0]
    spare = make_cluster(size=1).nodes[0]
    second = start_as(node, listen=spare.client_endpoint, listen_peer=spare.peer_endpoint)
    try:
        line = last_words(second)
    finally:
        second.kill()
    assert str(node.data_directory) in line
    assert "another" in line or "in use" in line, line
    with node.connect() as connection:
        assert connection.get(b"key") == b"value"


def test_directory_of_a_cluster_with_another_name(single):
    """Both names are in the line."""
    node = single.nodes[0]
    assert node.terminate() == 0
    process = start_as(node, cluster_name="production")
    try:
        line = last_words(process)
    finally:
        process.kill()
    assert "production" in line, line
    assert node.cluster_name in line, line


def test_directory_of_another_member(real_cluster):
    """n2 started on n1's directory names both."""
    first, second = real_cluster.nodes[:2]
    assert second.terminate() == 0
    assert first.terminate() == 0
    process = start_as(second, data_dir=str(first.data_directory))
    try:
        line = last_words(process)
    finally:
        process.kill()
    assert "n1" in line, line
    assert "n2" in line, line


def test_directory_of_another_cluster_with_the_same_name(real_cluster):
    """A volume of last week's cluster: names and addresses agree, the random cluster ids do not.

    It must not vote here.
    """
    with real_cluster.leader().connect() as connection:
        connection.put(b"last-week", b"x")
    real_cluster.wait_applied_equal()
    for node in real_cluster.nodes:
        assert node.terminate() == 0
        node.data_directory.rename(node.data_directory.with_suffix(".last-week"))
    real_cluster.start()
    victim = real_cluster.followers()[0]
    assert victim.terminate() == 0
    shutil.rmtree(victim.data_directory)
    victim.data_directory.with_suffix(".last-week").rename(victim.data_directory)
    line = last_words(victim.start())
    assert "both clusters are called" in line, line
    with real_cluster.leader().connect() as connection:
        connection.put(b"this-week", b"x")
        assert connection.get(b"last-week") is None


@pytest.mark.parametrize("part", ["wal", "store"])
def test_a_part_of_the_same_member_of_another_cluster(single, make_cluster, part):
    other = make_cluster(size=1).start().nodes[0]
    node = single.nodes[0]
    wait_until(lambda: load_membership(node.data_directory).cluster_id, "member.json to have the id of the cluster")
    assert node.terminate() == other.terminate() == 0
    shutil.rmtree(node.data_directory / part)
    shutil.copytree(other.data_directory / part, node.data_directory / part)
    assert f"{node.data_directory / part} belongs to another" in last_words(node.start())


def test_wiped_directory_of_an_existing_member(real_cluster):
    """A voter that forgot what it acknowledged could elect a leader that lacks it: its peers refuse the new
    incarnation.
    """
    leader = real_cluster.leader()
    victim = real_cluster.others(leader)[0]
    with leader.connect() as connection:
        connection.put(b"key", b"value")
    real_cluster.wait_applied_equal()
    old_id = victim.status()["id"]
    victim.kill()
    shutil.rmtree(victim.data_directory)
    process = victim.start()
    line = last_words(process)
    assert f"run `raftkv member remove {old_id}`, delete its data directory and start it with --join" in line, line
    with leader.connect() as connection:
        assert connection.get(b"key") == b"value"


def test_wiped_majority(real_cluster):
    """Together they could elect a leader without any data. The member that has the data keeps it, and goes on."""
    survivor = real_cluster.leader()
    with survivor.connect() as connection:
        connection.put(b"key", b"value")
    real_cluster.wait_applied_equal()
    wiped = real_cluster.others(survivor)
    for victim in wiped:
        victim.kill()
        shutil.rmtree(victim.data_directory)
    for process in [victim.start() for victim in wiped]:
        line = last_words(process)
        assert "The cluster exists already" in line, line
    wait_until(lambda: "no_quorum" in (survivor.status() or {}).get("errors", []), "the survivor to miss them")


def test_corruption_in_the_middle_of_the_log(make_cluster):
    """Damage with good records behind it, and no other member: file, offset and advice,
    and the file is left as it is.
    """
    cluster = make_cluster(size=1, environment={"RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "60000"}).start()
    node = cluster.nodes[0]
    with node.connect() as connection:
        for number in range(50):
            connection.put(b"key/%d" % number, b"needle-%d-" % number * 20)
    node.kill()
    segment, offset = find_in_log(node.data_directory, b"needle-20-")
    damage(segment, offset)
    damaged = segment.read_bytes()
    process = node.start()
    line = last_words(process)
    assert segment.name in line, line
    assert "byte" in line, line
    assert "restore a backup" in line and "raftkv recover" in line, line
    assert segment.read_bytes() == damaged, "evidence is not destroyed"
    last_words(node.start())  # a second start does not forget what the first one found


def test_torn_tail_of_the_log_is_cut_and_served(make_cluster):
    """The last record half written is what a power loss leaves: it was never acknowledged, and it is no corruption."""
    cluster = make_cluster(size=1, environment={"RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "60000"}).start()
    node = cluster.nodes[0]
    with node.connect() as connection:
        connection.put(b"kept", b"1")
        connection.put(b"torn", b"needle-torn-" * 20)
    node.kill()
    segment, offset = find_in_log(node.data_directory, b"needle-torn-")
    with segment.open("r+b") as file:
        file.seek(offset + 100)
        rest_bytes = len(file.read())
        file.seek(offset + 100)
        file.write(bytes(rest_bytes))
    cluster.start()
    with node.connect() as connection:
        assert connection.get(b"kept") == b"1"
        assert connection.get(b"torn") is None
        connection.put(b"after", b"2")


def test_corruption_of_one_member_is_no_matter_for_the_others(make_cluster):
    """The cluster serves while the damaged member stays down."""
    cluster = make_cluster(environment={**SMALL_LOG, "RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "60000"}).start()
    leader = cluster.leader()
    victim, third = cluster.others(leader)
    with leader.connect() as connection:
        third.pause()  # so that what is acknowledged is on the victim's disk, each in a frame of its own
        for number in range(30):
            connection.put(b"key/%d" % number, b"needle-%d-" % number * 20)
        third.resume()
        cluster.wait_applied_equal()
        victim.kill()
        segment, offset = find_in_log(victim.data_directory, b"needle-10-")
        damage(segment, offset)
        victim.flags["self_repair"] = "off"
        last_words(victim.start())
        connection.put(b"after", b"x")
        assert connection.get(b"key/10") == b"needle-10-" * 20


def test_unwritable_data_directory(make_cluster):
    """A file where the directory should be."""
    node = make_cluster(size=1).nodes[0]
    node.data_directory.write_text("not a directory")
    line = last_words(node.start())
    assert str(node.data_directory) in line


def test_port_in_use(single, make_cluster):
    """The port is in the line."""
    spare = make_cluster(size=1).nodes[0]
    process = start_as(spare, listen=single.nodes[0].client_endpoint)
    try:
        line = last_words(process)
    finally:
        process.kill()
    assert single.nodes[0].client_endpoint.rpartition(":")[2] in line, line


@pytest.mark.parametrize(
    ("overrides", "word"),
    [
        ({"initial_cluster": "n1=nonsense"}, "initial-cluster"),
        ({"initial_cluster": "n7={peer}"}, "n1"),
        ({"listen": "127.0.0.1:notaport"}, "listen"),
        ({"listen": "0.0.0.0:{port}"}, "advertise"),
        ({"name": ""}, "name"),
    ],
)
def test_bad_setting(make_cluster, overrides, word):
    """One line that names the setting, exit code 1 or 2, nothing created."""
    node = make_cluster(size=1).nodes[0]
    own = {"peer": node.peer_endpoint, "port": node.client_endpoint.rpartition(":")[2]}
    process = start_as(node, **{flag: value.format(**own) for flag, value in overrides.items()})
    try:
        assert process.wait_exit(EXIT_DEADLINE_S) in (1, 2)
        text = process.log_text()
    finally:
        process.kill()
    assert "Traceback" not in text, text
    assert word in text, text
    assert not node.data_directory.exists()


def test_bad_setting_in_the_environment(make_cluster):
    """A limit that is no number names its variable."""
    node = make_cluster(size=1, environment={"RAFTKV_LIMITS_KEY_BYTES_MAX": "many"}).nodes[0]
    process = node.start()
    assert process.wait_exit(EXIT_DEADLINE_S) in (1, 2)
    assert "Traceback" not in process.log_text()
    assert "key_bytes_max" in process.log_text().lower()


def test_the_volume_and_the_variables_of_etcd(make_cluster):
    node = make_cluster(size=1, environment={"ETCD_ROOT_PASSWORD": "hunter2"}).nodes[0]
    (node.data_directory / "member" / "snap").mkdir(parents=True)
    assert "has the data of etcd (member/)" in last_words(node.start())
    assert [entry.name for entry in node.data_directory.iterdir()] == ["member"]
    assert "ETCD_ROOT_PASSWORD" in node.daemon.log_text()
    assert "hunter2" not in node.daemon.log_text()


def test_a_directory_that_is_deleted_while_its_member_runs(single):
    """The member stays to say so. Its data is saved, and the next start does not begin an empty cluster."""
    node = single.nodes[0]
    node.pause()  # so that it does not see the directory half deleted
    shutil.rmtree(node.data_directory)
    node.resume()
    wait_until(lambda: "is saved in the backup" in node.http_get("/readyz")[1], "the data to be saved", deadline_s=20)
    assert (node.http_get("/readyz")[0], node.http_get("/livez")[0]) == (503, 200)
    assert node.terminate() == 1
    (rescued,) = node.data_directory.iterdir()
    assert str(rescued) in last_words(node.start())
    restore = ("snapshot", "restore", str(rescued), "--data-dir", str(node.data_directory), "--name", "n1", "--replace")
    assert run_raftkv(*restore).returncode == 0
    single.start()
    with node.connect() as connection:
        assert connection.get(b"key") == b"value"
