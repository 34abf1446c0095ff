"""For the tests of verbs that run a command while they hold something: things to hold, and a program to run."""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Callable, NamedTuple

import pytest

from tests.contract.support import RAFTKV, state_of, wait_until

PROGRAM = """
import os, signal, time
def note(number, _frame):
    with open("told", "a") as file:
        file.write(signal.Signals(number).name + "\\n")
signal.signal(signal.SIGTERM, note)
with open("pid", "w") as file:
    file.write(f"{os.getpid()}\\n")
while not os.path.exists("saved"):
    time.sleep(0.05)
"""


class Training:
    """A program that notes each SIGTERM, and runs until the test lets it end."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        (folder / "train.py").write_text(PROGRAM)

    def script(self, text: str) -> tuple[str, ...]:
        """A command in which TRAIN starts it, and STARTED waits until it runs."""
        text = text.replace("STARTED", "until [ -s pid ]; do sleep 0.05; done")
        return "--", "sh", "-c", f"cd {self._folder}; " + text.replace("TRAIN", f"{sys.executable} -S train.py")

    @property
    def pid(self) -> int:
        return int(wait_until(lambda: self._read("pid"), "the training to run", deadline_s=60))

    @property
    def runs(self) -> bool:
        return state_of(self.pid) not in ("", "Z")

    @property
    def signals(self) -> list[str]:
        return self._read("told").split()

    def let_end(self) -> None:
        (self._folder / "saved").touch()

    def _read(self, name: str) -> str:
        with suppress(FileNotFoundError):
            return (self._folder / name).read_text()
        return ""


@pytest.fixture
def training(tmp_path):
    made = Training(tmp_path)
    yield made
    if (tmp_path / "pid").exists() and made.runs:
        os.kill(made.pid, signal.SIGKILL)


class Thing(NamedTuple):
    """Something to hold, with the command line that does so."""

    name: str
    words: tuple[str, ...]
    is_held: Callable[[], object]


@pytest.fixture
def thing(kv):
    name = f"held-{os.urandom(4).hex()}"
    pools = []

    def make(verb: str, **options) -> Thing:
        if verb == "queue":
            kv.queue(name).put("x")
        elif verb == "job":
            kv.jobs(name).submit("x", job_id="a", **{"attempts": 1, **options})
        elif verb == "pool":
            kv.pool(name).create({"gpu": 1}, **options)
            pools.append(kv.pool(name))
        words, is_held = {
            "lock": (f"lock {name}", lambda: kv.lock(name).queue()),
            "semaphore": (f"semaphore {name} --capacity 1", lambda: kv.semaphore(name, 1).status().held),
            "elect": (f"elect {name}", lambda: kv.election(name).leader()),
            "queue": (f"queue claim {name}", lambda: any(item.claimed for item in kv.queue(name).items())),
            "job": (f"job claim --queue {name}", lambda: kv.jobs(name).show("a").state == "running"),
            "pool": (f"pool acquire {name} gpu=1", lambda: kv.pool(name).queue()),
            "barrier": (f"barrier meet {name} 1", lambda: kv.count(f"{name}/m/")),
        }[verb]
        return Thing(name, (*RAFTKV, *words.split()), is_held)

    yield make
    for pool in pools:
        pool.delete()


def wait_for_leftovers(worker):
    worker.wait_logged("waiting for processes", deadline_s=60)
