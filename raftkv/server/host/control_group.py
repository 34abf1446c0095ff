"""Control groups (cgroups(7), v1 and v2): how much memory and CPU a container, a pod or a systemd unit may use.

A limit can come from an ancestor group. A container sees only its own group, either as the root of a namespace or as a
mount of its own.
"""

import logging
import posixpath
import re
from typing import Callable, Final, NamedTuple

from raftkv.server.host.proc_files import mounts_in, read_text
from raftkv.server.support.logs import LogLimiter

log = logging.getLogger("raftkv.cpu")

Read = Callable[[str], str | None]

CPU_INTERVAL_SECONDS: Final = 10
THROTTLED_PERCENT_MAX: Final = 25

_LIMIT_MAX: Final = 2**60  # A larger value means "no limit", which cgroup v1 writes as a number near 2^63.
_NO_SWAP: Final = re.compile(r"^SwapTotal: +0 kB$", re.MULTILINE)
# These memory.stat counters are memory that the kernel can reclaim: its own caches, and the page cache (which includes
# the files of the store and the log).
_RECLAIMABLE: Final = ("inactive_file", "active_file", "slab_reclaimable")


class GroupMemory(NamedTuple):
    """The smallest memory limit that holds for this process, in bytes.

    `swap_bytes` is the swap that it may use in addition: 0 on a machine without swap, None without a limit.
    """

    limit_bytes: int
    swap_bytes: int | None
    folder: str


def folders_of(controller: str, read: Read = read_text) -> list[str]:
    """The directories of this process's cgroup and its ancestors, as far as they are visible."""
    groups = {}
    for line in (read("/proc/self/cgroup") or "").splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        groups.update(dict.fromkeys(controllers.split(","), path))
    is_version_1 = controller in groups
    group = groups.get(controller if is_version_1 else "", "/")
    folders: list[str] = []
    for mount in mounts_in(read("/proc/self/mountinfo") or ""):
        if mount.type == "cgroup" and controller in mount.options if is_version_1 else mount.type == "cgroup2":
            folders.append(mount.point)
            for part in posixpath.relpath(group, mount.root).split("/"):
                if part == "..":
                    break  # This process's cgroup lies outside the subtree that is mounted here.
                if part != ".":
                    folders.append(f"{folders[-1]}/{part}")
    return folders


def read_memory(read: Read = read_text) -> GroupMemory | None:
    """The smallest memory limit of this process's cgroup and its ancestors, or None if there is no limit."""
    found = []
    is_swapless = _NO_SWAP.search(read("/proc/meminfo") or "") is not None
    for folder in folders_of("memory", read):
        # memory.high counts as a limit too: above it, the kernel throttles the process, which then misses heartbeats.
        limits = [_number(read(f"{folder}/memory.{name}")) for name in ("max", "high", "limit_in_bytes")]
        limit_bytes = min((limit for limit in limits if limit is not None), default=None)
        if limit_bytes is not None:
            swap_bytes = _number(read(f"{folder}/memory.swap.max"))
            both_bytes = _number(read(f"{folder}/memory.memsw.limit_in_bytes"))
            if both_bytes is not None:
                swap_bytes = max(0, both_bytes - limit_bytes)
            if is_swapless:
                swap_bytes = 0
            found.append(GroupMemory(limit_bytes, swap_bytes, folder))
    return min(found, key=lambda memory: memory.limit_bytes, default=None)


def read_memory_used(folder: str, read: Read = read_text) -> int:
    """The bytes that all processes of the cgroup use, without the memory that the kernel can reclaim."""
    used_bytes = _number(read(f"{folder}/memory.current") or read(f"{folder}/memory.usage_in_bytes")) or 0
    counts = _counts(read(f"{folder}/memory.stat"))
    # In cgroup v1, the usage includes child cgroups. The total_* counters include them too, so they are preferred.
    return used_bytes - sum(counts.get(f"total_{name}", counts.get(name, 0)) for name in _RECLAIMABLE)


def _number(text: str | None) -> int | None:
    text = (text or "").strip()
    return int(text) if text.isdigit() and int(text) < _LIMIT_MAX else None


def _counts(text: str | None) -> dict[str, int]:
    """Parse lines that each have a name and a number."""
    lines = (line.partition(" ") for line in (text or "").splitlines())
    return {name: int(number) for name, _, number in lines if number.isdigit()}


class CpuQuota:
    """Watches how often this process was stopped because its cgroup had used up its CPU quota."""

    def __init__(self, now: Callable[[], float], read: Read = read_text) -> None:
        """`now` is in seconds, monotonic."""
        self._now = now
        self._read = read
        self._next_at = now()
        self._counts: dict[str, tuple[int, int]] = {}
        self._limiter = LogLimiter(now)
        # The percentage of recent scheduler periods (100 ms by default) in which the process was throttled. None if
        # there is no quota or no measurement yet.
        self.throttled_percent: int | None = None

    def tick(self) -> None:
        """Measure the CPU throttling if a measurement is due. Call it at least once a second."""
        if self._now() < self._next_at:
            return
        self._next_at = self._now() + CPU_INTERVAL_SECONDS
        before, self._counts = self._counts, {}
        percents = []
        for folder in folders_of("cpu", self._read):
            counts = _counts(self._read(f"{folder}/cpu.stat"))
            self._counts[folder] = periods, stopped = counts.get("nr_periods", 0), counts.get("nr_throttled", 0)
            periods_before, stopped_before = before.get(folder, (periods, stopped))
            if periods > periods_before:
                percents.append(100 * (stopped - stopped_before) // (periods - periods_before))
        self.throttled_percent = max(percents, default=None)
        if (self.throttled_percent or 0) >= THROTTLED_PERCENT_MAX and self._limiter.log_once_per(600, "cpu"):
            log.warning(
                "the CPU quota stopped this member in %d %% of the periods of the last %d s, "
                "so requests and heartbeats are late: raise it (docker --cpus, CPUQuota=, limits.cpu)",
                self.throttled_percent,
                CPU_INTERVAL_SECONDS,
            )
