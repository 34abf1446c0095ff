"""The way of a request from the program to the socket and back stays short: so many Python calls, in so many files,
while the leader works.
"""

import gc
import sys
from pathlib import Path
from types import FrameType
from typing import Any, Callable

import pytest

import raftkv

HERE = Path(__file__)
CALLS = {
    "get": (lambda kv: kv.get("k"), 17, 5),
    "put": (lambda kv: kv.put("k", "v"), 20, 6),
}


def way_of(call: Callable[[], object]) -> list[Path]:
    """The file of each Python function that is called."""
    found: list[Path] = []

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call":
            found.append(Path(frame.f_code.co_filename))

    gc.disable()  # a collection would run the finalizers of what earlier tests have left
    sys.setprofile(note)
    try:
        call()
    finally:
        sys.setprofile(None)
        gc.enable()
    # With Python 3.14 each lock costs a call.
    return [path for path in found if path.is_absolute() and path != HERE and path.name != "signal_safe_lock.py"]


@pytest.mark.parametrize("name", CALLS)
def test_a_request_takes_few_calls(cluster, name):
    call, calls_max, files_max = CALLS[name]
    with raftkv.Client(cluster.endpoints) as kv:
        call(kv)
        call(kv)
        way = way_of(lambda: call(kv))
    assert len(way) <= calls_max, way
    assert len({*way}) <= files_max, sorted({path.name for path in way})


def test_a_free_lock_takes_two_requests_with_its_release_and_few_files(cluster, first):
    with raftkv.Client(cluster.endpoints) as kv:
        for _ in range(2):
            with kv.lock("x", ttl=60):
                pass
        lock, before = kv.lock("x", ttl=60), len(first.requests)
        ways = [[path.name for path in way_of(step) if "raftkv" in path.parts] for step in (lock.acquire, lock.release)]
        assert len(first.requests) - before == 2
    assert sum(map(len, ways)) <= 220, ways
    assert max(len({*way}) for way in ways) <= 18, " ".join(sorted({*ways[0], *ways[1]}))
