"""Removes members and lets them join again with an empty disk, under load: joint configurations, learners, snapshots,
promotions.
"""

from typing import Final

from raftkv.errors import RaftKVError
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.waiting import wait_until
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext

CHANGE_S: Final = 30.0
GONE_S: Final = 15.0


def voters(context: NemesisContext) -> set[str]:
    """The names of the voters, by a linearizable read; empty when no member answers."""
    try:
        with context.ask() as kv:
            return {member.name for member in kv.members() if member.voter}
    except RaftKVError:
        return set()


def remove(context: NemesisContext, node: Node) -> None:
    """Removes a member. Raises DeadlinePassed when that takes longer than CHANGE_S."""
    context.down.add(node.name)

    def removed() -> bool:
        with context.ask() as kv:
            try:
                if node.name not in {member.name for member in kv.members()}:
                    return True
                kv.member_remove(node.name)
            except RaftKVError as error:
                if error.code == "member_not_found":
                    return True  # the list of members contains it for some more seconds
                context.say(f"removing {node.name}: {error.code}")
        return False

    wait_until(removed, f"{node.name} to be removed", deadline_s=CHANGE_S, interval_s=0.3)


def rejoin(context: NemesisContext, node: Node) -> None:
    """Starts it with an empty data directory. Raises DeadlinePassed when it has no vote after CHANGE_S."""
    node.kill()
    others = [other for other in context.nodes if other is not node and other.running]
    node.begin_anew(others[0])
    context.start(node)
    wait_until(
        lambda: node.name in voters(context), f"{node.name} to have a vote again", deadline_s=CHANGE_S, interval_s=0.3
    )


def replace(context: NemesisContext, node: Node) -> None:
    """Replaces a member whose data is lost."""
    remove(context, node)
    rejoin(context, node)


def churn(context: NemesisContext) -> Injection:
    """Removes a member, half of the time the leader, which transfers leadership first. It joins again when healed."""
    if context.down:
        return Injection("none: others are down", lambda: None)
    node = context.claim_any()
    remove(context, node)
    try:
        wait_until(lambda: not node.running, f"{node.name} to stop", deadline_s=GONE_S)
    except AssertionError:
        pass  # it is cut off, so it cannot know that it was removed, and may go on
    return Injection(node.name, lambda: rejoin(context, node))


KINDS: Final = (FaultType("churn", "membership", churn, own=True, alone=True),)
