"""A slow CPU, disk or link (machines/slowness.py), of the leader, a follower, or all members alike.

Strengths are drawn from a whole range, because a fault just below one of the server's thresholds can be the worst.
"""

import math
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Callable, Final

from raftkv_jepsen.machines.disk import DiskFaultUnavailable
from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.slowness import slow_syncs, starved, thin_uplink
from raftkv_jepsen.nemesis.context import FaultType, FaultUnavailable, Injection, NemesisContext
from raftkv_jepsen.nemesis.disks import SLOW_LINES

RUN_MS: Final = (10, 100)
STOP_MS: Final = (50, 1500)
SYNC_MS: Final = (20, 1500)
UPLINK_KBIT_PER_S: Final = (100, 20_000)


def _strength(context: NemesisContext, low: int, high: int) -> int:
    """Each doubling within the range is equally likely."""
    return round(math.exp(context.draw.uniform(math.log(low), math.log(high))))


def _inject(context: NemesisContext, fault: Callable[[Node], AbstractContextManager[object]], detail: str) -> Injection:
    role = context.draw.choice(("leader", "leader", "follower", "all"))
    if role == "all":
        nodes = context.claim_all()
    else:
        nodes = [context.claim_leader() if role == "leader" else context.claim_follower()]
    with ExitStack() as stack:
        try:
            for node in nodes:
                stack.enter_context(fault(node))
        except (DiskFaultUnavailable, NamespacesUnavailable) as error:
            raise FaultUnavailable(str(error)) from error
        heal = stack.pop_all().close
    context.cluster.at_close(heal)  # An interrupted run does not heal its faults.
    return Injection(f"{', '.join(node.name for node in nodes)} ({role}): {detail}", heal)


def slow_cpu(context: NemesisContext) -> Injection:
    """The leader, a follower or all members are starved: SIGSTOP and SIGCONT in turn."""
    run_ms, stop_ms = _strength(context, *RUN_MS), _strength(context, *STOP_MS)
    fault = partial(starved, run_ms=run_ms, stop_ms=stop_ms)
    return _inject(context, fault, f"runs for {run_ms} of every {run_ms + stop_ms} ms")


def slow_sync(context: NemesisContext) -> Injection:
    """Each sync of the leader, a follower or all members takes longer."""
    delay_ms = _strength(context, *SYNC_MS)
    return _inject(context, partial(slow_syncs, delay_ms=delay_ms), f"syncs take {delay_ms} ms longer")


def slow_link(context: NemesisContext) -> Injection:
    """The leader, a follower or all members have a thin uplink."""
    assert isinstance(context.network, Network)
    mbit_per_s = _strength(context, *UPLINK_KBIT_PER_S) / 1000
    fault = partial(thin_uplink, context.network, mbit_per_s=mbit_per_s)
    return _inject(context, fault, f"sends at {mbit_per_s:g} Mbit/s")


def _no_namespaces(context: NemesisContext) -> str:
    return "" if isinstance(context.network, Network) else "it needs the harness's own network namespaces"


KINDS: Final = (
    # A member that is stopped during a sync reports a stalled disk.
    FaultType("slow-cpu", "slow", slow_cpu, explained_lines=SLOW_LINES, may_last=True),
    FaultType("slow-sync", "slow", slow_sync, explained_lines=SLOW_LINES, may_last=True),
    FaultType("slow-link", "slow", slow_link, _no_namespaces, may_last=True),
)
