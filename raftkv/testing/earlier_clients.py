"""Moves the clients that are older than a test, such as those of modules, to its cluster in memory, and back.

After the test, such a client is on its real cluster again, for tests that want that. A thread that the test has left
running may still use it, if only to release what it held. Its calls are refused.
"""

import threading
from typing import Any, Callable, Final
from weakref import WeakSet

from raftkv.client.engine_choice import Factory
from raftkv.errors import ClientClosed

Patch = Callable[[object, str, object], None]

left_running: Final[WeakSet[threading.Thread]] = WeakSet()
"""The threads that were started during a test, and were still alive at its end."""


def move(kv: Any, factory: Factory, patch: Patch, *, is_real: bool) -> None:
    """Give a client an engine of this factory, until what `patch` does is undone. Its own engine stays open."""
    if is_real and not isinstance(kv._kv_engine, _GuardedEngine):
        kv._kv_engine = _GuardedEngine(kv._kv_engine)
        kv._submit = kv._first_submit
    before = dict(vars(kv))
    kv._open_engine(factory, kv._options)
    changed = {name: value for name, value in vars(kv).items() if name in before and value is not before[name]}
    changed["_is_closed"] = False  # the test may close it
    if "_backgrounds" in before:
        changed["_backgrounds"] = {}
    for name, value in changed.items():
        setattr(kv, name, before[name])  # `patch` remembers what it finds
        patch(kv, name, value)


class _GuardedEngine:
    """A real engine that refuses the threads in `left_running`."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._engine, name)
        return _guarded(found) if callable(found) else found

    def bind(self) -> Any:
        return _guarded(_guarded(self._engine.bind)())  # the client keeps the function for all of its threads


def _guarded(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **options: Any) -> Any:
        if threading.current_thread() in left_running:
            raise ClientClosed(
                "this thread was started by a test with raftkv_cluster, which has ended: it cannot use a real cluster"
            )
        return function(*args, **options)

    return call
