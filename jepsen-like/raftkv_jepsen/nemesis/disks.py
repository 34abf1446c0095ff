"""Disks that are full, slow, broken, or lose data that was not synced."""

import signal
from typing import Final, Sequence

from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SyncFault
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.nemesis.context import FaultType, FaultUnavailable, Injection, NemesisContext

FULL_LINES: Final = (
    r"no space|no room|disk is full|disk full|cannot commit|cannot make the snapshot|writes are refused|No space left"
)
FAILED_LINES: Final = r"Input/output error|cannot go on|this member stops|fsync of the log"
SLOW_LINES: Final = r"fsync of the log"


def _no_disks(context: NemesisContext) -> str:
    return context.no_disks


def full(context: NemesisContext) -> Injection:
    """The disk is full: writes are refused with `no_space`, and the leader transfers leadership to a
    member with space.
    """
    node = context.claim_any()
    disk = context.disks[node.name]
    disk.fill()

    def heal() -> None:
        disk.free()
        context.start(node)

    context.down.add(node.name)  # a member may refuse to restart on a full disk
    return Injection(node.name, heal)


def _attach(context: NemesisContext, node: Node, injection: str) -> SyncFault:
    try:
        return SyncFault(node.daemon, injection, context.directory)
    except DiskFaultUnavailable as error:
        raise FaultUnavailable(str(error)) from error


def slow_sync(context: NemesisContext) -> Injection:
    """Each fdatasync takes longer."""
    node = context.claim_any()
    delay_ms = context.draw.choice((20, 100, 400))
    fault = _attach(context, node, f"delay_enter={delay_ms * 1000}")
    return Injection(f"{node.name} by {delay_ms} ms", fault.close)


def failing_sync(context: NemesisContext) -> Injection:
    """fdatasync fails: the member must exit, and the others go on."""
    node = context.claim_any()
    context.down.add(node.name)
    fault = _attach(context, node, "error=EIO")

    def heal() -> None:
        fault.close()
        node.kill()
        context.start(node)

    return Injection(node.name, heal)


def _cut_power(context: NemesisContext, nodes: Sequence[Node]) -> Injection:
    for node in nodes:
        context.down.add(node.name)
    for node in nodes:
        node.daemon.send(signal.SIGKILL)
    for node in nodes:
        node.kill()
        context.disks[node.name].lose_power()

    def heal() -> None:
        for node in nodes:
            context.start(node)

    return Injection(", ".join(node.name for node in nodes), heal)


def power_one(context: NemesisContext) -> Injection:
    """One member loses power: data that it did not sync is gone."""
    return _cut_power(context, [context.claim_any()])


def power_leader(context: NemesisContext) -> Injection:
    """The leader loses power."""
    return _cut_power(context, [context.claim_leader()])


def power_all(context: NemesisContext) -> Injection:
    """All members lose power. Acknowledged writes were synced by a majority."""
    return _cut_power(context, context.claim_all())


KINDS: Final = (
    FaultType("disk-full", "disk", full, _no_disks, FULL_LINES),
    FaultType("disk-slow", "disk", slow_sync, explained_lines=SLOW_LINES),
    FaultType("disk-failing", "disk", failing_sync, explained_lines=FAILED_LINES),
    FaultType("power", "power", power_one, _no_disks),
    FaultType("power-leader", "power", power_leader, _no_disks),
    FaultType("power-all", "power", power_all, _no_disks),
)
