"""A shorter time slice changes nothing else about the thread."""

import os
import threading

from raftkv.server.host.time_slice import shorten_time_slice
from tests.support.systems import needs_linux


@needs_linux("sched_getscheduler")
def test_policy_and_niceness_stay() -> None:
    seen = []

    def ask() -> None:  # in a thread of its own, because the slice belongs to the thread
        before = os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, threading.get_native_id())
        assert shorten_time_slice() in (True, False)
        seen.append(before == (os.sched_getscheduler(0), os.getpriority(os.PRIO_PROCESS, threading.get_native_id())))

    thread = threading.Thread(target=ask)
    thread.start()
    thread.join()
    assert seen == [True]
