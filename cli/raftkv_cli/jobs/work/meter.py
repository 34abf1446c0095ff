"""Measures the CPU time and the peak memory of a job's processes, in the job's supervisor."""

import resource
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import Final

from raftkv.common.processes import all_pids
from raftkv_cli.supervision.supervisor import Supervisor

FIRST_PAUSE_SECONDS: Final = 0.1
"""The pause doubles with each sample, so that short jobs get several samples and long jobs cost little."""
PAUSE_SECONDS_MAX: Final = 1.0
IDLE_FACTOR: Final = 100
"""A pause is at least this many times as long as its sample's CPU time, which grows with the job's memory."""
SAMPLES_MIN: Final = 3
LAUNCHERS: Final = frozenset({"docker", "docker-compose", "nerdctl", "kubectl", "srun", "sbatch", "systemd-run"})
"""Programs whose work runs in processes that are not their descendants."""
GIB: Final = 2**30


class Meter:
    """Create it before the command is started, and call `start` afterwards.

    It samples in a thread, because reading the memory map of a process can block, and the supervisor has deadlines.
    """

    def __init__(self) -> None:
        self._began_at = time.monotonic()
        self._others = set(all_pids())
        """The processes that do not belong to the job. A large machine has thousands, which no sample should read."""
        self._peak_bytes = 0
        self._samples = 0
        self._launcher = ""
        self._misses_memory = False
        self._misses_times = sys.platform != "linux"  # Only Linux lets the supervisor adopt orphans.

    def start(self) -> None:
        with suppress(RuntimeError):  # The limit of threads is reached, so the memory stays unknown.
            threading.Thread(target=self._keep_sampling, daemon=True).start()

    def result(self) -> dict[str, float | str]:
        """The fields of `used` in `Job.logs`, without those that are unknown. Call it when all processes are reaped."""
        found: dict[str, float | str] = {"seconds": round(time.monotonic() - self._began_at, 3)}
        if self._launcher:
            return found | {"launcher": self._launcher}
        # This includes daemons, because the supervisor has adopted and reaped them.
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        if not self._misses_times:
            found["cpu_seconds"] = round(children.ru_utime + children.ru_stime, 3)
        if self._samples >= SAMPLES_MIN and not self._misses_memory:
            # ru_maxrss is only that of the largest process, but it does not miss a peak between two samples.
            # A small value is that of this process, of which the command was a copy before its exec.
            is_own = children.ru_maxrss <= resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            found["mem_gb"] = round(max(self._peak_bytes, 0 if is_own else 1024 * children.ru_maxrss) / GIB, 6)
        return found

    def _keep_sampling(self) -> None:
        processes, pause = Supervisor(0, is_adopting=True), FIRST_PAUSE_SECONDS
        while True:
            time.sleep(pause)
            began = time.thread_time()
            try:
                self._sample(processes)
            except Exception:  # Whatever /proc answers, the job must go on, and a peak may have been missed.
                self._misses_memory = True
                return
            pause = max(min(2 * pause, PAUSE_SECONDS_MAX), IDLE_FACTOR * (time.thread_time() - began))

    def _sample(self, processes: Supervisor) -> None:
        pids, total_bytes = set(all_pids()), 0
        own = processes.find(sorted(pids - self._others))
        self._others = pids.difference(each.pid for each in own)
        for each in own:
            if each.name in LAUNCHERS:
                self._launcher = each.name
            if each.ignores(signal.SIGCHLD):  # The kernel drops the CPU times of this process's children.
                self._misses_times = True
            try:
                total_bytes += proportional_bytes(each.pid)
            except PermissionError:  # It runs as another user, as under sudo. The kernel also refuses for a zombie.
                self._misses_memory |= not has_exited(each.pid)
            except (FileNotFoundError, ProcessLookupError):  # It has exited.
                pass
        self._peak_bytes = max(self._peak_bytes, total_bytes)
        self._samples += bool(total_bytes)


def proportional_bytes(pid: int) -> int:
    """The Pss of a process, which divides each shared page among its users. Raises OSError.

    A sum of Rss would count the model of a training once more for each forked data loader.
    """
    with open(f"/proc/{pid}/smaps_rollup", "rb") as file:
        return sum(1024 * int(line.split()[1]) for line in file if line.startswith(b"Pss:"))


def has_exited(pid: int) -> bool:
    """Whether a process has given up its memory. It may still wait to be reaped."""
    with suppress(OSError), open(f"/proc/{pid}/statm", "rb") as file:
        return file.read().startswith(b"0 ")
    return True
