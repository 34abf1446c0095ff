"""Planted bugs of the server and the client. Each breaks one promise and changes nothing else.

`python jepsen-like --self-test` runs each under the faults that reveal it; the expected checker must say INVALID.
"""

import time
from typing import Any, Callable, Final, Sequence, cast

from raftkv.client.recipes.base.waiting import wait_keys
from raftkv.locks import lock, semaphore
from raftkv.server.protocols.etcd import election
from raftkv.server.replica.groups import Group
from raftkv.server.replica.lessor import Lessor
from raftkv.server.replica.reads import ReadExecutor
from raftkv.server.replica.service import LEADER, Service
from raftkv.server.store import apply
from raftkv.server.store.auth.users import Auth
from raftkv.server.store.mvcc import transactions
from raftkv.server.store.pools import schedule as pool_schedule
from raftkv.server.store.steps import Steps
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.server.store.watch.waits import Condition
from raftkv.server.store.watch.watcher import Watcher
from raftkv.server.wal.wal import Wal
from raftkv.wire.commands import GUARDED, INCREMENT, OK, Answer
from raftkv.wire.identity import NEVER_OUTDATED

PLANT: Final = "RAFTKV_JEPSEN_BUG"
LAZY_SYNCS: Final = 40
COPY_S: Final = 3.0


def stale_reads() -> None:
    """A follower answers linearizable reads from its own store, without asking the leader."""
    submit = Service.submit_reads

    def submit_reads(self: Service, group: Group) -> None:
        if self._raft.role == LEADER:
            submit(self, group)
        else:
            self.read_now(group)

    Service.submit_reads = submit_reads  # type: ignore[method-assign]


def early_acknowledgement() -> None:
    """The log reports saves as durable, but syncs only some of them."""
    sync = Wal.sync
    calls = 0

    def lazy(self: Wal) -> int:
        nonlocal calls
        calls += 1
        return sync(self) if calls % LAZY_SYNCS == 0 else 0

    Wal.sync = lazy  # type: ignore[method-assign]


def retries_applied_twice() -> None:
    """Sessions do not remember answers: a retry is applied again."""

    def run_every_time(state: Any, session: Any, commands: list[Any]) -> Steps[list[Answer]]:
        return apply._run_some(state, commands, lambda command: True, [])

    apply._run_once = run_every_time


def guards_ignored() -> None:
    """Guarded writes are done without checking the guard."""

    def unguarded(state: Any, command: Any) -> Answer | Steps[Answer]:
        return apply._HANDLERS[command[3][0]](state, command[3])

    apply._HANDLERS[GUARDED] = unguarded


def watch_skips_events() -> None:
    """A watch that resumes at a revision gets only new events, not those that it missed."""
    create = WatchHub.create

    def create_now(self: WatchHub, command: Sequence[Any], *rest: Any) -> Any:
        return create(self, [*command[:3], 0, *command[4:]], *rest)

    WatchHub.create = create_now  # type: ignore[assignment,method-assign]


def leases_not_renewed() -> None:
    """The leader confirms the renewal of a lease, but lets it expire."""
    renew = Lessor.renew

    def renew_in_words(self: Lessor, lease_id: int, now_ms: int) -> Any:
        before = self._deadlines.get(lease_id)
        answer = renew(self, lease_id, now_ms)
        if before is not None and answer is not None:
            self._deadlines[lease_id] = before
        return answer

    Lessor.renew = renew_in_words  # type: ignore[method-assign]


def pool_over_capacity() -> None:
    """The scheduler of pools ignores their capacity."""
    pool_schedule.Decision.free = lambda self, line, resource: 2**62  # type: ignore[method-assign]


def lock_without_recheck() -> None:
    """In the client: a lock is acquired as soon as the key before its own is gone, although that may have been a waiter
    that gave up.
    """

    async def wait_until_first(
        self: lock.LockQueue, key: bytes, created: int, ahead: Any, lease: Any, deadline: Any
    ) -> bool:
        lease.check()
        if ahead is None:
            return True
        waited = await wait_keys(self._kv, [ahead.key], until="deleted", deadline=deadline, lease=lease)
        return waited is not None

    lock.LockQueue._wait_until_held = wait_until_first  # type: ignore[method-assign]


def stale_permissions() -> None:
    """A member checks reads against a copy of the users' permissions that is some seconds old."""
    serve, grants_of = ReadExecutor._serve_portion, Auth.grants_of
    copies: dict[str, tuple[float, Any]] = {}
    serving = False

    def serve_portion(self: ReadExecutor, *arguments: Any) -> None:
        nonlocal serving
        serving = True
        try:
            serve(self, *arguments)
        finally:
            serving = False

    def copied(self: Auth, user: str | None, auth_revision: int) -> Any:
        if not serving or user is None:
            return grants_of(self, user, auth_revision)
        made_s, grants = copies.get(user, (0.0, None))
        if time.monotonic() - made_s > COPY_S:
            grants = grants_of(self, user, auth_revision)
            copies[user] = (time.monotonic(), grants)
        return grants

    ReadExecutor._serve_portion = serve_portion  # type: ignore[assignment,method-assign]
    Auth.grants_of = copied  # type: ignore[method-assign]


def old_passwords_accepted() -> None:
    """Logins and tokens stay valid after the password was changed."""
    grants_of = Auth.grants_of

    def grants_of_anybody(self: Auth, user: str | None, auth_revision: int) -> Any:
        return grants_of(self, user, NEVER_OUTDATED)

    Auth.grants_of = grants_of_anybody  # type: ignore[method-assign]
    Auth.is_current = lambda self, user, auth_revision: user in self.users  # type: ignore[method-assign]


def watch_ignores_permissions() -> None:
    """A watch checks its permission only when it begins."""
    Watcher.check_access = lambda self, access: None  # type: ignore[method-assign]


def two_leaders_elected() -> None:
    """etcd's election service tells every candidate at once that it is elected."""

    async def at_once(server: Any, caller: Any, name: bytes, entry: Any, lost: Any) -> Any:
        return entry.store_revision

    election.wait_until_first = at_once  # type: ignore[attr-defined]


def waits_answered_early() -> None:
    """Waits are answered at once, whether their condition holds or not."""
    Condition.is_satisfied = property(lambda self: True)  # type: ignore[assignment,method-assign]


def compares_always_hold() -> None:
    """The comparisons of a transaction always hold."""
    transactions._holds = lambda compare, record: True


def increments_not_applied() -> None:
    """An increment of an even number is answered but not applied."""
    run = apply._HANDLERS[INCREMENT]

    def increment(state: Any, command: Any) -> Answer:
        answer = cast(Answer, run(state, command))
        if answer[0] == OK and answer[2] % 2 == 0:
            run(state, [INCREMENT, command[1], command[2], -command[3]])
        return answer

    apply._HANDLERS[INCREMENT] = increment


def semaphore_ignores_weights() -> None:
    """In the client: the semaphore counts holders and ignores their weights."""
    semaphore.SemaphoreStatus.used = property(lambda self: len(self.held))  # type: ignore[assignment,method-assign]


BUGS: Final[dict[str, Callable[[], None]]] = {
    "stale-reads": stale_reads,
    "early-acknowledgement": early_acknowledgement,
    "retries-applied-twice": retries_applied_twice,
    "guards-ignored": guards_ignored,
    "watch-skips-events": watch_skips_events,
    "leases-not-renewed": leases_not_renewed,
    "pool-over-capacity": pool_over_capacity,
    "stale-permissions": stale_permissions,
    "old-passwords-accepted": old_passwords_accepted,
    "watch-ignores-permissions": watch_ignores_permissions,
    "two-leaders-elected": two_leaders_elected,
    "waits-answered-early": waits_answered_early,
    "compares-always-hold": compares_always_hold,
    "increments-not-applied": increments_not_applied,
}
"""Bugs in the server."""

CLIENT_BUGS: Final[dict[str, Callable[[], None]]] = {
    "lock-without-recheck": lock_without_recheck,
    "semaphore-ignores-weights": semaphore_ignores_weights,
}
"""Bugs in the process of the harness."""


def plant(name: str) -> None:
    """Raises KeyError for an unknown bug."""
    BUGS[name]()


__all__ = ["BUGS", "CLIENT_BUGS", "PLANT", "plant"]
