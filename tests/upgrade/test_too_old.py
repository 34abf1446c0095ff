"""Members of a release before the last one are refused with advice, and both ways that the advice names work."""

import pytest

import raftkv
from raftkv.wire.versions import HOW_TO_UPGRADE
from raftkv_jepsen.machines.process import run_raftkv
from tests.compatibility.states import wait_equal
from tests.support.waiting import wait_until

from . import old_version
from .installation import installed
from .version import DEADLINE_S

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def too_old():
    return installed(old_version.TOO_OLD)


@pytest.fixture
def cluster(make_cluster, too_old):
    """Three running members of that release, with a key and a job."""
    cluster = make_cluster()
    too_old.start(*cluster.nodes)
    too_old.run(*too_old.raftkv, "put", "kept", "value", RAFTKV_ENDPOINTS=cluster.endpoints)
    too_old.run(*too_old.raftkv, "job", "submit", "--id", "kept", "true", RAFTKV_ENDPOINTS=cluster.endpoints)
    return cluster


def assert_has_its_data(cluster):
    wait_equal(cluster)
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        assert kv.get("kept") == b"value"
        claim = kv.jobs("jobs").claim(timeout=DEADLINE_S)
        assert (claim.id, claim.complete().state) == ("kept", "succeeded")


def test_a_member_that_skips_the_last_release_says_so_and_can_take_the_way_through_it(cluster, too_old, old, new):
    first = cluster.followers()[0]
    assert first.terminate(DEADLINE_S) == 0
    new.launch(first)
    wait_until(lambda: HOW_TO_UPGRADE in first.daemon.log_text(), "the advice in the log", deadline_s=DEADLINE_S)
    assert not first.is_ready()
    doctor = run_raftkv("doctor", "--endpoints", cluster.endpoints)
    assert doctor.returncode == 1 and HOW_TO_UPGRADE in " ".join(doctor.stdout.decode().split())
    too_old.run(*too_old.raftkv, "put", "others", "still serve", RAFTKV_ENDPOINTS=cluster.endpoints)

    for version in (old, new):
        for node in (first, *cluster.others(first)):
            version.replace(node)
    assert_has_its_data(cluster)


def test_all_members_are_stopped_and_upgraded_together(cluster, new):
    for node in cluster.nodes:
        assert node.terminate(DEADLINE_S) == 0
    new.start(*cluster.nodes)
    assert_has_its_data(cluster)


def test_a_member_that_was_forgotten_exits_with_the_advice(cluster, too_old, new):
    forgotten, *others = cluster.nodes
    for node in cluster.nodes:
        assert node.terminate(DEADLINE_S) == 0
    new.start(*others)
    too_old.launch(forgotten)
    assert forgotten.daemon.wait_exit(DEADLINE_S) == 1
    assert HOW_TO_UPGRADE in forgotten.daemon.log_text()
    new.start(forgotten)
    assert_has_its_data(cluster)


def test_a_new_member_does_not_add_itself_to_such_a_cluster(cluster, new):
    joining = cluster.add_node("n4", join=cluster.endpoints)
    new.launch(joining)
    assert joining.daemon.wait_exit(DEADLINE_S) == 1
    assert HOW_TO_UPGRADE in joining.daemon.log_text()
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        assert sorted(member.name for member in kv.members()) == ["n1", "n2", "n3"]
