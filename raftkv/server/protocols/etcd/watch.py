"""Watch: a stream for any number of watches.

WatchStream is the RpcHandler of its call, and receives events from the watch hub (store/watch/delivery.py).

Watches start in the order of their requests, because clients expect the responses in that order. A live watch gets one
response per revision; a watch that reads history gets many revisions in one. No revision is split over responses,
unless the client accepts fragments. Events are encoded once for all watchers that get the same batch.

So a revision is collected in memory before it is sent. A watch is cancelled if the member has no memory for that.

If the member cannot deliver events any more, because it has no leader, is behind or shuts down, the stream fails with
`Unavailable`. Clients then continue on another member, from the last revision they saw.
"""

import asyncio
import random
from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Sequence

from raftkv.common.limits import MIB
from raftkv.common.units import Milliseconds, Revision
from raftkv.common.varints import varint
from raftkv.errors import Compacted, InvalidRequest, Overloaded, RaftKVError
from raftkv.server.protocols.etcd.handlers import RpcCall
from raftkv.server.protocols.etcd.server import EtcdServer, stream_status
from raftkv.server.protocols.etcd.translate.watching import NO_WATCH, compacted, event, is_empty, refusal, watch_command
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.server.replica.leader_wait import is_retriable
from raftkv.server.replica.watch_service import BARRIER, Batch
from raftkv.wire.commands import FAILED, Answer, Command, error_of
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import UNAVAILABLE, Status, status_of
from raftkv.wire.identity import MEMBER
from raftkv.wire.watching import check_watch

DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
TOO_LARGE: Final = (
    "raftkv: the events of revision {} need more than the {} MiB that this member has for them: "
    "watch without prev_kv, or delete fewer keys at a time"
)
# At most this many progress requests are pending per stream. Further ones get no response. etcd also ignores progress
# requests while its watches lag.
PROGRESS_REQUESTS_MAX: Final = 128
# etcd splits watch responses at this size too. It is the sum of etcd's request size limit and its gRPC overhead.
FRAGMENT_BYTES_MAX: Final = 2 * 1024 * 1024
ENCODING: Final = "etcd"  # The key under which `Batch.encoded` caches a batch's events as protobuf.
_EVENTS_TAG: Final = b"\x5a"  # The protobuf tag of WatchResponse.events: field 11, length-delimited.


class Encoded(NamedTuple):
    """A batch of watch events, encoded as protobuf.

    `responses` lack only the watch id. Each watch prepends its encoded id, since protobuf fields may come in any order.
    `revisions` has the individually encoded events of each revision, for responses that must be split.
    """

    responses: list[bytes]
    revisions: list[tuple[Revision, list[bytes]]]
    bytes_max: int  # The size of the largest response.


def encode_batch(batch: Batch, server: EtcdServer) -> Encoded:
    """Encode the batch, or return its cached encoding.

    A batch of new (live) events becomes one response per revision. A batch read from history becomes a single response,
    whose header has the current revision.
    """
    made: Encoded | None = batch.encoded.get(ENCODING)
    if made is None:
        made = batch.encoded[ENCODING] = _encode(batch, server)
    return made


def _encode(batch: Batch, server: EtcdServer) -> Encoded:
    revisions: list[tuple[Revision, list[bytes]]] = []
    for items in batch.items():
        revision = items[1][2]
        data = event(items).SerializeToString()
        if not revisions or revisions[-1][0] != revision:
            revisions.append((revision, []))
        revisions[-1][1].append(b"".join((_EVENTS_TAG, varint(len(data)), data)))
    if batch.live:
        responses = [_response(server, revision, events) for revision, events in revisions]
    else:
        responses = [_response(server, server.api.view.revision, [data for _, events in revisions for data in events])]
    return Encoded(responses if revisions else [], revisions, max(map(len, responses), default=0))


def _response(server: EtcdServer, revision: Revision, events: list[bytes]) -> bytes:
    head = rpc.WatchResponse(header=server.header(revision)).SerializeToString()
    return b"".join((head, *events))


@dataclass(slots=True, eq=False)
class _Watch:
    """One watch of a stream.

    If it cannot start, its error responses wait in `refusals` until all earlier create requests are answered.
    """

    tag: int
    request: rpc.WatchCreateRequest
    command: Command
    fragment: bool  # A copy of `request.fragment`, which would be slower to read for each event.
    watch_id: int = NO_WATCH
    prefix: bytes = b""  # The encoded `watch_id` field, which is prepended to each response.
    # The fragments of one response, held back until its last fragment is ready.
    fragments: list[bytes] = field(default_factory=list)
    quiet: bool = True  # The watch has had no event since the last progress interval began.
    deadline_ms: Milliseconds = 0
    waits_for_leader: bool = False
    cancel_wanted: bool = False
    refusals: list[rpc.WatchResponse] | None = None
    watcher: Any = None
    # The encoded events of `revision`, held back until the rest of that revision arrives.
    events: list[bytes] = field(default_factory=list)
    event_bytes: int = 0
    revision: Revision = 0
    # The bytes in `events` and `fragments`, and those of them that were encoded for this watch, not shared by another.
    collected_bytes: int = 0
    own_bytes: int = 0


class WatchStream:
    """Handles one Watch stream. It also gets the answer to the read with which `_wait_for_leader` detects a leader."""

    sink_state = SINK_READY

    def __init__(self, server: EtcdServer, call: RpcCall) -> None:
        self._server = server
        self._call = call
        self._watching = server.api.service.watch_service
        self._watches: dict[int, _Watch] = {}  # The key is `_Watch.tag`, an internal id that the client never sees.
        self._ids: dict[int, _Watch] = {}
        # These watches were cancelled by compaction. As in etcd, their ids stay in use until the client cancels them.
        self._compacted_ids: set[int] = set()
        self._opening: deque[_Watch] = deque()
        self._next_tag = 0
        self._next_id = 0
        self._waits_for_leader = False
        self._progress_requests = 0
        # True while this stream waits for the store to answer a progress request. Progress requests that the client
        # sends meanwhile are counted, but not passed on to the store.
        self._progress_is_asked = False
        self._has_ended = False
        self._progress_timer: asyncio.TimerHandle | None = None
        server.api.on_stop.add(self._on_stop)

    # The RpcHandler interface: the callbacks of the streaming call.

    def on_message(self, message: rpc.WatchRequest) -> None:
        if self._has_ended:
            return
        kind = message.WhichOneof("request_union")
        if kind == "create_request":
            self._create(message.create_request)
        elif kind == "cancel_request":
            self._cancel(message.cancel_request.watch_id)
        elif kind == "progress_request":
            self._progress_requests = min(self._progress_requests + 1, PROGRESS_REQUESTS_MAX)
            self._request_progress()

    def on_half_close(self) -> None:
        """Do nothing when the client stops sending requests, because its watches must keep delivering events."""

    def on_writable(self) -> None:
        self._server.api.service.run_queue.schedule()

    def on_abort(self) -> None:
        self._has_ended = True
        self._server.api.on_stop.discard(self._on_stop)
        for watch in self._watches.values():
            self._release(watch)
            if watch.watcher is not None:
                self._watching.close(watch.watcher)
        self._watches.clear()
        self._ids.clear()
        self._opening.clear()
        self._watching.remove_sink(self)
        if self._progress_timer is not None:
            self._progress_timer.cancel()
            self._progress_timer = None

    # Starting watches.

    def _create(self, request: rpc.WatchCreateRequest) -> None:
        watch = _Watch(self._next_tag, request, watch_command(request), request.fragment)
        self._next_tag += 1
        self._opening.append(watch)
        try:
            self._check(watch)
        except RaftKVError as error:
            self._refuse(watch, error)
            return
        if request.watch_id and self._is_in_use(request.watch_id):
            watch.refusals = [self._response(NO_WATCH, created=True, canceled=True, cancel_reason=DUPLICATE_ID)]
            self._send_refusals()
            return
        self._assign_id(watch)
        watch.deadline_ms = self._server.api.service.deadline(self._server.api.request_timeout_ms)
        self._watches[watch.tag] = watch
        if self._waits_for_leader:
            watch.waits_for_leader = True
        else:
            self._open(watch)

    def _check(self, watch: _Watch) -> None:
        """Validate the create request without reading the store. As in etcd, this comes before the watch gets an id."""
        if is_empty(watch.request):
            raise InvalidRequest("the range of the watch is empty")
        if watch.request.start_revision < 0:
            raise Compacted()
        check_watch(watch.command, self._server.api.limits)
        if len(self._opening) > self._server.api.limits.connection_in_flight_requests_max:
            raise Overloaded("too many watches are starting on this stream")

    def _assign_id(self, watch: _Watch) -> None:
        """Give the watch the id that the client chose, or else the next unused one."""
        watch_id = watch.request.watch_id
        if not watch_id:
            while self._is_in_use(self._next_id):
                self._next_id += 1
            watch_id = self._next_id
            self._next_id += 1
        watch.watch_id = watch_id
        watch.prefix = rpc.WatchResponse(watch_id=watch_id).SerializeToString()
        self._ids[watch_id] = watch

    def _is_in_use(self, watch_id: int) -> bool:
        return watch_id in self._ids or watch_id in self._compacted_ids

    def _open(self, watch: _Watch) -> None:
        self._watching.open(watch.command, self, watch.tag, watch.deadline_ms, self._call.caller)

    def on_created(self, tag: int, watcher: Any, revision: Revision) -> None:
        watch = self._watches.get(tag)
        if watch is None:
            self._watching.close(watcher)  # The call finished while the watch was being created.
        elif self._opening[0] is not watch:
            self._watching.close(watcher)  # an earlier watch waits for a leader; this one must start after it
            self._wait_for_leader(watch)
        else:
            self._opening.popleft()
            watch.watcher = watcher
            self._call.reply(self._response(watch.watch_id, revision, created=True))
            if watch.request.progress_notify and self._progress_timer is None:
                self._set_progress_timer()
            if watch.cancel_wanted:
                self._end_watch(watch)
            self._send_refusals()

    def _refuse(self, watch: _Watch, error: RaftKVError) -> None:
        self._drop(watch, error)
        watch.refusals = refusal(
            watch.request, watch.watch_id, error, self._server.header_ids(), self._server.api.view.revision
        )
        if watch.cancel_wanted and isinstance(error, Compacted):
            # The client has already cancelled the watch, so it gets a plain cancel response instead of the compaction
            # error.
            watch.refusals[1:] = [self._response(watch.watch_id, canceled=True)]
        self._send_refusals()

    def _send_refusals(self) -> None:
        """Respond to watches that cannot start, once all earlier watches have started."""
        while self._opening and self._opening[0].refusals is not None:
            for response in self._opening.popleft().refusals or ():
                self._call.reply(response)
        if self._progress_requests:
            self._request_progress()

    def _wait_for_leader(self, watch: _Watch) -> None:
        """Postpone the watch and all later ones until a linearizable read (BARRIER) shows that there is a leader."""
        watch.waits_for_leader = True
        if not self._waits_for_leader:
            self._waits_for_leader = True
            self._server.api.service.submit(Group(self, [0], [BARRIER], deadline_ms=watch.deadline_ms, caller=MEMBER))

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        """Handle the answer to the barrier of `_wait_for_leader`: open the waiting watches, or close the stream."""
        (answer,) = answers
        if self._server.api.service.leader_wait.keeps(group, answer, lambda group: None if self._has_ended else group):
            return
        self._waits_for_leader = False
        if answer[0] == FAILED:
            self._end(status_of(error_of(answer)))
            return
        for watch in [watch for watch in self._opening if watch.waits_for_leader]:
            watch.waits_for_leader = False
            if not self._has_ended:
                self._open(watch)

    # Closing watches.

    def _cancel(self, watch_id: int) -> None:
        watch = self._ids.get(watch_id)
        if watch is None:
            if watch_id in self._compacted_ids:
                self._compacted_ids.discard(watch_id)
                self._call.reply(self._response(watch_id, canceled=True))
            return
        if watch.watcher is None:
            watch.cancel_wanted = True
            del self._ids[watch_id]
        else:
            self._end_watch(watch)

    def _end_watch(self, watch: _Watch, reason: str = "") -> None:
        """Close a watch that the client has cancelled, or that this member cancels for `reason`."""
        self._watching.close(watch.watcher)
        self._drop(watch)
        self._call.reply(self._response(watch.watch_id, canceled=True, cancel_reason=reason))

    def on_canceled(self, tag: int, error: RaftKVError) -> None:
        watch = self._watches.get(tag)
        if watch is None:
            return
        status = stream_status(error, self._call.metadata)
        is_starting = watch.watcher is None
        if is_starting and is_retriable(error) and not self._server.api.service.is_closing:
            self._wait_for_leader(watch)
            return
        if status.number == UNAVAILABLE:
            self._end(status)
        elif is_starting:
            self._refuse(watch, error)
        else:
            self._drop(watch, error)
            if isinstance(error, Compacted):
                self._call.reply(compacted(watch.watch_id, error, self._server.header_ids()))
            else:
                self._call.reply(self._response(watch.watch_id, canceled=True, cancel_reason=status.text))

    def _drop(self, watch: _Watch, error: RaftKVError | None = None) -> None:
        self._watches.pop(watch.tag, None)
        self._release(watch)
        if self._ids.get(watch.watch_id) is watch:
            del self._ids[watch.watch_id]
            if isinstance(error, Compacted) and len(self._compacted_ids) < self._server.api.limits.watchers_max:
                self._compacted_ids.add(watch.watch_id)

    def _on_stop(self, error: RaftKVError) -> None:
        self._end(status_of(error))

    def _end(self, status: Status) -> None:
        if not self._has_ended:
            self.on_abort()
            self._call.end(status)

    # Sending watch events to the client.

    @property
    def takes_events(self) -> bool:
        return self._has_ended or self._call.takes_messages

    def on_events(self, tag: int, batch: Batch) -> None:
        watch = self._watches.get(tag)
        if watch is None:
            return
        is_shared = ENCODING in batch.encoded
        made = encode_batch(batch, self._server)
        watch.quiet = False
        if watch.events or batch.more or (watch.fragment and made.bytes_max >= FRAGMENT_BYTES_MAX):
            self._collect(watch, batch, made, is_shared)
            return
        reply, prefix = self._call.reply, watch.prefix
        for response in made.responses:
            reply(prefix + response)

    def _collect(self, watch: _Watch, batch: Batch, made: Encoded, is_shared: bool) -> None:
        """Buffer events and send them by revision.

        This slow path is for revisions that span several batches or must be sent in fragments.
        """
        budget = self._server.answer_budget
        for revision, events in made.revisions:
            if watch.events and watch.revision != revision:
                self._send_events(watch, batch.live)
            watch.revision = revision
            size_bytes = sum(map(len, events))
            watch.collected_bytes += size_bytes
            if not is_shared:
                watch.own_bytes += size_bytes
                budget.collected_bytes += size_bytes
            for data in events:
                if watch.fragment and watch.events and watch.event_bytes + len(data) >= FRAGMENT_BYTES_MAX:
                    self._send_events(watch, batch.live, fragment=True)
                watch.events.append(data)
                watch.event_bytes += len(data)
        if watch.events and not batch.more:
            self._send_events(watch, batch.live)
        elif watch.events and max(watch.collected_bytes, budget.collected_bytes) > budget.whole_bytes_max:
            self._end_watch(watch, TOO_LARGE.format(watch.revision, budget.whole_bytes_max // MIB))

    def _release(self, watch: _Watch) -> None:
        """Stop counting the collected events of a watch, because they are sent or the watch is closed."""
        self._server.answer_budget.collected_bytes -= watch.own_bytes
        watch.collected_bytes = watch.own_bytes = 0

    def _send_events(self, watch: _Watch, live: bool, *, fragment: bool = False) -> None:
        """Turn the collected events into a response or a fragment.

        All fragments of a response are sent together, because etcd's Go client drops other responses between them.
        """
        revision = watch.revision if live else self._server.api.view.revision
        head = self._response(watch.watch_id, revision, fragment=fragment).SerializeToString()
        watch.fragments.append(b"".join((head, *watch.events)))
        watch.events, watch.event_bytes = [], 0
        if not fragment:
            fragments, watch.fragments = watch.fragments, []
            self._release(watch)
            for response in fragments:
                self._call.reply(response)

    # Progress notifications, which tell the client the revision that its watches have reached.

    def on_progress(self, tag: int, revision: Revision) -> None:
        raise AssertionError("the hub is not asked for periodic progress: this stream has its own interval")

    def _request_progress(self) -> None:
        """Answer the client's progress requests, once the watches that it created earlier have started and caught up.

        A stream without watches gets no response.
        """
        if self._opening or not self._progress_requests or self._progress_is_asked:
            return
        count, self._progress_requests = self._progress_requests, 0
        if not self._watches:
            return

        def done(revision: Revision) -> None:
            self._progress_is_asked = False
            for _ in range(count):
                self._call.reply(self._response(NO_WATCH, revision))
            self._request_progress()

        self._progress_is_asked = True
        self._watching.request_progress(self, done)

    def _set_progress_timer(self) -> None:
        interval_ms = self._server.api.limits.etcd_watch_progress_interval_ms
        seconds = interval_ms / 1000 * (1 + random.random() / 10)  # The jitter keeps streams from firing together.
        self._progress_timer = asyncio.get_running_loop().call_later(seconds, self._send_progress)

    def _send_progress(self) -> None:
        """Send the current revision to each watch that has `progress_notify` and had no event in the last interval."""
        self._set_progress_timer()
        wanting = [
            watch for watch in self._watches.values() if watch.request.progress_notify and watch.watcher is not None
        ]
        quiet = [watch for watch in wanting if watch.quiet]
        for watch in wanting:
            watch.quiet = True

        def done(revision: Revision) -> None:
            for watch in quiet:
                if watch.tag in self._watches:
                    self._call.reply(self._response(watch.watch_id, revision))

        if quiet:
            self._watching.request_progress(self, done)

    def _response(self, watch_id: int, revision: Revision | None = None, **fields: Any) -> rpc.WatchResponse:
        return rpc.WatchResponse(header=self._server.header(revision), watch_id=watch_id, **fields)
