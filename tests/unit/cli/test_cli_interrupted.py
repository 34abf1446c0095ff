"""Ctrl-C and SIGTERM right after acquiring: the verbs release what they hold."""

import importlib
import os
import signal
import sys
import threading
from contextlib import nullcontext, suppress
from types import FrameType
from typing import Any

import pytest

from raftkv.errors import NotAcquired, NotHeld
from raftkv_cli.connection.connect import open_client
from raftkv_cli.connection.settings import Settings
from raftkv_cli.holds import holding
from raftkv_cli.main import main

LINES = {
    "lock": ["lock", "name"],
    "semaphore": ["semaphore", "name", "--capacity", "1"],
    "elect": ["elect", "name"],
    "pool": ["pool", "acquire", "name", "gpu=1"],
    "barrier": ["barrier", "meet", "name", "1"],
}
VERBS = sorted(LINES)


class Held:
    """A fake of the client and of everything that can be acquired with it."""

    key, token, id = b"key", 7, "id"

    def __init__(self, refusal: NotAcquired | None = None) -> None:
        self.did: list[str] = []
        self.refusal = refusal

    def get(self, *_: Any) -> None:
        return None

    def queue(self) -> list[Any]:
        return []

    def acquire(self, *_: Any, **options: Any) -> "Held":
        if self.refusal is not None:
            raise self.refusal
        self.did.append("acquired")
        return self

    def release(self, *_: Any) -> None:
        if not self.did:
            raise NotHeld("it is not held")
        self.did.append("released")

    def lock(self, *_: Any, **options: Any) -> "Held":
        return self

    semaphore = election = pool = double_barrier = lock
    enter = acquire
    leave = resign = release

    def campaign(self, *_: Any) -> None:
        self.acquire()


def run_verb(name: str, held: Held, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr("raftkv_cli.call.open_client", lambda settings: nullcontext(held))
    return main(LINES[name])


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
@pytest.mark.parametrize("name", VERBS)
def test_a_signal_right_after_acquiring_releases(name, number, code, monkeypatch):
    """The signal arrives at the first line that the verb runs after acquiring."""
    held = Held()
    here = importlib.import_module(f"raftkv_cli.commands.{name}").__file__, holding.__file__

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        if event == "line" and held.did == ["acquired"] and frame.f_code.co_filename in here:
            held.did.append("told")
            os.kill(os.getpid(), number)
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        ended_with = run_verb(name, held, monkeypatch)
    finally:
        sys.settrace(before)
    assert held.did == ["acquired", "told", "released"]
    assert ended_with == code


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_within_threading_is_no_internal_error(number, code, monkeypatch, capfd):
    """`Condition.wait` has released its lock when the signal arrives, and the `with` around it releases it again."""

    def acquire(*_):
        with (lock := threading.Lock()):
            lock.release()
            signal.raise_signal(number)

    held = Held()
    monkeypatch.setattr(held, "acquire", acquire)
    assert (run_verb("lock", held, monkeypatch), capfd.readouterr().err) == (code, "")


@pytest.mark.parametrize("name", VERBS)
def test_a_recipe_that_was_not_acquired_is_not_released(name, monkeypatch, capfd):
    held = Held(NotAcquired("it was not free"))
    assert run_verb(name, held, monkeypatch) == 4
    assert "not_acquired" in capfd.readouterr().err
    assert held.did == []


def test_an_interrupt_revokes_the_leases_of_the_client(raftkv_cluster):
    """The signal can arrive after the cluster has granted a lock and before the recipe has recorded it."""
    with suppress(KeyboardInterrupt), open_client(Settings()) as kv:
        kv.lock("x").acquire()
        raise KeyboardInterrupt
    with open_client(Settings()) as kv:
        assert kv.leases() == []
