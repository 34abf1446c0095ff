"""Clients of each protocol that write, watch, wait for a lock and renew a lease, over and over, and note when each
succeeded.

They do what a careful program does with etcd. A connection that is refused, and a stream or a wait that ends as
unavailable, is tried again at once at the next member. Everything else is an error: a request that was sent and got no
answer, or any other status.
"""

import asyncio
import base64
import itertools
import json
import queue
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Awaitable, Callable, Iterator, Sequence

import aiohttp
import grpc

import raftkv
from raftkv.server.protocols.etcd.services import PROCEDURES
from raftkv.wire.etcd import lock_pb2 as lock
from raftkv.wire.etcd import rpc_pb2 as rpc
from tests.support.waiting import wait_until

PERIOD_S = 0.02
TTL_S = 120
TIMEOUT_S = 20.0
STOP_S = 20.0
UNAVAILABLE = 14
ACTIVITIES = 13  # four of each client, and the pages
PUT, WATCH, KEEP_ALIVE = "/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"
GRANT, LOCK, UNLOCK = "/etcdserverpb.Lease/LeaseGrant", "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"
_numbers = itertools.count(1)


class SteadyClients:
    """One client of each protocol, in an event loop of its own. `endpoints`: all members, the preferred one first."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self.endpoints = list(endpoints)
        self._prefix = f"steady{next(_numbers)}"  # what earlier clients held is not waited for
        self.successes: defaultdict[str, list[float]] = defaultdict(list)  # by activity: monotonic times
        self.errors: list[str] = []
        self._is_over = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "SteadyClients":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop)
        self._thread.join(STOP_S)
        assert not self._thread.is_alive(), "the clients did not end"

    def wait_successes(self, count: int) -> None:
        """Wait until each activity has succeeded so many more times."""
        before = {name: len(times) for name, times in self.successes.copy().items()}

        def reached() -> bool:
            grown = [len(times) - before.get(name, 0) for name, times in self.successes.copy().items()]
            return len(grown) == ACTIVITIES and min(grown) >= count

        seen = lambda: ({name: len(times) for name, times in self.successes.copy().items()}, self.errors[-5:])  # noqa: E731
        wait_until(reached, f"{count} successes of each activity", deadline_s=60, seen=seen)

    def _run(self) -> None:
        self._loop.run_until_complete(self._main())
        self._loop.close()

    def _stop(self) -> None:
        self._is_over = True
        self._main_task.cancel()

    async def _main(self) -> None:
        self._main_task = asyncio.current_task()
        try:
            async with (
                raftkv.connect(",".join(self.endpoints)) as native,
                GrpcClient(self.endpoints, f"{self._prefix}/grpc") as grpc_client,
                JsonClient(self.endpoints, f"{self._prefix}/json") as json_client,
            ):
                clients = {
                    "native": NativeClient(native, f"{self._prefix}/native"),
                    "grpc": grpc_client,
                    "json": json_client,
                }
                activities = [
                    self._repeat(f"{name} {activity.__name__}", activity, number)
                    for name, client in clients.items()
                    for activity, count in client.activities()
                    for number in range(count)
                ]
                await asyncio.gather(*activities)
        except asyncio.CancelledError:
            pass

    async def _repeat(self, name: str, activity: Callable[..., Awaitable[None]], number: int) -> None:
        def succeeded() -> None:
            self.successes[name].append(time.monotonic())

        while not self._is_over:
            try:
                await activity(number, succeeded)
            except asyncio.CancelledError:
                raise
            except Exception as error:
                if self._is_over:
                    return
                self.errors.append(f"{name}: {error!r}")
                await asyncio.sleep(PERIOD_S)


Activity = tuple[Callable[..., Awaitable[None]], int]


class NativeClient:
    """The client library."""

    def __init__(self, kv: Any, prefix: str) -> None:
        self._kv = kv
        self._beat, self._lock = f"{prefix}/beat", f"{prefix}/lock"

    def activities(self) -> list[Activity]:
        return [(self.write, 1), (self.watch, 1), (self.lock, 2), (self.renew, 1)]

    async def write(self, number: int, succeeded: Callable[[], None]) -> None:
        await self._kv.put(self._beat, "x")
        succeeded()
        await asyncio.sleep(PERIOD_S)

    async def watch(self, number: int, succeeded: Callable[[], None]) -> None:
        async with self._kv.watch(self._beat) as watch:
            async for _ in watch:
                succeeded()

    async def lock(self, number: int, succeeded: Callable[[], None]) -> None:
        async with self._kv.lock(self._lock, ttl=TTL_S):
            succeeded()
            await asyncio.sleep(PERIOD_S)

    async def renew(self, number: int, succeeded: Callable[[], None]) -> None:
        lease = await self._kv.lease_grant(TTL_S)
        while True:
            assert await self._kv.lease_keep_alive_once(lease.id) > 0
            succeeded()
            await asyncio.sleep(PERIOD_S)


class GrpcClient:
    """grpcio with the addresses of all members. It uses the first one that accepts a connection."""

    def __init__(self, endpoints: Sequence[str], prefix: str) -> None:
        # A subchannel that is shared with an earlier client might still wait for its next attempt to connect.
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.insecure_channel("ipv4:" + ",".join(endpoints), options=options)
        self._threads = ThreadPoolExecutor()
        self._beat, self._lock = f"{prefix}/beat".encode(), f"{prefix}/lock".encode()

    async def __aenter__(self) -> "GrpcClient":
        return self

    async def __aexit__(self, *_: object) -> None:
        self._channel.close()  # ends all calls, and with them the threads
        self._threads.shutdown()

    def activities(self) -> list[Activity]:
        activities = ((self.write, 1), (self.watch, 1), (self.lock, 2), (self.renew, 1))
        return [(self._in_thread(activity), count) for activity, count in activities]

    def _in_thread(self, activity: Callable[[Callable[[], None]], None]) -> Callable[..., Awaitable[None]]:
        async def run(number: int, succeeded: Callable[[], None]) -> None:
            await asyncio.get_running_loop().run_in_executor(self._threads, activity, succeeded)

        run.__name__ = activity.__name__
        return run

    def _method(self, path: str, kind: str) -> Any:
        served = PROCEDURES[path]
        return getattr(self._channel, kind)(
            path,
            request_serializer=served.request.SerializeToString,
            response_deserializer=served.response_type.FromString,
        )

    def _call(self, path: str, request: Any) -> Any:
        return self._method(path, "unary_unary")(request, timeout=TIMEOUT_S)

    def _stream(self, path: str, requests: "queue.SimpleQueue[Any]") -> Iterator[Any]:
        """The responses of a stream, until it ends as unavailable."""
        try:
            yield from self._method(path, "stream_stream")(iter(requests.get, None))
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
        finally:
            requests.put(None)

    def write(self, succeeded: Callable[[], None]) -> None:
        while True:
            self._call(PUT, rpc.PutRequest(key=self._beat, value=b"x"))
            succeeded()
            time.sleep(PERIOD_S)

    def watch(self, succeeded: Callable[[], None]) -> None:
        revision = 0
        while True:
            requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
            create = rpc.WatchCreateRequest(key=self._beat, start_revision=revision)
            requests.put(rpc.WatchRequest(create_request=create))
            for response in self._stream(WATCH, requests):
                assert not response.canceled, response
                revision = response.header.revision + 1
                if response.events:
                    succeeded()

    def lock(self, succeeded: Callable[[], None]) -> None:
        lease = self._call(GRANT, rpc.LeaseGrantRequest(TTL=TTL_S)).ID
        while True:
            try:
                held = self._call(LOCK, lock.LockRequest(name=self._lock, lease=lease))
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE:
                    raise
                continue
            succeeded()
            time.sleep(PERIOD_S)
            self._call(UNLOCK, lock.UnlockRequest(key=held.key))

    def renew(self, succeeded: Callable[[], None]) -> None:
        lease = self._call(GRANT, rpc.LeaseGrantRequest(TTL=TTL_S)).ID
        while True:
            requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
            requests.put(rpc.LeaseKeepAliveRequest(ID=lease))
            for response in self._stream(KEEP_ALIVE, requests):
                assert response.TTL > 0, response
                succeeded()
                time.sleep(PERIOD_S)
                requests.put(rpc.LeaseKeepAliveRequest(ID=lease))


class Unavailable(Exception):
    """The answer is gRPC's status Unavailable."""


class JsonClient:
    """etcd's JSON gateway and the pages, over HTTP connections that are kept alive."""

    def __init__(self, endpoints: Sequence[str], prefix: str) -> None:
        self._endpoints = list(endpoints)
        self._beat, self._lock = encoded(f"{prefix}/beat"), encoded(f"{prefix}/lock")
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None, sock_read=TIMEOUT_S))

    async def __aenter__(self) -> "JsonClient":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    def activities(self) -> list[Activity]:
        return [(self.write, 1), (self.watch, 1), (self.lock, 2), (self.renew, 1), (self.page, 1)]

    async def _request(self, method: str, path: str, body: Any = None) -> aiohttp.ClientResponse:
        """The response of the first member that accepts a connection.

        HTTP/1.1 has no word for the end of an idle connection, so it may end just when the next request is sent.
        """
        while True:
            endpoint = self._endpoints[0]
            try:
                return await self._session.request(method, f"http://{endpoint}{path}", json=body)
            except aiohttp.ClientError as error:
                if not is_closed_connection(error):
                    raise
                if self._endpoints[0] == endpoint:
                    self._endpoints.append(self._endpoints.pop(0))

    async def _call(self, path: str, body: Any) -> Any:
        async with await self._request("POST", path, body) as response:
            answer = await response.json()
            if answer.get("code") == UNAVAILABLE:
                raise Unavailable(answer)
            assert response.status == 200, answer
            return answer

    async def _stream(self, path: str, body: Any) -> Any:
        """The results of a stream, until it ends as unavailable."""
        async with await self._request("POST", path, body) as response:
            async for line in response.content:
                answer = json.loads(line)
                if "result" not in answer:
                    error = answer.get("error")
                    code = error["grpc_code"] if isinstance(error, dict) else answer.get("code")
                    assert code == UNAVAILABLE, answer
                    return
                yield answer["result"]

    async def page(self, number: int, succeeded: Callable[[], None]) -> None:
        async with await self._request("GET", "/version") as response:
            assert response.status == 200
            await response.read()
        succeeded()
        await asyncio.sleep(PERIOD_S)

    async def write(self, number: int, succeeded: Callable[[], None]) -> None:
        await self._call("/v3/kv/put", {"key": self._beat, "value": encoded("x")})
        succeeded()
        await asyncio.sleep(PERIOD_S)

    async def watch(self, number: int, succeeded: Callable[[], None]) -> None:
        revision = 0
        while True:
            create = {"key": self._beat, "start_revision": revision}
            async for result in self._stream("/v3/watch", {"create_request": create}):
                revision = int(result["header"]["revision"]) + 1
                if result.get("events"):
                    succeeded()

    async def lock(self, number: int, succeeded: Callable[[], None]) -> None:
        lease = (await self._call("/v3/lease/grant", {"TTL": TTL_S}))["ID"]
        while True:
            try:
                held = await self._call("/v3/lock/lock", {"name": self._lock, "lease": lease})
            except Unavailable:
                continue
            succeeded()
            await asyncio.sleep(PERIOD_S)
            await self._call("/v3/lock/unlock", {"key": held["key"]})

    async def renew(self, number: int, succeeded: Callable[[], None]) -> None:
        lease = (await self._call("/v3/lease/grant", {"TTL": TTL_S}))["ID"]
        while True:
            async for result in self._stream("/v3/lease/keepalive", {"ID": lease}):
                assert int(result["TTL"]) > 0, result
                succeeded()
            await asyncio.sleep(PERIOD_S)


def is_closed_connection(error: aiohttp.ClientError) -> bool:
    """Whether the connection was refused, or had ended in order. A reset by the member has an `errno`, and is an error.

    If aiohttp sees the end after it took the connection from its pool and before it writes, it makes up a reset itself.
    """
    is_unsent = isinstance(error.__cause__, ConnectionResetError) and error.__cause__.errno is None
    return is_unsent or isinstance(error, (aiohttp.ClientConnectorError, aiohttp.ServerDisconnectedError))


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
