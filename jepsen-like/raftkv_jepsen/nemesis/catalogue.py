"""The table of all faults, and their selection by names on the command line."""

from typing import Final, Sequence

from raftkv_jepsen.nemesis import (
    clocks,
    copies,
    crashes,
    damage,
    disks,
    leadership,
    links,
    membership,
    partitions,
    processes,
    slowness,
)
from raftkv_jepsen.nemesis.context import FaultType

KINDS: Final[tuple[FaultType, ...]] = (
    *processes.KINDS,
    *partitions.KINDS,
    *links.KINDS,
    *clocks.KINDS,
    *leadership.KINDS,
    *membership.KINDS,
    *disks.KINDS,
    *damage.KINDS,
    *crashes.KINDS,
    *copies.KINDS,
    *slowness.KINDS,
)
GROUPS: Final = tuple(dict.fromkeys(kind.group for kind in KINDS))
DISK_GROUPS: Final = frozenset({"disk", "power"})


def chosen(names: Sequence[str]) -> list[FaultType]:
    """Raises ValueError for a name that is neither a fault nor a group."""
    if "none" in names:
        return []
    known = {kind.name for kind in KINDS} | set(GROUPS) | {"all"}
    for name in names:
        if name not in known:
            raise ValueError(f"there is no fault {name!r}; groups are {', '.join(GROUPS)}, and --list names all faults")
    return [kind for kind in KINDS if "all" in names or kind.group in names or kind.name in names]
