"""Keeps the children that `multiprocessing` starts inside a `stoppable` block alive until their parent has saved.

Slurm, systemd and `job claim` signal all processes. The step of a parent whose workers have been killed would fail or
hang before its next check. So these children accept a stop signal only from their parent, for as long as that runs.
Only a blocked signal shows its sender, and bypasses the handler of a DataLoader.

A child of the fork server, the default from Python 3.14 on, is protected in the same way. `multiprocessing` has no
hooks for that, so three of its functions are wrapped. A child of `spawn` is protected only if a block has a `save`.
Programs also choose that method for ranks, whose parent only waits, and relies on the signal to stop them.
"""

import _thread
import multiprocessing.context
import multiprocessing.spawn
import multiprocessing.util
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import Any, Callable, Collection, Final, Iterator, NamedTuple, Sequence

from raftkv.client.process import fork
from raftkv.client.process.stop_signals import make_main_thread_wakeable, run_in_child, wake_main_thread

_CAN_PROTECT: Final = hasattr(signal, "sigwaitinfo")  # macOS and Windows lack it.
PENDING_S_MAX: Final = 10.0
POLL_S: Final = 0.01
HANDLER_POLL_S: Final = 0.2


class _Block(NamedTuple):
    numbers: Collection[int]
    has_save: bool


_blocks: list[_Block] = []
"""The open blocks of `protecting`. A child inherits them, and so protects its own children."""
_blocked: set[int] = set()
"""The signals from which this process is protected."""
_helpers: dict[int, set[int]] = {}
"""The signals that the fork server and the resource tracker block, by process id, if they were started in a block."""
_next_spawn = threading.local()
"""Its `numbers` are the signals that the thread's next child of `spawn` was told to expect blocked."""


@contextmanager
def protecting(numbers: Collection[int], *, has_save: bool) -> Iterator[None]:
    """Protect the children that any thread starts during the block from these signals."""
    if _CAN_PROTECT:
        _wrap_multiprocessing()
    block = _Block(numbers, has_save)
    _blocks.append(block)
    try:
        yield
    finally:
        _blocks.remove(block)


def _stop_signals() -> set[int]:
    return {number for block in _blocks for number in block.numbers}


def _has_save() -> bool:
    return any(block.has_save for block in _blocks)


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
    def has_own_handler(number: int) -> bool:
        return callable(handler := signal.getsignal(number)) and handler is not inherited[number]

    # A rank takes seconds to reach its own `stoppable` block, and its parent may be waiting for it to stop.
    withheld: set[int] = set()
    while True:
        if info := signal.sigtimedwait(inherited, HANDLER_POLL_S) if withheld else signal.sigwaitinfo(inherited):
            if info.si_pid in (parent, os.getpid()) or not is_parent_alive():
                _deliver(info.si_signo, has_own_handler(info.si_signo), inherited)
            else:
                withheld.add(info.si_signo)
        for number in [*filter(has_own_handler, withheld)]:
            withheld.remove(number)
            _deliver(number, True, inherited)


def _deliver(number: int, has_own_handler: bool, blocked: Collection[int]) -> None:
    """Do what the signal would have done if it were not blocked."""
    # The main thread of a new child may still be importing that module.
    get_worker_info = getattr(sys.modules.get("torch.utils.data"), "get_worker_info", None)
    if get_worker_info and get_worker_info() and not has_own_handler:
        os._exit(0)  # A DataLoader reports any other exit as an error.
    if callable(handler := signal.getsignal(number)):
        _thread.interrupt_main(signal.Signals(number))
        wake_main_thread()
    elif handler != signal.SIG_IGN:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)
        signal.raise_signal(number)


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
    if "--multiprocessing-fork" in args:
        numbers = vars(_next_spawn).pop("numbers", set())
        with _changed_mask(signal.SIG_UNBLOCK, _blocked - numbers), _changed_mask(signal.SIG_BLOCK, numbers):
            return start(path, args, passfds)
    numbers = _stop_signals()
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
    """Its pickle makes a child that starts with blocked signals call `_begin_child`."""

    def __init__(self, import_path: list[str]) -> None:
        self._import_path = import_path

    def __reduce__(self) -> tuple[Any, ...]:
        numbers = _stop_signals()
        inherited: set[int] = set()
        method = getattr(multiprocessing.context.get_spawning_popen(), "method", "")
        if method == "forkserver":
            inherited = _signals_of_fork_server(numbers)
        elif method == "spawn":
            inherited = numbers if _has_save() else set()
            _next_spawn.numbers = inherited
        if not inherited:
            return tuple, ()
        # The child may find raftkv only on the program's import path.
        set_path = _Call(multiprocessing.spawn.prepare, {"sys_path": self._import_path})
        return tuple, ([set_path, _Call(_begin_child, os.getpid(), inherited, numbers, _has_save())],)


def _signals_of_fork_server(numbers: set[int]) -> set[int]:
    """The signals that the server of the next child blocks. If these are not among them, a new server is started."""
    from multiprocessing import forkserver

    server: Any = forkserver._forkserver
    with server._lock:
        if not numbers <= _helpers.get(server._forkserver_pid, set()):
            # The old server continues to serve the children that it has, and exits with the program.
            server._forkserver_pid = None
        return numbers if server._forkserver_pid is None else _helpers.get(server._forkserver_pid, set())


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


def _begin_child(parent: int, inherited: set[int], numbers: set[int], has_save: bool) -> None:
    """Protect a child of the fork server or of `spawn` from `numbers`, and unblock the rest of `inherited`."""

    def is_parent_alive() -> bool:
        process = multiprocessing.parent_process()  # It is None until the program is imported.
        return process is None or process.is_alive()

    signal.pthread_sigmask(signal.SIG_UNBLOCK, inherited - numbers)
    if numbers:
        _wrap_multiprocessing()
        _blocks.append(_Block(numbers, has_save))
        _protect(parent, is_parent_alive)


run_in_child(_unblock_in_child)
multiprocessing.util.register_after_fork(_protect_fork, _protect_fork)
