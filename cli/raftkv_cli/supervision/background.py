"""Finds out whether a job's command has exited while its work still ran in the background. This needs /proc.

`nohup python train.py &` leaves its work behind, whereas `nvidia-smi -l 1 & python train.py` leaves only a helper. A
leftover counts as work in two cases:

- No program has run beside it for a while and to its end, so there is nothing that it could have helped.
- It goes on computing after the command's exit, as the slower one of two trainings does.

The daemon of a tool is never work. It has a session of its own, and no sign that a shell has started it with &.
"""

import os
import signal
import threading
from enum import IntEnum
from typing import Final, Iterable, Iterator, NamedTuple, Sequence

from raftkv.common.processes import Process, children_of, cpu_seconds_of, is_shell, pipe_at, read_processes
from raftkv_cli.supervision.stop_report import does_no_work, listed
from raftkv_cli.supervision.supervisor import NEVER, lease_clock

IDLE_TOOLS: Final = frozenset(["nvidia-smi", "sleep", "tail", "top", "watch"])
"""These only wait or watch, so nothing is lost if one of them is left by itself."""
SMALL_TOOLS: Final = IDLE_TOOLS | {"cat", "date", "free", "grep", "head", "ls", "pgrep", "ps", "tee"}
"""A script runs these to pause or to report after it has started its work, and a monitor consists of them."""
SAMPLE_SECONDS_MIN: Final = 0.005
SAMPLE_SECONDS_MAX: Final = 0.2
SAMPLE_SHARE: Final = 0.02
"""The time between two samples is this share of the time since the start, so that short jobs are seen too."""
SEEN_MAX: Final = 256
SIGNALLED: Final = 128
BESIDE_SECONDS_MIN: Final = 0.4
"""A briefer program, such as `git log` or `xargs`, is no work that another program could have helped."""
QUIET_SECONDS: Final = 1.0
"""A leftover is idle if it has used less than its limit of cores for this long."""
BUSY_CORES: Final = 0.03
"""This is low, because a training may mostly wait for its data."""
TOOL_BUSY_CORES: Final = 0.15
"""The limit for small tools, and for what a tool may have started. Those can poll, as the servers of Ray do."""
BUSY_SECONDS: Final = 5.0
"""A helper can compute for this long, because it is still starting or is shutting down."""


class Weight(IntEnum):
    SHELL = 0
    SMALL_TOOL = 1
    PROGRAM = 2


class Seen(NamedTuple):
    """A process that a shell of the command has run."""

    since: float
    at: float
    """When it was first and last seen, as times of `lease_clock`."""
    weight: Weight
    path: tuple[int, ...]
    """The pids of its shells, and its own."""


class BackgroundWatch:
    """Samples what the command with this pid runs. After the command's success, call `is_decided` until it is true."""

    def __init__(self, pid: int) -> None:
        self._work: dict[int, str] = {}
        """The name of each leftover that is work, by the pid of its first process."""
        self._computing: dict[int, str] = {}
        """The leftovers that were found to compute, but may have exited since."""
        self._pid = pid
        self._session = next((each.session for each in read_processes([pid])), 0)
        # A shell makes its background processes ignore SIGQUIT. That shows nothing if the command inherits the same.
        self._is_quit_ignored = signal.getsignal(signal.SIGQUIT) is signal.SIG_IGN
        self._seen: dict[int, Seen] = {}
        self._exited = threading.Event()
        self._exited_at = NEVER
        self._measured_at = NEVER
        self._cpu_seconds: dict[int, float] = {}
        threading.Thread(target=self._keep_sampling, daemon=True).start()

    def stop_sampling(self) -> None:
        self._exited.set()

    def cut_off(self, orphan_codes: Iterable[int] = ()) -> str:
        """The leftovers that are work, in words. One that computes and then fails is no helper that shuts down."""
        has_failed = any(0 < code < SIGNALLED for code in orphan_codes)
        return listed([*(self._work or (self._computing if has_failed else {})).values()])

    def is_decided(self, leftovers: Sequence[Process]) -> bool:
        """Whether the leftovers can be stopped. `leftovers` has parents before their children.

        One scan is not enough: a process that was forked just before the exit has not started its program yet.
        """
        now, found = lease_clock(), _trees(leftovers)
        trees = [tree for tree in found if tree[0].session == self._session or self._is_marked(tree)]
        work = [tree for tree in trees if not self._has_helped(tree)]
        # Each scan replaces the last one's finding, because `env` or a shell may have become a monitor since. Work that
        # has exited stays: it may have failed, and nobody has checked that.
        for tree in found:
            self._work.pop(tree[0].pid, None)
        self._work |= _names(work)
        if self._exited_at == NEVER:
            self._exited_at = now
            self._busy_among(trees, now)
        elif now >= self._measured_at + QUIET_SECONDS:
            busy = _names(self._busy_among(trees, now))
            self._computing |= busy
            if work or not busy:
                return True
            if now >= self._exited_at + BUSY_SECONDS:
                self._work |= busy
                return True
        return not leftovers

    def _keep_sampling(self) -> None:
        began_at, pause = lease_clock(), SAMPLE_SECONDS_MIN
        while not self._exited.wait(pause):
            now = lease_clock()  # It is read first, so that no process seems to have run later than it has.
            for path, weight in _run_by((self._pid,)):
                before = self._seen.pop(path[-1], None)
                self._seen[path[-1]] = Seen(before.since if before else now, now, weight, path)
            while len(self._seen) > SEEN_MAX:
                del self._seen[next(iter(self._seen))]
            pause = min(max(SAMPLE_SHARE * (now - began_at), SAMPLE_SECONDS_MIN), SAMPLE_SECONDS_MAX)

    def _is_marked(self, tree: Sequence[Process]) -> bool:
        """Whether a shell has certainly started these processes with &. The last one of `(a; b) &` has no such sign."""
        first = tree[0]
        # A handler, such as that of `timeout` or `srun`, hides what the shell has set.
        if first.catches(signal.SIGQUIT):
            return first.session == self._session
        # bash also ignores SIGQUIT for itself, as in `>(...)`.
        is_substitution = is_shell(first.pid) and _reads_pipe(first)
        return first.ignores(signal.SIGQUIT) and not (self._is_quit_ignored or is_substitution)

    def _has_helped(self, tree: Sequence[Process]) -> bool:
        """Whether something at least as weighty has run to its end beside these processes."""
        first, weight, is_marked = tree[0], max(map(_weight, tree)), self._is_marked(tree)
        # For the reader of a pipe, such as `tee`, the process that writes it decides.
        is_reader = _reads_pipe(first) and (weight is Weight.SMALL_TOOL or not is_marked)
        if is_reader or (weight is Weight.SMALL_TOOL and first.name in IDLE_TOOLS):
            return True
        started_at = (first.started_ticks + 1) / os.sysconf("SC_CLK_TCK")
        if not is_marked:  # A tool may have started it after the last sample.
            started_at -= 2 * SAMPLE_SECONDS_MAX
        beside = [seen for seen in self._seen.copy().values() if seen.at >= started_at and seen.weight >= weight]
        if is_marked and weight is Weight.PROGRAM:
            beside = [seen for seen in beside if seen.at - max(seen.since, started_at) >= BESIDE_SECONDS_MIN]
        return any(first.pid not in seen.path and not any(read_processes(seen.path)) for seen in beside)

    def _busy_among(self, trees: Sequence[Sequence[Process]], now: float) -> list[Sequence[Process]]:
        """Returns the trees that have computed since the last call."""

        def is_busy(tree: Sequence[Process]) -> bool:
            is_program = self._is_marked(tree) and max(map(_weight, tree)) is Weight.PROGRAM
            used = sum(self._cpu_seconds[each.pid] - before.get(each.pid, 0) for each in tree)
            return used >= (BUSY_CORES if is_program else TOOL_BUSY_CORES) * seconds

        before, seconds = self._cpu_seconds, now - self._measured_at
        self._cpu_seconds = {each.pid: cpu_seconds_of(each.pid) for tree in trees for each in tree}
        self._measured_at = now
        return [*filter(is_busy, trees)]


def _names(trees: Sequence[Sequence[Process]]) -> dict[int, str]:
    mains = {tree[0].pid: max(tree, key=_weight) for tree in trees}
    return {pid: f"{main.name} (pid {main.pid})" for pid, main in mains.items()}


def _reads_pipe(process: Process) -> bool:
    return pipe_at(f"/proc/{process.pid}/fd/0") is not None


def _weight(process: Process) -> Weight:
    if is_shell(process.pid):
        return Weight.SHELL
    return Weight.SMALL_TOOL if process.name in SMALL_TOOLS else Weight.PROGRAM


def _run_by(path: tuple[int, ...]) -> Iterator[tuple[tuple[int, ...], Weight]]:
    """Yields the last process of `path` if that is no shell, and otherwise all that it runs."""
    for process in read_processes(path[-1:]):
        if (weight := _weight(process)) is Weight.SHELL:
            for child in children_of(process.pid):
                yield from _run_by((*path, child))
        elif not does_no_work(process):  # A shell that is exiting cannot be recognized.
            yield path, weight


def _trees(processes: Sequence[Process]) -> list[list[Process]]:
    """Groups each orphan with its descendants."""
    trees: dict[int, list[Process]] = {}
    root_of: dict[int, int] = {}
    for each in processes:
        if not does_no_work(each):
            root_of[each.pid] = root_of.get(each.parent, each.pid)
            trees.setdefault(root_of[each.pid], []).append(each)
    return [*trees.values()]
