"""Looking at the frames of threads never hangs the process, and leaves the collector as it was."""

import gc
import subprocess
import sys
import threading

import pytest

from raftkv.common.thread_frames import innermost_frames

# One of the thresholds starts a collection while the frames are made. Python 3.11.2 itself hangs there.
COLLECTION_AT_EVERY_POINT = """
import gc, threading
from raftkv.common.thread_frames import innermost_frames

def look(threshold):
    gc.collect()
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(threshold)
    innermost_frames()
    gc.set_threshold(700)

for threshold in range(1, 40):
    look(threshold)
"""


def test_a_collection_that_frees_a_thread_local_does_not_hang_the_process():
    subprocess.run([sys.executable, "-c", COLLECTION_AT_EVERY_POINT], check=True, timeout=60)


@pytest.mark.parametrize("collects", [True, False])
def test_the_collector_stays_as_it_was(collects):
    gc.enable() if collects else gc.disable()
    try:
        assert threading.get_ident() in innermost_frames()
        assert gc.isenabled() == collects
    finally:
        gc.enable()


def test_only_one_module_asks_the_interpreter_for_frames(project):
    sources = [path for folder in ("raftkv", "cli") for path in (project / folder).rglob("*.py")]
    assert [path.name for path in sources if "_current_frames" in path.read_text()] == ["thread_frames.py"]
