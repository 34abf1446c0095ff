"""The protocol state of one connection, for both clients: requests become bytes, and bytes become answers. No I/O.

A connection starts with a handshake: the client sends the preface and HELLO, and the member's answer is its
"greeting". Requests get their ids here, and the code that owns the socket matches answers to calls by these ids. When
the session's acknowledgement has changed, it is sent before the next writes. Data that violates the protocol sets
`broken`; the answers received before it remain valid.
"""

from typing import Any, Callable, Final

import msgpack

from raftkv.client.sansio.endpoints import Handshake, peer_or_none
from raftkv.client.sansio.session import DEFAULT_TTL_S, ClientSession
from raftkv.errors import (
    ClusterMismatch,
    KeyTooLarge,
    ProtocolError,
    RaftKVError,
    RequestTooLarge,
    TooManyOperations,
    ValueTooLarge,
)
from raftkv.errors.base import how_to_raise
from raftkv.wire import builders, causes
from raftkv.wire.commands import FAILED, OK, PUT, READ_TXN, TXN, Answer, Command, error_of, unwrap
from raftkv.wire.layouts import PutCommand
from raftkv.wire.protocol import (
    ACK,
    FORWARD,
    MEMBERS_ID,
    PING,
    PREFACE,
    PROTOCOL_VERSION,
    WITH_MEMBERS,
    WITH_PROGRESS,
    hello_options,
    new_packer,
)
from raftkv.wire.request_items import ITEMS_PER_OPERATION, NATIVE_ITEMS_MIN, SMALL_REQUEST_BYTES, excess_of_items
from raftkv.wire.status import Greeting

ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024
HELLO_ID: Final = 1
"""After the greeting, an answer with this id says that the member is receiving a large request."""
LOGIN_ID: Final = 2
TRANSFER_BYTES_MIN: Final = 512
"""A read of this size is progress of a transfer. It fits into any TCP segment, and exceeds many answers to pings."""
READ_BYTES: Final = 64 * 1024
"""The size of a socket read. From 128 KiB on, glibc would map a new buffer for each read, with three system calls."""
LOGIN_TIMEOUT_S: Final = 10.0
"""This is long because verifying a password is slow, and may have to wait for other logins."""
TIMEOUT_MS_MAX: Final = 2**31 - 1


class ClientProtocol:
    """The protocol state of one connection to one member."""

    __slots__ = (
        "_acked_below",
        "_acked_register",
        "_cluster_id",
        "_cluster_name",
        "_greeted",
        "_login",
        "_reply",
        "_unpacker",
        "broken",
        "client_name",
        "greeted_by",
        "handshake",
        "last_id",
        "on_members",
        "pack",
        "session",
        "unchecked_bytes_max",
    )

    def __init__(
        self,
        *,
        cluster_name: str | None,
        session: ClientSession | None,
        client_name: str,
        login: tuple[str, str] | None = None,
        greeted_by: set[str] | None = None,
        cluster_id: int = 0,
        on_members: Callable[[Answer], None] | None = None,
    ) -> None:
        self.on_members = on_members
        """Gets each notice that the members have changed. Without it, the member is asked for none."""
        self.session = session
        self.greeted_by = set() if greeted_by is None else greeted_by
        """The endpoints that have completed a handshake on any connection of this client."""
        self.handshake: Handshake | None = None
        self.broken: RaftKVError | None = None
        """Why this connection can no longer be used."""
        self.client_name = client_name
        self.last_id = HELLO_ID if login is None else LOGIN_ID
        self._login = login
        self._greeted: Handshake | None = None  # while the login is sent and not answered
        self._reply = b""
        self.pack = new_packer().pack
        self._cluster_name = cluster_name
        self._cluster_id = cluster_id
        self.unchecked_bytes_max = 0
        """A frame of up to this size is within all limits that `oversize` checks."""
        self._acked_below = 0
        self._acked_register: bool | None = None
        self._unpacker = msgpack.Unpacker(
            raw=False, strict_map_key=False, use_list=True, max_buffer_size=ANSWER_BYTES_MAX, max_ext_len=0
        )

    # Requests out.

    def greeting(self, timeout_s: float) -> bytes:
        """The first bytes of a connection."""
        session_id = None if self.session is None else self.session.id
        options = hello_options(cluster_name=self._cluster_name, session=session_id, client=self.client_name)
        options[WITH_PROGRESS] = True
        if self.on_members is not None:
            options[WITH_MEMBERS] = True
        return PREFACE + bytes(self.pack((HELLO_ID, timeout_ms(timeout_s), builders.hello(options))))

    def request(self, command: Command, timeout_s: float) -> tuple[int, bytes]:
        """Number and encode a request. Raises the error of `oversize` before anything is sent."""
        assert self.handshake is not None, "requests follow the greeting"
        request_id = self.last_id + 1
        frame: bytes = self.pack((request_id, timeout_ms(timeout_s), command))
        if len(frame) > self.unchecked_bytes_max and (error := oversize(command, len(frame), self.handshake)):
            raise error
        self.last_id = request_id
        return request_id, frame

    def may_fit_now(self, command: Command) -> bool:
        """Whether a request that exceeds the limit from the handshake could fit if the limit has been raised since."""
        return self.handshake is not None and len(self.pack(command)) < self.handshake.request_bytes_ceiling

    def forward(self, command: Command, session: ClientSession | None) -> Command:
        """The command that asks this member to forward `command` to the leader."""
        if session is None:
            return [FORWARD, None, False, 0, command]
        return [FORWARD, session.id, not session.registered, session.ack_below, command]

    def ping(self, timeout_s: float) -> bytes:
        """A request whose answer only shows that the member is alive. No call waits for it."""
        self.last_id += 1
        return bytes(self.pack((self.last_id, timeout_ms(timeout_s), [PING])))

    def notice(self) -> bytes:
        """The session's acknowledgement, which precedes a group of writes. Empty when the member knows it already."""
        session = self.session
        if session is None:
            return b""
        ack_below, register = session.ack_below, not session.registered
        if ack_below == self._acked_below and register is self._acked_register:
            return b""
        self._acked_below, self._acked_register = ack_below, register
        return bytes(self.pack((0, 0, [ACK, ack_below, register])))

    # Answers in.

    def receive(self, data: bytes) -> list[tuple[int, Answer]]:
        """The answers that these bytes complete.

        Sets `handshake` after the greeting, and `broken` when the connection can no longer be used.
        """
        messages = self.decode(data)
        for position, message in enumerate(messages):
            if (
                type(message) is not list
                or len(message) != 2
                or type(message[0]) is not int
                or type(message[1]) is not list
                or not message[1]
                or message[0] == 0
            ):
                self.refuse(message)
                del messages[position:]
                break
            if message[0] == MEMBERS_ID and self.on_members is not None:
                self.on_members(message[1])
        while self.handshake is None and messages:
            if self._greeted is not None and messages[0][0] in (HELLO_ID, MEMBERS_ID):
                del messages[0]  # a notice can precede the answer to the login
                continue
            opened = self._on_greeted if self._greeted is None else self._on_logged_in
            if not opened(*messages.pop(0)):
                messages.clear()  # no request was sent before the greeting
        return messages

    def take_reply(self) -> bytes:
        """Return, once, the login request that follows the member's greeting. Empty if there is nothing to send."""
        reply, self._reply = self._reply, b""
        return reply

    def decode(self, data: bytes) -> list[Any]:
        """The messages that these bytes complete, unchecked: connection.py checks them as it uses them."""
        messages: list[Any] = []
        try:
            self._unpacker.feed(data)
            messages.extend(self._unpacker)  # keeps the messages before a malformed one
        except (ValueError, TypeError, msgpack.UnpackException, RecursionError, OverflowError) as error:
            # TypeError: a map as the key of a map.
            self.broken = ProtocolError(
                f"the data received is not raftkv's protocol: {str(error) or type(error).__name__}"
            )
        return messages

    def refuse(self, message: Any) -> None:
        """Set `broken` because of a message that is not the answer to a request.

        A member that cannot parse a request sends an error with id 0 and closes the connection. Any other such message
        violates the protocol.
        """
        if type(message) is list and len(message) == 2 and message[0] == 0 and type(message[1]) is list and message[1]:
            self.broken = failure_of(message[1])
        else:
            self.broken = ProtocolError(
                "the data received is not raftkv's protocol: an answer must be an array of id and answer"
            )

    def _on_logged_in(self, request_id: int, answer: Answer) -> bool:
        """Handle the answer to the login, and return whether the connection can be used.

        Two refusals are harmless. A member without authentication serves the connection without a login. A member
        without a store has no users, but still reports its status; once it has a store, it answers `user_empty`, and
        the client logs in on a new connection.
        """
        if request_id != LOGIN_ID:
            self.broken = self.broken or ProtocolError("the member answered before the login was complete")
            return False
        if answer[0] != OK:
            error = failure_of(answer)
            if error.code != "auth_not_enabled" and error.details.get("lacks") != "store":
                self.broken = error
                return False
        self.handshake = self._greeted
        return True

    def _on_greeted(self, request_id: int, answer: Answer) -> bool:
        """Handle the answer to HELLO, and return whether it is accepted."""
        if self.broken is not None and answer[0] == OK:
            return False
        if request_id != HELLO_ID:
            self.broken = ProtocolError("the member answered before the handshake")
        elif answer[0] != OK:
            self.broken = self._greeting_refusal(answer)
        else:
            try:
                handshake = parse_handshake(answer[1])
            except (KeyError, TypeError, ValueError, IndexError, AttributeError) as error:
                self.broken = ProtocolError(f"the member's greeting is malformed: {error!r}")
                return False
            self.broken = self._check(handshake, answer[1].get("protocol"))
            if self.broken is None:
                self.unchecked_bytes_max = min(handshake.request_bytes_max, SMALL_REQUEST_BYTES)
                # The cluster view refuses the handshake of another cluster with the same name.
                if self._login is None or (self._cluster_id and handshake.cluster_id not in (0, self._cluster_id)):
                    self.handshake = handshake
                # Log in only after the check, so that the password is never sent to a different cluster.
                else:
                    self._greeted = handshake
                    self._reply = bytes(
                        self.pack((LOGIN_ID, timeout_ms(LOGIN_TIMEOUT_S), builders.authenticate(*self._login)))
                    )
        return self.broken is None

    def _greeting_refusal(self, answer: Answer) -> RaftKVError:
        error = failure_of(answer)
        names_both = causes.cause_of(error) == causes.OTHER_CLUSTER_NAME
        if isinstance(error, ClusterMismatch) and self._cluster_name and not names_both:
            return ClusterMismatch(
                f"{error.message} (this client wants {self._cluster_name!r})",
                details=error.details,
            )
        return error

    def _check(self, handshake: Handshake, protocol: Any) -> RaftKVError | None:
        if protocol != PROTOCOL_VERSION:
            return ProtocolError(
                f"the member speaks protocol {protocol!r}, this client {PROTOCOL_VERSION}: upgrade the older of the two"
            )
        if self._cluster_name is not None and handshake.cluster_name != self._cluster_name:
            return ClusterMismatch(
                f"the client wants cluster {self._cluster_name!r}, this is {handshake.cluster_name!r}",
                details={
                    "cause": causes.OTHER_CLUSTER_NAME,
                    "wanted": self._cluster_name,
                    "actual": handshake.cluster_name,
                },
            )
        return None


def timeout_ms(timeout_s: float) -> int:
    """Milliseconds for the wire. 0 would mean no timeout, so the smallest value is 1."""
    ms = timeout_s * 1000
    return 1 if ms < 1 else int(ms) if ms < TIMEOUT_MS_MAX else TIMEOUT_MS_MAX


def parse_handshake(mapping: Greeting) -> Handshake:
    """Parse a member's greeting. Raises KeyError, TypeError or ValueError if it is malformed."""
    limits = mapping.get("limits") or {}
    request_bytes_max = int(limits.get("request_bytes_max", ANSWER_BYTES_MAX))
    operations_max = int(limits.get("txn_operations_max", 128))
    # A member of 0.10 has this limit on items, but does not report it.
    items_max = int(limits.get("request_items_max", max(NATIVE_ITEMS_MIN, ITEMS_PER_OPERATION * operations_max)))
    peers = [peer_or_none(member) for member in mapping.get("members") or ()]
    return Handshake(
        member_id=int(mapping["member_id"]),
        member_name=str(mapping.get("member_name") or ""),
        cluster_id=int(mapping.get("cluster_id") or 0),
        cluster_name=str(mapping.get("cluster_name") or ""),
        leader=peer_or_none(mapping.get("leader")),
        members=tuple(peer for peer in peers if peer is not None),
        version=str(mapping.get("version") or ""),
        request_bytes_max=request_bytes_max,
        key_bytes_max=int(limits.get("key_bytes_max", request_bytes_max)),
        value_bytes_max=int(limits.get("value_bytes_max", request_bytes_max)),
        session_ttl_s=int(limits.get("session_ttl_ms", DEFAULT_TTL_S * 1000)) / 1000,
        request_bytes_ceiling=int(limits.get("request_bytes_ceiling", 0)),
        is_slow=mapping.get("slow") is True,
        applied_index=int(mapping.get("applied_index") or 0),
        predecessor_ids=tuple(map(int, mapping.get("predecessor_ids") or ())),
        txn_operations_max=operations_max,
        request_items_max=items_max,
    )


def failure_of(answer: Answer) -> RaftKVError:
    """The error that a failure answer carries, or ProtocolError if the answer is not a well-formed failure."""
    try:
        if answer[0] != FAILED:
            raise ValueError(f"status {answer[0]!r}")
        return error_of(answer)
    except (ValueError, TypeError, IndexError) as error:
        return ProtocolError(f"the member sent a malformed answer: {error}", may_have_happened=True)


def oversize(command: Command, frame_bytes: int, handshake: Handshake) -> RaftKVError | None:
    """The error of a request that has too many bytes or items, or None. It names the cause.

    The client checks this because a member answers such a request by closing the connection. That would fail all other
    requests on the connection, and leave the outcome of this one unknown.
    """
    inner = command[-1] if command[0] == FORWARD else command
    if frame_bytes > handshake.request_bytes_max:
        return _too_many_bytes(inner, frame_bytes, handshake)
    if not (excess := excess_of_items((0, 0, command), handshake.request_items_max)):
        return None
    if unwrap(inner)[0] in (TXN, READ_TXN):
        return TooManyOperations(
            f"the transaction has more operations than the limit of {handshake.txn_operations_max} "
            f"(txn_operations_max): split it; {how_to_raise('txn_operations_max')}"
        )
    return RequestTooLarge(f"the request has {excess}: split it")


def _too_many_bytes(inner: Command, frame_bytes: int, handshake: Handshake) -> RaftKVError:
    put = PutCommand(*inner) if inner[0] == PUT else None
    if put is not None and len(put.key) > handshake.key_bytes_max:
        return KeyTooLarge(
            f"the key has {len(put.key)} bytes, the limit is {handshake.key_bytes_max}; "
            + how_to_raise("key_bytes_max")
        )
    if put is not None and len(put.value) > handshake.value_bytes_max:
        return ValueTooLarge(
            f"the value has {len(put.value)} bytes, the limit is {handshake.value_bytes_max}; "
            + how_to_raise("value_bytes_max")
        )
    return RequestTooLarge(
        f"the request has {frame_bytes} bytes, the limit is {handshake.request_bytes_max}; "
        + how_to_raise("request_bytes_max")
    )
