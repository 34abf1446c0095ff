"""Keeps the children that `multiprocessing` forks inside a `stoppable` block alive until their parent has saved.

Slurm, systemd and `job claim` signal all processes. The step of a parent whose workers have been killed would fail or
hang before its next check. So these children accept a stop signal only from their parent, for as long as that runs.
Only a blocked signal shows its sender, and bypasses the handler of a DataLoader.

A child of the fork server, the default from Python 3.14 on, is protected in the same way. `multiprocessing` has no
hooks for that, so three of its functions are wrapped. A child of `spawn` is not protected: programs choose that method
for processes such as ranks, whose parent only waits, and relies on the signal to stop them.
"""

import _thread
import multiprocessing.context
import multiprocessing.spawn
import multiprocessing.util
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import Any, Callable, Collection, Final, Iterator, Sequence

from raftkv.client.process import fork
from raftkv.client.process.stop_signals import make_main_thread_wakeable, run_in_child, wake_main_thread

_CAN_PROTECT: Final = hasattr(signal, "sigwaitinfo")  # macOS and Windows lack it.
PENDING_S_MAX: Final = 10.0
POLL_S: Final = 0.01

_blocks: list[Collection[int]] = []
"""The signals of each open block of `protecting`. A child inherits them, and so protects its own children."""
_blocked: set[int] = set()
"""The signals from which this process is protected."""
_helpers: dict[int, set[int]] = {}
"""The signals that the fork server and the resource tracker block, by process id, if they were started in a block."""


@contextmanager
def protecting(numbers: Collection[int]) -> Iterator[None]:
    """Protect the children that any thread forks during the block from these signals."""
    if _CAN_PROTECT:
        _wrap_multiprocessing()
    _blocks.append(numbers)
    try:
        yield
    finally:
        _blocks.remove(numbers)


def _stop_signals() -> set[int]:
    return {number for signals in _blocks for number in signals}


def _protect_fork(_: object) -> None:
    # A child of the fork server gets here too, when it is protected already.
    if _CAN_PROTECT and _blocks and not _blocked:
        parent = os.getppid()
        _protect(parent, lambda: os.getppid() == parent)


def _protect(parent: int, is_parent_alive: Callable[[], bool]) -> None:
    numbers = _stop_signals()
    _blocked.update(numbers)
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    _unblock_for_subprocesses(numbers)
    make_main_thread_wakeable()
    inherited = {int(number): signal.getsignal(number) for number in numbers}
    fork.new_thread("raftkv-signals", _filter_signals, parent, is_parent_alive, inherited).start()


def _unblock_in_child() -> None:
    """A fork inherits the blocked signals, but not the thread that accepts them."""
    if _blocked:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _blocked)
        _blocked.clear()


def _unblock_for_subprocesses(numbers: Collection[int]) -> None:
    """A program would inherit the blocked signals, and could not be terminated. Python has no hook for that."""

    def unblocked(start: Callable[..., Any]) -> Callable[..., Any]:
        def start_unblocked(*arguments: Any, **options: Any) -> Any:
            with _changed_mask(signal.SIG_UNBLOCK, numbers):
                return start(*arguments, **options)

        return start_unblocked

    def with_own_mask(spawn: Callable[..., int]) -> Callable[..., int]:
        # This process stays protected meanwhile, also from a signal that the new program sends at once.
        def spawn_unblocked(*arguments: Any, **options: Any) -> int:
            options.setdefault("setsigmask", signal.pthread_sigmask(signal.SIG_BLOCK, ()) - {*numbers})
            return spawn(*arguments, **options)

        return spawn_unblocked

    def system(command: Any) -> int:
        # The original starts the shell and waits for it in one call, so this process would be unprotected meanwhile.
        return os.waitpid(os.posix_spawn("/bin/sh", ["sh", "-c", command], None), 0)[1]

    popen: Any = subprocess.Popen
    popen.__init__ = unblocked(popen.__init__)
    for name in ("execv", "execve"):  # The other forms of `exec` call these two.
        setattr(os, name, unblocked(getattr(os, name)))
    for name in ("posix_spawn", "posix_spawnp"):
        setattr(os, name, with_own_mask(getattr(os, name)))
    os.system = system


@contextmanager
def _changed_mask(how: int, numbers: Collection[int]) -> Iterator[None]:
    mask = signal.pthread_sigmask(how, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _filter_signals(parent: int, is_parent_alive: Callable[[], bool], inherited: dict[int, Any]) -> None:
    while True:
        info = signal.sigwaitinfo(inherited)
        handler = signal.getsignal(info.si_signo)
        has_own_handler = callable(handler) and handler is not inherited[info.si_signo]
        if info.si_pid not in (parent, os.getpid()) and is_parent_alive() and not has_own_handler:
            continue
        if (data := sys.modules.get("torch.utils.data")) and data.get_worker_info() and not has_own_handler:
            os._exit(0)  # A DataLoader reports any other exit as an error.
        if callable(handler):
            _thread.interrupt_main(signal.Signals(info.si_signo))
            wake_main_thread()
        elif handler != signal.SIG_IGN:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, inherited)
            signal.raise_signal(info.si_signo)


# Children that inherit nothing from their parent but the blocked signals: those of the fork server, and of `spawn`.


@cache
def _wrap_multiprocessing() -> None:
    """The wrappers stay, because the fork server outlasts the block, and later children have to unblock its signals."""
    _wrap_terminate()
    util: Any = multiprocessing.util
    spawn: Any = multiprocessing.spawn
    util.spawnv_passfds = partial(_start_interpreter, util.spawnv_passfds)
    spawn.get_preparation_data = partial(_preparation_data, spawn.get_preparation_data)


def _start_interpreter(start: Callable[..., int], path: object, args: Sequence[object], passfds: object) -> int:
    """Start a child of `spawn`, or else the fork server or the resource tracker."""
    numbers = _stop_signals()
    if "--multiprocessing-fork" in args:
        if numbers:
            _warn_once('was started by "spawn"', "forkserver")
        with _changed_mask(signal.SIG_UNBLOCK, _blocked):
            return start(path, args, passfds)
    # Without its fork server, a parent takes all children for killed. Both helpers exit when their last user does.
    with _changed_mask(signal.SIG_BLOCK, numbers):
        process_id = start(path, args, passfds)
    _helpers[process_id] = numbers
    return process_id


def _preparation_data(get: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
    """What a new child unpickles before it imports the program. It ignores the keys that it does not know."""
    data = get(name)
    return data | {"raftkv": _FirstCalls(data["sys_path"])}


class _FirstCalls:
    """Its pickle makes a child of the fork server call `_begin_served_child`."""

    def __init__(self, import_path: list[str]) -> None:
        self._import_path = import_path

    def __reduce__(self) -> tuple[Any, ...]:
        calls = []
        popen: Any = type(multiprocessing.context.get_spawning_popen())
        if getattr(popen, "method", "") == "forkserver":
            numbers = _stop_signals()
            server = sys.modules["multiprocessing.forkserver"]._forkserver._forkserver_pid
            inherited = numbers if server is None else _helpers.get(server, set())  # A missing server starts next.
            if inherited:
                # The child may find raftkv only on the program's import path.
                calls.append(_Call(multiprocessing.spawn.prepare, {"sys_path": self._import_path}))
                calls.append(_Call(_begin_served_child, os.getpid(), inherited, numbers))
            elif numbers:
                # A protected child whose server is killed would be left behind, because its parent forgets it.
                _warn_once("comes from a fork server that has been running since before the block", "fork")
        return tuple, (calls,)


def _wrap_terminate() -> None:
    """Make `terminate` wait while the child has a SIGTERM pending, because its filter has not started or not run yet.

    The kernel would merge the two signals and keep the first sender, so the child would ignore its parent's.
    """
    from multiprocessing import popen_fork  # imported late, because that fails on Windows

    popen: Any = popen_fork.Popen  # The class of the fork server's children inherits from it.
    terminate = popen.terminate

    def terminate_separately(self: Any) -> None:
        gives_up_at = time.monotonic() + PENDING_S_MAX
        while self.poll() is None and _has_sigterm_pending(self.pid) and time.monotonic() < gives_up_at:
            time.sleep(POLL_S)
        terminate(self)

    popen.terminate = terminate_separately


def _has_sigterm_pending(process_id: int) -> bool:
    with suppress(OSError), open(f"/proc/{process_id}/status", "rb") as status:
        masks = (int(line.split()[1], 16) for line in status if line.startswith(b"ShdPnd:"))
        return bool(next(masks, 0) >> (signal.SIGTERM - 1) & 1)
    return False


class _Call:
    """Unpickling it calls the function."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def _begin_served_child(parent: int, inherited: set[int], numbers: set[int]) -> None:
    """Protect a child of the fork server from `numbers`, and unblock the other signals that it has `inherited`."""

    def is_parent_alive() -> bool:
        process = multiprocessing.parent_process()  # It is None until the program is imported.
        return process is None or process.is_alive()

    signal.pthread_sigmask(signal.SIG_UNBLOCK, inherited - numbers)
    if numbers:
        _wrap_multiprocessing()
        _blocks.append(numbers)
        _protect(parent, is_parent_alive)


@cache
def _warn_once(cause: str, method: str) -> None:
    import logging  # imported late, so that it does not slow the start of the command line

    logging.getLogger("raftkv.client").warning(
        "a child process in a `stoppable` block %s. Unless it handles the signal itself, a signal to all processes "
        "kills it, and the step may then hang without a save. To protect it, begin the program with "
        '`multiprocessing.set_start_method("%s")`, and choose no other method. An executor with `max_tasks_per_child` '
        'also needs `mp_context=multiprocessing.get_context("forkserver")`',
        cause,
        method,
    )


run_in_child(_unblock_in_child)
multiprocessing.util.register_after_fork(_protect_fork, _protect_fork)
