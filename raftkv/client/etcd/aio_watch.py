"""Watches of the asyncio client on etcd. Each is served by a task with its own stream.

When a member fails, the watch continues on another one at the next revision. While a slow consumer's queue is full, the
stream is not read, so gRPC's flow control slows etcd down.
"""

import asyncio
from contextlib import ExitStack
from typing import Callable, Final, NoReturn

import grpc

from raftkv.client.aio.watch import Feed, Watches
from raftkv.client.etcd.aio_dispatcher import AsyncEtcdDispatcher
from raftkv.client.etcd.answers import watch_answer, watch_request
from raftkv.client.etcd.retry import WatchRetry
from raftkv.client.etcd.rpcs import log_in
from raftkv.errors import ClientClosed, RaftKVError, Unreachable

STARTS_IN_FLIGHT_MAX: Final = 64
"""Further watches wait for their turn. If thousands opened their streams at once, none would be answered in time."""


class EtcdWatches(Watches):
    """All watches of one client on etcd."""

    def __init__(self, dispatcher: AsyncEtcdDispatcher) -> None:
        self._dispatcher = dispatcher
        self.home = dispatcher.home
        self._tasks: dict[Feed, asyncio.Task[None]] = {}
        self._caught_up: dict[Feed, asyncio.Event] = {}
        self._starts = asyncio.Semaphore(STARTS_IN_FLIGHT_MAX)

    def add(self, watch: Feed) -> None:
        if self._closed:
            watch.fail(ClientClosed())
            return
        self._caught_up[watch] = asyncio.Event()
        self._tasks[watch] = self._dispatcher.loop.create_task(self._serve(watch))

    def remove(self, watch: Feed) -> None:
        self._caught_up.pop(watch, None)
        task = self._tasks.pop(watch, None)
        if task is not None:
            task.cancel()

    def resume(self, watch: Feed) -> None:
        super().resume(watch)
        if watch in self._caught_up:
            self._caught_up[watch].set()

    async def close(self) -> None:
        self._closed = True
        tasks = list(self._tasks.values())
        for watch in list(self._tasks):
            watch.fail(ClientClosed())
            self.remove(watch)
        if tasks:
            await asyncio.wait(tasks)

    async def _serve(self, watch: Feed) -> None:
        loop, rotation = self._dispatcher.loop, self._dispatcher.rotation
        retry = WatchRetry(rotation)
        watch.lost_at = loop.time()
        while True:
            await self._starts.acquire()
            with ExitStack() as turn:
                turn.callback(self._starts.release)
                address = rotation.current
                try:
                    await self._stream(watch, address, retry, on_answered=turn.close)
                except (grpc.RpcError, RaftKVError) as cause:
                    self._last_error, pause_s = retry.on_failed(address, cause)
            watch.lost_at = watch.lost_at or loop.time()
            if pause_s is None or watch.is_lost_too_long(loop.time()):
                self._tasks.pop(watch, None)
                watch.fail(self._last_error)
                return
            await asyncio.sleep(pause_s)

    async def _stream(self, watch: Feed, address: str, retry: WatchRetry, on_answered: Callable[[], None]) -> NoReturn:
        """Serve a watch until its stream is closed. Raises grpc.RpcError or RaftKVError."""
        dispatcher = self._dispatcher
        if dispatcher.rotation.needs_login:
            await dispatcher.run(log_in(), dispatcher.timeout_s)
        stream = dispatcher.open_stream(address, [watch_request(watch.command())])
        try:
            async with asyncio.timeout(dispatcher.options.attempt_timeout_s) as timeout:
                with dispatcher.cancellation_as_error():
                    async for response in stream:
                        # Only the first response has a time limit. Later, the keys may simply not change.
                        timeout.reschedule(None)
                        on_answered()
                        is_new = not watch.state.began
                        watch.receive(watch_answer(response))
                        if is_new:
                            self.on_started()
                        watch.lost_at = None
                        retry.on_served()
                        if watch.is_full:
                            await self._let_it_catch_up(watch)
        except TimeoutError:
            raise Unreachable("no answer in time") from None
        finally:
            stream.cancel()
        raise Unreachable("the watch was ended by the member")

    async def _let_it_catch_up(self, watch: Feed) -> None:
        event = self._caught_up[watch]
        event.clear()
        watch.suspended = True
        await event.wait()
