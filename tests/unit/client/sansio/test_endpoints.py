"""Addresses, and the client's view of the members."""

import pytest

from raftkv.client.options import Options
from raftkv.client.sansio.endpoints import ClusterView, Handshake, Peer, peer_or_none, split_address
from raftkv.errors import ClusterMismatch

A, B, C = "a:1", "b:1", "c:1"
PEERS = (Peer(1, "n1", A), Peer(2, "n2", B), Peer(3, "n3", C))


def handshake(member_id: int, *, cluster_id: int = 7, leader: Peer | None = None) -> Handshake:
    return Handshake(member_id, f"n{member_id}", cluster_id, "prod", leader, PEERS, "0.1.0", 1, 1, 1, 600.0)


def test_addresses_are_split():
    assert split_address("a:1") == ("a", 1)
    assert split_address("[fe80::1]:2379") == ("fe80::1", 2379)


def test_lifetimes_are_randomised():
    options = Options(lifetime_s=600.0)
    assert [options.draw_lifetime_s(drawn) for drawn in (0.0, 0.5, 1.0)] == pytest.approx([540.0, 600.0, 660.0])


def test_malformed_members_are_ignored():
    assert peer_or_none({"id": 1, "name": "n1", "address": A}) == PEERS[0]
    for odd in (
        None,
        5,
        {},
        {"id": 0, "name": "", "address": A},
        {"id": "1", "address": A},
        {"id": 1, "address": None},
    ):
        assert peer_or_none(odd) is None


def test_a_failed_address_is_tried_last_for_longer_each_time():
    cluster_view = ClusterView([A, B])
    assert cluster_view.candidates(0.0) == [A, B]
    cluster_view.on_unreachable(A, 0.0)
    assert cluster_view.candidates(0.5) == [B, A]
    assert cluster_view.is_unreachable(A, 0.5)
    assert cluster_view.candidates(1.5) == [A, B]
    cluster_view.on_unreachable(A, 2.0)
    assert cluster_view.candidates(3.5) == [B, A]
    for failure in range(10):
        cluster_view.on_unreachable(A, 100.0 * failure)
    assert cluster_view.candidates(909.9) == [B, A]
    assert cluster_view.candidates(910.1) == [A, B], "ten seconds at most"
    cluster_view.on_handshake(A, handshake(1))
    cluster_view.on_unreachable(A, 1000.0)
    assert cluster_view.candidates(1001.1)[:2] == [A, B], "one good greeting and all is forgiven"


def test_many_calls_of_one_lost_connection_count_once():
    cluster_view = ClusterView([A, B])
    for _ in range(100):
        cluster_view.on_unreachable(A, 0.0)
    assert not cluster_view.is_unreachable(A, 1.1)


def test_a_member_that_refuses_is_not_unreachable():
    cluster_view = ClusterView([A, B])
    cluster_view.on_refusal(A, 0.0)
    assert cluster_view.candidates(0.5) == [B, A]
    assert not cluster_view.is_unreachable(A, 0.5), "it can be asked to forward, or lead again"


def test_when_all_addresses_have_failed_the_earliest_failure_comes_first():
    cluster_view = ClusterView([A, B, C])
    for address, at in ((A, 3.0), (B, 1.0), (C, 2.0)):
        cluster_view.on_refusal(address, at)
    assert cluster_view.candidates(1.9) == [B, C, A]


def test_advertised_addresses_come_after_the_endpoints():
    cluster_view = ClusterView([B])
    cluster_view.on_handshake(B, handshake(2, leader=PEERS[0]))
    assert cluster_view.candidates(0.0) == [B, A, C]
    assert cluster_view.leader_id == 1


def test_outside_the_network_of_the_members_an_advertised_address_needs_a_probe():
    cluster_view = ClusterView(["localhost:7"])
    cluster_view.on_handshake("localhost:7", handshake(2))
    assert cluster_view.addresses_of(2) == ["localhost:7", B]
    assert cluster_view.candidates(0.0) == ["localhost:7"]
    cluster_view.on_all_failed(0.0)
    assert [address for address, _ in cluster_view.take_probes(0.5)] == [A, B, C]
    cluster_view.on_probed(C, handshake(3), 0.001)
    assert cluster_view.candidates(0.0) == ["localhost:7", C]


def test_a_leader_that_fails_is_forgotten():
    for report in (ClusterView.on_unreachable, ClusterView.on_refusal):
        cluster_view = ClusterView([A, B])
        cluster_view.on_handshake(A, handshake(1, leader=PEERS[0]))
        report(cluster_view, B, 0.0)
        assert cluster_view.leader_id == 1
        report(cluster_view, A, 0.0)
        assert cluster_view.leader_id == 0


def test_a_client_accepts_one_cluster():
    cluster_view = ClusterView([A, B])
    cluster_view.on_handshake(A, handshake(1, cluster_id=0))  # not founded yet
    cluster_view.on_handshake(A, handshake(1, cluster_id=7))
    with pytest.raises(ClusterMismatch, match=r"b:1 belongs to cluster 'prod' \(8\).*'prod' \(7\)"):
        cluster_view.on_handshake(B, handshake(2, cluster_id=8))
    assert cluster_view.member_at(B) == 0


@pytest.mark.parametrize(
    ("advertised", "is_sought"),
    [(["a:1", "b:1"], False), (["b:1", "a:1"], True), (["a:1", "a:1"], True), (["b:1", "c:1"], True), ([], False)],
    ids=["its own", "another member's", "shared", "not advertised", "etcd"],
)
def test_a_member_is_sought_at_an_address_that_is_not_its_alone(advertised, is_sought):
    cluster_view = ClusterView(["a:1"])
    cluster_view.on_members([Peer(number, f"n{number}", address) for number, address in enumerate(advertised, 1)])
    assert cluster_view.must_seek(1, "a:1") is is_sought
