"""Runs the calls of the blocking client's `start` on an asyncio client, whose event loop has a thread of its own."""

import asyncio
import threading
from concurrent.futures import Future
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from typing import TYPE_CHECKING, Any, Callable, Coroutine, Final, Mapping, NoReturn, Protocol, TypeVar

from raftkv.api.client import AsyncClient
from raftkv.client.engine_choice import Factory
from raftkv.client.options import ASYNC_CLIENT_NAME, CLIENT_NAME, Options
from raftkv.client.process import fork
from raftkv.errors import InvalidRequest, RaftKVError

if TYPE_CHECKING:
    from raftkv.client.engine import Engine

T = TypeVar("T")

CLOSE_TIMEOUT_S: Final = 5.0


class Starter(Protocol):
    """The blocking client that starts calls."""

    _engine_factory: Factory
    _options: Options

    @property
    def _kv_engine(self) -> "Engine[Any]": ...

    def _overridden(self) -> Mapping[str, Callable[..., Any]]: ...


class BackgroundClient(AsyncClient):
    """An asyncio client with the same cluster, options and kind of engine as the given blocking client."""

    def __init__(self, starter: Starter) -> None:
        options = starter._options
        if options.client_name == CLIENT_NAME:
            options = options._replace(client_name=ASYNC_CLIENT_NAME)
        self._open_engine(starter._engine_factory, options)
        # The members may have moved since the endpoints were given, and may move while one of the two clients is idle.
        starter._kv_engine.read_notices()
        view, starters_view = self._kv_engine.cluster_view, starter._kv_engine.cluster_view
        view.inherit_endpoints(starters_view.moved_endpoints())
        view.learn_from(starters_view)
        # A subclass may confine its verbs to a prefix, or forbid some. Started calls must not get around that.
        for name, method in starter._overridden().items():
            if iscoroutinefunction(getattr(AsyncClient, name, None)):
                setattr(self, name, partial(asyncio.to_thread, method))
            elif hasattr(AsyncClient, name):
                setattr(self, name, partial(_refuse, f"{type(starter).__name__}.{name}"))


def _refuse(method: str, /, *args: object, **options: object) -> NoReturn:
    raise InvalidRequest(f"`start` cannot use {method}, which is written for threads: call it in a thread instead")


_green_loops: dict[int, tuple[asyncio.AbstractEventLoop, threading.Thread]] = {}
"""The shared event loop and its thread, by fork generation, for gevent and eventlet.

All of their green threads run in one thread of the operating system, which can run only one event loop.
"""


def _are_threads_green() -> bool:
    """Whether gevent or eventlet has patched `threading`."""
    return threading.get_ident.__module__ != "_thread"


def _running_loop(is_shared: bool) -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
    if is_shared and fork.generation() in _green_loops:
        return _green_loops[fork.generation()]
    loop = asyncio.new_event_loop()
    thread = fork.new_thread("raftkv-background", loop.run_forever)
    if is_shared:
        # Register the loop before starting the thread, because other greenlets run during the start.
        _green_loops[fork.generation()] = loop, thread
    thread.start()
    return loop, thread


class Background:
    """The asyncio client and the event loop behind one blocking client.

    It is thread-safe. A forked child needs a new instance, because the loop's thread exists only in the parent.
    """

    def __init__(self, starter: Starter) -> None:
        self._kv = BackgroundClient(starter)
        self._calls: set[asyncio.Task[Any]] = set()
        self._is_shared = _are_threads_green()
        self._loop, self._thread = _running_loop(self._is_shared)

    def start(self, call: "Callable[[AsyncClient], Coroutine[Any, Any, T]]") -> "Future[T]":
        return asyncio.run_coroutine_threadsafe(self._run(call), self._loop)

    def close(self) -> None:
        """Cancel all calls that still run, and close the client."""
        if self._loop.is_closed():
            return
        # A callback of a future runs in the loop's own thread, which cannot wait for itself.
        if threading.current_thread() is self._thread:
            self._loop.create_task(self._end()).add_done_callback(lambda _: self._is_shared or self._loop.stop())
            return
        try:
            asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(CLOSE_TIMEOUT_S)
        except (RaftKVError, TimeoutError):
            pass  # what it held expires by itself
        if self._is_shared:
            return
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CLOSE_TIMEOUT_S)
        if not self._thread.is_alive():
            self._loop.close()

    async def _run(self, call: "Callable[[AsyncClient], Coroutine[Any, Any, T]]") -> T:
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        self._calls.add(task)
        try:
            started = call(self._kv)
            if not isawaitable(started):
                raise TypeError(
                    f"the function of `start` returned a {type(started).__name__} instead of a coroutine. It has to "
                    "use the asyncio client that it gets, as in `kv.start(lambda kv: kv.put(...))`. If it has used "
                    "the blocking client, that call was carried out"
                )
            return await started
        finally:
            self._calls.discard(task)

    async def _end(self) -> None:
        calls = list(self._calls)
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await self._kv.close()
