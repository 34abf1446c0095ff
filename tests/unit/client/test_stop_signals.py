"""One handler serves `work` and `stoppable`, in whichever order they begin and end. The signals are real."""

import signal
import subprocess
import sys

import pytest

from tests.support.public import CLIENT_FOLDERS

pytestmark = pytest.mark.interpreter

PROGRAM = """
import signal, sys
from contextlib import ExitStack
from raftkv.client.process import stop_signals

def say(word):
    print(word, flush=True)

former = {"default": signal.SIG_DFL, "ignored": signal.SIG_IGN, "own": lambda *_: say("own")}[sys.argv[1]]
signal.signal(signal.SIGTERM, former)
signal.signal(signal.SIGINT, signal.default_int_handler)
opened = {}
for step in sys.argv[2:]:
    if step.startswith("SIG"):
        signal.raise_signal(getattr(signal, step))
    elif step in opened:
        opened.pop(step).close()
    elif step == "work":
        opened.setdefault(step, ExitStack()).enter_context(stop_signals.listening(lambda: say("work")))
    else:
        caught = stop_signals.caught(lambda: say("block"), reports_later=True)
        opened.setdefault(step, ExitStack()).enter_context(caught)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("former", "steps", "notified", "killer"),
    [
        ("default", "work SIGTERM SIGTERM", "work", signal.SIGTERM),
        ("default", "work SIGINT SIGTERM", "work", signal.SIGTERM),
        ("default", "work SIGUSR1", "", signal.SIGUSR1),
        ("default", "block SIGTERM SIGTERM SIGUSR1", "block block block", 0),
        ("default", "block SIGTERM block SIGTERM", "block", 0),
        ("default", "work block SIGTERM SIGINT", "block work", signal.SIGINT),
        # In a program with several tasks, the two can overlap without being nested.
        ("default", "work block work SIGTERM", "block", 0),
        ("default", "block work block SIGTERM", "work", 0),
        ("default", "work block work block SIGTERM", "", signal.SIGTERM),
        ("own", "work SIGTERM SIGTERM", "work own own", 0),
        ("own", "block work SIGTERM", "block work own", 0),
        ("ignored", "work SIGTERM", "", 0),
        ("ignored", "block SIGTERM", "block", 0),
        ("ignored", "work block block SIGTERM", "", 0),
    ],
)
def test_who_gets_a_signal(project, former, steps, notified, killer):
    """A step is a signal, or else it begins or ends a listener."""
    words = [sys.executable, "-c", PROGRAM, former, *steps.split()]
    ended = subprocess.run(words, cwd=project, capture_output=True, text=True, timeout=120)
    assert (ended.stdout.split(), ended.returncode) == (notified.split(), -killer)


def test_the_client_sets_handlers_in_one_place():
    files = [path for folder in CLIENT_FOLDERS for path in folder.rglob("*.py")]
    # The lease process is a program of its own.
    assert {path.name for path in files if "signal.signal(" in path.read_text()} == {
        "stop_signals.py",
        "lease_process_main.py",
    }
