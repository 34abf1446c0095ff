"""Which connection options reach a COMMAND, given the variables of its caller."""

from types import SimpleNamespace

import pytest

from raftkv.client.sansio.endpoints import ClusterView, Peer
from raftkv_cli.call import Call
from raftkv_cli.connection.settings import resolve_settings
from raftkv_cli.holds.cluster_variables import cluster_variables

A, B = "127.0.0.1:7001,127.0.0.1:7002", "127.0.0.1:8001"
THIRD_OF_A = "127.0.0.1:7003"
TLS = {"cacert": "/a/ca", "cert": "/a/cert", "key": "/a/key"}
ALL = {"endpoints": A, "cluster_name": "a", **TLS}


@pytest.fixture
def passed(monkeypatch, capfd):
    def run(options, variables):
        environment = {f"RAFTKV_{name.upper()}": value for name, value in variables.items()}
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        given = {f"--{name.replace('_', '-')}": value for name, value in options.items()}
        call = Call({}, given, "value", resolve_settings(given, environment), verb="lock")
        view = ClusterView(call.settings.endpoints)
        view.on_members([Peer(1, "n1", "127.0.0.1:7001"), Peer(3, "n3", THIRD_OF_A), Peer(4, "n4", "")])
        call.client = SimpleNamespace(_kv_engine=SimpleNamespace(cluster_view=view))
        found = cluster_variables(call)
        assert cluster_variables(call) == found
        return {name.removeprefix("RAFTKV_").lower(): value for name, value in found.items()}, capfd.readouterr().err

    return run


@pytest.mark.parametrize("variables", [{}, {"endpoints": "", "cacert": " "}, {"user": "bob:secret"}])
def test_without_variables_all_options_but_the_login_are_passed_on(passed, variables):
    assert passed({**ALL, "user": "ann:secret"}, variables) == (ALL, "")


@pytest.mark.parametrize(
    "endpoints", [A, "127.0.0.1:7002, 127.0.0.1:7001", "https://127.0.0.1:7002/", "127.1:7001", THIRD_OF_A]
)
def test_the_same_cluster_keeps_its_variables_and_gets_the_missing_ones(passed, endpoints):
    assert passed(ALL, {"endpoints": endpoints}) == ({"cluster_name": "a", **TLS}, "")


def test_a_loopback_address_beyond_a_tunnel_is_not_that_of_this_machine(passed):
    variables, warning = passed({**ALL, "endpoints": "127.0.0.1:9000"}, {"endpoints": THIRD_OF_A})
    assert not variables and "different clusters" in warning


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        (TLS, {"endpoints": A}, TLS),
        (TLS, {"endpoints": A, "cacert": "/other"}, {"cert": "/a/cert", "key": "/a/key"}),
        (ALL, {"endpoints": A, "key": "/other"}, {"cluster_name": "a", "cacert": "/a/ca"}),
        ({"endpoints": A}, {"cluster_name": "a", **TLS}, {"endpoints": A}),
        ({"endpoints": A, "cacert": "/a/ca"}, {"cacert": "/a/./ca"}, {"endpoints": A}),
        ({"insecure_skip_tls_verify": True}, {}, {"insecure_skip_tls_verify": "true"}),
        ({"insecure_skip_tls_verify": True}, {"insecure_skip_tls_verify": "no"}, {}),
    ],
)
def test_options_only_fill_in_what_is_missing(passed, options, variables, expected):
    assert passed(options, variables) == (expected, "")


@pytest.mark.parametrize(
    "variables",
    [
        {"endpoints": B},
        {"endpoints": f"etcd://{B}", "user": "bob:secret"},
        {"endpoints": "here and there"},
        {"cluster_name": "b"},
        {"cacert": "/b/ca"},
        {"cert": "/b/cert", "key": "/b/key"},
    ],
)
def test_the_variables_of_another_cluster_are_not_mixed_with_the_options(passed, variables):
    found, said = passed(ALL, variables)
    assert found == {}
    [line] = said.splitlines()
    assert f"RAFTKV_{next(iter(variables)).upper()} may name different clusters" in line
