"""A client of the console's JSON routes."""

import http.client
import json
import ssl
from base64 import urlsafe_b64encode
from functools import partial
from typing import Any

import raftkv
from raftkv_jepsen.machines.node import Node
from tests.support.waiting import wait_until


def to_id(name: str | bytes) -> str:
    data = name if isinstance(name, bytes) else name.encode()
    return urlsafe_b64encode(data).rstrip(b"=").decode()


class Browser:
    """Keeps the cookie and the change token, as the pages do."""

    def __init__(self, node: Node, tls: ssl.SSLContext | None = None) -> None:
        self.endpoint = node.client_endpoint
        self._connect = partial(http.client.HTTPSConnection, context=tls) if tls else http.client.HTTPConnection
        self.cookie = self.token = ""
        self.headers: dict[str, str] = {}

    def ask(self, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        connection = self._connect(self.endpoint, timeout=20)
        given = {"Cookie": self.cookie, "X-Raftkv-Change": self.token, "Content-Type": "application/json", **headers}
        try:
            data = None if body is None else json.dumps(body)
            connection.request("GET" if body is None else "POST", path, data, {k: v for k, v in given.items() if v})
            response = connection.getresponse()
            text = response.read()
            self.headers = dict(response.headers.items())
        finally:
            connection.close()
        self.cookie = self.headers.get("Set-Cookie", self.cookie).partition(";")[0]
        answer = json.loads(text) if self.headers.get("Content-Type", "").startswith("application/json") else text
        if isinstance(answer, dict):
            self.token = answer.get("change_token", self.token)
        return response.status, answer

    def get(self, path: str) -> Any:
        status, answer = self.ask(f"/api/v1/{path}")
        assert status == 200, answer
        return answer

    def post(self, path: str, body: Any) -> Any:
        status, answer = self.ask(f"/api/v1/{path}", body)
        assert status == 200, answer
        return answer

    def items(self, path: str) -> list[Any]:
        """All items of a list, page by page."""
        found, after = [], ""
        while True:
            answer = self.get(f"{path}{'&' if '?' in path else '?'}after={after}")
            found += answer["items"]
            after = answer["next"]
            if after is None:
                return found

    def until_listed(self, path: str, name: str) -> Any:
        """The item with this name, and its counts. A member looks for them after it was asked for the first time."""

        def find() -> Any:
            return next((row for row in self.items(path) if row["name"] == name), None)

        return wait_until(lambda: (row := find()) and row.get("counts", {}) is not None and row, f"{name} there")


def knows_times(kv: raftkv.Client, node: Node) -> bool:
    """Not in the first half second of a member: what it applies then may be older than itself."""
    with kv.lock("console/first"):
        return Browser(node).until_listed("locks", "console/first")["holders"][0]["since"] is not None
