"""Mistakes with copies of data: each is named by the members that it concerns, with what to do."""

import shutil

import pytest

from raftkv.server.storage.member_file import save_former_addresses
from raftkv.wire.protocol import SECOND_CLUSTER
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def errors_of(node: Node) -> str:
    status = node.status()
    return "" if status is None else " ".join(status["errors"])


def test_a_copied_data_directory_is_started_beside_the_original(real_cluster):
    """Both would vote as the same member. The second one ends, and the cluster goes on."""
    original = real_cluster.followers()[0]
    assert original.terminate() == 0
    copy = real_cluster.add_node("copy", join="")
    real_cluster.nodes.remove(copy)
    real_cluster.at_close(copy.kill)
    shutil.copytree(original.data_directory, copy.data_directory)
    copy.name, copy.flags = original.name, {}
    original.start()
    original.wait_ready()
    copy.start()
    assert copy.daemon.wait_exit(60) == 1
    assert "runs twice" in copy.daemon.log_text() and "delete its copy" in copy.daemon.log_text()
    original.wait_ready()
    real_cluster.wait_applied_equal()


def test_a_backup_is_restored_onto_one_member_of_a_running_cluster(real_cluster):
    """It is a second cluster with old data at a known address, and does not serve.

    If it knows no address of the others, it is not healthy, and named on both sides.
    """
    victim = real_cluster.followers()[0]
    backup = str(real_cluster.directory / "backup.rkv")
    assert run_raftkv("--endpoints", victim.client_endpoint, "snapshot", "save", backup).returncode == 0
    assert victim.terminate() == 0
    restored = run_raftkv(
        *("snapshot", "restore", backup, "--replace", "--data-dir", str(victim.data_directory), "--name", victim.name)
    )
    assert restored.returncode == 0, restored.stderr
    victim.start().wait_logged(SECOND_CLUSTER)
    assert victim.terminate() == 0
    save_former_addresses(victim.data_directory, [])
    victim.start()
    others = real_cluster.others(victim)
    # Only both outnumber it. Their own errors do not prove that they have connected since its last start.
    both = ", ".join(sorted(node.name for node in others))
    wait_until(lambda: f"{both} of cluster" in errors_of(victim), "both members of the other cluster to be named")
    assert "expect their member here" in errors_of(victim)
    for node in others:
        wait_until(lambda node=node: "both clusters are called" in errors_of(node), "the others to name it")
        assert node.is_ready()
    health = run_raftkv("--endpoints", victim.client_endpoint, "health")
    assert health.returncode == 1 and b"another cluster" in health.stdout, health.stdout
