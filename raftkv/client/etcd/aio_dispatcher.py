"""The dispatcher of the asyncio engine for etcd, on grpc.aio. dispatcher.py has the logic."""

import asyncio
from contextlib import contextmanager
from typing import Any, AsyncGenerator, Iterator

import grpc.aio

from raftkv.client.aio.home_loop import PARENT_LOOP, check_loop
from raftkv.client.etcd.dispatcher import CLOSE_S_MAX, BaseEtcdDispatcher
from raftkv.client.etcd.retry import Send
from raftkv.client.etcd.url import EtcdTarget
from raftkv.client.options import Options
from raftkv.wire.commands import Answer, Command


class AsyncEtcdDispatcher(BaseEtcdDispatcher):
    """Runs all calls of one asyncio client, in one event loop."""

    def __init__(self, target: EtcdTarget, options_: Options) -> None:
        self.loop = asyncio.get_running_loop()
        self.home: object = self.loop
        self._tasks: set[asyncio.Task[Answer]] = set()
        super().__init__(target, options_, grpc.aio, self.loop.time, asyncio.Lock)

    def on_forked(self) -> None:
        """In a forked child: refuse all calls, because the event loop also belongs to the parent."""
        self.home = PARENT_LOOP
        self._closed = True

    def submit(self, command: Command, kind: int, timeout_s: float | None) -> "asyncio.Future[Answer]":
        """Start a call.

        The future completes with the answer or with a RaftKVError; cancelling it does not affect other calls.
        """
        check_loop(self.home)
        self.check_open()
        task = self.loop.create_task(self._call(command, kind, self._timeout_of(timeout_s)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def ask(self, address: str, command: Command, timeout_s: float | None, kind: int) -> Answer:
        """Like `submit`, but send the call only to this address."""
        return await self._ask(address, command, timeout_s)

    async def close(self) -> None:
        """Fail all calls with ClientClosed and close all channels. A second call does nothing."""
        if self._closed:
            return
        self._closed = True
        await self._end_session()
        for channel in self._channels.values():
            await channel.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S_MAX)

    def open_stream(self, address: str, requests: list[Any], timeout_s: float | None = None) -> Any:
        """Open a Watch stream and send these requests. It stays open until it fails or its reader cancels it."""
        has_ended = asyncio.Event()

        async def kept_open() -> AsyncGenerator[Any]:
            for request in requests:
                yield request
            await has_ended.wait()

        stream = self.stream(address, kept_open(), timeout_s)
        # gRPC reads the requests in a task, which would wait forever if the member closes the stream.
        stream.add_done_callback(lambda _: has_ended.set())
        return stream

    @contextmanager
    def cancellation_as_error(self) -> Iterator[None]:
        """Around each wait for gRPC: only a task that was cancelled gets CancelledError.

        gRPC raises it for a call that it has cancelled itself: on a closed channel, and on a stream whose connection
        breaks while a request is sent. Raises ClientClosed or grpc.RpcError instead.
        """
        try:
            yield
        except asyncio.CancelledError:
            self.check_open()
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            none = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, none, none, "the connection was lost") from None

    async def _send(self, step: Send) -> Any:
        with self.cancellation_as_error():
            call = self._start(step)
            return [response async for response in call] if step.rpc.streams else await call

    async def _watch(self, address: str, requests: list[Any], timeout_s: float) -> AsyncGenerator[Any]:
        stream = self.open_stream(address, requests, timeout_s)
        try:
            with self.cancellation_as_error():
                async for response in stream:
                    yield response
        finally:
            stream.cancel()

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _acquire(self, lock: Any, timeout_s: float) -> bool:
        try:
            async with asyncio.timeout(timeout_s):
                return bool(await lock.acquire())
        except TimeoutError:
            return False
