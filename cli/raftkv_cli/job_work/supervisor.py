"""The process between the worker and the command of one job. It outlives a killed worker, and then ends the job.

It adopts every process of the job that loses its parent (Linux: PR_SET_CHILD_SUBREAPER), so the job has ended when this
process has no child. It also writes the job's output, so a slow or full disk cannot hold up the worker.

The first line of its standard input is an `Order`. Each further one is `stop SECONDS`, with a grace, or `term STOP_AT
KILL_AT` after a renewal. So a job ends in time also if its worker is frozen. Its only output is an `Ending`. It imports
little, so that it starts fast.
"""

import json
import os
import queue
import select
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv_cli import process_tree

PR_SET_CHILD_SUBREAPER: Final = 36
CHUNK_BYTES: Final = 64 * 1024
CHUNKS_MAX: Final = 64
TAIL_BYTES: Final = 32 * 1024
DISK_SECONDS: Final = 10.0
"""Output is dropped when the disk has taken none for so long."""
MEMORY_KILL_SECONDS: Final = 60.0
"""A launcher such as torchrun ends up to so long after the kernel has killed one of its processes."""
NEVER: Final = float("inf")
LOOK_SECONDS: Final = 0.5
"""Timers stand still while the machine is suspended, so it looks at the clock this often."""


def lease_clock() -> float:
    """As that of raftkv.client.process.clock: the same in all processes, and it counts a suspension."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Term(NamedTuple):
    """When a job is ended unless its leases are renewed, by `lease_clock`."""

    stop_at: float
    kill_at: float


class Order(NamedTuple):
    """What to run."""

    words: list[str]
    directory: str
    environment: dict[str, str]
    log_path: str
    grace_seconds: float
    """For the processes that the command leaves running, and after the worker was killed."""
    term: tuple[float, float]
    """The first `Term`."""
    record_descriptor: int
    """The job's open file in the state directory (state.py), or -1."""
    memory_events_path: str
    """A file with the line `oom_kill NUMBER`."""


class Ending(NamedTuple):
    """How a job has ended. None of its processes is left."""

    code: int = 0
    """The exit code of the command, or the negative number of the signal that has killed it."""
    problem: str = ""
    """Why there is no exit code."""
    was_stopped: bool = False
    """The command was told to end, so its exit code says nothing."""
    had_memory_kill: bool = False
    """Shortly before, the kernel has killed a process for lack of memory."""
    tail: str = ""
    """The end of the output."""
    log_problem: str = ""
    """Why output is missing in the log file."""
    was_overdue: bool = False
    """It was stopped at the end of its `Term`."""


class Orders:
    """What the worker says after the first line."""

    def __init__(self, order: Order) -> None:
        self.term = Term(*order.term)
        self.is_open = True
        self._grace_seconds = order.grace_seconds
        self._rest = b""

    def read(self) -> list[float]:
        """Takes what has arrived, and returns the graces of the orders to stop."""
        told = os.read(0, CHUNK_BYTES)
        self.is_open = bool(told)
        *lines, self._rest = (self._rest + told).split(b"\n")
        graces = [] if told else [self._grace_seconds]
        for kind, *numbers in map(bytes.split, lines):
            if kind == b"term":
                self.term = Term(*map(float, numbers))
            else:
                graces += map(float, numbers)
        return graces


class Output:
    """Copies a pipe to the log file, and keeps its end in memory. What the disk does not take is dropped."""

    def __init__(self, pipe: int, path: str) -> None:
        self.tail = b""
        self.problem = ""
        self._chunks: queue.Queue[bytes | None] = queue.Queue(CHUNKS_MAX)
        self._chunks.put(b"")  # a job without output has a file, too
        self._writer = threading.Thread(target=self._write, args=(path,), daemon=True)
        self._writer.start()
        threading.Thread(target=self._read, args=(pipe,), daemon=True).start()

    def finish(self) -> None:
        self._writer.join(DISK_SECONDS)
        if self._writer.is_alive():
            self.problem = self.problem or "the disk does not answer"

    def _read(self, pipe: int) -> None:
        is_stalled = False
        while chunk := os.read(pipe, CHUNK_BYTES):
            self.tail = (self.tail + chunk)[-TAIL_BYTES:]
            try:
                self._chunks.put(chunk, block=not is_stalled, timeout=DISK_SECONDS)
                is_stalled = False
            except queue.Full:
                is_stalled, self.problem = True, "the disk does not answer"
        self._chunks.put(None)

    def _write(self, path: str) -> None:
        file = -1
        while (chunk := self._chunks.get()) is not None:
            try:  # each chunk is a new try, because the disk may have been mounted or cleared meanwhile
                if file < 0:
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
                while chunk:
                    chunk = chunk[os.write(file, chunk) :]
            except OSError as error:
                self.problem = error.strerror or str(error)


class MemoryKills:
    """When the kernel last killed a process for lack of memory. Its counter does not say which process."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._count = self._read()
        self._last_at = -NEVER

    def is_recent(self) -> bool:
        """Call it every few seconds."""
        if (count := self._read()) > self._count:
            self._count, self._last_at = count, time.monotonic()
        return time.monotonic() - self._last_at < MEMORY_KILL_SECONDS

    def _read(self) -> int:
        with suppress(OSError), open(self._path, "rb") as file:
            return sum(int(line.split()[1]) for line in file if line.startswith(b"oom_kill "))
        return 0


class Tree:
    """The command and all that it has started."""

    def __init__(self, leader: int, is_adopting: bool) -> None:
        self._leader = leader
        self._is_adopting = is_adopting
        self.code: int | None = None

    def is_running(self) -> bool:
        """Collects the processes that have ended, and returns whether one is left."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._leader and self.code is None:
                    self.code = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:
            return not self._is_adopting and process_tree.send(self._leader, "-", 0)
        return True

    def send(self, number: int) -> None:
        if not self._is_adopting:
            process_tree.send(self._leader, "-", number)
            return
        children: dict[int, list[int]] = {}
        for pid in process_tree.all_pids():
            with suppress(OSError, IndexError):  # it has ended
                children.setdefault(int(process_tree.status(pid)[1]), []).append(pid)
        # Parents come first: a script whose program has ended would go on with its next line.
        found = children.pop(os.getpid(), [])
        for pid in found:
            found.extend(children.pop(pid, ()))
        for pid in [pid for pid in found if not (number == signal.SIGTERM and process_tree.is_told_by_leader(pid))]:
            with suppress(OSError):  # it has ended, or belongs to another user
                os.kill(pid, number)


def supervise(order: Order, signals: int) -> Ending:
    """`signals`: a pipe with the numbers of the signals that this process gets."""
    orders = Orders(order)
    if lease_clock() >= orders.term.stop_at:
        return Ending(was_stopped=True, was_overdue=True)
    is_adopting, kills = adopt_orphans(), MemoryKills(order.memory_events_path)
    reading, writing = os.pipe()
    try:
        child = subprocess.Popen(
            order.words,
            cwd=order.directory or None,
            env=order.environment,
            stdin=subprocess.DEVNULL,
            stdout=writing,
            stderr=writing,
            start_new_session=True,
            preexec_fn=prefer_as_victim,
        )
    except (OSError, ValueError) as error:
        return Ending(problem=start_problem(order, error))
    os.close(writing)
    with suppress(OSError):  # there is no record, or its disk is full
        os.write(order.record_descriptor, f"{child.pid} {identity_of(child.pid)}\n".encode())
    output, tree = Output(reading, order.log_path), Tree(child.pid, is_adopting)
    kill_at, was_stopped, had_kill, is_late = NEVER, False, False, False
    while True:
        pause, due_at = (LOOK_SECONDS, orders.term.stop_at) if kill_at == NEVER else (0.1, NEVER)
        sources = [0, signals] if orders.is_open else [signals]
        ready = select.select(sources, [], [], max(0.0, min(pause, due_at - lease_clock())))[0]
        graces = orders.read() if 0 in ready else []
        if signals in ready and set(os.read(signals, 4096)) - {signal.SIGCHLD}:
            graces.append(order.grace_seconds)  # a service manager may signal all processes at once
        if kill_at == NEVER and lease_clock() >= orders.term.stop_at:
            is_late = tree.code is None
            graces.append(order.grace_seconds)
        if tree.code is None:
            was_stopped, had_kill = was_stopped or bool(graces), kills.is_recent()
        if not tree.is_running():
            break
        if tree.code is not None and kill_at == NEVER:
            graces.append(order.grace_seconds)  # what the command has left running would keep its devices
        if graces:
            if kill_at == NEVER:  # only once: a second signal could end a program while it writes its checkpoint
                tree.send(signal.SIGTERM)
                tree.send(signal.SIGCONT)
            kill_at = min(kill_at, lease_clock() + min(graces))
        if kill_at != NEVER and lease_clock() >= min(kill_at, orders.term.kill_at):
            tree.send(signal.SIGKILL)  # again and again: a process may have started another one meanwhile
    output.finish()
    assert tree.code is not None, "the command is a child of this process"
    return Ending(tree.code, "", was_stopped, had_kill, output.tail.decode(errors="replace"), output.problem, is_late)


def start_problem(order: Order, error: OSError | ValueError) -> str:
    reason = error.strerror if isinstance(error, OSError) else error
    if order.directory and not (os.path.isdir(order.directory) and os.access(order.directory, os.X_OK)):
        return f"cannot enter the directory {order.directory}: {reason}"
    return f"cannot run {order.words[0]}: {reason}"


def identity_of(pid: int) -> str:
    """What tells a process from every later one with its pid, also after a reboot. Raises OSError."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return f"{file.read().strip()}/{int(process_tree.status(pid)[19])}"


def prctl(option: int, value: int) -> bool:
    """Returns whether the system has set this option of the process."""
    if not sys.platform.startswith("linux"):
        return False
    import ctypes

    return bool(ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) == 0)


def adopt_orphans() -> bool:
    return os.path.isdir("/proc/self") and prctl(PR_SET_CHILD_SUBREAPER, 1)


def prefer_as_victim() -> None:
    """Without memory, the kernel should kill a job and not the worker."""
    with suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("500")


def main() -> None:
    signals, wake_up = os.pipe()
    os.set_blocking(wake_up, False)
    signal.set_wakeup_fd(wake_up, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, lambda *_: None)
    # Without a buffer, which could take the next line with it.
    with open(0, "rb", buffering=0, closefd=False) as orders:
        line = orders.readline()
    if line.endswith(b"\n"):  # otherwise the worker was killed
        ending = supervise(Order(*json.loads(line)), signals)
        with suppress(BrokenPipeError):
            print(json.dumps(ending), flush=True)
    os._exit(0)  # a thread may hang on the disk of the log
