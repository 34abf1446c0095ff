"""Watches of the asyncio client on etcd. Each is served by a task with its own stream.

When a member fails, the watch continues on another one at the next revision. When its consumer is slow, the stream is not read, and gRPC holds etcd back.
"""

import asyncio

import grpc

from raftkv.client.requests import draw
from raftkv.client.watch import Feed, Watches
from raftkv.client.watch_state import is_transient
from raftkv.errors import ClientClosed, RaftKVError, Unreachable
from raftkv.etcdclient.answers import watch_answer, watch_request
from raftkv.etcdclient.channel import status_of
from raftkv.etcdclient.dispatch import EtcdDispatcher, kept_open
from raftkv.etcdclient.retry import Failure, Outcome, classify, with_login
from raftkv.etcdclient.rpcs import log_in
from raftkv.wire.commands import OK


class EtcdWatches(Watches):
    """All watches of one client on etcd."""

    def __init__(self, dispatcher: EtcdDispatcher) -> None:
        self._dispatcher = dispatcher
        self.home = dispatcher.home
        self._tasks: dict[Feed, asyncio.Task[None]] = {}
        self._caught_up: dict[Feed, asyncio.Event] = {}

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
        failures = 0
        has_new_login = False
        watch.lost_at = loop.time()
        while True:
            address = rotation.current
            try:
                failure = await self._stream(watch, address)
            except RaftKVError as error:  # the member refused the watch
                passes = is_transient(error, None)
                failure = Failure(error, Outcome.TRANSIENT if passes else Outcome.FINAL)
            self._last_error = failure.error
            lost_at: float | None = watch.lost_at
            if lost_at is None:
                watch.lost_at, failures, has_new_login = loop.time(), 0, False
            failure = with_login(failure, rotation.login, is_new=has_new_login)
            if failure.outcome is Outcome.LOGIN:
                rotation.token, has_new_login = "", True
            if failure.outcome is Outcome.FINAL or loop.time() - watch.lost_at > watch.reconnect_timeout_s:
                self._tasks.pop(watch, None)
                watch.fail(failure.error)
                return
            rotation.on_failed(address)
            failures += 1
            await asyncio.sleep(rotation.pause_s(failures, draw()))

    async def _stream(self, watch: Feed, address: str) -> Failure:
        """Serve a watch until its stream ends. Raises the error that ends the watch."""
        dispatcher = self._dispatcher
        if dispatcher.rotation.needs_login:
            await dispatcher.run(log_in(), dispatcher.timeout_s)
        stream = dispatcher.stream(address, kept_open([watch_request(watch.command())]))
        try:
            async with asyncio.timeout(dispatcher.options.attempt_timeout_s) as timeout:
                async for response in stream:
                    timeout.reschedule(None)
                    answer = watch_answer(response)
                    watch.receive(answer)
                    if answer[0] == OK:
                        watch.lost_at = None
                    if watch.is_full:
                        await self._let_it_catch_up(watch)
        except grpc.RpcError as error:
            return classify(*status_of(error))
        except TimeoutError:
            return Failure(Unreachable("no answer in time"), Outcome.UNCERTAIN)
        finally:
            stream.cancel()
        return Failure(Unreachable("the watch was ended by the member"), Outcome.TRANSIENT)

    async def _let_it_catch_up(self, watch: Feed) -> None:
        event = self._caught_up[watch]
        event.clear()
        watch.suspended = True
        await event.wait()
