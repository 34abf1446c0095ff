"""An executor without a thread. A test sees the effect of a task at once, and its exception reaches the test."""

from collections.abc import Callable
from concurrent.futures import Executor, Future


class InlineExecutor(Executor):
    """Runs tasks immediately, or keeps them for later."""

    def __init__(self) -> None:
        self.later: list[Callable[[], object]] | None = None

    def submit(self, work, /, *arguments, **settings):
        if self.later is None:
            work(*arguments, **settings)
        else:
            self.later.append(lambda: work(*arguments, **settings))
        return Future()
