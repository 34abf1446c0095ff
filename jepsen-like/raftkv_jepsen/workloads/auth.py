"""Users and roles change while clients use them through every protocol.

The revocation of a permission must take effect at once on all members.

A subject is a user, a role and a key. Some clients are administrators. The others log in as that user, with the current
password or an older one, through the native protocol, the JSON gateway and gRPC, and keep their logins and tokens. A
refusal because of a missing permission is an answer; any other error says nothing about permissions.
"""

import asyncio
import random
from contextlib import aclosing
from typing import Any, Awaitable, Callable, ClassVar, Coroutine, Final, Sequence

from raftkv_jepsen.checkers import access as changes
from raftkv_jepsen.checkers.access import ACCESS, ALLOWED, DENIED, RECEIVED_WRITE, ROOT_WRITE, check_access
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import Client, ClientError, UserConnection
from raftkv_jepsen.history import FAIL, Operation
from raftkv_jepsen.workloads.base import Workload

DENIALS: Final = (
    *("permission_denied", "auth_failed"),
    *("permission denied", "authentication failed, invalid user ID or password"),
)
"""Messages of raftkv and of etcd.

An invalid token does not count as a refusal, because members forget tokens when they restart.
"""
CONNECTIONS_KEPT: Final = 3
WATCH_PROTOCOL: Final = "native"
REVOCATIONS: Final = (changes.PASSWORD, changes.USER_DELETE, changes.REVOKE, changes.FORBID, changes.ROLE_DELETE)
"""Changes that revoke the permission of a watch."""
WRITES_BEFORE: Final = 20
WRITES_AFTER: Final = 3
BETWEEN_S: Final = 0.05
FINAL_ATTEMPTS: Final = 3
"""A final read is repeated when its token was forgotten."""
CHANGES: Final = (
    *(changes.USER_ADD, changes.USER_DELETE, changes.PASSWORD, changes.GRANT),
    *(changes.REVOKE, changes.REVOKE, changes.ROLE_DELETE, changes.PERMIT, changes.PERMIT, changes.FORBID),
)
REPAIRS: Final = {
    changes.USER_DELETE: (changes.USER_ADD, changes.GRANT),
    changes.ROLE_DELETE: (changes.ROLE_ADD, changes.GRANT, changes.PERMIT),
    changes.REVOKE: (changes.GRANT,),
    changes.FORBID: (changes.PERMIT,),
    changes.PERMIT: (changes.PERMIT,),
}
"""Changes that restore access: without them most accesses would be refused, and prove little."""


class Auth(Workload):
    """Every third client is an administrator."""

    name: ClassVar[str] = "auth"
    clients_min: ClassVar[int] = 5

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._passwords: dict[str, list[str]] = {}
        self._current: dict[str, str] = {}
        self._receiving: set[str] = set()
        self._to_repair: dict[str, list[str]] = {}
        self._open: dict[int, list[tuple[str, str, str, UserConnection]]] = {}
        """By process: key, protocol, password and connection."""

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        key = self.object_key(draw)
        if key not in self._passwords:
            await self._begin(process, client, key)
        elif (process - self.first_process) % 3 == 0:
            await self._change_something(process, client, key, draw)
        else:
            await self._access(process, key, draw)

    # Administrators.

    async def _begin(self, process: int, client: Client, key: str) -> None:
        """Creates a subject with all permissions. If a step fails, later changes find it as it is."""
        self._passwords[key] = []
        draw = random.Random(key)
        for change in (changes.ROLE_ADD, changes.USER_ADD, changes.GRANT):
            await self._change(process, client, key, change, draw)
        await self._perform(process, client, key, changes.PERMIT, "readwrite")

    async def _change_something(self, process: int, client: Client, key: str, draw: random.Random) -> None:
        to_repair = self._to_repair.setdefault(key, [])
        if to_repair and draw.random() < 0.85:
            for repair in REPAIRS[to_repair.pop(0)]:
                await self._repair(process, client, key, repair, draw)
            return
        change = draw.choice(CHANGES)
        if change in REPAIRS:
            to_repair.append(change)
        await self._change(process, client, key, change, draw)

    async def _repair(self, process: int, client: Client, key: str, repair: str, draw: random.Random) -> None:
        if repair == changes.PERMIT:
            await self._perform(process, client, key, repair, "readwrite")
        else:
            await self._change(process, client, key, repair, draw)

    async def _change(self, process: int, client: Client, key: str, change: str, draw: random.Random) -> None:
        argument = None
        if change in (changes.USER_ADD, changes.PASSWORD):
            argument = f"secret-{self.fresh_value()}"
            self._passwords[key].append(argument)
        elif change == changes.PERMIT:
            argument = draw.choice(("readwrite", "readwrite", "read", "write"))
        await self._perform(process, client, key, change, argument)

    async def _perform(self, process: int, client: Client, key: str, change: str, argument: str | None) -> None:
        users, user, role = client.users, f"u-{key[5:]}", f"r-{key[5:]}"
        given = str(argument)
        calls: dict[str, Callable[[], Awaitable[str]]] = {
            changes.USER_ADD: lambda: users.user_add(user, given),
            changes.USER_DELETE: lambda: users.user_delete(user),
            changes.PASSWORD: lambda: users.change_password(user, given),
            changes.GRANT: lambda: users.grant_role(user, role),
            changes.REVOKE: lambda: users.revoke_role(user, role),
            changes.ROLE_ADD: lambda: users.role_add(role),
            changes.ROLE_DELETE: lambda: users.role_delete(role),
            changes.PERMIT: lambda: users.permit(role, given, key),
            changes.FORBID: lambda: users.forbid(role, key),
        }
        operation = Operation(process, change, key, argument)
        await self.context.recorder.perform(operation, calls[change]())
        if (
            change in (changes.USER_ADD, changes.PASSWORD)
            and operation.outcome != FAIL
            and operation.result != changes.NO
        ):
            self._current[key] = given

    # Users.

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        """The last clients watch, where permissions of running watches are checked; etcd does not promise that."""
        loops = super().loops()
        if WATCH_PROTOCOL in self.context.user_connections:
            for number in range(len(self.clients) - max(1, len(self.clients) // 4), len(self.clients)):
                loops[number].close()
                loops[number] = self._run_watcher(self.first_process + number, self.clients[number])
        return loops

    async def _run_watcher(self, process: int, client: Client) -> None:
        """Uses a new subject in each round: it receives an event, then its permission is revoked, and root continues to
        write.
        """
        draw = random.Random(f"listener {self.draw.random()}")
        for number in range(1_000_000):
            await self.context.pause(draw)
            if self.context.stopping:
                return
            key = f"auth/heard-{process}-{number}"
            await self._begin(process, client, key)
            receiving = asyncio.create_task(self._receive_events(process, key))
            try:
                for _ in range(WRITES_BEFORE):
                    if receiving.done() or key in self._receiving:
                        break
                    await self._write_as_root(process, client, key)
                await self._change(process, client, key, draw.choice(REVOCATIONS), draw)
                for _ in range(WRITES_AFTER):
                    await self._write_as_root(process, client, key)
            finally:
                receiving.cancel()
                await asyncio.wait([receiving])

    async def _receive_events(self, process: int, key: str) -> None:
        password = self._passwords[key][0]
        connection: Any = self.context.user_connections[WATCH_PROTOCOL](f"u-{key[5:]}", password)
        try:
            async with aclosing(connection.listen(key)) as values:
                async for value in values:
                    self._receiving.add(key)
                    now_ns = self.context.recorder.now_ns()
                    received = Operation(process, RECEIVED_WRITE, key, [WATCH_PROTOCOL, "read", password, value])
                    self.context.recorder.record_observation(received, now_ns, now_ns)
        except ClientError:
            pass  # the watch was cancelled, or no member served it
        finally:
            await connection.close()

    async def _write_as_root(self, process: int, client: Client, key: str) -> None:
        value = str(self.fresh_value())
        written = Operation(process, ROOT_WRITE, key, [ROOT_WRITE, "write", "", value])
        await self.context.recorder.perform(written, client.put(key, value), result=lambda _: None)
        await asyncio.sleep(BETWEEN_S)

    async def _access(self, process: int, key: str, draw: random.Random) -> None:
        kept = self._open.setdefault(process, [])
        fitting = [row for row in kept if row[0] == key]
        passwords = self._passwords[key]
        if not passwords:
            return
        current = self._current.get(key, passwords[-1])
        good = [row for row in fitting if row[2] == current]
        chance = draw.random()
        if (good and chance < 0.6) or (fitting and chance < 0.25):
            _, kind, password, connection = draw.choice(good if chance >= 0.25 else fitting)
        else:
            kind = draw.choice(sorted(self.context.user_connections))
            password = current if draw.random() < 0.85 else draw.choice(passwords)
            connection = self.context.user_connections[kind](f"u-{key[5:]}", password)
            kept.append((key, kind, password, connection))
            if len(kept) > CONNECTIONS_KEPT:
                await kept.pop(0)[3].close()
        what = draw.choice(("read", "read", "write"))
        await self._try_access(process, key, (kind, what, password), connection, draw.choice(self.context.nodes))

    async def _try_access(
        self, process: int, key: str, arguments: tuple[str, str, str], connection: UserConnection, node: str
    ) -> Operation:
        written = [] if arguments[1] == "read" else [str(self.fresh_value())]

        async def access() -> str:
            try:
                if written:
                    await connection.put(key, written[0], node=node)
                else:
                    await connection.get(key, node=node)
            except ClientError as error:
                if not error.may_have_happened and any(denial in str(error) for denial in DENIALS):
                    return DENIED
                raise
            return ALLOWED

        operation = Operation(process, ACCESS, key, [*arguments, *written], node=node)
        await self.context.recorder.perform(operation, access())
        return operation

    async def finish(self) -> None:
        """Reads at every member and through every protocol: allowed first, and refused after the role was revoked."""
        client, process = self.clients[0], self.first_process
        draw = random.Random(0)
        for key in list(self._passwords)[-2:]:
            for change in (changes.USER_ADD, changes.PASSWORD, changes.ROLE_ADD, changes.GRANT):
                await self._change(process, client, key, change, draw)
            await self._perform(process, client, key, changes.PERMIT, "readwrite")
            await self._read_everywhere(process, key)
            await self._perform(process, client, key, changes.REVOKE, None)
            await self._read_everywhere(process, key)

    async def release(self) -> None:
        for rows in self._open.values():
            for row in rows:
                await row[3].close()

    async def _read_everywhere(self, process: int, key: str) -> None:
        password = self._current.get(key, self._passwords[key][-1])
        for kind, make in sorted(self.context.user_connections.items()):
            connection = make(f"u-{key[5:]}", password)
            for node in self.context.nodes:
                for _ in range(FINAL_ATTEMPTS):
                    if (
                        await self._try_access(process, key, (kind, "read", password), connection, node)
                    ).outcome != FAIL:
                        break
            await connection.close()

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return check_access(operations)
