"""raftkv's own groups of gloo, on hosts whose names resolve to a loopback address."""

import os

import pytest

from raftkv_jepsen.machines.netns import CLIENTS
from tests.support.waiting import wait_until

from .hosts import HOSTS, agent, tail
from .programs import SCRIPTS, finish, output_of

SCRIPT = SCRIPTS / "loopback_name.py"


def ranks(site, tmp_path, **environment):
    """Two ranks without torchrun, which meet in a file."""
    url = f"file://{tmp_path}/store?world_size=2"
    return [
        site.python(host, SCRIPT, tmp_path, INIT_METHOD=f"{url}&rank={rank}", **environment)
        for rank, host in enumerate(HOSTS[:2])
    ]


def test_torchrun_names_the_address(site, tmp_path):
    options = {"nodes": "2", "script": SCRIPT}
    for node in [agent(site, host, tmp_path.name, tmp_path, **options) for host in HOSTS[:2]]:
        assert "interface eth0;" in finish(node)


@pytest.mark.parametrize("variable", ["MASTER_ADDR", "RAFTKV_ENDPOINTS"])
def test_without_torchrun_a_route_decides(site, tmp_path, variable):
    values = {"MASTER_ADDR": site.address(HOSTS[0]), "RAFTKV_ENDPOINTS": site.cluster.endpoints}
    for rank in ranks(site, tmp_path, **{variable: values[variable]}):
        assert "interface eth0;" in finish(rank)


@pytest.mark.parametrize("is_chosen", [False, True])
def test_the_error_names_the_variable_and_a_choice_stays(site, tmp_path, is_chosen):
    environment = {"CHOSEN": "lo", "MASTER_ADDR": site.address(HOSTS[0])} if is_chosen else {}
    started = ranks(site, tmp_path, **environment)
    # The rank that listens waits for gloo's timeout, unless a torchrun stops it.
    wait_until(lambda: any(rank.poll() is not None for rank in started), "a rank to fail", deadline_s=90)
    failed = next(rank for rank in started if rank.poll() is not None)
    assert failed.poll() == 1 and "set GLOO_SOCKET_IFNAME to" in output_of(failed), tail(failed)


@pytest.mark.parametrize(
    ("name", "environment", "interface"),
    [
        ("localhost", {}, "bridge"),
        ("192.0.2.1", {}, "bridge"),  # gloo cannot listen there, and would take loopback.
        ("own address", {}, None),
        ("localhost", {"LOCAL_WORLD_SIZE": "2"}, None),
        ("localhost", {"_RAFTKV_LOCAL_ADDR": "127.0.0.1"}, None),
    ],
)
def test_a_reachable_name_and_a_single_host_are_left_alone(site, monkeypatch, name, environment, interface):
    from raftkv.torch.gloo_interface import choose_interface

    monkeypatch.setattr("socket.gethostname", lambda: site.address(CLIENTS) if name == "own address" else name)
    monkeypatch.setattr(os, "environ", {"MASTER_ADDR": site.address(HOSTS[0])} | environment)
    choose_interface(2)
    assert os.environ.get("GLOO_SOCKET_IFNAME") == interface
