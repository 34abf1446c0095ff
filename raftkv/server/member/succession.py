"""Decides whether a member may serve although another cluster has the same name. Sans-IO.

A restore or a recovery makes a successor: a new cluster that lists the old one as a predecessor. The lost members may
return with their disks, and must not serve again. But a successor may also be a mistake beside a cluster that has kept
serving. So the side that serves goes on, and the side that starts stands by. If both have had a leader, only a restored
member that is still the only voter stops. second_cluster.py collects the facts, and acts on the verdict.
"""

from enum import Enum, auto
from typing import Final, NamedTuple


class Own(Enum):
    """What this member knows about its own cluster."""

    UNPROVEN = auto()  # It was restored or recovered, and has never had a leader, or its predecessor went on serving.
    STARTING = auto()  # This member has had no leader since its start, and no peer says that it has had one.
    SERVING = auto()  # This member has had a leader since its start, or a peer says so of itself.


class Other(Enum):
    """What this member has found at the addresses that it knows."""

    NOTHING = auto()
    # Every member learns these from the handshakes with its peers.
    PENDING = auto()  # A connection attempt has neither succeeded nor failed yet.
    NEW_SUCCESSOR = auto()  # A successor is about to decide whether it serves for the first time.
    SUCCESSOR = auto()  # A successor serves or has served. It may be in an election at present.
    # A restored or recovered member that is the only voter has no peers, and learns these at client ports.
    WITH_LEADER = auto()  # A member of any other cluster has a leader.
    IDLE_PREDECESSOR = auto()  # A member of a predecessor has no leader.
    IDLE_CLUSTER = auto()  # A member of any other cluster has no leader.
    YIELDED = auto()  # Another restored or recovered member stands by.


class Verdict(Enum):
    """What the member does."""

    SERVE = auto()
    WAIT = auto()  # It neither campaigns nor votes, and greets no client, because a client stays with that cluster.
    REPLACED = auto()  # It stands by, also after a restart.
    YIELD = auto()  # It stands by until it is restarted.


class _Rule(NamedTuple):
    verdict: Verdict
    after_seconds: float = 0.0  # The verdict is WAIT until then.


# A silent peer delays the first election by this much. It is the deadline of a handshake (LinkSettings).
SILENCE_SECONDS: Final = 2.0
# A member that has found a successor leaves its own peers this long to say that their cluster serves. The time allows
# for one handshake that times out, and for the next.
PATIENCE_SECONDS: Final = 5.0

_SERVE: Final = _Rule(Verdict.SERVE)
_YIELD: Final = _Rule(Verdict.YIELD)
_SERVE_SOON: Final = _Rule(Verdict.SERVE, SILENCE_SECONDS)
_SERVE_LATER: Final = _Rule(Verdict.SERVE, PATIENCE_SECONDS)
_REPLACED_LATER: Final = _Rule(Verdict.REPLACED, PATIENCE_SECONDS)

# fmt: off
_TABLE: Final = {
    #                        UNPROVEN         STARTING         SERVING
    Other.NOTHING:          (_SERVE,          _SERVE,          _SERVE),
    Other.PENDING:          (_SERVE_SOON,     _SERVE_SOON,     _SERVE),
    Other.NEW_SUCCESSOR:    (_SERVE_LATER,    _SERVE_LATER,    _SERVE),
    Other.SUCCESSOR:        (_REPLACED_LATER, _REPLACED_LATER, _SERVE),
    Other.WITH_LEADER:      (_YIELD,          _YIELD,          _YIELD),
    Other.IDLE_PREDECESSOR: (_YIELD,          _SERVE,          _SERVE),
    Other.IDLE_CLUSTER:     (_YIELD,          _YIELD,          _SERVE),
    Other.YIELDED:          (_YIELD,          _SERVE,          _SERVE),
}
# fmt: on


def decide(own: Own, other: Other, waited_seconds: float = 0.0) -> Verdict:
    """The verdict for a member that began to ask its peers `waited_seconds` ago."""
    rule = dict(zip(Own, _TABLE[other], strict=True))[own]
    return Verdict.WAIT if waited_seconds < rule.after_seconds else rule.verdict
