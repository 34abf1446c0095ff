"""A cluster whose users belong to several teams."""

from typing import Any

from raftkv.common.limits import Limits
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.server.store.store import Store
from raftkv.wire import users
from raftkv.wire.commands import OK, Command
from raftkv.wire.identity import NEVER_OUTDATED, Caller
from tests.unit.server.replica.access_rig import FAR_MS
from tests.unit.server.replica.minicluster import MiniCluster

ROOT, ANN, AMY, BOB, EVE = (Caller(name, NEVER_OUTDATED) for name in ("root", "ann", "amy", "bob", "eve"))


class Answers(list[Any]):
    sink_state = SINK_READY
    __hash__ = object.__hash__  # type: ignore[assignment]

    def on_answers(self, group, answers):
        assert len(answers) == len(group.commands)
        self.extend(answers)

    @property
    def codes(self) -> list[str]:
        return ["ok" if answer[0] == OK else answer[1] for answer in self]


class Teams:
    """ann and amy have the role a with the prefix a/, bob has b with b/, and eve has no role."""

    def __init__(self, *, has_users: bool = True, size: int = 1, **limits: int) -> None:
        self.limits = Limits(**limits)
        self.cluster = MiniCluster(self.limits, size)
        self.leader = self.cluster.elect()
        self.store = self.leader.storage.store
        if not has_users:
            return
        for role in "ab":
            self.do([users.ROLE_ADD, 0, role])
            self.permit(role, role.encode() + b"/", role.encode() + b"0")
        for name, role in {"root": "root", "ann": "a", "amy": "a", "bob": "b", "eve": ""}.items():
            self.do([users.USER_ADD, 0, name, "", True], *[[users.USER_GRANT_ROLE, 0, name, role]] * bool(role))
        self.do([users.AUTH_ENABLE, 0])

    def send(self, caller: Caller, *commands: Command, member: Any = None, **options: Any) -> Answers:
        answers, ids = Answers(), list(range(len(commands)))
        group = Group(answers, ids, list(commands), size_bytes=100, deadline_ms=FAR_MS, caller=caller, **options)
        (member or self.leader).service.forward(group)
        return answers

    def write(self, caller: Caller, *commands: Command, **options: Any) -> Answers:
        answers = self.send(caller, *commands, **options)
        self.cluster.settle()
        return answers

    def granted(self, caller: Caller, commands: list[Command]) -> int:
        return self.write(caller, *commands).codes.count("ok")

    def do(self, *commands: Command) -> None:
        assert self.granted(ROOT, list(commands)) == len(commands)

    def permit(self, role: str, key: bytes, end: bytes) -> None:
        self.do([users.ROLE_GRANT_PERMISSION, 0, role, users.READWRITE, key, end])

    def set_quota(self, role: str, **limits: int | None) -> None:
        self.do([users.ROLE_SET_QUOTA, 0, role, limits])

    def reopened(self) -> Store:
        self.leader.storage.commit()
        return Store.open(self.store.keyspace, self.limits)
