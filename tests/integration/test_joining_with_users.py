"""The runbooks in which a member joins, in a cluster with users, with the logins that docs/members.md names."""

import re

import pytest

import raftkv
from raftkv.server.config.settings import SETTINGS
from raftkv.server.storage.member_file import node_id_of
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.processes.deployments import PROJECT, lose_disk, wait_not_ready, with_settings_of
from tests.support.runbook import section
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

PASSWORD = "PASSWORD"  # as on the page
LOGIN = {"RAFTKV_JOIN_USER": f"root:{PASSWORD}"}


def on_the_page(pattern: str) -> str:
    (found,) = re.findall(f"`({pattern})", section("Replace a member"))
    return found


def as_root(cluster: Cluster) -> raftkv.Client:
    return raftkv.Client(cluster.endpoints, user="root", password=PASSWORD, timeout=30)


def type_in(cluster: Cluster, line: str) -> None:
    environment = {"RAFTKV_ENDPOINTS": cluster.endpoints, "RAFTKV_PASSWORD": PASSWORD}
    done = run_raftkv(*line.split()[1:], environment=environment)
    assert done.returncode == 0, done.stderr.decode()


def wait_all_vote(cluster: Cluster) -> None:
    cluster.wait_ready()
    with as_root(cluster) as kv:
        names = {node.name for node in cluster.nodes}
        wait_until(lambda: {one.name for one in kv.members() if one.voter} == names, "all to vote", deadline_s=30)
        assert kv.get("kept") == b"1"


def advice_of(node: Node, login: str, exit_code: int = 1) -> str:
    """Starts a member that ends, and returns its line about the login, which names only options that it has."""
    logged = len(node.log_path.read_text()) if node.log_path.exists() else 0
    assert node.start(environment={"RAFTKV_JOIN_USER": login}).wait_exit(60) == exit_code
    said = node.log_path.read_text()[logged:]
    assert set(re.findall(r"--[a-z][a-z-]+", said)) <= {setting.flag for setting in SETTINGS}
    assert "secret" not in said
    (line,) = (line for line in said.splitlines() if "RAFTKV_JOIN_USER" in line)
    return line


@pytest.fixture
def guarded(make_cluster) -> Cluster:
    cluster = with_settings_of("compose", make_cluster(environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"})).start()
    with raftkv.Client(cluster.endpoints, timeout=30) as kv:
        kv.put("kept", "1")
        kv.user_add("root", PASSWORD)
        kv.user_add("ann", "secret")
        kv.user_grant_role("root", "root")
        kv.auth_enable()
    return cluster


def test_replace_a_member(guarded):
    lost = guarded["n2"]
    old_id = node_id_of(guarded.cluster_name, "n2")
    lose_disk(lost)
    assert "the cluster has users" in advice_of(lost, "")
    variable, _, login = on_the_page(r"\w+=\S+(?= docker compose up)").partition("=")
    assert f"{variable}: ${{{variable}:-}}" in (PROJECT / "docker-compose.yml").read_text(), "compose passes it on"
    lost.start(environment={variable: login})
    wait_not_ready(lost, f"member remove {old_id}")
    type_in(guarded, on_the_page("raftkv --user [^`]*"))
    wait_all_vote(guarded)


@pytest.mark.long
def test_grow_shrink_and_use_the_name_again(guarded, tmp_path):
    new = guarded.add_node("n4", join=guarded.endpoints)
    assert "name or password in join_user is wrong" in advice_of(new, "root:secret")
    assert "lacks the role root" in advice_of(new, "ann:secret")
    (tmp_path / "raftkv.toml").write_text(on_the_page("join_user = [^`]*"))
    new.start(environment={"RAFTKV_CONFIG": str(tmp_path / "raftkv.toml")})
    wait_all_vote(guarded)
    assert new.terminate() == 0
    new.start()  # a member with data needs no login
    wait_all_vote(guarded)
    type_in(guarded, "raftkv --user root member remove n4")
    assert new.daemon.wait_exit(30) == 0
    type_in(guarded, f"raftkv --user root member add n4 {new.peer_endpoint}")
    assert "whether this member was added again" in advice_of(new, "", exit_code=0)
    new.start(environment=LOGIN)
    wait_all_vote(guarded)


@pytest.mark.long
def test_restore_a_backup(guarded):
    first, *others = guarded.nodes
    backup = guarded.directory / "backup.rkv"
    type_in(guarded, f"raftkv --user root snapshot save {backup}")
    for node in guarded.nodes:
        node.terminate()
    type_in(guarded, f"raftkv snapshot restore {backup} --data-dir {first.data_directory} --name n1 --replace")
    first.start()
    first.wait_ready()
    for node in others:
        lose_disk(node)
    assert "the cluster has users" in advice_of(others[0], "")
    for node in others:
        node.start(environment=LOGIN)
    wait_all_vote(guarded)
