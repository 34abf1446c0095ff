"""The endpoints that a job, a launch or the command of a lock gets, before and after a move of the members."""

import pytest

from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.tls import Tls
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.connection.settings import Settings
from tests.support.moves import endpoints_of, greeting, move

OLD = "n1:1,n2:1,n3:1"


@pytest.mark.parametrize(
    ("given", "members", "expected"),
    [
        # A script may use a single endpoint as the address of `curl`, so it stays single for as long as it works.
        ("n1:1", OLD, "n1:1"),
        ("n1:1", f"{OLD},n4:1", "n1:1"),
        ("n1:1", "n1:1,n2:1,n4:1", "n1:1"),
        ("n1:1", "n2:1,n3:1", "n2:1,n3:1,n1:1"),
        (OLD, "n2:1,n3:1,n4:1", "n2:1,n3:1,n4:1,n1:1"),
        (OLD, "n4:1,n5:1,n6:1", f"n4:1,n5:1,n6:1,{OLD}"),
        ("balancer:1", "n4:1,n5:1,n6:1", "balancer:1"),
        ("balancer:1,balancer:2", "n4:1,n5:1,n6:1", "balancer:1,balancer:2"),
    ],
)
def test_a_command_gets_the_current_members_first(given, members, expected):
    endpoints = endpoints_of(given, OLD)
    move(endpoints.view, members)
    assert endpoints.variables() == {"RAFTKV_ENDPOINTS": expected}
    assert endpoints.moved_variables() == ({} if expected == given else endpoints.variables())


def test_an_advertised_address_counts_for_other_names_once_the_cluster_was_met_there():
    view = ClusterView(["alias:1"])
    view.on_handshake("alias:1", greeting(OLD))
    view.on_members(greeting("n4:1,n5:1").members)
    assert view.moved_endpoints() == ()
    view.on_probed("n5:1", greeting("n4:1,n5:1", by=1), 0.001)
    assert view.moved_endpoints() == ("n5:1", "alias:1")


def test_another_name_of_a_member_is_outdated_once_that_member_has_changed_its_address():
    view = ClusterView(["alias:1"])
    view.on_handshake("alias:1", greeting("n1:1"))
    view.on_unreachable("alias:1", 0.0)
    assert view.moved_endpoints() == (), "an outage is no move"
    view.on_handshake("n1:2", greeting("n1:2"))
    assert view.moved_endpoints() == ("n1:2", "alias:1")


@pytest.mark.parametrize(("tls", "expected"), [(Tls(), "https://n4:1,https://n1:1"), (Tls("ca.pem"), "n4:1,n1:1")])
def test_a_command_still_uses_tls(tls, expected):
    endpoints = endpoints_of("n1:1", tls=tls)
    move(endpoints.view, "n4:1")
    assert endpoints.variables() == {"RAFTKV_ENDPOINTS": expected}


def test_the_endpoints_of_etcd_keep_their_scheme():
    endpoints = CommandEndpoints(Settings(("etcds://a:1", "etcds://b:1"), tls=Tls()), ClusterView(["a:1", "b:1"]))
    assert endpoints.variables() == {"RAFTKV_ENDPOINTS": "etcds://a:1,etcds://b:1"}
