"""Wall clocks that jump. The running server reads its offset from a file. The monotonic clock is not changed.

Uses libfaketime where it works. Some versions make Python's sleep fail and delay timed waits, so it is tried first;
otherwise the test build changes the clock. No promise of raftkv depends on the wall clock, so these faults must have no
effect.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext

LIBRARIES: Final = (
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/faketime/libfaketime.so.1",
)
JUMPS_S: Final = (-86_400 * 400, -3_600, -60, -2, 2, 60, 3_600, 86_400 * 400)
AS_IT_IS: Final = "+0"
TRIAL: Final = """
import queue, time
began = time.monotonic()
time.sleep(0.05)
try:
    queue.SimpleQueue().get(timeout=0.2)
except queue.Empty:
    pass
assert 0.2 < time.monotonic() - began < 2
"""
TRIAL_S: Final = 5.0


def find_library() -> str:
    """The path of libfaketime; empty when it is missing, or affects more than the wall clock."""
    return next((path for path in LIBRARIES if Path(path).exists() and _works(path)), "")


def _works(library: str) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        variables = {**os.environ, **environment(library, Path(folder) / "clock")}
        try:
            tried = subprocess.run(
                [sys.executable, "-c", TRIAL], env=variables, capture_output=True, check=False, timeout=TRIAL_S
            )
        except subprocess.TimeoutExpired:
            return False
    return tried.returncode == 0


def environment(library: str, file: Path) -> dict[str, str]:
    """The environment of a server whose clock follows `file`."""
    file.write_text(AS_IT_IS)
    return {
        "LD_PRELOAD": library,
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }


def _unavailable(context: NemesisContext) -> str:
    return context.no_clocks


def _move(context: NemesisContext, name: str, jump_s: int) -> None:
    context.clock_files[name].write_text(f"{jump_s:+d}" if jump_s else AS_IT_IS)


def jump_one(context: NemesisContext) -> Injection:
    """The clock jumps, and jumps back when healed."""
    name = context.draw.choice(context.nodes).name
    jump_s = context.draw.choice(JUMPS_S)
    _move(context, name, jump_s)
    return Injection(f"{name} by {jump_s} s", lambda: _move(context, name, 0))


def scatter(context: NemesisContext) -> Injection:
    """Every member has a different time."""
    jumps = {node.name: context.draw.choice(JUMPS_S) for node in context.nodes}
    for name, jump_s in jumps.items():
        _move(context, name, jump_s)

    def heal() -> None:
        for name in jumps:
            _move(context, name, 0)

    return Injection(", ".join(f"{name} by {jump_s} s" for name, jump_s in jumps.items()), heal)


KINDS: Final = (
    FaultType("clock-jump", "clock", jump_one, _unavailable),
    FaultType("clock-scatter", "clock", scatter, _unavailable),
)
