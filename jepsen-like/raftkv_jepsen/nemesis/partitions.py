"""Network partitions. A cut drops packets at the receiver, so one direction can be cut alone."""

import threading
from typing import Final

from raftkv_jepsen.machines.netns import CLIENTS
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext

FLAP_S: Final = (0.05, 0.8)


def _healing(context: NemesisContext, detail: str) -> Injection:
    return Injection(detail, context.network.heal)


def leader_alone(context: NemesisContext) -> Injection:
    """Cuts the leader off from the other members; clients still reach it."""
    context.claim_network()
    leader = context.claim_leader()
    context.network.isolate(leader.name, context.others(leader))
    return _healing(context, f"{leader.name} | rest")


def leader_lost(context: NemesisContext) -> Injection:
    """Cuts the leader off from members and clients."""
    context.claim_network()
    leader = context.claim_leader()
    context.network.isolate(leader.name, [*context.others(leader), CLIENTS])
    return _healing(context, f"{leader.name} | rest and clients")


def minority(context: NemesisContext) -> Injection:
    """Cuts off a random minority."""
    context.claim_network()
    names = [node.name for node in context.nodes]
    cut_off = context.draw.sample(names, (len(names) - 1) // 2)
    for name in cut_off:
        context.network.isolate(name, [other for other in names if other not in cut_off])
    return _healing(context, f"{', '.join(sorted(cut_off))} | rest")


def halves(context: NemesisContext) -> Injection:
    """Splits the members, with the leader in the smaller half.

    One member of the larger half is also cut off from the clients.
    """
    context.claim_network()
    names = [node.name for node in context.nodes]
    leader = context.cluster.current_leader()
    smaller = [leader.name if leader is not None else names[0]]
    rest = [name for name in names if name not in smaller]
    smaller += context.draw.sample(rest, len(names) // 2 - 1)
    for name in smaller:
        context.network.isolate(name, [other for other in names if other not in smaller])
    context.network.isolate(context.draw.choice([name for name in names if name not in smaller]), [CLIENTS])
    return _healing(context, f"{', '.join(smaller)} | rest, one of which is cut off from the clients")


def ring(context: NemesisContext) -> Injection:
    """Five members: each reaches two neighbours only, so every member sees another majority.

    Three: each receives from one other.
    """
    context.claim_network()
    names = [node.name for node in context.nodes]
    context.draw.shuffle(names)
    count = len(names)
    for position, name in enumerate(names):
        for distance in range(1, count):
            heard = distance in (1, count - 1) if count > 3 else distance == 1
            if not heard:
                context.network.cut(names[(position + distance) % count], name)
    return _healing(context, " -> ".join(names))


def bridge(context: NemesisContext) -> Injection:
    """Two halves that are connected only through one member."""
    context.claim_network()
    names = [node.name for node in context.nodes]
    context.draw.shuffle(names)
    middle, rest = names[0], names[1:]
    left = rest[: len(rest) // 2]
    for name in left:
        context.network.isolate(name, [other for other in rest if other not in left])
    return _healing(context, f"through {middle}")


def receives_nothing(context: NemesisContext) -> Injection:
    """One member can send to the others but receives nothing from them."""
    context.claim_network()
    node = context.claim_any()
    for other in context.others(node):
        context.network.cut(other, node.name)
    return _healing(context, node.name)


def sends_nothing(context: NemesisContext) -> Injection:
    """One member receives from the others but cannot send to them."""
    context.claim_network()
    node = context.claim_any()
    for other in context.others(node):
        context.network.cut(node.name, other)
    return _healing(context, node.name)


def answers_lost(context: NemesisContext) -> Injection:
    """Requests reach the leader and are done, but their answers are lost. Tests exactly-once sessions."""
    context.claim_network()
    leader = context.claim_leader()
    context.network.cut(leader.name, CLIENTS)
    return _healing(context, f"of {leader.name} to the clients")


def flapping(context: NemesisContext) -> Injection:
    """One member is disconnected and reconnected in quick succession."""
    context.claim_network()
    node = context.claim_any()
    others = context.others(node)
    ended = threading.Event()
    lengths_s = [context.draw.uniform(*FLAP_S) for _ in range(64)]

    def flap() -> None:
        for phase, length_s in enumerate(lengths_s):
            if phase % 2:
                context.network.heal()
            else:
                context.network.isolate(node.name, others)
            if ended.wait(length_s):
                break

    thread = threading.Thread(target=flap, name="flapping", daemon=True)
    thread.start()

    def heal() -> None:
        ended.set()
        thread.join()
        context.network.heal()

    return Injection(node.name, heal)


KINDS: Final = (
    FaultType("partition-leader", "partition", leader_alone),
    FaultType("partition-leader-lost", "partition", leader_lost),
    FaultType("partition-minority", "partition", minority),
    FaultType("partition-halves", "partition", halves),
    FaultType("partition-ring", "partition", ring),
    FaultType("partition-bridge", "partition", bridge),
    FaultType("partition-deaf", "partition", receives_nothing),
    FaultType("partition-mute", "partition", sends_nothing),
    FaultType("partition-answers", "partition", answers_lost),
    FaultType("flapping", "partition", flapping),
)
