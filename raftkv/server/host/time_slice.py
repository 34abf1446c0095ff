"""Asks the kernel for a short time slice, so that a member runs soon after it wakes up on a busy machine.

A write wakes each member several times. On busy CPUs, each wake-up would wait some milliseconds for another program's
slice to end. A thread with a shorter slice may preempt that program (Linux 6.12 and later; earlier kernels ignore the
request). The member's share of CPU time stays the same.

There is no setting for this, because it takes no time from other programs. The slice is not requested under another
scheduling policy (`chrt --batch 0 raftkv serve ...`, CPUSchedulingPolicy=batch).
"""

import ctypes
import os
import platform
import struct
from typing import Final

from raftkv.server.support import system_calls

TIME_SLICE_NS: Final = 200_000  # The kernel accepts 100 us and more.

_SYSTEM_CALLS: Final = {"x86_64": (314, 315), "aarch64": (274, 275)}  # sched_setattr, sched_getattr
# The fields are size, policy, flags, nice and priority, then runtime (the slice), deadline and period in ns.
_ATTRIBUTES: Final = struct.Struct("=IIQiIQQQ")


def shorten_time_slice() -> bool:
    """Shorten the time slice of this thread and of the threads that it starts later.

    Returns False if the kernel or the scheduling policy does not allow it.
    """
    numbers = _SYSTEM_CALLS.get(platform.machine())
    if not system_calls.IS_LINUX or numbers is None or os.sched_getscheduler(0) != os.SCHED_OTHER:
        return False
    set_attributes, get_attributes = numbers
    buffer = ctypes.create_string_buffer(_ATTRIBUTES.size)
    system_call = ctypes.CDLL(None).syscall
    if system_call(get_attributes, 0, buffer, _ATTRIBUTES.size, 0) != 0:
        return False
    _, policy, flags, nice, priority, _, deadline, period = _ATTRIBUTES.unpack(buffer.raw)
    buffer.raw = _ATTRIBUTES.pack(_ATTRIBUTES.size, policy, flags, nice, priority, TIME_SLICE_NS, deadline, period)
    return bool(system_call(set_attributes, 0, buffer, 0) == 0)
