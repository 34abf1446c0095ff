"""Interleaved threads: one runs at a time, and the next one is drawn, also between two lines of the code under
test.

So a race between threads comes again with its seed. The coroutines of recipes run here as on the blocking client: they
never suspend.
"""

import asyncio
import gc
import sys
import threading
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from raftkv.client.recipes.base import block, outages
from raftkv.client.recipes.base.adapter import run


class Stopped(BaseException):
    """The others have ended."""


@contextmanager
def no_garbage_collection():
    """A finalizer of an earlier test's object would draw random numbers, and could switch threads inside a lock."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class Interleaving:
    """`modules` can be interrupted at any line, with the probability `share`."""

    def __init__(self, chance, modules=(), share=0.05):
        self._chance = chance
        self._files = {module.__file__ for module in modules}
        self._share = share
        self._waiting = {}
        self._errors = []
        self._is_over = False

    def run(self, works):
        """Run these coroutines to their end, each in a thread. When the first one ends, the others are stopped."""
        self._loop = asyncio.new_event_loop()  # takes the timers of recipes, and never runs
        threads = [threading.Thread(target=self._work, args=(number, work)) for number, work in enumerate(works)]
        self._waiting = {number: threading.Semaphore(0) for number in range(len(threads))}
        self._current = 0
        runtime = SimpleNamespace(sleep=lambda seconds: self.between(), spawn=lambda coroutine, name: run(coroutine))
        with (
            no_garbage_collection(),
            patch.object(block, "is_blocking", lambda kv: True),
            patch.object(outages, "runtime_of", lambda kv: runtime),
        ):
            for thread in threads:
                thread.start()
            self._waiting[0].release()
            for thread in threads:
                thread.join()
        self._loop.close()
        if self._errors:
            raise self._errors[0]

    async def between(self):
        """A point where another thread can come first."""
        if not self._is_over:
            self._switch()
        if self._is_over:
            raise Stopped

    def _work(self, number, work):
        self._waiting[number].acquire()
        asyncio._set_running_loop(self._loop)
        sys.settrace(self._trace)
        try:
            run(work)
        except Stopped:
            pass
        except BaseException as error:
            self._errors.append(error)
        finally:
            sys.settrace(None)
            asyncio._set_running_loop(None)
            self._is_over = True
            del self._waiting[number]
            if self._waiting:
                self._next()

    def _trace(self, frame, event, _):
        if frame.f_code.co_filename not in self._files:
            return None
        if event == "line" and not self._is_over and self._chance.random() < self._share:
            self._switch()
        return self._trace

    def _next(self):
        self._current = self._chance.choice(list(self._waiting))
        self._waiting[self._current].release()

    def _switch(self):
        own = self._current
        self._next()
        self._waiting[own].acquire()
