"""Batches the etcd API calls that translate to one command (raftkv/server/protocols/etcd/translate/methods.py).

Each `flush` submits one Group (a batch of commands) per kind of command.

Every gRPC connection has a CommandBatcher; the JSON gateway has one for all connections. Reads are answered by this
member. Writes and leader-only lease requests are forwarded to the leader, because clients of etcd do not follow
redirects. A long range is read in pages. Long responses are encoded over several iterations of the event loop.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, Sequence

from raftkv.common.units import Milliseconds
from raftkv.errors import RaftKVError
from raftkv.server.api import audit
from raftkv.server.api.local import check_command
from raftkv.server.protocols.budgets.answers import POLL_S, ListPermit
from raftkv.server.protocols.etcd.handlers import Reply
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.encoding import Headers
from raftkv.server.protocols.etcd.translate.long_answers import PROTOBUF, Encoding, LongAnswer, long_answer
from raftkv.server.protocols.etcd.translate.long_ranges import (
    KEYS_PER_TURN,
    EncodePart,
    LongRange,
    next_page,
    protobuf_part,
)
from raftkv.server.protocols.etcd.translate.methods import Method
from raftkv.server.replica.groups import (
    BATCH_COMMANDS_MAX,
    GONE_MS,
    LEADER_ONLY,
    NEVER_MS,
    SINK_DISCONNECTED,
    SINK_READY,
    SINK_STALLED,
    Group,
    SinkState,
)
from raftkv.wire.commands import (
    DELETE_RANGE,
    FAILED,
    GET,
    KEY_FIELD,
    RANGE,
    READ_TXN,
    READS,
    SERIALIZABLE,
    TXN,
    Answer,
    Command,
    command_bytes,
    error_of,
)
from raftkv.wire.etcd.statuses import Status, status_of
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.layouts import RangeAnswer
from raftkv.wire.validate import is_plain_put, plain_value_bytes_max

# A batch of writes has the longest timeout of its calls, so only calls with similar timeouts share one.
TIMEOUT_SPREAD_MS_MAX = 500


class ResponseWriter(Protocol):
    """Receives the responses of a batcher. `tag` is the id under which the call was submitted."""

    @property
    def takes_answers(self) -> bool:
        """False while the client is not reading, so that more responses would only be buffered."""
        ...

    def on_response(self, tag: int, response: Reply) -> None:
        """Receive a response. It may be encoded already if the batcher was made with `in_bytes`."""
        ...

    def on_long_range(self, tag: int, long_range: LongRange) -> None:
        """Receive a range response that was built in steps. Its key-values are already encoded by `encode_part`."""
        ...

    def on_parts(self, tag: int, parts: list[bytes]) -> None:
        """Receive any other response that was built in steps. It is already encoded by `encoding`."""
        ...

    def on_failure(self, tag: int, status: Status) -> None: ...

    def on_batch_end(self) -> None:
        """All responses that were available together have been handed over: send them in one write."""
        ...


@dataclass(slots=True, eq=False)
class _Pending:
    """A call that was submitted to the batcher and has no response yet."""

    method: Method
    request: Any
    deadline_ms: Milliseconds  # This is the client's own deadline, regardless of the member's request timeout.
    caller: Caller
    writes: Group | None = None  # The batch that has the call's command, if that is a write.
    long_range: LongRange | None = None  # The pages of a long range response that were read so far.
    # A member builds only one range response of several pages at a time. The call holds this lock while it does so.
    permit: ListPermit | None = None


class CommandBatcher:
    """Submits commands in batches (Group), receives their answers, and hands the responses to a ResponseWriter."""

    def __init__(
        self,
        server: EtcdServer,
        responses: ResponseWriter,
        *,
        in_bytes: bool = False,
        encode_part: EncodePart = protobuf_part,
        encoding: Encoding = PROTOBUF,
    ) -> None:
        """With `in_bytes`, `responses` also accepts encoded protobuf, which is faster for the most frequent methods."""
        self._server = server
        self._in_bytes = in_bytes
        self._encode_part = encode_part
        self._encoding = encoding
        self._headers: Headers | None = None
        self._key_bytes_max = server.api.limits.key_bytes_max
        self._plain_value_bytes_max = plain_value_bytes_max(server.api.limits)
        self._service = server.api.service
        self._limits = server.api.limits
        self._responses: ResponseWriter | None = responses
        self._pending: dict[int, _Pending] = {}
        # This maps the `id()` of each audited command in flight to the callback that audits its answer.
        self._audited: dict[int, audit.OnAnswer] = {}
        self._caller = ANONYMOUS
        self.host = ""  # Submitted writes are counted under this client host. Call `flush` before changing it.
        self._writes = Group()
        self._lease_requests = Group()
        self._reads = Group()
        self._serializable_reads = Group()
        self.in_flight_bytes = 0  # The size of the submitted writes that have no answer yet.

    @property
    def in_flight(self) -> int:
        """The number of submitted calls that have no response yet."""
        return len(self._pending)

    @property
    def sink_state(self) -> SinkState:
        if self._responses is None:
            return SINK_DISCONNECTED
        return SINK_READY if self._responses.takes_answers else SINK_STALLED

    def submit(
        self, tag: int, method: Method, request: Any, caller: Caller = ANONYMOUS, timeout_ms: Milliseconds = 0
    ) -> None:
        """Add one call to the next `flush`; an invalid one fails at once.

        `timeout_ms`: the client's own timeout, 0 if it has none.
        """
        command = method.command(request)
        operation = command[0]
        limits = self._service.limits_in_force.any_protocol
        if limits is not self._limits:
            self._limits, self._key_bytes_max = limits, limits.key_bytes_max
            self._plain_value_bytes_max = plain_value_bytes_max(limits)
        # A get or put without options and within the size limits skips validation and auditing, because it needs
        # neither.
        if not (operation == GET and 0 < len(command[KEY_FIELD]) <= self._key_bytes_max) and not is_plain_put(
            command, self._key_bytes_max, self._plain_value_bytes_max
        ):
            try:
                check_command(command, self._limits)
            except RaftKVError as error:
                audit.refused(command, caller, error)
                self._fail(tag, status_of(error))
                return
            on_answer = audit.begin(self._service, command, caller)
            if on_answer is not None:
                self._audited[id(command)] = on_answer
        # All commands of a batch must have the same caller. So a different caller first flushes the current batch.
        if caller != self._caller:
            self.flush()
            self._caller = caller
        call = _Pending(method, request, self._service.deadline(timeout_ms) if timeout_ms else NEVER_MS, caller)
        self._pending[tag] = call
        timeout_ms = self._server.api.timeout_ms(timeout_ms)
        if operation in READS:
            (self._serializable_reads if command[1] & SERIALIZABLE else self._reads).add(tag, command, timeout_ms)
        elif operation in LEADER_ONLY:
            self._lease_requests.add(tag, command, timeout_ms)
        else:
            self._add_write(tag, command, timeout_ms)
            call.writes = self._writes

    def _add_write(self, tag: int, command: Command, timeout_ms: Milliseconds) -> None:
        size_bytes = command_bytes(command)
        writes = self._writes
        if writes.request_ids and (
            writes.size_bytes + size_bytes > self._limits.entry_bytes_max
            or len(writes.request_ids) >= BATCH_COMMANDS_MAX
            or abs(timeout_ms - writes.timeout_ms) > TIMEOUT_SPREAD_MS_MAX
        ):
            self._writes = Group()
            self._submit_group(writes)
            writes = self._writes
        writes.add(tag, command, timeout_ms)
        writes.size_bytes += size_bytes

    def flush(self) -> None:
        """Submit the collected commands."""
        if self._writes.commands:
            writes, self._writes = self._writes, Group()
            self._submit_group(writes)
        if self._lease_requests.commands:
            lease_requests, self._lease_requests = self._lease_requests, Group()
            self._submit_group(lease_requests)
        if self._reads.commands:
            reads, self._reads = self._reads, Group()
            self._submit_group(reads)
        if self._serializable_reads.commands:
            reads, self._serializable_reads = self._serializable_reads, Group()
            self._submit_group(reads)

    def close(self) -> None:
        """The connection is closed, which cancels all calls."""
        self._responses = None
        for tag in list(self._pending):
            self.forget(tag)

    def forget(self, tag: int) -> None:
        """The client cancelled the call. A read stops, but a write may still be carried out."""
        call = self._pending.pop(tag, None)
        if call is None or call.writes is None:
            return
        writes = call.writes
        # Calls are mostly cancelled in their order, so the search for one that still waits begins at the end.
        if any(other in self._pending for other in reversed(writes.request_ids)):
            return
        if not any(id(command) in self._audited for command in writes.commands):  # The audit log needs the outcome.
            writes.abandon(self._service.now_ms)

    def _caller_deadline_ms(self, tag: int) -> Milliseconds:
        call = self._pending.get(tag)
        return GONE_MS if call is None else call.deadline_ms

    def _submit_group(self, group: Group) -> None:
        self.in_flight_bytes += group.size_bytes
        if group.size_bytes:
            self._service.writers.count(self._caller.user, self.host, group.size_bytes, len(group.commands))
        group.deadline_ms = self._service.deadline(group.timeout_ms)
        group.caller_deadline_ms = self._caller_deadline_ms
        group.caller = self._caller
        group.sink = self
        self._service.submit(group)

    # The replica delivers answers through these methods (the ResponseSink interface in replica/groups.py).

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        """Write the responses to a batch of commands. A batch that failed for lack of a leader is retried later."""
        responses, pending = self._responses, self._pending
        if (
            answers[0][0] == FAILED
            and responses is not None
            and self._service.leader_wait.keeps(group, answers[0], self._without_cancelled)
        ):
            return
        self._finish_group(group)
        if self._audited:
            audit.finish(self._audited, group.commands, answers)
        if responses is None:
            return
        ids = self._server.header_ids()
        headers = self._headers
        if headers is None or headers.ids != ids:
            headers = self._headers = Headers(ids)
        for tag, command, answer in zip(group.request_ids, group.commands, answers, strict=True):
            call = pending.get(tag)
            if call is None:
                continue
            if answer[0] == FAILED:
                del pending[tag]
                responses.on_failure(tag, self._server.status_of_refusal(error_of(answer)))
                continue
            if command[0] == RANGE:
                _, _, kvs, more, _ = answer  # RangeAnswer
                is_long = more or call.long_range is not None or len(kvs) > KEYS_PER_TURN
                if is_long and self._start_page(tag, call, command, answer):
                    continue
            if command[0] in (TXN, READ_TXN, DELETE_RANGE):
                long = long_answer(command[0], answer, ids, self._encoding)
                if long is not None:
                    self._server.answer_budget.hold(long, long.unread_bytes)
                    asyncio.get_running_loop().call_soon(self._encode_answer, tag, call, long)
                    continue
            del pending[tag]
            method = call.method
            encoded = method.encoded(answer, headers) if self._in_bytes and method.encoded is not None else None
            responses.on_response(tag, encoded or method.response(call.request, answer, ids))
        responses.on_batch_end()

    def _without_cancelled(self, group: Group) -> Group | None:
        """Remove cancelled calls from a batch before it is submitted again. Returns None if no call is left."""
        wanted = [pair for pair in zip(group.request_ids, group.commands, strict=True) if pair[0] in self._pending]
        if len(wanted) < len(group.commands):
            self._finish_group(group)
            for tag, command in zip(group.request_ids, group.commands, strict=True):
                if tag not in self._pending:
                    self._audited.pop(id(command), None)
            if not wanted:
                return None
            group.request_ids, group.commands = [tag for tag, _ in wanted], [command for _, command in wanted]
            group.size_bytes = sum(map(command_bytes, group.commands)) if group.size_bytes else 0
            self.in_flight_bytes += group.size_bytes
        return group

    def _finish_group(self, group: Group) -> None:
        self.in_flight_bytes -= group.size_bytes
        assert self.in_flight_bytes >= 0, "every group is answered once"

    def _fail(self, tag: int, status: Status) -> None:
        if self._responses is not None:
            self._responses.on_failure(tag, status)

    def _encode_answer(self, tag: int, call: _Pending, long: LongAnswer) -> None:
        """Do one step of encoding a long response to a transaction or a delete."""
        if self._pending.get(tag) is not call or self._responses is None:
            long.cancel()
            return
        parts = long.step()
        if parts is None:
            asyncio.get_running_loop().call_soon(self._encode_answer, tag, call, long)
            return
        del self._pending[tag]
        self._responses.on_parts(tag, parts)
        self._responses.on_batch_end()

    # Range responses that are too long to read or encode in one step.

    def _start_page(self, tag: int, call: _Pending, command: Command, answer: Answer) -> bool:
        """Encode one page of a range in later iterations of the event loop, then read the next page.

        Returns False and does nothing if the page is the whole range and is short enough to encode at once.
        """
        try:
            following = next_page(command, answer)
        except RaftKVError as error:
            del self._pending[tag]
            self._fail(tag, status_of(error))
            return True
        if call.long_range is None:
            if following is None and len(RangeAnswer(*answer).kvs) <= KEYS_PER_TURN:
                return False
            if following is not None and call.permit is None:
                call.permit = self._server.answer_budget.take_permit()
                # Only one long range response is built at a time, and another call is building one. Keeping this page
                # would take memory, so it is dropped and read again later.
                if call.permit is None:
                    self._server.answer_budget.wait_for_permit(partial(self._start_list, tag, call, command))
                    return True
            call.long_range = LongRange(answer, self._server.header_ids(), self._encode_part)
        call.long_range.add_page(answer)
        asyncio.get_running_loop().call_soon(self._encode_page, tag, call, call.long_range, following)
        return True

    def _start_list(self, tag: int, call: _Pending, command: Command, permit: ListPermit) -> None:
        """Start reading a long range that had to wait for earlier ones, unless the call was cancelled."""
        if self._pending.get(tag) is call:
            call.permit = permit
            self._read_page(tag, call, command)

    def _read_page(self, tag: int, call: _Pending, command: Command) -> None:
        """Read a page of a range from the local store. ReadIndex is skipped, because the call's first read did it."""
        page = Group(self, [tag], [command], caller=call.caller)
        page.caller_deadline_ms = self._caller_deadline_ms
        self._service.read_now(page)

    def _encode_page(self, tag: int, call: _Pending, long_range: LongRange, following: Command | None) -> None:
        if self._pending.get(tag) is not call or self._responses is None:
            return
        loop, budget = asyncio.get_running_loop(), self._server.answer_budget
        is_encoded = not long_range.encode_some()
        if call.permit is not None:
            call.permit.built_bytes = long_range.size_bytes
        if not is_encoded:
            loop.call_soon(self._encode_page, tag, call, long_range, following)
        elif following is not None:
            if (refusal := budget.refusal_of_list(long_range.size_bytes)) is not None:
                del self._pending[tag]
                self._fail(tag, refusal)
                self._responses.on_batch_end()
            elif budget.has_room_for_list():
                self._read_page(tag, call, following)
            else:
                loop.call_later(POLL_S, self._encode_page, tag, call, long_range, following)
        else:
            del self._pending[tag]
            self._responses.on_long_range(tag, long_range)
            self._responses.on_batch_end()
