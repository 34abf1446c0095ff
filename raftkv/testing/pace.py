"""Decides how fast virtual time passes while a client waits: fast if the whole program waits, and else in real time.

A thread or task that does something else, such as sleeping under a lock, needs real time. If virtual time ran ahead
meanwhile, timeouts and leases would expire that would not expire on a real cluster.

A thread counts as working unless it is known to wait for the cluster or for another thread. So an unrecognised kind of
waiting makes a test slower, but does not change its result. Tasks mostly wait for each other, so a task counts as
working only while it sleeps, or waits for a stream or a subprocess.
"""

import asyncio
import gc
import sys
import threading
import time
from concurrent.futures import Future
from concurrent.futures import thread as executor
from functools import partial
from queue import Queue
from types import FrameType
from typing import Any, Final, Iterator

monotonic: Final = partial(time.monotonic)
"""The machine's clock. freezegun replaces every name in every module that refers to the function itself."""

SPEED: Final = 100
ROUND_S_MAX: Final = 1.0
"""The most virtual time that passes between two checks that all threads are waiting."""


class Pace:
    """The pace of one cluster's time. Its methods are called under the cluster's lock.

    A new round begins with each change that may complete a wait. Time passes fast only when every waiting thread has
    checked its condition in the current round.
    """

    def __init__(self, *, follows_program: bool) -> None:
        self._follows_program = follows_program
        self._unrelated = set(threading.enumerate()) - {threading.current_thread()}  # those of pytest, for example
        self._round = 0
        self._seen: dict[threading.Thread, int] = {}  # the round in which each thread last checked its condition
        self._waiting: dict[threading.Thread, int] = {}
        self._passed_at = self._hurried_at = 0.0

    def on_request(self) -> None:
        """Count the calling thread as part of the program, even if it is older than the cluster."""
        self._unrelated.discard(threading.current_thread())

    def on_change(self) -> None:
        """Begin a new round, because a wait may have completed. Time is slow until all waiting threads have checked."""
        self._round += 1

    def begin_pause(self) -> float:
        """Note that this thread keeps waiting. Returns the seconds of virtual time to skip at once."""
        thread = threading.current_thread()
        self._waiting[thread] = self._seen.get(thread, -1)
        if self._follows_program and (self._waiting[thread] != self._round or not self.others_wait()):
            return 0.0
        self.on_change()
        now = monotonic()
        elapsed_s, self._hurried_at = now - self._hurried_at, now
        return min(SPEED * elapsed_s, ROUND_S_MAX)

    def end_pause(self, began_at: float) -> float:
        """Note that this thread has slept since `began_at`.

        Returns the seconds of that sleep that are not counted yet.
        """
        self._waiting.pop(threading.current_thread(), None)
        return self.elapsed_s(began_at)

    def on_resumed(self) -> None:
        """Note that this thread is about to check its condition."""
        self._seen[threading.current_thread()] = self._round

    def may_loop_hurry(self) -> bool:
        """Whether a task of this thread's event loop can let time pass fast for a round."""
        if not self._follows_program:
            return True
        if _has_sleeping_task(asyncio.get_running_loop()):
            return False
        # Mark this thread as waiting for this round. Its tasks poll, so other threads cannot tell that from its stack.
        self._waiting[threading.current_thread()] = self._round
        if not self.others_wait():
            return False
        self.on_change()
        return True

    def elapsed_s(self, since: float) -> float:
        """Return the real seconds since `since`. Each second is counted once, however many threads and tasks wait."""
        now = monotonic()
        elapsed_s, self._passed_at = now - max(self._passed_at, since), now
        return elapsed_s

    def is_waiting(self, thread: threading.Thread) -> bool:
        """Whether a thread has exited, or has checked its condition in this round and goes on waiting."""
        if self._waiting.get(thread) == self._round or not thread.is_alive():
            return True
        frames = sys._current_frames()
        return _waits_for_a_thread(frames.get(thread.ident or 0), frames)

    def others_wait(self) -> bool:
        """Whether all other threads of the program are waiting."""
        others = set(threading.enumerate()) - self._unrelated - {threading.current_thread()}
        unknown = [thread for thread in others if self._waiting.get(thread) != self._round]
        frames = sys._current_frames() if unknown else {}
        return all(_waits_for_a_thread(frames.get(thread.ident or 0), frames) for thread in unknown)


def _waits_for_a_thread(frame: FrameType | None, frames: dict[int, FrameType]) -> bool:
    """Whether the thread with this innermost frame is blocked until another thread does something."""
    if frame is None or frame.f_back is None:  # it is just starting
        return False
    code, caller = frame.f_code, frame.f_back
    if code is threading.Condition.wait.__code__:  # also events, semaphores, queues and futures
        names = frame.f_locals
        is_unnotified = names.get("waiter") in names["self"]._waiters
        # A wait for an event with a timeout is often a sleep, whereas a timeout on a result only guards against a hang.
        is_for_result = caller.f_code in (Future.result.__code__, Future.exception.__code__, Queue.get.__code__)
        return is_unnotified and (names["timeout"] is None or is_for_result)
    if threading.Thread.join.__code__ in (code, caller.f_code):
        return (frame if code is threading.Thread.join.__code__ else caller).f_locals["self"].ident in frames
    if code is executor._worker.__code__:
        return "work_item" not in frame.f_locals and bool(frame.f_locals["work_queue"].empty())
    if code.co_name == "select" and caller.f_code.co_name == "_run_once":  # an idle event loop
        loop = caller.f_locals["self"]
        return not loop._ready and not _has_sleeping_task(loop)
    return False


def _has_sleeping_task(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether a task waits for real time, a stream or a subprocess. Virtual time does not complete such a wait."""
    return any(
        (frame.f_code is asyncio.sleep.__code__ and frame.f_locals["delay"] > 0)
        or frame.f_globals.get("__name__") in ("asyncio.streams", "asyncio.subprocess")
        for task in asyncio.all_tasks(loop)
        for frame in _frames_of(task.get_coro())
    )


def _frames_of(awaited: Any) -> Iterator[FrameType]:
    """Yield the frames of a coroutine and of everything that it awaits, outermost first."""
    while True:
        if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow", "anext_awaitable"):
            awaited = gc.get_referents(awaited)[0]  # these awaitables have no attribute that refers to their generator
        elif (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)) is not None:
            yield frame
            awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
        else:
            return
