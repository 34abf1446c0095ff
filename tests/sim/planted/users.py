"""Bugs of users and roles: store/auth/access.py, store/auth/users.py, store/commit.py, replica/reads.py,
replica/forwarding.py.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from raftkv.server.replica import forwarding
from raftkv.server.replica.groups import Group
from raftkv.server.store import store as store_module
from raftkv.server.store.auth.access import Access
from raftkv.server.store.auth.users import Auth
from raftkv.server.store.keyspace.keyspace import META, Keyspace, TableChange
from raftkv.wire.commands import CLIENT_WRITES
from raftkv.wire.identity import NEVER_OUTDATED, Caller

from .registry import bug, swapped

USERS = {"users": True}
BREAKS = "a user without permissions gets no data"


@bug(
    "reads without a permission check",
    "only writes are checked, when they are applied",
    BREAKS,
    knobs=USERS,
    seeds_max=5,
)
def reads_without_a_permission_check() -> Iterator[None]:
    check = Access.check

    def lenient(self: Access, command: Sequence[Any], user: str | None, auth_revision: int) -> None:
        if command[0] in CLIENT_WRITES:
            check(self, command, user, auth_revision)

    with swapped(Access, "check", lenient):
        yield


@bug(
    "a forwarded write that loses its user",
    "the member that forwards is trusted, so the leader takes what it forwards as its own",
    BREAKS,
    knobs=USERS,
    seeds_max=10,
    seed=3,
)
def a_forwarded_write_that_loses_its_user() -> Iterator[None]:
    receive = forwarding.Forwarding.receive

    def trusting(self: forwarding.Forwarding, request_id: int, source: int, payload: bytes, now_ms: int) -> Group:
        group = receive(self, request_id, source, payload, now_ms)
        group.caller = Caller("root", NEVER_OUTDATED)
        return group

    with swapped(forwarding.Forwarding, "receive", trusting):
        yield


@bug(
    "users that a commit forgets",
    "changes of users are in the log and in memory, and not in what is committed",
    BREAKS,
    knobs={**USERS, "disasters": ("kill", "power_loss"), "nemesis_us": 400_000},
    seeds_max=60,
)
def users_that_a_commit_forgets() -> Iterator[None]:
    def forget(self: Auth) -> TableChange:
        self._changed.clear()
        return TableChange(META)

    with swapped(Auth, "take_changes", forget):
        yield


@bug(
    "users that a snapshot forgets",
    "a store that is opened on a received snapshot begins without users",
    BREAKS,
    knobs={**USERS, "disasters": ("kill", "full_disk", "isolate_leader"), "nemesis_us": 300_000},
    limits={"log_retained_bytes_max": 1024, "log_retained_entries_max": 5},
    seeds_max=60,
)
def users_that_a_snapshot_forgets() -> Iterator[None]:
    def nobody(keyspace: Keyspace) -> Auth:
        return Auth()

    with swapped(store_module, "load_auth", nobody):
        yield
