"""Procedures written as coroutines, for everything that is not on the hot path: `unary` and `server_streaming`.

The coroutine is cancelled when the call is over. The call finishes when the coroutine returns or raises: a RaftKVError
with its status, an RpcError with the status it carries, any other exception as an internal error that is also logged.
"""

import asyncio
from contextlib import aclosing
from typing import Any, AsyncGenerator, Awaitable, Callable, TypeAlias

from raftkv.server.protocols.etcd.handlers import Reply, RpcCall, RpcError, RpcHandler, status_of_exception
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire.etcd.statuses import INTERNAL, Status

Unary: TypeAlias = Callable[[EtcdServer, RpcCall, Any], Awaitable[Reply]]
ServerStreaming: TypeAlias = Callable[[EtcdServer, RpcCall, Any], AsyncGenerator[Reply]]


def unary(answer: Unary) -> Callable[[EtcdServer, RpcCall], RpcHandler]:
    """Wrap a coroutine function as `Procedure.open`, for a call with one request and one response."""

    async def run(server: EtcdServer, call: RpcCall, request: Any, writable: asyncio.Event) -> None:
        call.reply(await answer(server, call, request))

    return lambda server, call: _Task(server, call, run)


def server_streaming(stream: ServerStreaming) -> Callable[[EtcdServer, RpcCall], RpcHandler]:
    """Wrap an async generator as `Procedure.open`, for a call with one request and any number of responses.

    The generator pauses while the client does not read.
    """

    async def run(server: EtcdServer, call: RpcCall, request: Any, writable: asyncio.Event) -> None:
        # `aclosing` closes the generator when the call finishes, so that the generator releases its resources.
        async with aclosing(stream(server, call, request)) as messages:
            async for message in messages:
                call.reply(message)
                while not call.takes_messages:
                    writable.clear()
                    await writable.wait()

    return lambda server, call: _Task(server, call, run)


class _Task:
    """The RpcHandler of a procedure written as a coroutine. It starts the coroutine when the request arrives."""

    def __init__(
        self,
        server: EtcdServer,
        call: RpcCall,
        run: Callable[[EtcdServer, RpcCall, Any, asyncio.Event], Awaitable[None]],
    ) -> None:
        self._server = server
        self._call = call
        self._run = run
        self._writable = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def on_message(self, message: Any) -> None:
        if self._task is not None:
            raise RpcError(INTERNAL, "one request message is expected")
        self._task = asyncio.get_running_loop().create_task(self._run_to_end(message))

    def on_half_close(self) -> None:
        if self._task is None:
            self._call.end(Status(INTERNAL, "a request message is expected"))

    def on_writable(self) -> None:
        self._writable.set()

    def on_abort(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run_to_end(self, request: Any) -> None:
        try:
            await self._run(self._server, self._call, request, self._writable)
        except Exception as error:
            self._call.end(status_of_exception(error))
        else:
            self._call.end()
