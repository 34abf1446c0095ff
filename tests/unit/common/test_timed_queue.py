"""A wait for an item ends at its timeout, whenever that passes, and no item is missed."""

import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import Empty

import pytest

from raftkv.common.timed_queue import TimedQueue

# With queue.SimpleQueue of Python 3.11, each of the two waits forever.
WAIT = """
import queue, signal, time
from raftkv.common.timed_queue import TimedQueue
{}
try:
    TimedQueue().get({})
except queue.Empty:
    print("empty")
"""
SLOW_HANDLER = "signal.signal(signal.SIGALRM, lambda *_: time.sleep(0.3)); signal.setitimer(signal.ITIMER_REAL, 0.05)"


@pytest.mark.parametrize(("before", "timeout_s"), [("", 1e-9), (SLOW_HANDLER, 0.2)], ids=["at once", "in a handler"])
def test_a_timeout_that_passes_at_the_wrong_moment_ends_the_wait(before, timeout_s):
    words = [sys.executable, "-c", WAIT.format(before, timeout_s)]
    assert subprocess.run(words, capture_output=True, text=True, timeout=60).stdout == "empty\n"


def test_items_come_in_order_and_a_taken_one_wakes_nobody():
    items = TimedQueue()
    for number in range(3):
        items.put(number)
    assert (items.get(0), items.take_all(), items.take_all()) == (0, [1, 2], [])
    with pytest.raises(Empty):
        items.get(0.001)


def test_no_wakeup_is_missed():
    there, back, rounds = TimedQueue(), TimedQueue(), range(2000)
    echo = threading.Thread(target=lambda: [back.put(there.get(None)) for _ in rounds], daemon=True)
    echo.start()
    for number in rounds:
        there.put(number)
        assert back.get(60) == number
    echo.join(60)


def test_each_of_several_getters_gets_an_item():
    items = TimedQueue()
    with ThreadPoolExecutor(4) as pool:
        for _ in range(100):
            getters = [pool.submit(items.get, 60) for _ in range(4)]
            for number in range(4):
                items.put(number)
            assert sorted(getter.result(30) for getter in getters) == [0, 1, 2, 3]


@pytest.mark.slow
def test_no_simple_queue_of_the_product_is_read_with_a_timeout(project):
    for path in (path for folder in ("raftkv", "cli") for path in (project / folder).rglob("*.py")):
        text = path.read_text()
        if "SimpleQueue(" not in text:
            continue  # the pattern below takes seconds for all files
        for name in re.findall(r"(\w+)(?:: [^=\n]+)? = (?:queue\.)?SimpleQueue\(", text):
            assert not re.search(rf"\b{name}\.get\([^)]", text), f"{path}: {name}"
