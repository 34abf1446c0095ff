"""Moves clients that were created before a test, such as module globals, to the test's cluster in memory and back.

After the test, such a client uses its real cluster again, for the tests that want that. A thread that the test left
running may still use the client, if only to release what it held. The calls of that thread are refused.
"""

from typing import Any, Callable

from raftkv.client.engine_choice import Factory
from raftkv.testing.refusals import GuardedEngine, check_thread

Patch = Callable[[object, str, object], None]


def move(kv: Any, factory: Factory, patch: Patch, *, is_real: bool) -> None:
    """Give a client an engine from this factory, until `patch` is undone. The client's own engine stays open."""
    if is_real and not isinstance(kv._kv_engine, GuardedEngine):
        kv._kv_engine = GuardedEngine(kv._kv_engine, check_thread)
        kv._submit = kv._first_submit
    before = dict(vars(kv))
    kv._open_engine(factory, kv._options)
    changed = {name: value for name, value in vars(kv).items() if name in before and value is not before[name]}
    changed["_is_closed"] = False  # patched too, because the test may close the client
    if "_backgrounds" in before:
        changed["_backgrounds"] = {}
    for name, value in changed.items():
        setattr(kv, name, before[name])  # restore the old value first, so that `patch` records it for the undo
        patch(kv, name, value)
