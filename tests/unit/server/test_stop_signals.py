"""Which signals stop a member whose standard error is a terminal, and which of them end it at once."""

import os
import pty
import subprocess
import sys

import pytest

# A process of its own, because the set of signals is chosen at import and a second signal exits without cleaning up.
PROGRAM = """
import asyncio, signal, sys
from raftkv.server import main

async def stop(first, second):
    loop = asyncio.get_running_loop()
    stopped, handled = main._on_stop_signals(loop), asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR1, handled.set)
    signal.raise_signal(signal.Signals[first])
    await stopped
    signal.raise_signal(signal.Signals[second])
    signal.raise_signal(signal.SIGUSR1)  # the loop handles signals in their order
    await handled.wait()
    print("shutting down")

asyncio.run(stop(*sys.argv[1:]))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("SIGHUP", "SIGHUP", (0, "shutting down\n")),
        ("SIGTERM", "SIGHUP", (0, "shutting down\n")),
        ("SIGHUP", "SIGTERM", (1, "")),
    ],
)
def test_sighup_is_never_a_second_signal(first, second, expected):
    ours, terminal = pty.openpty()
    try:
        command = [sys.executable, "-c", PROGRAM, first, second]
        ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=terminal, text=True, timeout=60, check=False)
        os.write(terminal, b"\n")  # so that there is something to read
        said = os.read(ours, 4096).decode()
    finally:
        os.close(ours)
        os.close(terminal)
    assert (ended.returncode, ended.stdout) == expected, said
    assert ("second signal SIGTERM" in said) == (second == "SIGTERM")
