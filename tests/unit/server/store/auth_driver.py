"""Drives a store with users and roles."""

from typing import Any

from raftkv.wire.users import AUTH_ENABLE, USER_ADD, USER_GRANT_ROLE
from tests.unit.hashes import HASH
from tests.unit.server.store.stores import Driver


class AuthDriver(Driver):
    """A store with users; `as_user` counts as logged in just now unless it says otherwise."""

    def do(self, *command: Any, user: str | None = None, revision: int | None = None) -> list[Any]:
        kind, *rest = command
        items = [kind, 0, *rest]
        at = self.store.auth.revision if revision is None else revision
        group = [None, False, 0, user, 0 if user is None else at, [items]]
        return self.apply_groups([group])[0][0]

    def code(self, *command: Any, user: str | None = None, revision: int | None = None) -> str:
        answer = self.do(*command, user=user, revision=revision)
        return answer[1] if answer[0] else "ok"

    def found(self) -> None:
        assert self.code(USER_ADD, "root", HASH, False) == "ok"
        assert self.code(USER_GRANT_ROLE, "root", "root") == "ok"
        assert self.code(AUTH_ENABLE) == "ok"

    @property
    def auth_revision(self) -> int:
        return self.store.auth.revision
