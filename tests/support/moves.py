"""What a client's view learns while the members of its cluster are replaced, without any cluster."""

from raftkv.client.sansio.endpoints import ClusterView, Handshake, Peer
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.connection.settings import Settings


def greeting(members: str, by: int = 0) -> Handshake:
    """`members` are addresses such as n4:1, whose digit is the member's id. `by` is the index of the sender."""
    peers = tuple(Peer(int(address[1]), address[:2], address) for address in members.split(","))
    return Handshake(peers[by].id, peers[by].name, 77, "test", peers[0], peers, "0.9.0", 1, 1, 1, 60.0)


def move(view: ClusterView, members: str) -> None:
    """The client meets these members. It does so at its first endpoint if that is a balancer."""
    first = view.given_endpoints[0]
    view.on_handshake(first if first.startswith("balancer") else members.split(",")[0], greeting(members))


def endpoints_of(given: str, members: str = "", **settings: object) -> CommandEndpoints:
    """Those of a verb whose client has met the `members`, which by default are the given endpoints."""
    view = ClusterView(given.split(","))
    move(view, members or given)
    return CommandEndpoints(Settings(view.given_endpoints, **settings), view)
