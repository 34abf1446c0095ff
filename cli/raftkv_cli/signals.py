"""Signal handling. Most verbs get stop signals, and the closing of their output pipe, as exceptions.

`raftkv dev` must always stop its child processes, and an exception from a signal handler, which can occur at any line,
could prevent that. So it uses `SignalInbox`, in which a signal only wakes up `wait`.
"""

import _thread  # `threading` has no `interrupt_main`, and cannot start a thread without waiting for it (`send_again`)
import os
import select
import signal
import sys
import time
from contextlib import contextmanager
from types import FrameType
from typing import Callable, Iterator, NoReturn, Sequence

from raftkv_cli import exit_codes


class SignalInbox:
    """Catches the signals `numbers` inside its `with` block. Works only in the main thread (signal.set_wakeup_fd).

    A signal that is ignored already, as under nohup, stays ignored.
    """

    def __init__(self, numbers: Sequence[signal.Signals]) -> None:
        self._numbers = numbers
        self._old_handlers: dict[signal.Signals, object] = {}
        self._read_fd = self._write_fd = self._old_wakeup_fd = -1

    def __enter__(self) -> "SignalInbox":
        assert self._read_fd < 0, "entered once"
        self._read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._read_fd, False)
        os.set_blocking(self._write_fd, False)
        self._old_wakeup_fd = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        for number in self._numbers:
            if signal.getsignal(number) is signal.SIG_IGN and number != signal.SIGCHLD:
                continue
            self._old_handlers[number] = signal.signal(number, ignore_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler)  # type: ignore[arg-type]  # what signal.signal gave
        signal.set_wakeup_fd(self._old_wakeup_fd)
        os.close(self._read_fd)
        os.close(self._write_fd)

    def wait(self, timeout_seconds: float) -> set[int]:
        """Waits at most `timeout_seconds` for a signal. Returns the signals received since the last call."""
        readable, _, _ = select.select([self._read_fd], [], [], max(0.0, timeout_seconds))
        if not readable:
            return set()
        return set(os.read(self._read_fd, 4096)) & set(self._numbers)


@contextmanager
def handled(names: Sequence[str], handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Installs `handler` for the named signals during the block. Signals that the system lacks are skipped.

    A signal that is already ignored, as under nohup, stays ignored, also in the commands that are started.
    """
    numbers = [getattr(signal, name) for name in names if hasattr(signal, name)]
    numbers = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, old_handler in before.items():
            signal.signal(number, old_handler)


class Terminated(KeyboardInterrupt):
    """SIGTERM or SIGHUP, handled like Ctrl-C: the verb releases what it holds or waits for."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number
        self.exit_code = exit_codes.SIGNALLED + number


@contextmanager
def signals_as_exceptions() -> Iterator[None]:
    """Raises Terminated on SIGTERM and SIGHUP, so that locks and places in queues are released.

    Otherwise others would wait until the lease expires. Process 1 of a container would even ignore these signals.
    """

    def terminate(number: int, _frame: FrameType | None) -> NoReturn:
        raise Terminated(number)

    def repeat(dropped: "sys.UnraisableHookArgs") -> None:
        # Python discards an exception that a signal handler raises inside a destructor, and every import runs some
        # destructors. Send the signal again, so that it is not lost.
        if isinstance(dropped.exc_value, KeyboardInterrupt):
            send_again(getattr(dropped.exc_value, "number", signal.SIGINT))
        else:
            hook_before(dropped)

    hook_before, sys.unraisablehook = sys.unraisablehook, repeat
    try:
        with handled(("SIGTERM", "SIGHUP"), terminate), timely_signal_handling():
            yield
    finally:
        sys.unraisablehook = hook_before


def start_thread(function: Callable[[], None]) -> None:
    """Starts a daemon thread without importing `threading`, and returns once it runs. Raises RuntimeError.

    Otherwise, on a busy machine, the thread could first run while the interpreter of a short verb is being finalized.
    """
    has_started = _thread.allocate_lock()
    has_started.acquire()

    def run() -> None:
        has_started.release()
        function()

    _thread.start_new_thread(run, ())
    has_started.acquire()


def send_again(number: int) -> None:
    """Sends a signal to this thread after a short delay, in which the caller can return."""
    caller = _thread.get_ident()

    def send() -> None:
        time.sleep(0.01)
        if hasattr(signal, "pthread_kill"):
            signal.pthread_kill(caller, number)
        else:
            _thread.interrupt_main(signal.Signals(number))

    _thread.start_new_thread(send, ())  # waiting for its start would use up the delay


INTERRUPT_SECONDS = 0.05, 0.5


@contextmanager
def timely_signal_handling() -> Iterator[None]:
    """Makes sure that the main thread handles signals promptly during the block, even while it is blocked in a wait.

    A signal does not interrupt the wait if it is delivered to another thread, or just before the wait begins. Its
    handler would then run only when the wait returns, and `raftkv lock` would keep running after SIGTERM. So after each
    signal, a helper thread interrupts the main thread again with SIGURG.
    """
    if not hasattr(signal, "pthread_kill"):  # on Windows, the client's waits are short enough
        yield
        return
    main_thread = _thread.get_ident()
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)

    def interrupt() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while received := os.read(read_end, 4096):
            if set(received) == {signal.SIGURG}:
                continue  # this thread's own SIGURG
            for seconds in INTERRUPT_SECONDS:
                time.sleep(seconds)
                signal.pthread_kill(main_thread, signal.SIGURG)
        os.close(read_end)

    wakeup_fd_before = signal.set_wakeup_fd(write_end, warn_on_full_buffer=False)
    handler_before = signal.signal(signal.SIGURG, ignore_signal)
    try:
        try:
            start_thread(interrupt)
        except RuntimeError:
            pass  # no thread can be started; the signal itself nearly always interrupts the wait
        yield
    finally:
        signal.set_wakeup_fd(wakeup_fd_before)
        signal.signal(signal.SIGURG, handler_before)
        os.close(write_end)


def ignore_signal(number: int, frame: FrameType | None) -> None:
    """A handler that does nothing. Unlike SIG_IGN, it lets Python write the signal to the wake-up descriptor."""


class ReaderGone(KeyboardInterrupt):
    """The reader of standard output has closed the pipe. Verbs clean up as after Ctrl-C."""

    number = getattr(signal, "SIGPIPE", signal.SIGINT)  # Windows has none


@contextmanager
def while_output_is_read() -> Iterator[None]:
    """Raises ReaderGone in the block as soon as the reader of standard output has closed the pipe.

    Without it, `raftkv watch KEY | head -1` would exit only when it prints the next change, which may never come.
    """
    if not hasattr(select, "poll"):  # on Windows, the next line that is printed fails
        yield
        return
    main_thread = _thread.get_ident()

    def is_closed(timeout_ms: int | None) -> bool:
        pipe = select.poll()
        pipe.register(1, 0)  # reports only errors, such as a pipe without a reader
        # macOS cannot poll terminals and reports POLLNVAL.
        return any(event & (select.POLLERR | select.POLLHUP) for _, event in pipe.poll(timeout_ms))

    def wait() -> None:
        if is_closed(None):
            signal.pthread_kill(main_thread, signal.SIGPIPE)

    def stop(_number: int, _frame: FrameType | None) -> None:
        if is_closed(0):  # otherwise the SIGPIPE came from a connection to a member
            raise ReaderGone

    before = signal.signal(signal.SIGPIPE, stop)
    start_thread(wait)
    try:
        yield
    finally:
        signal.signal(signal.SIGPIPE, before)
