"""When freed memory is returned to the system: after the crowd has left, not while it leaves, and not all the time."""

from raftkv.server.host.memory import INTERVAL_SECONDS, INTERVAL_SECONDS_MAX, MemoryTrimmer, find_trim
from tests.support.inline_executor import InlineExecutor

MIB = 1024 * 1024


def test_after_the_crowd_has_left() -> None:
    now_s, trims = 100.0, []
    trimmer = MemoryTrimmer(lambda: now_s, trims.append, InlineExecutor())
    for connections in (10, 8_000, 8_000, 4_000, 20):
        trimmer.tick(connections, 0)
    assert len(trims) == 0, "they are still leaving"
    trimmer.tick(20, 0)
    assert len(trims) == 1
    for _ in range(3):
        trimmer.tick(20, 0)
    assert len(trims) == 1, "once is enough"
    for overlay_bytes in (64 * MIB, 0, 0):
        trimmer.tick(20, overlay_bytes)
    assert len(trims) == 1, "not that often"
    now_s += INTERVAL_SECONDS
    trimmer.tick(20, 0)
    assert len(trims) == 2


def test_while_memory_is_short_it_is_always_worth_it() -> None:
    trims = []
    trimmer = MemoryTrimmer(lambda: 100.0, trims.append, InlineExecutor())
    trimmer.tick(10, 0, is_short=True)
    assert len(trims) == 1
    trimmer.tick(10, 0, is_short=True)
    assert len(trims) == 1, "not that often"


def test_under_a_steady_load_it_is_done_every_ten_minutes() -> None:
    now_s, trims = 0.0, []
    trimmer = MemoryTrimmer(lambda: now_s, trims.append, InlineExecutor())
    while now_s < 3.5 * INTERVAL_SECONDS_MAX:
        now_s += 0.5
        trimmer.tick(10, MIB)
    assert len(trims) == 3


def test_a_few_connections_and_common_commits_are_not_worth_it() -> None:
    trims = []
    trimmer = MemoryTrimmer(lambda: 0.0, trims.append, InlineExecutor())
    for connections, overlay_bytes in ((100, 0), (0, 16 * MIB), (0, 0), (0, 0)):
        trimmer.tick(connections, overlay_bytes)
    assert not trims


def test_where_there_is_no_malloc_trim_nothing_happens() -> None:
    trimmer = MemoryTrimmer(lambda: 0.0, None, InlineExecutor())
    for connections in (9_000, 0, 0):
        trimmer.tick(connections, 0)
    found = find_trim()
    assert found is None or found(0) in (0, 1)


def test_it_runs_in_the_executor() -> None:
    trims, thread = [], InlineExecutor()
    thread.later = []
    MemoryTrimmer(lambda: 0.0, trims.append, thread).tick(0, 0, is_short=True)
    assert (trims, len(thread.later)) == ([], 1)
