"""When freed memory is returned to the system: after the crowd has left, not while it leaves, and not all the time."""

import threading
from concurrent.futures import Executor, ThreadPoolExecutor

import pytest

from raftkv.server.host.memory import INTERVAL_SECONDS, INTERVAL_SECONDS_MAX, MemoryTrimmer, find_trim

MIB = 1024 * 1024


@pytest.fixture
def thread():
    with ThreadPoolExecutor(1) as one:
        yield one


def test_after_the_crowd_has_left(thread: Executor) -> None:
    now_s, trimmed = 100.0, threading.Semaphore(0)
    trimmer = MemoryTrimmer(lambda: now_s, lambda keep: trimmed.release(), thread)
    for connections in (10, 8_000, 8_000, 4_000, 20):
        trimmer.tick(connections, 0)
    assert not trimmed.acquire(blocking=False), "they are still leaving"
    trimmer.tick(20, 0)
    assert trimmed.acquire(timeout=10)
    for _ in range(3):
        trimmer.tick(20, 0)
    assert not trimmed.acquire(blocking=False), "once is enough"
    for overlay_bytes in (64 * MIB, 0, 0):
        trimmer.tick(20, overlay_bytes)
    assert not trimmed.acquire(blocking=False), "not that often"
    now_s += INTERVAL_SECONDS
    trimmer.tick(20, 0)
    assert trimmed.acquire(timeout=10)


def test_while_memory_is_short_it_is_always_worth_it(thread: Executor) -> None:
    trimmed = threading.Semaphore(0)
    trimmer = MemoryTrimmer(lambda: 100.0, lambda keep: trimmed.release(), thread)
    trimmer.tick(10, 0, is_short=True)
    assert trimmed.acquire(timeout=10)
    trimmer.tick(10, 0, is_short=True)
    assert not trimmed.acquire(blocking=False), "not that often"


def test_under_a_steady_load_it_is_done_every_ten_minutes(thread: Executor) -> None:
    now_s, trims = 0.0, []
    trimmer = MemoryTrimmer(lambda: now_s, trims.append, thread)
    while now_s < 3.5 * INTERVAL_SECONDS_MAX:
        now_s += 0.5
        trimmer.tick(10, MIB)
    thread.shutdown()
    assert len(trims) == 3


def test_a_few_connections_and_common_commits_are_not_worth_it(thread: Executor) -> None:
    trimmer = MemoryTrimmer(lambda: 0.0, lambda keep: pytest_fail(), thread)
    for connections, overlay_bytes in ((100, 0), (0, 16 * MIB), (0, 0), (0, 0)):
        trimmer.tick(connections, overlay_bytes)


def pytest_fail() -> None:
    raise AssertionError("this costs more than it brings")


def test_where_there_is_no_malloc_trim_nothing_happens(thread: Executor) -> None:
    trimmer = MemoryTrimmer(lambda: 0.0, None, thread)
    for connections in (9_000, 0, 0):
        trimmer.tick(connections, 0)
    found = find_trim()
    assert found is None or found(0) in (0, 1)
