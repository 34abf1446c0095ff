"""Bugs of leases: replica/lessor.py and store/leases/leases.py. Their worlds have owners of leases."""

from collections.abc import Iterator

from raftkv.common.units import Milliseconds, Term
from raftkv.server.replica import lessor
from raftkv.server.replica.groups import Group
from raftkv.server.replica.lessor import Lessor
from raftkv.server.replica.service import Service
from raftkv.server.store import store as store_module
from raftkv.server.store.keyspace.keyspace import Keyspace
from raftkv.server.store.leases.leases import Leases, load_leases

from .registry import bug, swapped

PROMISE = "no lease ends before its owner was told it would"


@bug(
    "keep-alive without a quorum round",
    "a leader takes it for granted that it still leads, and keeps leases alive that its successor ends",
    PROMISE,
    knobs={"leases": True, "disasters": ("isolate_leader",), "check_quorum": False, "nemesis_us": 1_500_000},
    seed=2,
)
def keep_alive_without_a_round() -> Iterator[None]:
    submit = Service.submit_lease_request

    def answer_at_once(self: Service, group: Group) -> None:
        if self._lessor.is_leading:
            self._lessor._answer(group)
        else:
            submit(self, group)

    with swapped(Service, "submit_lease_request", answer_at_once):
        yield


@bug(
    "keep-alive answered before the log promises it",
    "a lease that was checkpointed is renewed only in the leader's memory",
    PROMISE,
    knobs={"leases": True, "disasters": ("kill", "isolate_leader", "transfer"), "nemesis_us": 600_000},
    seed=4,
)
def keep_alive_before_the_reset() -> Iterator[None]:
    renew = Lessor.renew

    def renew_at_once(self: Lessor, lease_id: int, now_ms: Milliseconds) -> Milliseconds | None:
        ttl_ms = renew(self, lease_id, now_ms)
        lease = self._state_machine.store.leases.get(lease_id)
        if ttl_ms is None and lease is not None and lease_id not in self._proposed_ids:
            self._to_reset.discard(lease_id)
            return lease.ttl_ms
        return ttl_ms

    with swapped(Lessor, "renew", renew_at_once):
        yield


@bug(
    "a new leader counts leases from before its term",
    "what the log promises begins with the election of the predecessor",
    PROMISE,
    knobs={"leases": True, "disasters": ("kill", "transfer"), "nemesis_us": 600_000},
    seed=2,
)
def term_that_began_earlier() -> Iterator[None]:
    become_leader = Lessor.become_leader

    def become_leader_earlier(self: Lessor, term: Term, now_ms: Milliseconds) -> None:
        become_leader(self, term, now_ms)
        self._leader_since_ms = now_ms - 1_000

    with swapped(Lessor, "become_leader", become_leader_earlier):
        yield


@bug(
    "a lease ends although it was renewed",
    "when its slot comes the deadline of its grant counts, not that of its last keep-alive",
    PROMISE,
    knobs={"leases": True},
)
def deadline_of_the_grant() -> Iterator[None]:
    look_at = Lessor._check_lease

    def look_at_the_slot(self: Lessor, lease_id: int, now_ms: Milliseconds) -> None:
        lease = self._state_machine.store.leases.get(lease_id)
        if lease is not None and lease.remaining_ms < 2 * lessor.CHECKPOINT_REMAINING_MS_MIN:
            self._deadlines[lease_id] = now_ms
        look_at(self, lease_id, now_ms)

    with swapped(Lessor, "_check_lease", look_at_the_slot):
        yield


@bug(
    "attachments forgotten at a restart",
    "a member that starts knows its leases but not which keys are attached to them",
    "members with one applied index have one digest",
    knobs={"leases": True, "disasters": ("kill", "power_loss"), "nemesis_us": 300_000},
)
def attachments_forgotten() -> Iterator[None]:
    def load_without_keys(keyspace: Keyspace) -> Leases:
        leases = load_leases(keyspace)
        for lease_id in leases:
            lease = leases.get(lease_id)
            assert lease is not None
            lease.keys.clear()
        return leases

    with swapped(store_module, "load_leases", load_without_keys):
        yield
