"""Processes that are killed, paused or restarted."""

import re
import signal
import time
from http import HTTPStatus
from typing import Final

from raftkv_jepsen.machines.node import HTTP_TIMEOUT_S, Node
from raftkv_jepsen.machines.waiting import wait_until
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext, NoFreeNode

STARTUP_S_MAX: Final = 0.8
WRITES_AWAY: Final = 400
"""More than the harness's log keeps, so a member that missed these writes needs a snapshot."""
SNAPSHOT_S: Final = 6.0
RECEIVED: Final = re.compile(r"^raftkv_snapshot_received_bytes(?:_total)? ([0-9.e+]+)$", re.MULTILINE)


def _kill(context: NemesisContext, node: Node) -> Injection:
    context.kill(node)
    return Injection(node.name, lambda: context.start(node))


def kill_one(context: NemesisContext) -> Injection:
    """kill -9 of one member, which is restarted when healed."""
    return _kill(context, context.claim_any())


def kill_leader(context: NemesisContext) -> Injection:
    """kill -9 of the leader."""
    return _kill(context, context.claim_leader())


def kill_all(context: NemesisContext) -> Injection:
    """kill -9 of all members. Acknowledged writes must be on disk."""
    nodes = context.claim_all()
    for node in nodes:
        context.down.add(node.name)
    for node in nodes:
        node.daemon.send(signal.SIGKILL)
    for node in nodes:
        node.kill()

    def heal() -> None:
        for node in nodes:
            context.start(node)

    return Injection("all", heal)


def kill_starting(context: NemesisContext) -> Injection:
    """kill -9 several times during a start, at different moments."""
    node = context.claim_any()
    moments_s = [context.draw.uniform(0.05, STARTUP_S_MAX) for _ in range(4)]
    context.kill(node)
    for moment_s in moments_s:
        node.start()
        time.sleep(moment_s)
        node.kill()
    moments = ", ".join(f"{moment_s:.2f}" for moment_s in moments_s)
    return Injection(f"{node.name} after {moments} s", lambda: context.start(node))


def kill_in_snapshot(context: NemesisContext) -> Injection:
    """kill -9 of the sender or the receiver of a snapshot during the transfer."""
    if context.busy:
        raise NoFreeNode  # it needs a quorum that takes writes, and a stable leader
    receiver = context.claim_follower()
    sender = context.cluster.current_leader(context.free())
    if sender is None:
        raise NoFreeNode
    context.kill(receiver)
    context.wait_writes(WRITES_AWAY)
    victim = context.draw.choice((sender, receiver))
    context.start(receiver)

    def on_the_way() -> bool:
        status, text = receiver.http_get("/metrics", HTTP_TIMEOUT_S)
        found = RECEIVED.search(text) if status == HTTPStatus.OK else None
        return found is not None and float(found[1]) > 0

    try:
        wait_until(on_the_way, "a snapshot", deadline_s=SNAPSHOT_S, interval_s=0.005)
        word = "sent" if victim is sender else "received"
    except AssertionError:
        word = "might have sent, but none came," if victim is sender else "might have received, but none came,"
    context.busy.add(victim.name)
    context.kill(victim)
    return Injection(f"{victim.name} while it {word} one", lambda: context.start(victim))


def _pause(node: Node) -> Injection:
    node.pause()
    return Injection(node.name, node.resume)


def pause_one(context: NemesisContext) -> Injection:
    """SIGSTOP of one member, and SIGCONT when healed."""
    return _pause(context.claim_any())


def pause_leader(context: NemesisContext) -> Injection:
    """SIGSTOP of the leader, which still considers itself the leader when it continues."""
    return _pause(context.claim_leader())


def pause_all(context: NemesisContext) -> Injection:
    """SIGSTOP of all members, as when a hypervisor freezes."""
    nodes = context.claim_all()
    for node in nodes:
        node.pause()

    def heal() -> None:
        for node in nodes:
            node.resume()

    return Injection("all", heal)


def restart_one(context: NemesisContext) -> Injection:
    """SIGTERM of one member, which must exit with code 0."""
    node = context.claim_any()
    context.down.add(node.name)
    code = node.terminate()
    if code not in node.clean_exits:
        context.crashes.append(f"{node.name} ended with exit code {code} after SIGTERM")
    return Injection(node.name, lambda: context.start(node))


def restart_rolling(context: NemesisContext) -> Injection:
    """Restarts all members one after the other, as for an upgrade.

    Each must be ready before the next, so there is no network fault at the time.
    """
    context.claim_network()
    nodes = context.claim_all()
    for node in nodes:
        context.down.add(node.name)
        code = node.terminate()
        if code not in node.clean_exits:
            context.crashes.append(f"{node.name} ended with exit code {code} after SIGTERM")
        context.start(node)
        node.wait_ready()
    return Injection("one after the other", lambda: None)


KINDS: Final = (
    FaultType("kill", "kill", kill_one),
    FaultType("kill-leader", "kill", kill_leader),
    FaultType("kill-all", "kill", kill_all),
    FaultType("kill-starting", "kill", kill_starting),
    FaultType("kill-snapshot", "kill", kill_in_snapshot, own=True),
    FaultType("pause", "pause", pause_one),
    FaultType("pause-leader", "pause", pause_leader),
    FaultType("pause-all", "pause", pause_all),
    FaultType("restart", "restart", restart_one),
    FaultType("restart-rolling", "restart", restart_rolling),
)
