"""Runs the calls of a client on an etcd cluster. retry.py decides what to try next, and gRPC sends it.

The logic is written once, as coroutines. aio_dispatcher.py awaits them. In threads_dispatcher.py they never suspend,
because every wait blocks the thread instead.
"""

from abc import ABC, abstractmethod
from contextlib import aclosing
from typing import Any, AsyncGenerator, Callable, Final
from weakref import WeakValueDictionary

import grpc

from raftkv.client.etcd import rpcs
from raftkv.client.etcd.answers import parser
from raftkv.client.etcd.calls import program
from raftkv.client.etcd.channel import credentials, metadata, options, serialize
from raftkv.client.etcd.endpoints import EndpointRotation
from raftkv.client.etcd.idempotency import EtcdSessions, draw_session_id
from raftkv.client.etcd.retry import Done, EtcdRetry, Outcome, Send, Sleep, classify, status_of
from raftkv.client.etcd.rpcs import Program, Rpc
from raftkv.client.etcd.url import EtcdTarget, without_scheme
from raftkv.client.etcd.wait_emulation import WaitEmulation
from raftkv.client.etcd.writes import (
    contended_key,
    is_write_of_keys,
    key_lock_timeout_error,
    no_session_error,
    open_session,
)
from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.requests import as_timeout, draw
from raftkv.client.sansio.retry import LONG_READ, WRITE_WITHOUT_SESSION
from raftkv.errors import ClientClosed, DeadlineExceeded, RaftKVError
from raftkv.wire.commands import Answer, Command
from raftkv.wire.etcd import rpc_pb2
from raftkv.wire.protocol import DEFRAGMENT, WAIT

CLOSE_S_MAX: Final = 1.0
# Added to the timeout of a wait's stream. gRPC has its own clock, and a stream that timed out just before the wait's
# deadline would count as a failure.
LATE_S: Final = 0.01


class BaseEtcdDispatcher(ABC):
    """Runs all calls of one client. `api` is the module grpc or grpc.aio, and `new_lock` creates a matching lock."""

    def __init__(
        self, target: EtcdTarget, options_: Options, api: Any, now: Callable[[], float], new_lock: Callable[[], Any]
    ) -> None:
        self.options = options_
        self.timeout_s = options_.timeout_s
        self.rotation = EndpointRotation(target.addresses, options_.login)
        self.cluster_view = ClusterView(target.addresses)
        """Used only to record that etcd has answered. An engine may replace it with its own view."""
        self._api = api
        self._now = now
        self._new_lock = new_lock
        self._tls = target.tls
        self._credentials = None if target.tls is None else credentials(target.tls)
        self._sessions = EtcdSessions(draw_session_id) if options_.session else None
        self._opening = new_lock()
        self._channels: dict[str, Any] = {}
        self._closed = False
        self._key_locks: WeakValueDictionary[bytes, Any] = WeakValueDictionary()
        """A lock for each key that is being incremented or appended to.

        Such calls of one client run serially. If they ran together, all but one would conflict and have to start
        again.
        """
        fork.register(self)

    @abstractmethod
    def on_forked(self) -> None:
        """In a forked child: the session and the threads of gRPC belong to the parent."""

    @abstractmethod
    async def _send(self, step: Send) -> Any:
        """Send one RPC and return its response. Raises grpc.RpcError and ClientClosed."""

    @abstractmethod
    def _watch(self, address: str, requests: list[Any], timeout_s: float) -> AsyncGenerator[Any]:
        """Yield the responses of a Watch stream. Closing the generator closes the stream.

        Raises grpc.RpcError and ClientClosed.
        """

    @abstractmethod
    async def _pause(self, seconds: float) -> None: ...

    @abstractmethod
    async def _acquire(self, lock: Any, timeout_s: float) -> bool:
        """Acquire the lock. Returns False if that was not possible in time."""

    def check_open(self, may_have_happened: bool = False) -> None:
        """Raises ClientClosed."""
        if self._closed:
            raise ClientClosed(may_have_happened=may_have_happened)

    def channel(self, address: str) -> Any:
        """Return the channel to this address, and open it at the first use."""
        if address not in self._channels:
            given = options(self._tls, self.options.attempt_timeout_s)
            self._channels[address] = (
                self._api.insecure_channel(address, given)
                if self._credentials is None
                else self._api.secure_channel(address, self._credentials, given)
            )
        return self._channels[address]

    def stream(self, address: str, requests: Any, timeout_s: float | None = None) -> Any:
        """Open a Watch stream. The caller iterates over it, and cancels it at the end. Raises ClientClosed."""
        self.check_open()
        method = self.channel(address).stream_stream(rpcs.WATCH, serialize, rpc_pb2.WatchResponse.FromString)
        return method(requests, timeout=timeout_s, metadata=metadata(Rpc(rpcs.WATCH, None, True), self.rotation.bearer))

    async def run(self, program_: Program, timeout_s: float, *, patient: bool = False) -> Any:
        """Run a program and return its result.

        With `patient`, one attempt may use the whole timeout. Raises RaftKVError.
        """
        attempt_s = timeout_s if patient else min(self.options.attempt_timeout_s, timeout_s / 3)
        now = self._now
        retry = EtcdRetry(program_, self.rotation, now(), timeout_s, attempt_s, draw)
        try:
            step = retry.start(now())
            while not isinstance(step, Done):
                self.check_open(retry.uncertain)
                if isinstance(step, Sleep):
                    await self._pause(step.seconds)
                    self.check_open(retry.uncertain)
                    step = retry.on_pause_over(now())
                    continue
                try:
                    response = await self._send(step)
                except (grpc.RpcError, ClientClosed) as error:
                    self.check_open(retry.uncertain or not step.rpc.safe)
                    step = retry.on_failure(now(), *status_of(error))
                else:
                    self.cluster_view.was_reached = True
                    step = retry.on_response(now(), response)
            return step.answer
        finally:
            retry.abandon()

    def _left_s(self, deadline: float) -> float:
        return max(0.0, deadline - self._now())

    def _timeout_of(self, timeout_s: float | None) -> float:
        timeout_s = as_timeout(timeout_s)
        return self.timeout_s if timeout_s is None else timeout_s

    def _start(self, step: Send) -> Any:
        """Start the RPC, and return what gRPC returns: an awaitable, an iterator or the response."""
        rpc, channel = step.rpc, self.channel(step.address)
        method = (channel.stream_stream if rpc.streams else channel.unary_unary)(rpc.path, serialize, parser(rpc.path))
        request = iter(rpc.request) if rpc.streams else rpc.request
        return method(request, timeout=step.timeout_s, metadata=metadata(rpc, step.token))

    async def _ask(self, address: str, command: Command, timeout_s: float | None) -> Answer:
        timeout_s = self._timeout_of(timeout_s)
        if command[0] != DEFRAGMENT:
            timeout_s = min(timeout_s, self.options.attempt_timeout_s)
        answer: Answer = await self.run(program(None, command, without_scheme(address), draw), timeout_s, patient=True)
        return answer

    async def _call(self, command: Command, kind: int, timeout_s: float) -> Answer:
        deadline = self._now() + timeout_s
        if command[0] == WAIT:
            return await self._wait(WaitEmulation(command), deadline)
        sessions = self._sessions if kind != WRITE_WITHOUT_SESSION else None
        if sessions is not None and is_write_of_keys(command) and sessions.is_due:
            if not await self._acquire(self._opening, timeout_s):
                raise no_session_error(timeout_s)
            try:
                # Check again: another call may have opened the session while this one waited for the lock.
                if sessions.is_due:
                    await self.run(open_session(sessions), self._left_s(deadline))
            finally:
                self._opening.release()
        program_ = program(sessions, command, self.rotation.current, draw)
        contended = contended_key(command)
        key_lock = None if contended is None else self._key_locks.setdefault(contended, self._new_lock())
        if key_lock is not None and not await self._acquire(key_lock, self._left_s(deadline)):
            raise key_lock_timeout_error(timeout_s)
        try:
            answer: Answer = await self.run(program_, self._left_s(deadline), patient=kind == LONG_READ)
            return answer
        finally:
            if key_lock is not None:
                key_lock.release()

    async def _end_session(self) -> None:
        """Revoke the session, which deletes its idempotency keys. If no member answers, it expires by itself."""
        if self._sessions is not None and (lease_id := self._sessions.lease_id) is not None:
            request = Rpc(rpcs.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=lease_id), safe=False)
            try:
                await self._send(Send(self.rotation.current, request, CLOSE_S_MAX, self.rotation.bearer))
            except (grpc.RpcError, RaftKVError):
                pass

    # Waits.

    async def _wait(self, wait: WaitEmulation, deadline: float) -> Answer:
        """Read the keys, then watch them until the condition holds. Start again whenever the stream is closed."""
        failures = 0
        while True:
            seen: Answer = await self.run(wait.read_keys(), self._left_s(deadline))
            if wait.is_over(seen):
                return seen
            address = self.rotation.current
            try:
                stream = self._watch(address, wait.requests(seen), self._left_s(deadline) + LATE_S)
                async with aclosing(stream):
                    async for response in stream:
                        if response.events:
                            failures = 0
                        if response.canceled:
                            break
                        if (answer := await self._answer_from_events(wait, response, deadline)) is not None:
                            return answer
            except grpc.RpcError as error:
                self.check_open()
                if self._left_s(deadline):
                    failure = classify(*status_of(error))
                    if failure.outcome is Outcome.FINAL:
                        raise failure.error from None
                    self.rotation.on_failed(address)
            await self._pause(min(self.rotation.pause_s(failures, draw()), self._left_s(deadline)))
            failures += 1
            if not self._left_s(deadline):
                raise DeadlineExceeded("the condition did not hold in time", may_have_happened=False)

    async def _answer_from_events(self, wait: WaitEmulation, response: Any, deadline: float) -> Answer | None:
        """Return the answer of the wait if an event of this response fulfils its condition, and otherwise None."""
        for event in response.events:
            revision = wait.on_event(event)
            if not revision:
                continue
            answer: Answer | None = wait.answer_of(event)
            if answer is None:
                answer = await self.run(wait.read_keys(revision), self._left_s(deadline))
            if wait.is_over(answer):
                return answer
        return None
