"""Watches and waits of one native connection.

The id of the WATCH_CREATE identifies the watch: its events are sent as answers to that id. Events for many watchers are
packed once. While a client does not read its events, the watch hub sends it none. The hub later reads the missed events
from history.
"""

import asyncio
from functools import lru_cache
from typing import Any, Callable, Final

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds, Revision
from raftkv.errors import InvalidRequest, Overloaded, RaftKVError, RequestTooLarge
from raftkv.errors.base import how_to_raise
from raftkv.server.replica.service import Service
from raftkv.server.replica.watch_service import Batch, Waiter
from raftkv.server.store.watch.waits import WaitAnswer
from raftkv.wire import builders
from raftkv.wire.commands import OK, Answer, Command, failure
from raftkv.wire.control_layouts import WaitValuesCommand
from raftkv.wire.identity import ANONYMOUS
from raftkv.wire.protocol import WAIT, WAIT_VALUES, WATCH_CANCEL, WATCH_CREATE, WATCH_EVENTS, WATCH_PROGRESS, new_packer
from raftkv.wire.watching import check_wait, check_watch

WATCHING: Final = frozenset({WATCH_CREATE, WATCH_CANCEL, WATCH_PROGRESS, WAIT, WAIT_VALUES})
ENCODING: Final = "native"  # The key under which `Batch.encoded` caches a batch's events as msgpack.
OPENING_TIMEOUT_MS: Final = 5_000

_pack: Callable[[Any], bytes] = new_packer().pack


class NativeWatches:
    """The watches and waits of one connection. It receives events from the watch hub (store/watch/delivery.py)."""

    def __init__(
        self,
        service: Service,
        transport: asyncio.Transport,
        answer: Callable[[int, Answer], None],
        limits: Limits,
        on_sent: Callable[[int], None] = lambda _: None,
    ) -> None:
        """`on_sent` gets the size in bytes of each batch of events."""
        self._watching = service.watch_service
        self._deadline = service.deadline
        self._transport: asyncio.Transport | None = transport
        self._answer = answer
        self._on_sent = on_sent
        self.limits = limits
        self._opening: set[int] = set()
        self._watchers: dict[int, Any] = {}
        self._waiters: dict[int, Waiter] = {}
        self._progress_requests = 0
        self.caller = ANONYMOUS  # The user as whom the next request runs.

    def receive(self, request_id: int, timeout_ms: Milliseconds, command: Command) -> None:
        """Carry out one watch or wait request (an operation in `WATCHING`)."""
        try:
            _HANDLERS[command[0]](self, request_id, timeout_ms, command)
        except RaftKVError as error:
            self._answer(request_id, failure(error))

    def close(self) -> None:
        """Cancel all watches and waits, because the connection has closed."""
        self._transport = None
        self._opening.clear()
        for watcher in self._watchers.values():
            self._watching.close(watcher)
        self._watchers.clear()
        for waiter in self._waiters.values():
            self._watching.cancel_wait(waiter)
        self._waiters.clear()
        self._watching.remove_sink(self)

    # The handlers of the client's watch and wait requests.

    def _create(self, request_id: int, timeout_ms: Milliseconds, command: Command) -> None:
        check_watch(command, self.limits)
        self._check_limits(request_id)
        self._opening.add(request_id)
        self._watching.open(command, self, request_id, self._deadline(timeout_ms or OPENING_TIMEOUT_MS), self.caller)

    def _cancel(self, request_id: int, timeout_ms: Milliseconds, command: Command) -> None:
        if len(command) != 2 or type(command[1]) is not int:
            raise InvalidRequest("WATCH_CANCEL needs the id of a watch")
        watcher = self._watchers.pop(command[1], None)
        was_opening = command[1] in self._opening
        self._opening.discard(command[1])
        if watcher is not None:
            self._watching.close(watcher)
        self._answer(request_id, [OK, watcher is not None or was_opening])

    def _progress(self, request_id: int, timeout_ms: Milliseconds, command: Command) -> None:
        if self._progress_requests >= self.limits.connection_in_flight_requests_max:
            raise Overloaded(
                "too many progress requests are pending on this connection (connection_in_flight_requests_max)"
            )
        self._progress_requests += 1

        def done(revision: Revision) -> None:
            self._progress_requests -= 1
            self._answer(request_id, [OK, revision])

        self._watching.request_progress(self, done)

    def _wait(self, request_id: int, timeout_ms: Milliseconds, command: Command) -> None:
        wants_values = command[0] == WAIT_VALUES
        if not wants_values:
            check_wait(command, self.limits)
        elif len(command) == 3 and all(type(item) is bytes for item in command[1:]):
            asked = WaitValuesCommand(*command)
            command = _wait_for_all(asked.prefix, asked.joined_names, self.limits)
        else:
            raise InvalidRequest("WAIT_VALUES needs a prefix and names, as bytes")
        self._check_limits(request_id)

        def done(answer: Answer) -> None:
            if self._waiters.pop(request_id, None) is not None:
                self._answer(request_id, answer.values if wants_values and type(answer) is WaitAnswer else answer)

        waiter = self._waiters[request_id] = Waiter(done)
        self._watching.wait(command, waiter, self._deadline(timeout_ms), self.caller)

    def _check_limits(self, request_id: int) -> None:
        if request_id in self._opening or request_id in self._watchers or request_id in self._waiters:
            raise InvalidRequest(f"request id {request_id} is in use on this connection")
        if len(self._waiters) + len(self._opening) >= self.limits.connection_in_flight_requests_max:
            raise Overloaded("too many waits are pending on this connection (connection_in_flight_requests_max)")

    # The WatchSink interface, which the watch hub calls.

    @property
    def takes_events(self) -> bool:
        """Whether the send buffer has room for events. True for a closed connection: its watches get cancelled."""
        transport = self._transport
        return transport is None or transport.get_write_buffer_size() <= self.limits.watch_buffer_bytes_max

    def on_created(self, tag: int, watcher: Any, revision: Revision) -> None:
        if tag not in self._opening:
            self._watching.close(watcher)  # The watch was cancelled meanwhile, or the connection was closed.
            return
        self._opening.discard(tag)
        self._watchers[tag] = watcher
        self._answer(tag, [OK, WATCH_CREATE, revision])

    def on_events(self, tag: int, batch: Batch) -> None:
        """Pack the events once for all watchers that get the same batch."""
        transport = self._transport
        if transport is None:
            return
        packed = batch.encoded.get(ENCODING)
        if packed is None:
            # WatchEvents
            packed = batch.encoded[ENCODING] = _pack([OK, WATCH_EVENTS, batch.revision, batch.more, batch.items()])
        # 0x92 starts a msgpack array of two items: the watch's id, and the packed events that all watchers share.
        transport.write(b"\x92" + _pack(tag) + packed)
        self._on_sent(len(packed))

    def on_progress(self, tag: int, revision: Revision) -> None:
        self._answer(tag, [OK, WATCH_EVENTS, revision, False, []])  # WatchEvents

    def on_canceled(self, tag: int, error: RaftKVError) -> None:
        if self._watchers.pop(tag, None) is not None or tag in self._opening:
            self._opening.discard(tag)
            self._answer(tag, failure(error))


@lru_cache(maxsize=4)  # The cache helps when many processes of one distributed job wait for the same keys.
def _wait_for_all(prefix: bytes, names: bytes, limits: Limits) -> Command:
    """Convert a WAIT_VALUES request into a validated WAIT for all the keys `prefix + name`.

    Raises RequestTooLarge, and the errors of check_wait.
    """
    parts = names.split(b"\0", limits.wait_keys_max)
    if len(prefix) * len(parts) + len(names) > limits.request_bytes_max:
        raise RequestTooLarge(
            f"the keys have more than {limits.request_bytes_max} bytes (request_bytes_max); "
            + how_to_raise("request_bytes_max")
        )
    command = builders.wait_until_all_exist([prefix + name for name in parts])
    check_wait(command, limits)
    return command


_HANDLERS: Final[dict[int, Callable[[NativeWatches, int, Milliseconds, Command], None]]] = {
    WATCH_CREATE: NativeWatches._create,
    WATCH_CANCEL: NativeWatches._cancel,
    WATCH_PROGRESS: NativeWatches._progress,
    WAIT: NativeWatches._wait,
    WAIT_VALUES: NativeWatches._wait,
}
