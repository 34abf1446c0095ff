"""Moves the clients that are older than a test, such as those of modules, to its cluster in memory, and back.

After the test, such a client is on its real cluster again, for tests that want that. A thread that the test has left
running may still use it, if only to release what it held. Its calls are refused.
"""

from typing import Any, Callable

from raftkv.client.engine_choice import Factory
from raftkv.testing.refusals import GuardedEngine, check_thread

Patch = Callable[[object, str, object], None]


def move(kv: Any, factory: Factory, patch: Patch, *, is_real: bool) -> None:
    """Give a client an engine of this factory, until what `patch` does is undone. Its own engine stays open."""
    if is_real and not isinstance(kv._kv_engine, GuardedEngine):
        kv._kv_engine = GuardedEngine(kv._kv_engine, check_thread)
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
