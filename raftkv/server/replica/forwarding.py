"""Forwards groups (batches of requests) to the leader, one hop, for clients that cannot be redirected.

A forwarded group is never retried here: it may have been proposed, and only a client with a session can safely retry.
"""

from typing import Callable, Final, NamedTuple, Protocol, Sequence

import msgpack

from raftkv.common.limits import Limits
from raftkv.common.units import Milliseconds, NodeId
from raftkv.errors import DeadlineExceeded, OutcomeUnknown, RaftKVError, Unreachable
from raftkv.server.replica.admission import refusal_of_writes
from raftkv.server.replica.groups import Group
from raftkv.server.store.answer_size import TOO_LARGE
from raftkv.wire.commands import CLIENT_WRITES, FAILED, OK, Answer, error_of
from raftkv.wire.identity import Caller
from raftkv.wire.protocol import MOVE_LEADER, REPORT

_ENVELOPE_BYTES: Final = 128  # A message between members needs less than this beside its payload.


class Forwarder(Protocol):
    """Sends payloads to other members. They may be lost."""

    def forward(self, request_id: int, target: NodeId, payload: bytes) -> bool:
        """Send a request. Returns False if it was not sent."""

    def answer(self, request_id: int, target: NodeId, payload: bytes) -> None: ...


class _Sent(NamedTuple):
    group: Group
    leader: NodeId
    size_bytes: int


class Forwarding:
    """The groups of requests that this member has forwarded and that are not answered yet."""

    __slots__ = (
        "_forwarder",
        "_limits",
        "_next_id",
        "_old_leader_until_ms",
        "_peer_message_bytes",
        "_waiting",
        "pending_bytes",
        "pending_commands",
    )

    def __init__(
        self, forwarder: Forwarder, first_id: int, limits: Limits, peer_message_bytes: Callable[[], int]
    ) -> None:
        """`peer_message_bytes` returns the size of the messages that the cluster's limits oblige members to accept."""
        # Ids start at a random number, so that an answer to a request from before a restart matches none.
        self._forwarder = forwarder
        self._next_id = first_id
        self._waiting: dict[int, _Sent] = {}
        # Maps request ids to the time until which an answer from the previous leader is awaited.
        self._old_leader_until_ms: dict[int, Milliseconds] = {}
        self._limits = limits
        self._peer_message_bytes = peer_message_bytes
        self.pending_bytes = 0
        self.pending_commands = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def has_requests(self) -> bool:
        """Whether a forwarded client request is pending. Queries between members (REPORT) do not count."""
        return any(sent.group.commands[0][0] != REPORT for sent in self._waiting.values())

    def send(self, group: Group, leader: NodeId, now_ms: Milliseconds) -> None:
        """Send a group of requests to `leader`.

        Its requests get the leader's answers, or fail at their deadline or shortly after a change of leader.
        """
        timeout_ms = max(1, group.deadline_ms - now_ms)
        payload = msgpack.packb([timeout_ms, group.size_bytes, group.items()])
        refusal = refusal_of_writes(
            self._limits, self.pending_commands + len(group.commands), self.pending_bytes + len(payload)
        )
        if refusal is not None:
            group.refuse(refusal)
            return
        request_id = self._next_id
        self._next_id += 1
        self._waiting[request_id] = _Sent(group, leader, len(payload))
        self.pending_commands += len(group.commands)
        self.pending_bytes += len(payload)
        if not self._forwarder.forward(request_id, leader, payload):
            self._take(request_id)
            group.refuse(Unreachable("this member has no connection to the leader; nothing was sent"))

    def receive(self, request_id: int, source: NodeId, payload: bytes, now_ms: Milliseconds) -> Group:
        """Decode a batch of requests that another member forwards. Raises an exception if the payload is malformed."""
        timeout_ms, size_bytes, items = msgpack.unpackb(payload, raw=False)
        session, register, ack_below, user, auth_revision, commands = items
        message_bytes_max = max(self._limits.peer_frame_bytes_max, self._peer_message_bytes())
        return Group(
            _ForwardingSink(self._forwarder, request_id, source, message_bytes_max - _ENVELOPE_BYTES),
            [0] * len(commands),
            commands,
            size_bytes=size_bytes,
            deadline_ms=now_ms + timeout_ms,
            session=session,
            register=register,
            ack_below=ack_below,
            caller=Caller(user, auth_revision),
        )

    def on_answer(self, request_id: int, payload: bytes) -> None:
        """Pass the leader's answer on to the client, unless the forwarded requests have already failed."""
        if request_id not in self._waiting:
            return
        group = self._take(request_id)
        status, body = msgpack.unpackb(payload, raw=False, strict_map_key=False)
        if status == OK:
            group.sink.on_answers(group, body)
        else:
            group.refuse(error_of(body))

    def expire(self, now_ms: Milliseconds) -> None:
        """Fail the forwarded requests whose deadline has passed."""
        for request_id in [waiting for waiting, sent in self._waiting.items() if sent.group.deadline_ms <= now_ms]:
            self._give_up(request_id, DeadlineExceeded(may_have_happened=True))

    def on_leader_change(self, until_ms: Milliseconds) -> None:
        """Keep waiting until `until_ms` for the previous leader's answers, which tell whether it proposed a request.

        Most requests that are pending when leadership is transferred were not proposed. The previous leader refuses
        them, and the client can ask the next one.
        """
        for request_id, sent in self._waiting.items():
            if sent.group.commands[0][0] != MOVE_LEADER:  # That is answered only once the election is over.
                self._old_leader_until_ms.setdefault(request_id, until_ms)

    def expire_old_leader(self, now_ms: Milliseconds) -> None:
        """Fail the forwarded requests that the previous leader has not answered in time."""
        if not self._old_leader_until_ms:
            return
        for request_id in [
            request_id for request_id, until_ms in self._old_leader_until_ms.items() if until_ms <= now_ms
        ]:
            self._give_up(request_id, OutcomeUnknown("the leader changed before it answered the forwarded write"))

    def on_peer_reset(self, peer: NodeId) -> None:
        """The connection to `peer` broke, so its answers will not arrive.

        Fail the forwarded requests now: a client with a session can retry safely.
        """
        for request_id in [request_id for request_id, sent in self._waiting.items() if sent.leader == peer]:
            self._give_up(
                request_id, OutcomeUnknown("the connection to the leader broke before it answered the forwarded write")
            )

    def _give_up(self, request_id: int, error: RaftKVError) -> None:
        group = self._take(request_id)
        group.refuse(error)

    def _take(self, request_id: int) -> Group:
        """Stop tracking a forwarded group of requests, and return it."""
        sent = self._waiting.pop(request_id)
        self._old_leader_until_ms.pop(request_id, None)
        self.pending_commands -= len(sent.group.commands)
        self.pending_bytes -= sent.size_bytes
        return sent.group


class _ForwardingSink:
    """Sends the answers to forwarded requests back to the member that forwarded them."""

    __slots__ = ("_bytes_max", "_forwarder", "_request_id", "_source", "takes_answers")

    def __init__(self, forwarder: Forwarder, request_id: int, source: NodeId, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._forwarder = forwarder
        self._request_id = request_id
        self._source = source
        self.takes_answers = True

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        first = answers[0]
        # If all requests got the same error, it is sent once instead of as a list. Members of older versions retry only
        # when they get it in this form.
        is_refused = first[0] == FAILED and all(answer is first for answer in answers)
        payload = msgpack.packb([FAILED, first] if is_refused else [OK, list(answers)])
        if len(payload) > self._bytes_max and group.commands[0][0] in CLIENT_WRITES:
            # The message would be dropped, and no client would learn that its write was applied.
            excess_bytes, payload = len(payload) - self._bytes_max, b""
            payload = msgpack.packb([OK, _without_largest(answers, excess_bytes)])
        self._forwarder.answer(self._request_id, self._source, payload)


def _without_largest(answers: Sequence[Answer], excess_bytes: int) -> list[Answer]:
    """Drop the largest answers to writes, until they are shorter by `excess_bytes`."""
    result, dropped_bytes = list(answers), len(msgpack.packb(TOO_LARGE))
    sizes = [(len(msgpack.packb(answer)), place) for place, answer in enumerate(answers) if answer[0] == OK]
    for size_bytes, place in sorted(sizes, reverse=True):
        if excess_bytes <= 0:
            break
        result[place] = TOO_LARGE
        excess_bytes -= size_bytes - dropped_bytes
    return result
