"""Members that listen on several addresses, and members that announce a wrong one."""

import urllib.request

import pytest

import raftkv
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def spare():
    """An address at which nothing listens."""
    ports = PortReservations()
    yield f"127.0.0.1:{ports.take()}"
    ports.close()


def twice(address: str) -> list[str]:
    return [address, address.replace("127.0.0.1", "127.0.0.2")]


def is_alive(address: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/livez", timeout=5):
            return True
    except OSError:
        return False


def test_every_address_serves_while_a_member_waits_to_join_and_afterwards(make_cluster, spare):
    cluster = make_cluster(size=1)
    first, second = cluster.nodes[0], cluster.add_node("n2", join=cluster.endpoints)
    clients, peers, metrics = twice(second.client_endpoint), twice(second.peer_endpoint), twice(spare)
    second.flags |= {"listen": ",".join(clients), "listen_peer": ",".join(peers), "advertise_peer": peers[1]}
    second.start(environment={"RAFTKV_LISTEN_METRICS": ",".join(metrics)})
    wait_until(lambda: all(map(is_alive, clients + metrics)), "the waiting member on all addresses", deadline_s=30)
    first.start()
    cluster.wait_ready()
    assert all(map(is_alive, clients + metrics))
    second.daemon.wait_logged(f"serves clients on {','.join(clients)}, peers on {','.join(peers)}")
    for address in clients:
        with raftkv.Client(address, timeout=15) as kv:
            assert [row["endpoint"] for row in kv.status()] == [first.client_endpoint, clients[0]]
    with raftkv.Client(clients, timeout=15) as kv:
        assert [row["name"] for row in kv.status()] == ["n1", "n2"]
    assert second.terminate() == 0


@pytest.mark.long
def test_the_advice_of_doctor_mends_wrong_announced_addresses(make_cluster, spare):
    cluster = make_cluster(size=1).start()
    first, new = cluster.nodes[0], cluster.add_node("n2", join=cluster.endpoints)

    def doctor() -> str:
        return run_raftkv("--endpoints", first.client_endpoint, "doctor").stdout.decode()

    def wait_said(text: str) -> None:
        wait_until(lambda: text in doctor(), f"doctor to say {text!r}", deadline_s=60, seen=doctor)

    with raftkv.Client(first.client_endpoint, timeout=15) as kv:
        kv.member_add("n2", spare, learner=True)  # a second voter could not be stopped
    wait_said("n2: was added and has not reported")
    new.start(environment={"RAFTKV_ADVERTISE_PEER": spare})
    wait_said(f"problem: n2: has connected to n1, but is not reached at its peer address {spare}")
    assert new.terminate() == 0
    new.start(environment={"RAFTKV_ADVERTISE": spare})
    wait_said("it is connected with n1, so it runs")
    with_both = run_raftkv("--endpoints", cluster.endpoints, "doctor").stdout.decode()
    assert f"n2: answers at {new.client_endpoint}, but announces {spare}, which refuses connections" in with_both
    assert new.terminate() == 0
    new.start()
    new.wait_ready()
    wait_until(lambda: "problem:" not in doctor(), "no problem", deadline_s=60, seen=doctor)
