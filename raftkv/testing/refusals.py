"""Keeps a test from reaching a real cluster through threads that outlast it, or through clients that it pickles.

Importing this module wraps `choose_engine` permanently, because such threads and clients are used while the fixture is
not active.
"""

import threading
from contextvars import ContextVar
from typing import Any, Callable, Final, NoReturn
from weakref import WeakSet

from raftkv.client import engine_choice
from raftkv.client.options import Options, Target
from raftkv.errors import ClientClosed, ConfigError

left_running: Final[WeakSet[threading.Thread]] = WeakSet()
"""The threads that were started during a test, and were still alive at its end."""

_is_remaking: Final = ContextVar("is_remaking", default=False)


def check_thread() -> None:
    """Raise ClientClosed in a thread of `left_running`."""
    if (thread := threading.current_thread()) in left_running:
        raise ClientClosed(
            f"the thread {thread.name!r} was started during a test with raftkv_cluster and has outlasted it, so it "
            "cannot use a real cluster: end it in that test. If it belongs to a pool that tests share, such as a "
            "ThreadPoolExecutor of a module, give the tests without the fixture a pool of their own"
        )


def remake(cls: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Unpickle a client or recipe that a test has pickled. Where the fixture is not active, it refuses all calls."""
    # Do not raise here: that would kill a worker of multiprocessing.Pool, whose caller would then wait forever.
    token = _is_remaking.set(True)
    try:
        return cls(*args, **options)
    finally:
        _is_remaking.reset(token)


class GuardedEngine:
    """A real engine that calls `check` before each of its methods."""

    def __init__(self, engine: Any, check: Callable[[], None]) -> None:
        self._engine = engine
        self._check = check

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._engine, name)
        return self._guarded(found) if callable(found) else found

    def bind(self) -> Any:
        self._check()
        return self._guarded(self._engine.bind())  # the client caches this function and calls it from all threads

    def _guarded(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            self._check()
            return function(*args, **options)

        return call


class _RefusingFactory:
    """Makes the engines of a client that was pickled during a test."""

    def __init__(self, target: Target) -> None:
        self.target = target._replace(endpoints=engine_choice.TEST_ENDPOINTS, tls=None)
        self._native = engine_choice.NativeFactory(self.target)

    def open_async(self, options: Options) -> Any:
        return GuardedEngine(self._native.open_async(options), _refuse_pickled)

    def open(self, options: Options) -> Any:
        return GuardedEngine(self._native.open(options), _refuse_pickled)


def _refuse_pickled() -> NoReturn:
    raise ConfigError(
        "this client was pickled during a test with raftkv_cluster, and cannot reach that cluster in memory from here: "
        "use threads instead of processes in that test, or run it without the fixture"
    )


def _choose_engine(target: Target) -> engine_choice.Factory:
    if _is_remaking.get():
        return _RefusingFactory(target)
    check_thread()
    return _choose_real_engine(target)


_choose_real_engine: Final = engine_choice.choose_engine
engine_choice.choose_engine = _choose_engine
