"""The names, times and small helpers that write_data.py, its parts and the tests of old data share."""

import hashlib
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, Callable

from raftkv import RaftKVError
from raftkv_jepsen.machines import waiting

RAFTKV = (sys.executable, str(Path(sys.executable).with_name("raftkv")))
HOST = "127.0.0.1"

# The stored data contains these names, passwords and ports, so they must not change. Other tests take ports above
# 10000.
CLUSTER_NAME = "old"
USERS = {"root": "root's secret", "ann": "ann's secret", "bob": "bob's secret"}
CLIENT_PORTS = {"n1": 9311, "n2": 9313, "n3": 9315}
PEER_PORTS = {"n1": 9312, "n2": 9314, "n3": 9316}
ETCD_PORT = 9317
DEV_PORT = 9321
RESTORED_PORT = 9323

HOLD_SECONDS = 7200.0
"""Time to live of the lease that carries locks, grants and claims. No client renews it after the data is written."""
FADING_SECONDS = 240.0
"""Time to live of a lease that no client renews.

After half of it, the log gives the next leader only the other half.
"""
SESSION_MS = 100_000
"""Time to live of a client session. One session ends while the script waits for half of FADING_SECONDS."""
READY_SECONDS_MAX = 30.0
LATER_SECONDS = 7000.0
"""Of delays and time limits of jobs. None of them passes during a test."""
LASTING_SECONDS_MIN = 600.0
"""A lease with a shorter time to live could end during a test, and change the answers."""
FLEET, NIGHTLY = "fleet", "teams/nightly"
"""The job queues with what version 0.3 has added."""
LAB, CALENDAR = "lab/jobs", "calendar"
"""The job queues with what version 0.4 has added."""
VISION, SUSPECTS = "vision/jobs", "suspects"
"""The job queues with what version 0.6 has added."""
EXPIRING = "expiring/"
"""The prefix of the keys that were written with `ttl=`."""
PODS, STOPS = "pods", "stops"
"""The job queues with what version 0.7 has added."""
LEASED = "leased/"
"""The prefix of the keys whose write has also granted their lease."""
BATCH = "batch"
"""The job queue with what version 0.8 has added."""
MIXED = "mixed/"
"""The prefix of the recipes that share their names with other data."""
PUBLISHED = "published/"
"""The prefix of the pointers and records of `Lock.publish`."""
STOPPED = "stopped"
"""The queue with an item that `stoppable` has returned."""
KEPT = "kept/"
"""The prefix of the pointer and the records of merges with `keep`."""
MEASURED, LAUNCHED = "measured", "launched"
"""The job queues with what version 0.10 has added."""


def text(data: bytes) -> str:
    """Bytes as text for JSON. Long ones are shown as length and hash."""
    if len(data) <= 100:
        return data.decode("latin-1")
    return f"{len(data)} bytes, SHA-256 {hashlib.sha256(data).hexdigest()}"


def outcome(action: Callable[[], Any]) -> Any:
    """The value that was read, "done" for any other result, or the code of the error."""
    try:
        found = action()
    except RaftKVError as error:
        return error.code
    return text(found) if isinstance(found, bytes) else "done"


def wait_until(condition: Callable[[], Any], what: str, seconds_max: float = READY_SECONDS_MAX) -> Any:
    """The first true value of `condition`."""
    return waiting.wait_until(condition, what, deadline_s=seconds_max)


def wait_in_thread(action: Callable[[], Any]) -> None:
    threading.Thread(target=action, daemon=True).start()


def run(*words: str) -> str:
    return subprocess.run([*RAFTKV, *words], check=True, capture_output=True, text=True, timeout=60).stdout
