"""Has torchrun send a stop signal to a rank alone if the rank handles it, and to its children only afterwards.

torch signals the rank's whole process group. That kills the workers of a DataLoader, whose exit raises an error in the
middle of the checkpoint that the rank saves. And torch waits only for the rank itself, although a shell exits at once
while the script that it has started is still saving. So the whole group is awaited, for as long as torch waits.
"""

import logging
import os
import signal
import time
from contextlib import suppress
from functools import wraps
from typing import Any, Final

from torch.distributed.elastic.multiprocessing.api import SubprocessContext

from raftkv.common.processes import all_pids, read_process, read_processes

PRIVATE_NAMES: Final = {SubprocessContext: "_close .subprocess_handlers"}
POLL_S: Final = 0.1
_MARK: Final = "_is_wrapped_by_raftkv"

logger = logging.getLogger(__name__)


def install() -> None:
    """Wrap the method by which torch stops ranks, once."""
    close = SubprocessContext._close
    if hasattr(close, _MARK):
        return

    @wraps(close)
    def close_ranks_first(context: Any, death_sig: signal.Signals, timeout: int = 30) -> None:
        running = [rank for rank in context.subprocess_handlers.values() if rank.proc.poll() is None]
        saving = [rank for rank in running if _is_python_with_handler(rank.proc.pid, death_sig)]
        for rank in saving:
            _signal_alone(rank, timeout)
        ends_at = time.monotonic() + timeout
        close(context, death_sig=death_sig, timeout=timeout)
        for rank in saving:
            with suppress(OSError):  # its children have exited, too
                os.killpg(rank.proc.pid, death_sig)
        groups = {rank.proc.pid for rank in running}
        while (groups := _running_groups(groups)) and time.monotonic() < ends_at:
            time.sleep(POLL_S)
        for group in groups:
            with suppress(OSError):
                os.killpg(group, signal.SIGKILL)
                logger.warning("killed the processes that a rank (pid %d) has left running, after %g s", group, timeout)

    setattr(close_ranks_first, _MARK, True)
    SubprocessContext._close = close_ranks_first


def _signal_alone(rank: Any, timeout: int) -> None:
    """Replace the method by which torch signals a rank. SIGKILL still goes to its whole group."""

    def close(death_sig: signal.Signals) -> None:
        if death_sig == signal.SIGKILL:
            text = "a rank (pid %d) is killed after %g s. If it was saving, that save is lost: raise --shutdown-timeout"
            logger.warning(text, rank.proc.pid, timeout)
            type(rank).close(rank, death_sig)
        else:
            rank.proc.send_signal(death_sig)

    rank.close = close


def _is_python_with_handler(pid: int, number: int) -> bool:
    """Whether the process is Python and handles the signal. Other programs, such as shells, may not pass it on."""
    with suppress(OSError):  # it has exited, or there is no /proc
        return read_process(pid).catches(number) and "python" in os.path.basename(os.readlink(f"/proc/{pid}/exe"))
    return False


def _running_groups(groups: set[int]) -> set[int]:
    """Those of the process groups that still have a process other than a zombie. Without /proc, none."""
    if not groups:
        return set()
    return groups & {each.group for each in read_processes(all_pids()) if each.state not in b"ZX"}
