"""Requests that the library does not send: those of etcd's gateway and the console, and a session's repeated writes."""

import base64
import http.client
import json
import socket
from contextlib import closing
from typing import Any, Mapping, Sequence

import msgpack

from .common import (
    HOLD_SECONDS,
    USERS,
    text,
    wait_until,
)

# etcd's JSON gateway.


def gateway(endpoint: str, path: str, body: Mapping[str, Any], token: str = "") -> str:
    """The body of the answer. Raises AssertionError for an error status."""
    connection = http.client.HTTPConnection(endpoint, timeout=20)
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token} if token else {})
        response = connection.getresponse()
        data = response.read().decode()
        assert response.status == 200, (path, response.status, data)
        return data
    finally:
        connection.close()


def root_token(endpoint: str) -> str:
    return str(json.loads(gateway(endpoint, "auth/authenticate", {"name": "root", "password": USERS["root"]}))["token"])


def content_hash(endpoint: str) -> Any:
    """The hash of one member's keys and history. `etcdctl endpoint hashkv` compares it between members."""
    answer = json.loads(gateway(endpoint, "maintenance/hashkv", {}, root_token(endpoint)))
    return [answer["hash"], answer["compact_revision"]]


def http_status(endpoint: str, path: str) -> int:
    """0 when nobody answers."""
    connection = http.client.HTTPConnection(endpoint, timeout=2)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except (OSError, http.client.HTTPException):
        return 0
    finally:
        connection.close()


def snapshot_of(endpoint: str, token: str) -> bytes:
    """The file that `etcdctl snapshot save` would write."""
    parts = gateway(endpoint, "maintenance/snapshot", {}, token).splitlines()
    return b"".join(base64.b64decode(json.loads(part)["result"].get("blob", "")) for part in parts)


def b64(data: str) -> str:
    return base64.b64encode(data.encode()).decode()


# The console.


class Browser:
    """A user of one member's console, who keeps its cookie."""

    def __init__(self, endpoint: str, cookie: str = "") -> None:
        self._endpoint = endpoint
        self.cookie = cookie

    def session(self) -> Any:
        return self._request("GET", "session", None, {})

    def post(self, route: str, body: Mapping[str, Any]) -> Any:
        headers = {"X-Raftkv-Change": self.session()["change_token"], "Content-Type": "application/json"}
        return self._request("POST", route, json.dumps(body), headers)

    def _request(self, method: str, route: str, body: str | None, headers: Mapping[str, str]) -> Any:
        with closing(http.client.HTTPConnection(self._endpoint, timeout=20)) as connection:
            connection.request(method, f"/api/v1/{route}", body, {**headers, "Cookie": self.cookie})
            response = connection.getresponse()
            data = response.read()
        assert response.status == 200, (route, response.status, data)
        self.cookie = response.getheader("Set-Cookie", self.cookie).partition(";")[0]
        return json.loads(data)


# The client protocol, for a session whose writes are sent twice.

PREFACE = b"RKV1"
HELLO, ACK, AUTHENTICATE = 96, 97, 125
PUT, TXN, INCREMENT, LEASED_TXN, RANGE = 1, 3, 4, 42, 65


class Connection:
    """A connection to one member. It sends one request at a time."""

    def __init__(self, endpoint: str, session: bytes, login: tuple[str, str] | None) -> None:
        host, _, port = endpoint.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=20)
        self._unpacker = msgpack.Unpacker(raw=False, strict_map_key=False)
        self._last_id = 0
        self._socket.sendall(PREFACE)
        try:
            self.call([HELLO, {"protocol": 1, "cluster_name": None, "session": session, "client": "write_data"}])
            if login is not None:
                assert self.call([AUTHENTICATE, *login])[0] == 0, "the login was refused"
        except BaseException:
            self.close()
            raise

    def acknowledge(self, ack_below: int, *, register: bool) -> None:
        self._socket.sendall(msgpack.packb([0, 0, [ACK, ack_below, register]]))

    def call(self, command: Sequence[Any]) -> list[Any]:
        """The answer, which may be a failure."""
        self._last_id += 1
        self._socket.sendall(msgpack.packb([self._last_id, 0, command]))
        while True:
            for request_id, answer in self._unpacker:
                assert request_id == self._last_id, "the answer belongs to the only request"
                return list(answer)
            data = self._socket.recv(65536)
            assert data, "the member closed the connection"
            self._unpacker.feed(data)

    def close(self) -> None:
        self._socket.close()


SESSION_WRITES: Sequence[Sequence[Any]] = (
    [INCREMENT, 1, b"session/counter", 5],
    [PUT, 2, b"session/key", b"first", 0, 0],
    [PUT, 3, b"session/key", b"second", 0, 1],
    [TXN, 4, [], [[PUT, 0, b"session/key", b"third", 0, 1]], []],
    [INCREMENT, 5, b"session/key", 1],
    [INCREMENT, 6, b"session/counter", 7],
)
"""Position 1 of each is its sequence number in the session. The fifth fails: the value is not a number."""

READ_ONE_MIB = [RANGE, 0, b"large", b"", 0, 0, 0, 0, 0, 0, 0, 0]
SESSION_WRITES_OF_0_7: Sequence[Sequence[Any]] = (
    [TXN, 1, [], [[PUT, 0, b"session/not-kept", b"once", 0, 0], *[READ_ONE_MIB] * 2], []],
    [TXN, 2, [], [[PUT, 0, b"session/not-built", b"once", 0, 0], *[READ_ONE_MIB] * 41], []],
    [LEASED_TXN, 3, int(HOLD_SECONDS * 1000), [TXN, 0, [], [[PUT, 0, b"session/leased", b"once", 700_700, 0]], []]],
)
"""The first answer is too large for the session, and the second for any reply. The third write grants its lease."""


def write_in_session(
    endpoints: Sequence[str],
    session: bytes,
    login: tuple[str, str] | None,
    *,
    register: bool,
    writes: Sequence[Sequence[Any]] = SESSION_WRITES,
) -> list[Any]:
    """The leader's answers to `writes`. Of a failure, only the code and `may_have_happened`: its text may change.

    When the leader changes, all are sent again. The session prevents that any is applied twice.
    """

    def ask_leader() -> list[Any] | None:
        for endpoint in endpoints:
            connection = Connection(endpoint, session, login)
            try:
                connection.acknowledge(1, register=register)
                answers = [connection.call(command) for command in writes]
            finally:
                connection.close()
            if not any(answer[:2] == [1, "not_leader"] for answer in answers):
                return [plain(answer[:3] if answer[0] else answer) for answer in answers]
        return None

    answers: list[Any] = wait_until(ask_leader, "a leader that answers all writes")
    return answers


def plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return text(value)
    return [plain(item) for item in value] if isinstance(value, list) else value
