"""The refusals of real members carry their cause as data: `doctor` gives the same advice without their words."""

import pytest

import raftkv
from raftkv.client.sansio import protocol
from raftkv.doctor import CLIENT_REPAIRS, diagnose
from raftkv.wire import causes
from raftkv.wire.commands import error_of
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def without_messages(monkeypatch):
    def reworded(answer):
        error = error_of(answer)
        error.args = ("x",)
        return error

    monkeypatch.setattr(protocol, "error_of", reworded)


def status(endpoint, **options):
    with raftkv.Client(endpoint, timeout=30, attempt_timeout=30, **options) as kv:
        return kv.status()


def test_the_refusals_of_a_member_give_their_advice_without_their_messages(make_cluster):
    cluster = make_cluster(size=1).start()
    (node,) = cluster.nodes
    for cause, rows in (
        (causes.PEER_PORT, status(node.peer_endpoint)),
        (causes.OTHER_CLUSTER_NAME, status(node.client_endpoint, cluster_name="other")),
    ):
        assert [finding.repair for finding in diagnose(rows, [])] == [CLIENT_REPAIRS[cause]]

    node.kill()
    joining = cluster.add_node("n2", join=node.client_endpoint)
    joining.start()
    wait_until(lambda: status(joining.client_endpoint)[0]["causes"] == [causes.WAITS_TO_JOIN], "the refusal of n2")
    (finding,) = diagnose(status(joining.client_endpoint), [])
    assert finding.text == "does not serve: x"
