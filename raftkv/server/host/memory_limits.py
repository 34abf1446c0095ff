"""Sizes buffers to fit the memory limit of the control group, and detects a shortage before memory runs out.

When memory runs out, the kernel kills the process. So each buffer is limited to a share of the memory that is free at
startup, which guards against bursts. Slow growth, as from connections and leases, is monitored. Close to the limit, the
member refuses writes and new connections, and transfers its leadership.
"""

import os
from dataclasses import replace
from typing import Callable, Final

from raftkv.common.limits import MIB, Limits
from raftkv.errors import Overloaded
from raftkv.server.host.control_group import GroupMemory, read_memory, read_memory_used
from raftkv.wire import causes

RESERVE_BYTES_MIN: Final = 16 * MIB
RESERVE_BYTES_MAX: Final = 64 * MIB
MEASUREMENTS_PER_LIMIT: Final = 100


def with_fitting_buffers(limits: Limits, left_bytes: int) -> Limits:
    """Return `limits` with the buffer sizes reduced to fit `left_bytes`, the memory that is free at startup.

    Each buffer gets its own fraction of `left_bytes`. The fractions need not add up to one, because the buffers are
    rarely all full at once. One request and one peer message always fit.
    """

    def share(bytes_max: int, parts: int, bytes_min: int) -> int:
        return min(bytes_max, max(left_bytes // parts, bytes_min))

    request_bytes, message_bytes = 2 * limits.request_bytes_max, 2 * limits.append_message_bytes_max
    log_retained_bytes_max = share(limits.log_retained_bytes_max, 8, message_bytes)
    overlay_bytes_max = share(limits.overlay_bytes_max, 8, request_bytes)
    return replace(
        limits,
        pending_writes_bytes_max=share(limits.pending_writes_bytes_max, 8, request_bytes),
        connection_in_flight_bytes_max=share(limits.connection_in_flight_bytes_max, 32, request_bytes),
        connection_write_buffer_bytes_max=share(limits.connection_write_buffer_bytes_max, 32, request_bytes),
        http2_partial_bytes_max=share(limits.http2_partial_bytes_max, 16, request_bytes),
        http2_partial_bytes_total_max=share(limits.http2_partial_bytes_total_max, 8, request_bytes),
        append_bytes_in_flight_max=share(limits.append_bytes_in_flight_max, 32, message_bytes),
        peer_send_queue_bytes_max=share(limits.peer_send_queue_bytes_max, 8, limits.peer_frame_bytes_max),
        log_retained_bytes_max=log_retained_bytes_max,
        log_held_bytes_max=share(limits.log_held_bytes_max, 4, log_retained_bytes_max),
        overlay_bytes_max=overlay_bytes_max,
        commit_bytes=min(limits.commit_bytes, max(1, overlay_bytes_max // 2)),
    )


def answer_bytes_max() -> int:
    """The memory budget for large answers to clients: 3/8 of the smaller of the cgroup limit and the machine's RAM."""
    machine_bytes, group = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), read_memory()
    return (machine_bytes if group is None else min(machine_bytes, group.limit_bytes)) * 3 // 8


class MemoryCheck:
    """Detects a memory shortage. While one lasts, `shortage` is the error for clients."""

    def __init__(
        self,
        read_group: Callable[[], GroupMemory | None] = read_memory,
        read_used: Callable[[str], int] = read_memory_used,
    ) -> None:
        self._read_group = read_group
        self._read_used = read_used
        self._group: GroupMemory | None = None
        self._measurements = 0
        self._was_short_at_last_check = False
        self.shortage: Overloaded | None = None

    def check(self) -> bool:
        """Measure free memory, several times a second. True if a shortage has begun or ended since the last check."""
        self.measure()
        was_short = self._was_short_at_last_check
        self._was_short_at_last_check = self.shortage is not None
        return was_short != self._was_short_at_last_check

    def measure(self) -> None:
        """Update `shortage`. Code that can use up the reserve between two checks calls this as it goes."""
        was_short, self.shortage = self.shortage is not None, None
        if was_short or self._measurements % MEASUREMENTS_PER_LIMIT == 0:
            self._group = self._read_group()  # the limit can be changed at any time (docker update)
        self._measurements += 1
        if self._group is None:
            return
        limit_bytes = self._group.limit_bytes
        reserve_bytes = min(max(limit_bytes // 16, RESERVE_BYTES_MIN), RESERVE_BYTES_MAX)
        if was_short:
            # Without this hysteresis, a shortage could begin and end with every check.
            reserve_bytes += reserve_bytes // 2
        left_bytes = max(0, limit_bytes - self._read_used(self._group.folder))
        if left_bytes < reserve_bytes:
            self.shortage = Overloaded(
                "this member is short of memory: "
                f"{left_bytes // MIB} MiB are left of {limit_bytes // MIB} MiB (the memory limit)",
                details={"cause": causes.SHORT_OF_MEMORY},
            )
