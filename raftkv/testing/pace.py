"""How fast virtual time passes while a client waits: fast if the whole program waits, and else as the machine's clock.

A thread or a task that does something else, such as a sleep under a lock, needs its time by the machine's clock. If
virtual time ran ahead meanwhile, timeouts and leases would end that last on a real cluster.

A thread counts as working unless it is known to wait for the cluster or for another thread. So a kind of waiting that
is not known here makes a test slower, and does not change its result. Tasks mostly wait for each
other, so a task counts as working only in a sleep, or while it waits for a stream or a process.
"""

import asyncio
import gc
import sys
import threading
from concurrent.futures import Future
from concurrent.futures import thread as executor
from queue import Queue
from time import monotonic
from types import FrameType
from typing import Any, Final, Iterator

SPEED: Final = 100
ROUND_S_MAX: Final = 1.0
"""Of virtual time, between two checks that all threads wait."""


class Pace:
    """Decides for one cluster. Its methods are called under the cluster's lock."""

    def __init__(self, *, follows_program: bool) -> None:
        self._follows_program = follows_program
        self._unrelated = set(threading.enumerate()) - {threading.current_thread()}  # those of pytest, for example
        self._round = 0
        self._seen: dict[threading.Thread, int] = {}  # the round after which a thread has checked what it waits for
        self._waiting: dict[threading.Thread, int] = {}
        self._passed_at = self._hurried_at = 0.0

    def on_request(self) -> None:
        """This thread belongs to the program, also if it is older than the cluster."""
        self._unrelated.discard(threading.current_thread())

    def on_change(self) -> None:
        """Something has happened that may end a wait. Time is slow until all waiting threads have seen it."""
        self._round += 1

    def begin_pause(self) -> float:
        """This thread has to wait on. Returns the seconds of virtual time that pass at once."""
        thread = threading.current_thread()
        self._waiting[thread] = self._seen.get(thread, -1)
        if self._follows_program and (self._waiting[thread] != self._round or not self._others_wait()):
            return 0.0
        self.on_change()
        now = monotonic()
        elapsed_s, self._hurried_at = now - self._hurried_at, now
        return min(SPEED * elapsed_s, ROUND_S_MAX)

    def end_pause(self, began_at: float) -> float:
        """This thread has slept since `began_at`. Returns the seconds of that sleep that nobody has let pass yet."""
        self._waiting.pop(threading.current_thread(), None)
        return self.elapsed_s(began_at)

    def on_resumed(self) -> None:
        """This thread is about to check what it waits for."""
        self._seen[threading.current_thread()] = self._round

    def may_loop_hurry(self) -> bool:
        """Whether a task of this thread's event loop can let time pass fast for a round."""
        if not self._follows_program:
            return True
        if _has_sleeping_task(asyncio.get_running_loop()):
            return False
        # Its tasks poll, so other threads cannot tell that it waits. This note ends with the round.
        self._waiting[threading.current_thread()] = self._round
        if not self._others_wait():
            return False
        self.on_change()
        return True

    def elapsed_s(self, since: float) -> float:
        """The seconds of the machine since then. Each is returned only once, however many threads and tasks wait."""
        now = monotonic()
        elapsed_s, self._passed_at = now - max(self._passed_at, since), now
        return elapsed_s

    def _others_wait(self) -> bool:
        others = set(threading.enumerate()) - self._unrelated - {threading.current_thread()}
        unknown = [thread for thread in others if self._waiting.get(thread) != self._round]
        frames = sys._current_frames() if unknown else {}
        return all(_waits_for_a_thread(frames.get(thread.ident or 0), frames) for thread in unknown)


def _waits_for_a_thread(frame: FrameType | None, frames: dict[int, FrameType]) -> bool:
    """Whether the thread with this innermost frame goes on only after another thread has done something."""
    if frame is None or frame.f_back is None:  # it is just starting
        return False
    code, caller = frame.f_code, frame.f_back
    if code is threading.Condition.wait.__code__:  # also events, semaphores, queues and futures
        names = frame.f_locals
        is_unnotified = names.get("waiter") in names["self"]._waiters
        # The timeout of an event is often a sleep, whereas that of a result only guards against a hang.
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
    """Whether a task waits for the machine's clock, a stream or a process, none of which virtual time brings nearer."""
    return any(
        (frame.f_code is asyncio.sleep.__code__ and frame.f_locals["delay"] > 0)
        or frame.f_globals.get("__name__") in ("asyncio.streams", "asyncio.subprocess")
        for task in asyncio.all_tasks(loop)
        for frame in _frames_of(task.get_coro())
    )


def _frames_of(awaited: Any) -> Iterator[FrameType]:
    """Those of a coroutine and of all that it awaits, from the outside inwards."""
    while True:
        if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow", "anext_awaitable"):
            awaited = gc.get_referents(awaited)[0]  # a step of a generator has no attribute that names it
        elif (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)) is not None:
            yield frame
            awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
        else:
            return
