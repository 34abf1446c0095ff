"""When a member has no store, and when it may give a backup."""

import pytest

from raftkv.client.sansio.retry import had_no_leader
from raftkv.common.limits import Limits
from raftkv.errors import DeadlineExceeded, NoQuorum, NotLeader, Overloaded, Unreachable
from raftkv.server.raft.config import RaftConfig, SavedState
from raftkv.server.raft.messages import ENTRY_COMMANDS, Configuration, Entry, HardState
from raftkv.server.raft.node import Raft
from raftkv.server.replica.groups import Group
from raftkv.server.replica.no_store import NoStore
from raftkv.server.replica.service import BACKUP_CONFIRMATION_MS_MAX, Service
from raftkv.wire.commands import PUT, encode_batch
from raftkv.wire.protocol import CHANGE_MEMBERS, KEEP_ALIVE
from tests.unit.server.replica.fakes import BOOTSTRAP, FakeForwarder, record_of
from tests.unit.server.replica.minicluster import MemoryStorage, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group, put_group

FOUNDERS = Configuration(frozenset({1, 2}))
LOG = [
    Entry(index, 1, ENTRY_COMMANDS, encode_batch(index, [[None, False, 0, None, 0, [command]]]))
    for index, command in enumerate([BOOTSTRAP.command(), *[[PUT, 0, b"k", b"v", 0, 0]] * 4], start=1)
]


class Started:
    """A member right after its start, with the first `applied` entries of LOG in its store."""

    def __init__(self, *, node_id=1, applied=0, commit=0, **saved):
        self.storage = MemoryStorage(Limits())
        self.apply_up_to(applied)
        saved = {"configuration": FOUNDERS, "applied_index": applied, **saved}
        state = SavedState(hard_state=HardState(2, 0, commit), **saved)
        self.raft = Raft(RaftConfig(node_id=node_id, limits=Limits()), state, min)
        self.service = Service(
            raft=self.raft,
            state_machine=self.storage,
            forwarder=FakeForwarder(),
            limits=Limits(),
            bootstrap=BOOTSTRAP,
            own_record=lambda: record_of(node_id),
            first_read_context=1,
            draw_id=lambda: 77,
        )

    def apply_up_to(self, index):
        for entry in LOG[self.storage.store.applied_index : index]:
            self.storage.store.apply(entry)


def lost():
    return Started(commit=5, log_start_index=5, log_start_term=1, applied_index=5, lacks_store=True)


STATES = {
    NoStore.LOST: lost,
    NoStore.REPLAYING: lambda: Started(entries=LOG, commit=5),
    NoStore.JOINING: lambda: Started(node_id=3, configuration=Configuration(frozenset())),
    NoStore.FOUNDING: Started,
}


def confirmation(service, **options):
    """A list that gets the decision."""
    decided = []
    service.confirm_backup(decided.append, **options)
    return decided


@pytest.mark.parametrize("why", NoStore)
@pytest.mark.parametrize("leads", [False, True])
def test_without_a_store_no_request_is_served(why, leads):
    member = STATES[why]()
    service, sink = member.service, ResponseRecorder()
    member.raft.become_follower(member.raft.term, 2)
    if leads:
        member.raft.role, member.raft.is_leader, member.raft.leader = "leader", True, member.raft.node_id
        service.submit_writes(put_group(sink, "k"))
        service.submit_lease_request(Group(sink, [1], [[KEEP_ALIVE, [7]]]))
        service.forward(Group(sink, [1], [[CHANGE_MEMBERS, {"remove": ["n2"]}]]))
    service.submit_reads(get_group(sink, "k"))
    service.read_now(get_group(sink, "k"))
    errors = [*sink.errors, *confirmation(service), *confirmation(service, stale=True)]
    assert service.no_store is why
    assert [(type(error), error.message) for error in errors] == [(Unreachable, why.value)] * (7 if leads else 4)
    assert service.member_hints() == []


@pytest.mark.parametrize("why", NoStore)
def test_clients_wait_longer_only_for_a_cluster_that_has_had_no_leader(why):
    assert had_no_leader(STATES[why]().service.refusal_without_store()) == (why is NoStore.FOUNDING)


@pytest.mark.parametrize(
    ("applied", "commit", "needed"),
    [(0, 3, 5), (2, 4, 4), (4, 4, 4)],
    ids=["the store was lost, and the commit index is old", "restarted during the replay", "nothing to replay"],
)
def test_no_state_is_served_that_is_older_than_one_that_clients_may_have_seen(applied, commit, needed):
    member = Started(entries=LOG, applied=applied, commit=commit)
    for index in range(applied, len(LOG) + 1):
        member.apply_up_to(index)
        assert member.service.no_store is (NoStore.REPLAYING if index < needed else None)


def test_a_log_that_was_cut_does_not_replace_a_lost_store():
    member = Started(entries=LOG[:3], commit=3, lacks_before=2)
    member.apply_up_to(3)
    assert member.service.no_store is NoStore.REPLAYING


def test_a_new_member_has_no_store_while_it_applies_what_came_before_it():
    """Also after a restart: users may have been enabled later."""
    member = Started(node_id=3, configuration=Configuration(frozenset()), entries=LOG, applied=5, commit=5)
    assert member.storage.store.cluster_id
    assert member.service.no_store is NoStore.JOINING


def test_a_backup_waits_until_the_member_has_every_acknowledged_write():
    cluster = MiniCluster()
    leader = cluster.elect()
    follower, sink = cluster.followers()[0], ResponseRecorder()
    cluster.cut.add(follower.node_id)
    leader.service.submit_writes(put_group(sink, "missed"))
    cluster.settle()
    cluster.cut.clear()
    assert sink.answers and follower.storage.store.revision < leader.storage.store.revision
    decided = []
    follower.service.confirm_backup(lambda error: decided.append((error, follower.storage.store.revision)))
    assert not decided
    cluster.pass_time(500)
    assert decided == [(None, leader.storage.store.revision)]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("cut_for_ms", [0, 10_000])
def test_a_member_that_is_cut_off_gives_only_a_stale_backup(role, cut_for_ms):
    cluster = MiniCluster()
    leader = cluster.elect()
    member = leader if role == "leader" else cluster.followers()[0]
    cluster.cut.add(member.node_id)
    cluster.pass_time(cut_for_ms)
    current, stale = confirmation(member.service), confirmation(member.service, stale=True)
    cluster.pass_time(BACKUP_CONFIRMATION_MS_MAX + 1_000)
    assert stale == [None]
    assert len(current) == 1 and isinstance(current[0], NoQuorum | NotLeader | DeadlineExceeded)


def test_no_stale_backup_while_a_snapshot_replaces_the_store():
    member = MiniCluster(size=1).elect()
    member.storage.refusal = Overloaded("this member is installing a snapshot")
    assert [error.code for error in confirmation(member.service, stale=True)] == ["overloaded"]
