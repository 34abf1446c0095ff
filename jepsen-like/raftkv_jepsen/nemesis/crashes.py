"""Members that crash at one exact step: between a write and its fsync, before a rename, in the middle of a commit.

The node is restarted as a test build (testbuild/) with one crash point. It crashes when it reaches this point for the
given time, and is then restarted normally. If it does not reach the point while the fault lasts, the history says
"missed".
"""

from typing import Final

from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.waiting import wait_until
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext, NoFreeNode
from raftkv_jepsen.testbuild.crashpoints import ARM, POINTS, TORN
from raftkv_jepsen.testbuild.program import ENVIRONMENT, PROGRAM

REACHED_S: Final = 6.0
WRITES_AWAY: Final = 400


def _crash_at(context: NemesisContext, node: Node, point: str, at_most: int) -> Injection:
    count = context.draw.randint(1, at_most)
    context.kill(node)
    node.program, released = PROGRAM, node.program
    try:
        node.start(environment={ARM: f"{point}:{count}", **ENVIRONMENT})
    finally:
        node.program = released
    try:
        wait_until(lambda: not node.running, f"{node.name} to end at {point}", deadline_s=REACHED_S)
        word = "died"
    except AssertionError:
        word = "missed"

    def heal() -> None:
        node.kill()
        context.start(node)

    return Injection(f"{node.name} at {point}, time {count}: {word}", heal)


def crash_anywhere(context: NemesisContext) -> Injection:
    """At any crash point."""
    point = context.draw.choice(sorted(POINTS))
    return _crash_at(context, context.claim_any(), point, POINTS[point])


def crash_torn(context: NemesisContext) -> Injection:
    """During a write, of which only the first part is on disk."""
    return _crash_at(context, context.claim_any(), TORN, POINTS[TORN])


def _among(prefix: str) -> tuple[str, ...]:
    return tuple(sorted(point for point in POINTS if point.startswith(prefix)))


def crash_snapshot(context: NemesisContext) -> Injection:
    """While a snapshot is received or installed. With the small log a member that was away needs one."""
    if context.busy:
        raise NoFreeNode  # it needs a quorum that takes writes
    node = context.claim_follower()
    context.kill(node)
    context.wait_writes(WRITES_AWAY)
    point = context.draw.choice([point for point in _among("snapshot.") if "copy" not in point])
    return _crash_at(context, node, point, 1)


def crash_compaction(context: NemesisContext) -> Injection:
    """During a compaction of the log or of history."""
    point = context.draw.choice((*_among("compaction."), *_among("log-compaction.")))
    return _crash_at(context, context.claim_any(), point, POINTS[point])


KINDS: Final = (
    FaultType("crash-point", "crash", crash_anywhere, own=True),
    FaultType("crash-torn-write", "crash", crash_torn, own=True),
    FaultType("crash-snapshot", "crash", crash_snapshot, own=True),
    FaultType("crash-compaction", "crash", crash_compaction, own=True),
)
