"""The codes with which a member's status names a port that admits more than it should, and the text of each.

raftkv/server/member/exposures.py decides which codes apply. A member's log, `raftkv auth enable`, `raftkv doctor` and
the console print these texts.
"""

from typing import Final, Sequence

CLIENT_PORT_WITHOUT_USERS: Final = "client_port_without_users"
CLIENT_PORT_WITHOUT_TLS: Final = "client_port_without_tls"
PEER_PORT_ON_NETWORK: Final = "peer_port_on_network"
PEER_PORT_OPEN: Final = "peer_port_open"
PEER_PORT_SHARES_CA: Final = "peer_port_shares_ca"

_TEXTS: Final = {
    CLIENT_PORT_WITHOUT_USERS: (
        "the client port of {members} listens beyond loopback, and authentication is off: every client that can "
        "connect may read and write all keys, and run commands on the workers",
        "enable users (docs/auth.md), unless only trusted programs can reach that port, as when a container publishes "
        "it on 127.0.0.1",
    ),
    CLIENT_PORT_WITHOUT_TLS: (
        "authentication is on, but the client port of {members} listens beyond loopback without TLS: passwords, tokens "
        "and data can be read on the network",
        "set up TLS for clients (docs/tls.md), unless the network is encrypted, or a container publishes that port "
        "only on 127.0.0.1",
    ),
    PEER_PORT_ON_NETWORK: (
        "the peer port of {members} listens beyond loopback without mutual TLS: a program that reaches that port can "
        "act as a member, and read and write everything, although the client port does not admit it",
        "set up mutual TLS between the members (docs/tls.md), unless only members can reach that port",
    ),
    PEER_PORT_OPEN: (
        "authentication is on, but the peer port of {members} has no mutual TLS: a program that reaches that port can "
        "act as a member, and read and write everything without a login",
        "set up mutual TLS between the members (docs/tls.md), unless only members can reach that port",
    ),
    PEER_PORT_SHARES_CA: (
        "authentication is on, but the peer port of {members} trusts a CA that the client port trusts, too: a user's "
        "certificate can pass as a member's, and read and write everything",
        "give the peer port a CA of its own, or set peer_cert_allowed_cn; neither needs downtime "
        '(docs/tls.md, "Keep clients from the peer port")',
    ),
}


def describe_exposure(code: str, members: Sequence[str]) -> tuple[str, str]:
    """What is wrong with these members, and what to do. The code may be one that only a newer version knows."""
    names = ", ".join(members)
    if code not in _TEXTS:
        return f"a port of {names} is exposed: {code}", "see the warning in the log of that member"
    text, repair = _TEXTS[code]
    return text.format(members=names), repair
