"""Random stories of users and roles: both servers must refuse the same requests with the same errors.

Left out are bugs of etcd 3.5.1 that later versions have fixed, because raftkv behaves like those: nested transactions,
`prev_kv` and leases in transactions, leases of others, calls without a token, tokens while auth is off.
"""

from random import Random
from typing import Any

from raftkv.wire.etcd import auth_pb2 as auth
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from tests.differential.compare import Difference, comparable, shown
from tests.differential.protocols.calls import CALLS
from tests.differential.protocols.clients import Client, GatewayClient
from tests.differential.protocols.compare import align

USERS = ["root", "ann", "bob"]
ROLES = ["root", "reader", "writer"]
PASSWORDS = ["one", "two"]
KEYS = [b"a", b"ab", b"b", b"c", b"\xff"]
ENDS = [b"", b"", b"\0", b"b", b"c", b"z"]
STEPS = 50
ROOT = ("root", "one")


class AuthPair:
    """Both servers, and per server the tokens that its users hold."""

    def __init__(self, real: Client, ours: Client, seed: int) -> None:
        align(real, ours)
        self._clients = (real, ours)
        self._random = Random(seed)
        self._tokens: list[dict[str, str]] = [{}, {}]
        self._is_on = False

    def run(self) -> None:
        """Raises Difference."""
        try:
            for request in _beginning():
                self._ask(*request, "at first", "")
            for number in range(STEPS):
                self._step(f"step {number}")
        finally:
            self._end_auth()

    def _end_auth(self) -> None:
        """Disable auth and delete all users and roles, whatever the story did."""
        for client in self._clients:
            for name in ("one", "two"):
                answer = ask(client, "Authenticate", rpc.AuthenticateRequest(name="root", password=name), "")
                if not isinstance(answer, Status):
                    ask(client, "AuthDisable", rpc.AuthDisableRequest(), answer.token)
            for user in USERS:
                ask(client, "UserDelete", rpc.AuthUserDeleteRequest(name=user), "")
            for role in ROLES:
                ask(client, "RoleDelete", rpc.AuthRoleDeleteRequest(role=role), "")
            status = ask(client, "AuthStatus", rpc.AuthStatusRequest(), "")
            assert not isinstance(status, Status), status
            assert not status.enabled

    def _step(self, where: str) -> None:
        """One random request of a random user. While auth is off there are no tokens."""
        draw = self._random
        who = draw.choice([*USERS, "root", "root", "", "forged"]) if self._is_on else ""
        kind = draw.randrange(12)
        if kind == 0:
            self._switch(where)
        elif kind < 3:
            self._log_in(where)
        elif kind < 7:
            self._ask(*self._management(), where, who)
        else:
            self._ask(*self._data(), where, who)

    def _switch(self, where: str) -> None:
        if self._is_on and self._random.random() < 0.7:
            return
        name, request = (
            ("AuthDisable", rpc.AuthDisableRequest()) if self._is_on else ("AuthEnable", rpc.AuthEnableRequest())
        )
        answer = self._ask(name, request, where, "root" if self._is_on else "")
        if not isinstance(answer, Status):
            self._is_on = not self._is_on
            self._tokens = [{}, {}]

    def _log_in(self, where: str) -> None:
        user, password = self._random.choice(USERS), self._random.choice(PASSWORDS)
        request = rpc.AuthenticateRequest(name=user, password=password)
        answers = [ask(client, "Authenticate", request, "") for client in self._clients]
        for tokens, answer in zip(self._tokens, answers, strict=True):
            if not isinstance(answer, Status):
                assert answer.token
                tokens[user] = answer.token
                answer.token = ""
        self._compare(answers, where, request)

    def _management(self) -> tuple[str, Any]:
        draw = self._random
        user, role, password = (
            draw.choice([*USERS, "nobody", ""]),
            draw.choice([*ROLES, "none"]),
            draw.choice(PASSWORDS),
        )
        key, end = draw.choice(KEYS), draw.choice(ENDS)
        if end not in (b"", b"\0") and end <= key:
            end = b""  # etcd refuses a range without a key since 3.5.8
        permission = auth.Permission(permType=draw.randrange(3), key=key, range_end=end)
        return draw.choice(
            [
                ("UserAdd", rpc.AuthUserAddRequest(name=user, password=password)),
                ("UserGet", rpc.AuthUserGetRequest(name=user or "nobody")),
                ("UserList", rpc.AuthUserListRequest()),
                ("UserDelete", rpc.AuthUserDeleteRequest(name=draw.choice(["ann", "bob", "bob", "root", "nobody"]))),
                ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name=user, password=password)),
                ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role)),
                ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=draw.choice(["ann", "bob"]), role=role)),
                ("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name=user, role=role)),
                ("RoleAdd", rpc.AuthRoleAddRequest(name=draw.choice([role, role, ""]))),
                ("RoleGet", rpc.AuthRoleGetRequest(role=role)),
                ("RoleList", rpc.AuthRoleListRequest()),
                ("RoleDelete", rpc.AuthRoleDeleteRequest(role=draw.choice(["reader", "writer", "root", "none"]))),
                ("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
                (
                    "RoleGrantPermission",
                    rpc.AuthRoleGrantPermissionRequest(name=draw.choice(ROLES[1:]), perm=permission),
                ),
                ("RoleRevokePermission", rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)),
                ("AuthStatus", rpc.AuthStatusRequest()),
            ]
        )

    def _data(self) -> tuple[str, Any]:
        draw = self._random
        key, end = draw.choice(KEYS), draw.choice(ENDS)
        if end not in (b"", b"\0") and end <= key:
            end = b""  # etcd wrongly permits some ranges without a key
        put = rpc.PutRequest(key=key, value=b"v")
        scan = rpc.RangeRequest(key=key, range_end=end, serializable=False)
        compare = rpc.Compare(key=draw.choice(KEYS), range_end=draw.choice([b"", b"z"]), version=0)
        branches = [[rpc.RequestOp(request_put=put)], [rpc.RequestOp(request_range=scan)]]
        draw.shuffle(branches)
        return draw.choice(
            [
                ("Put", put),
                ("Put", rpc.PutRequest(key=key, value=b"w", prev_kv=True)),
                ("Range", scan),
                ("Range", scan),
                ("DeleteRange", rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=draw.random() < 0.5)),
                ("Txn", rpc.TxnRequest(compare=[compare], success=branches[0], failure=branches[1])),
            ]
        )

    def _ask(self, name: str, request: Any, where: str, who: str) -> Any:
        tokens = ["forged.1" if who == "forged" else held.get(who, "") for held in self._tokens]
        both = zip(self._clients, tokens, strict=True)
        return self._compare(
            [ask(client, name, request, token) for client, token in both], f"{where}: {name} as {who!r}", request
        )

    def _compare(self, answers: list[Any], where: str, request: Any) -> Any:
        real, ours = (comparable(request, answer) for answer in answers)
        if real != ours:
            raise Difference(f"{where}\n{shown(request)}\n  etcd:\n{shown(real)}\n  raftkv:\n{shown(ours)}")
        return answers[0]


def _beginning() -> list[tuple[str, Any]]:
    return [
        ("UserAdd", rpc.AuthUserAddRequest(name="root", password="one")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")),
        ("UserAdd", rpc.AuthUserAddRequest(name="ann", password="one")),
        ("RoleAdd", rpc.AuthRoleAddRequest(name="reader")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="ann", role="reader")),
        (
            "RoleGrantPermission",
            rpc.AuthRoleGrantPermissionRequest(name="reader", perm=auth.Permission(key=b"a", range_end=b"c")),
        ),
    ]


def ask(client: Any, name: str, request: Any, token: str) -> Any:
    """A call with a token. Empty: without one."""
    call = CALLS[name]
    if isinstance(client, GatewayClient):
        return client.answer(*call[:2], request, call.response_type, token)
    return client.answer(*call[:2], request, call.response_type, (("token", token),) if token else ())


def run_auth_seed(real: Client, ours: Client, seed: int) -> None:
    """Raises Difference, with how to see it again."""
    try:
        AuthPair(real, ours, seed).run()
    except Difference as error:
        raise Difference(f"auth, seed {seed}: {error}") from error
