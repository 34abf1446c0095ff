"""Answers requests of users and roles with one store and no daemon, as a single member would.

So the rules can be compared with etcd's quickly. tests/differential/protocols compares the protocols too.
"""

import asyncio
from typing import Any

from raftkv.common.limits import Limits
from raftkv.errors import RaftKVError
from raftkv.server.member.auth.authenticator import Authenticator
from raftkv.server.protocols.etcd import auth as procedures
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.auth import AUTH_METHODS
from raftkv.server.protocols.etcd.translate.methods import BY_PATH, Method
from raftkv.server.protocols.etcd.translate.responses import HeaderIds
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.wire.commands import FAILED, READS, error_of, failure
from raftkv.wire.etcd.statuses import Status, status_of
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.validate import validate
from tests.differential.protocols.clients import Client
from tests.unit.server.store.stores import Driver

METHODS: dict[str, Method] = {**BY_PATH, **{method.path: method for method in AUTH_METHODS}}
ORIGIN = HeaderIds(1, 2, 3)
LIMITS = Limits(map_bytes=1 << 26, login_refusal_ms=1)


class _Service:
    """The service of a single member: every request is applied at once."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.read_block = None

    @property
    def access(self) -> Any:
        return self.driver.store.access

    def deadline(self, timeout_ms: int) -> int:
        return timeout_ms

    def submit_reads(self, group: Any) -> None:
        answers = []
        for command in group.commands:
            try:
                self.access.check(command, *group.caller)
                answers.append(self.driver.store.read(command))
            except RaftKVError as error:
                answers.append(failure(error))
        group.sink.on_answers(group, answers)

    def forward(self, group: Any) -> None:
        group.sink.on_answers(group, self.driver.apply_groups([group.items()])[0])


class _View:
    header_ids = ORIGIN

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    @property
    def revision(self) -> int:
        return self._driver.store.revision


class _Call:
    timeout_ms = 0

    def __init__(self, caller: Caller) -> None:
        self.caller = caller


class _Api:
    """What procedures use of a LocalApi, without a daemon."""

    authenticator: Authenticator

    def __init__(self, driver: Driver) -> None:
        self.service = _Service(driver)
        self.view = _View(driver)
        self.limits = LIMITS
        self.request_timeout_ms = 5_000

    async def execute(self, command: Any, caller: Caller = ANONYMOUS, timeout_ms: int = 0) -> Any:
        answer = await _do(self, command, caller)
        if answer[0] == FAILED:
            raise error_of(answer)
        return answer


async def _do(api: _Api, command: Any, caller: Caller) -> Any:
    validate(command, LIMITS)
    driver = api.service.driver
    if command[0] in READS:
        api.service.access.check(command, *caller)
        return driver.store.read(command)
    user, auth_revision = caller
    return driver.apply_groups([[None, False, 0, user, auth_revision, [command]]])[0][0]


class AuthTwin(Client):
    """Has the methods of the clients in tests/differential/protocols/clients.py."""

    def __init__(self) -> None:
        super().__init__("")
        self._loop = asyncio.new_event_loop()
        self._driver = Driver(MemoryKeyspace(), LIMITS)
        self._server = EtcdServer(_Api(self._driver))
        self._authenticator = self._server.api.authenticator = Authenticator(
            self._driver,
            self._server.api.service,
            LIMITS,
            loop=self._loop,
            allow_insecure_peers=True,
        )

    def answer(
        self, path: str, gateway: str, request: Any, unary: Any, metadata: tuple[tuple[str, str], ...] = ()
    ) -> Any:
        token = dict(metadata).get("token")
        return self._loop.run_until_complete(self._answer(path, request, token))

    async def _answer(self, path: str, request: Any, token: str | None) -> Any:
        try:
            caller = self._authenticator.caller(token)
            name = path.rpartition("/")[2]
            if name in _PROCEDURES:
                return await _PROCEDURES[name](self._server, _Call(caller), request)
            method = METHODS[path]
            answer = await _do(self._server.api, method.command(request), caller)
            if answer[0] == FAILED:
                raise error_of(answer)
            return method.response(request, answer, ORIGIN)
        except RaftKVError as error:
            return status_of(error)

    def alarm(self, request: Any) -> None:
        """There are no alarms."""

    def close(self) -> None:
        self._authenticator.close()
        self._loop.close()


_PROCEDURES: dict[str, Any] = {
    "AuthEnable": procedures.enable,
    "Authenticate": procedures.authenticate,
    "UserAdd": procedures.user_add,
    "UserChangePassword": procedures.change_password,
}

__all__ = ["AuthTwin", "Status"]
