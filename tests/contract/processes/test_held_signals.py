"""Signals to a verb that holds something, as a table like that under `raftkv lock` in the reference.

A row names the signal, who gets it, COMMAND, the outcome and the exit code. An outcome is a function that checks
COMMAND and the lock. Keys and a closed terminal need an interactive shell: see test_lock_in_shells.py.
"""

import ctypes
import os
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM, Signals
from typing import Callable

import pytest

import raftkv
from tests.contract.processes.held import Thing, Training, thing, training, wait_for_leftovers
from tests.contract.support import Process, descendants, holds_for, state_of, wait_until

__all__ = ["thing", "training"]

pytestmark = pytest.mark.integration


@dataclass
class Row:
    name: str
    signal: Signals
    to: Callable[[Process, Signals], None] | None
    """Sends the signal. None if COMMAND does that."""
    command: str | None
    """A script for `Training.script`. The process to watch writes its id to the file `pid`."""
    outcome: Callable[["Case"], None]
    code: int | None = None
    verb: str = "lock"
    options: str = ""
    under: str = ""
    """The words before `raftkv`."""
    is_long: bool = False

    def __str__(self) -> str:
        return f"{self.verb}, {self.signal.name}, {self.name}"


@dataclass
class Case:
    """A row while it is tested."""

    row: Row
    held: Thing
    program: Training
    kv: raftkv.Client
    folder: Path
    start_process: Callable[..., Process]

    def start(self) -> Process:
        row = self.row
        command = () if row.command is None else self.program.script(row.command)
        return self.start_process(*row.under.split(), *self.held.words, *row.options.split(), *command)

    def send(self, holder: Process) -> None:
        self.row.to(holder, self.row.signal)

    def start_and_send(self) -> Process:
        holder = self.start()
        assert self.program.runs
        self.send(holder)
        return holder


# Who gets the signal.


def alone(process, number):
    """Only the process of the verb."""
    process.send(number)


def group(process, number):
    """As at Ctrl-C."""
    os.killpg(process.pid, number)


def everyone(process, number):
    """As under a service manager."""
    for pid in (process.pid, *descendants(process.pid)):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def thread(process, number):
    """Not the main thread, as with a signal that comes right before the main thread begins to wait."""
    other, *_ = threads_that_take(process, number)
    assert ctypes.CDLL(None).tgkill(process.pid, other, number) == 0


def threads_that_take(process: Process, number: int) -> list[int]:
    """The other threads of a process that do not block this signal."""
    found = []
    for task in Path(f"/proc/{process.pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread may end meanwhile
            blocked = int((task / "status").read_text().partition("SigBlk:")[2].split()[0], 16)
            if int(task.name) != process.pid and not blocked >> (number - 1) & 1:
                found.append(int(task.name))
    return sorted(found)


# The outcomes.


def ends(case):
    assert case.start_and_send().wait_exit() == case.row.code
    assert not case.program.runs
    assert not case.held.is_held()
    case.kv.lock(case.held.name).acquire(0)  # released, and not expired


def ends_after_one_trap(case):
    ends(case)
    assert case.program.signals == ["SIGTERM"]


def runs_on(case):
    holder = case.start_and_send()
    holds_for(lambda: holder.exit_code is None and case.program.runs, "both run", seconds=0.5)
    assert state_of(case.program.pid) != "T"


def leaves_the_queue(case):
    with case.kv.lock(case.held.name) as lock:
        waiter = case.start()
        wait_until(lambda: len(lock.queue()) == 2, "it to queue up")
        case.send(waiter)
        assert waiter.wait_exit() == case.row.code
        assert len(lock.queue()) == 1
        assert "Traceback" not in waiter.log_text()


def releases(case):
    holder = case.start()
    wait_until(lambda: holder.log_text().endswith("\n"), "it to say that it holds the lock")
    case.send(holder)
    assert holder.wait_exit() == case.row.code
    case.kv.lock(case.held.name).acquire(0)


def held_to_the_end(case):
    """The shell ends at once. Its program gets one SIGTERM, and has as long as it needs."""
    holder = case.start_and_send()
    wait_for_leftovers(holder)
    wait_until(lambda: case.program.signals, "the program to get SIGTERM")
    assert case.held.is_held()
    case.program.let_end()
    assert holder.wait_exit(30) == case.row.code
    assert (case.program.signals, case.program.runs, bool(case.held.is_held())) == (["SIGTERM"], False, False)


SAVING = """
import os, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGCONT})
with open("pid.saving", "w") as file:
    file.write(f"{os.getpid()}\\n")
signal.sigwait({signal.SIGTERM})
if "timeout" in sys.argv:  # it passes the signal to its child, then to its whole group, and then sends SIGCONT
    signal.sigwait({signal.SIGCONT})
unblock = lambda: signal.pthread_sigmask(signal.SIG_SETMASK, ())
subprocess.Popen([sys.executable, "-S", "train.py"], preexec_fn=unblock)
"""
"""Leaves its checkpoint to another program. That is an orphan then, for which the leftovers are searched again."""


def spares_new_programs(case):
    """What is started in reaction to the signal does not get it."""
    (case.folder / "saving.py").write_text(SAVING)
    holder = case.start()
    wait_until((case.folder / "pid.saving").exists, "the program to run", deadline_s=60)
    case.send(holder)
    wait_for_leftovers(holder)
    assert case.program.runs and case.held.is_held()
    case.program.let_end()
    assert (holder.wait_exit(30), case.program.signals) == (case.row.code, [])


def killed(case):
    assert (case.start_and_send().wait_exit(30), case.program.runs) == (case.row.code, False)


def killed_at_the_second(case):
    holder = case.start_and_send()
    holds_for(lambda: case.program.runs, "the program runs", seconds=7)
    case.send(holder)
    assert (holder.wait_exit(30), case.program.runs) == (case.row.code, False)


def given_back(case):
    assert case.start().wait_exit(60) == case.row.code
    if case.row.verb == "job":
        job = case.kv.jobs(case.held.name).show("a")
        assert (job.state, job.attempt) == ("queued", 0)
    else:
        assert [item.claimed for item in case.kv.queue(case.held.name).items()] == [False]


def free_after_the_ttl(case):
    holder = case.start()
    assert case.program.runs
    (place,) = case.kv.lock(case.held.name).queue()
    earliest_at = time.monotonic() + case.kv.lease_ttl(place.lease).remaining
    case.send(holder)
    with case.kv.lock(case.held.name) as lock:
        assert time.monotonic() >= earliest_at - 0.1
        assert lock.token > place.token
    wait_until(lambda: not case.program.runs, "the command to have ended with its holder")


def ends_before_the_lease(case):
    ends_with_its_holder(case)
    assert any(place.holds for place in case.kv.lock(case.held.name).queue())


def ends_with_its_holder(case):
    case.start_and_send()
    wait_until(lambda: not case.program.runs, "the program to end")


def stays_held(case):
    case.start_and_send()
    wait_until(lambda: case.program.signals, "the program to get SIGTERM")
    holds_for(lambda: bool(case.held.is_held()), "the lock is held", seconds=1)


# The commands.

# `sh -c` catches SIGINT. While it starts a command, it handles the signal only after that one has ended.
LOOP = "echo $$ > pid; while :; do sleep 0.05; done"
SLEEP = "echo $$ > pid; exec sleep 3000"
SCRIPT = "TRAIN; true"
# The holder passes its signal on, so that the command gets two, the second one perhaps in the middle of the trap.
TRAPS_ONCE = f"trap 'trap \"\" TERM; echo SIGTERM >> told; exit 5' TERM; {LOOP}"


def saves(prefix):
    return f"{prefix} {sys.executable} -S saving.py {prefix.partition(' ')[0]}; true"


def stops_its_worker(code):
    return f"trap 'exit {code}' TERM; kill -TERM $PPID; while :; do sleep 0.05; done"


# test_etcd_engine_recipes.py runs these rows on etcd, too.
PLAIN_LOCK = [
    Row("Ctrl-C", SIGINT, group, LOOP, ends, 130),
    Row("its own answer to Ctrl-C", SIGINT, group, f"trap 'exit 7' INT; {LOOP}", ends, 7),
    Row("passed on", SIGTERM, alone, LOOP, ends, 143),
    Row("in another thread", SIGTERM, thread, SLEEP, ends, 143),
    Row("while it waits", SIGINT, group, "true", leaves_the_queue, 130),
    Row("while it waits", SIGTERM, group, "true", leaves_the_queue, 143),
    Row("while it waits", SIGHUP, group, "true", leaves_the_queue, 129),
    Row("without a command", SIGINT, group, None, releases, 0),
    Row("without a command", SIGTERM, group, None, releases, 0),
    Row("the lease runs out", SIGKILL, alone, LOOP, free_after_the_ttl, options="--ttl 3"),
]
TABLE = [
    *PLAIN_LOCK,
    Row("to all processes at once", SIGTERM, everyone, TRAPS_ONCE, ends_after_one_trap, 5),
    Row("under nohup", SIGHUP, alone, SLEEP, runs_on, under="nohup"),
    # A script whose program goes on after the signal.
    *(
        Row("a script", SIGTERM, alone, "TRAIN; echo done", held_to_the_end, 143, verb, is_long=verb != "job")
        for verb in ("job", "lock", "semaphore", "elect", "queue", "pool", "barrier")
    ),
    Row("with a grace", SIGTERM, alone, SCRIPT, killed, 143, options="--grace 0.2"),
    Row("without a grace", SIGTERM, alone, SCRIPT, killed_at_the_second, 143, is_long=True),
    # The signal misses the program.
    Row("missed under setsid", SIGTERM, alone, "setsid TRAIN & wait", held_to_the_end, 143),
    Row("missed in the background", SIGINT, alone, "TRAIN & wait", held_to_the_end, 130),
    Row("missed under nohup", SIGHUP, alone, "nohup TRAIN; true", held_to_the_end, 129, is_long=True),
    # The program starts another one to save its state.
    Row("saves", SIGTERM, alone, saves(""), spares_new_programs, 143),
    Row("saves under setsid", SIGTERM, alone, saves("setsid -w"), spares_new_programs, 143),
    Row("saves under timeout", SIGTERM, alone, saves("timeout 600"), spares_new_programs, 143, is_long=True),
    Row(
        "saves under setsid and sh",
        SIGTERM,
        alone,
        saves("setsid -w sh -c '\"$@\"; true' sh"),
        spares_new_programs,
        143,
        is_long=True,
    ),
    # The work of a stopped worker is given back, whatever the exit code.
    *(
        Row(f"exits with {code}", SIGTERM, None, stops_its_worker(code), given_back, code, verb, is_long=code != 0)
        for verb in ("job", "queue")
        for code in (0, 1, 143)
    ),
    # The holder is killed.
    Row("a child", SIGKILL, alone, f"sh -c '{SLEEP}'; true", ends_before_the_lease, options="--ttl 20"),
    Row("under setsid", SIGKILL, alone, f"setsid sh -c '{SLEEP}' & wait", ends_before_the_lease, options="--ttl 20"),
    Row(
        "a grace longer than the lease",
        SIGKILL,
        alone,
        SCRIPT,
        ends_with_its_holder,
        options="--ttl 3 --grace 600",
        is_long=True,
    ),
    Row(
        "with a lease process",
        SIGKILL,
        alone,
        SCRIPT,
        stays_held,
        options="--ttl 600 --grace 300",
        under="env RAFTKV_LEASE_PROCESS=true",
    ),
]


@pytest.mark.parametrize(
    "row", [pytest.param(row, marks=[pytest.mark.long] if row.is_long else []) for row in TABLE], ids=str
)
def test_a_signal(row, thing, training, start, kv, tmp_path):
    held = thing("job", attempts=2) if row.verb == "job" else thing(row.verb)
    row.outcome(Case(row, held, training, kv, tmp_path, start))
