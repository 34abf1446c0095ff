"""Keeps the children that `multiprocessing` forks inside a `stoppable` block alive until their parent has saved.

Slurm, systemd and `job claim` signal all processes. The step of a parent whose workers have been killed would fail or
hang before its next check. So these children accept a stop signal only from their parent, for as long as that runs.
Only a blocked signal shows its sender, and bypasses the handler of a DataLoader.
"""

import _thread
import multiprocessing.util
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from typing import Any, Collection, Iterator

from raftkv.client.process import fork
from raftkv.client.process.stop_signals import make_main_thread_wakeable, run_in_child, wake_main_thread

_blocks: list[Collection[int]] = []
"""The signals of each open block of `protecting`. A child inherits them, and so protects its own children."""
_blocked: set[int] = set()
"""The signals from which this process is protected."""


@contextmanager
def protecting(numbers: Collection[int]) -> Iterator[None]:
    """Protect the children that any thread forks during the block from these signals."""
    _blocks.append(numbers)
    try:
        yield
    finally:
        _blocks.remove(numbers)


def _protect_child(_: object) -> None:
    numbers = {number for signals in _blocks for number in signals}
    if numbers and hasattr(signal, "sigwaitinfo"):
        _blocked.update(numbers)
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        _unblock_for_subprocesses(numbers)
        make_main_thread_wakeable()
        inherited = {int(number): signal.getsignal(number) for number in numbers}
        fork.new_thread("raftkv-signals", _filter_signals, os.getppid(), inherited).start()


def _unblock_in_child() -> None:
    """A fork inherits the blocked signals, but not the thread that accepts them."""
    if _blocked:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _blocked)
        _blocked.clear()


def _unblock_for_subprocesses(numbers: Collection[int]) -> None:
    """A program would inherit the blocked signals, and could not be terminated. `subprocess` has no hook for that."""
    popen: Any = subprocess.Popen
    start = popen.__init__

    def start_unblocked(*arguments: Any, **options: Any) -> None:
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        try:
            start(*arguments, **options)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    popen.__init__ = start_unblocked


def _filter_signals(parent: int, inherited: dict[int, Any]) -> None:
    while True:
        info = signal.sigwaitinfo(inherited)
        handler = signal.getsignal(info.si_signo)
        has_own_handler = callable(handler) and handler is not inherited[info.si_signo]
        if info.si_pid not in (parent, os.getpid()) and os.getppid() == parent and not has_own_handler:
            continue
        if (data := sys.modules.get("torch.utils.data")) and data.get_worker_info() and not has_own_handler:
            os._exit(0)  # A DataLoader reports any other exit as an error.
        if callable(handler):
            _thread.interrupt_main(signal.Signals(info.si_signo))
            wake_main_thread()
        elif handler != signal.SIG_IGN:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, inherited)
            signal.raise_signal(info.si_signo)


run_in_child(_unblock_in_child)
multiprocessing.util.register_after_fork(_protect_child, _protect_child)
