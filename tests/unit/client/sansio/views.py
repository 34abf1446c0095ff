"""A client's view of three members, and the decisions of a call that starts with it."""

from raftkv.client.sansio.endpoints import ClusterView, Handshake, Peer
from raftkv.client.sansio.retry import WRITE, Retry, default_attempt_timeout_s
from raftkv.client.sansio.session import ClientSession

A, B, C = "a:1", "b:1", "c:1"
PEERS = (Peer(1, "n1", A), Peer(2, "n2", B), Peer(3, "n3", C))
DEADLINE = 105.0


def handshake(member_id: int, leader: Peer | None = None) -> Handshake:
    return Handshake(member_id, f"n{member_id}", 7, "prod", leader, PEERS, "0.1.0", 1 << 20, 1 << 14, 1 << 20, 600.0)


def greet(view: ClusterView, address: str, member_id: int, leader: Peer | None, round_trip_s: float = 0.0) -> None:
    view.on_handshake(address, handshake(member_id, leader), round_trip_s)


def known_cluster(leader: Peer | None = PEERS[0]) -> ClusterView:
    cluster_view = ClusterView([A, B, C])
    for peer in PEERS:
        greet(cluster_view, peer.address, peer.id, leader)
    return cluster_view


def retry(cluster_view: ClusterView, kind: int, *, drawn: float = 0.0, deadline: float = DEADLINE) -> Retry:
    session = ClientSession(b"s" * 16) if kind == WRITE else None
    if session is not None:
        session.open(100.0)
    return Retry(cluster_view, kind, 100.0, deadline, default_attempt_timeout_s(5.0), lambda: drawn, session)
