"""Links that are slow, or lose, duplicate or reorder packets (machines/netem.py)."""

from typing import Final, Sequence

from raftkv_jepsen.machines.netns import NamespacesUnavailable
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.nemesis.context import FaultType, FaultUnavailable, Injection, NemesisContext


def _shape(context: NemesisContext, nodes: Sequence[Node], **link: float) -> Injection:
    context.claim_network()
    try:
        for node in nodes:
            context.network.shape(node.name, context.directory, seed=context.draw.randrange(1 << 30), **link)
    except NamespacesUnavailable as error:
        context.network.unshape()
        raise FaultUnavailable(str(error)) from error
    words = ", ".join(f"{name} {value:g}" for name, value in link.items())
    return Injection(f"{', '.join(node.name for node in nodes)}: {words}", context.network.unshape)


def delay(context: NemesisContext) -> Injection:
    """As between regions."""
    return _shape(context, context.nodes, delay_ms=float(context.draw.choice((20, 80, 200))))


def delay_leader(context: NemesisContext) -> Injection:
    """Delays all packets that one member sends."""
    return _shape(context, [context.claim_leader()], delay_ms=float(context.draw.choice((100, 400))))


def loss(context: NemesisContext) -> Injection:
    """Drops about every tenth packet."""
    return _shape(context, context.nodes, loss=context.draw.choice((0.02, 0.1, 0.25)))


def duplicate(context: NemesisContext) -> Injection:
    """Packets come twice."""
    return _shape(context, context.nodes, duplicate=context.draw.choice((0.2, 0.8)))


def reorder(context: NemesisContext) -> Injection:
    """Reorders a third of the packets."""
    return _shape(context, context.nodes, reorder=0.3, reorder_ms=40.0, jitter_ms=10.0)


def all_link_faults(context: NemesisContext) -> Injection:
    """Delay, loss, duplication and reordering at the same time."""
    return _shape(
        context, context.nodes, delay_ms=30.0, jitter_ms=40.0, loss=0.05, duplicate=0.1, reorder=0.1, reorder_ms=60.0
    )


KINDS: Final = (
    FaultType("delay", "links", delay, begins_late=True),
    FaultType("delay-leader", "links", delay_leader, begins_late=True),
    FaultType("loss", "links", loss, begins_late=True),
    FaultType("duplication", "links", duplicate, begins_late=True),
    FaultType("reordering", "links", reorder, begins_late=True),
    FaultType("awful-links", "links", all_link_faults, begins_late=True),
)
