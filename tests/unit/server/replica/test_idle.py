"""A member that says it has no work has none: nothing waits in a queue that nobody looks at.

`MiniCluster` turns a member only if it got something or says that it has work, and then asserts that a further turn
would change nothing. Here it does so after random requests of all kinds and the events that delay them.
"""

from random import Random

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import NoSpace
from raftkv.server.replica.groups import Group
from raftkv.wire.commands import GET, LEASE_GRANT, LEASE_REVOKE, LEASE_TTL, PUT
from raftkv.wire.protocol import KEEP_ALIVE, WATCH_CREATE
from tests.unit.server.replica.minicluster import Member, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder

STEPS = 150
LEASES = (1, 2, 3)
PATIENCE_MS = 60_000  # of a client
CALM_MS = 5_000  # after which every request must have ended


class WatchRecorder:
    """A connection with watches, which sometimes does not read."""

    def __init__(self) -> None:
        self.takes_events = True
        self.watchers = []
        self.revisions = []

    def on_created(self, tag, watcher, revision):
        self.watchers.append(watcher)

    def on_events(self, tag, batch): ...
    def on_progress(self, tag, revision): ...
    def on_canceled(self, tag, error): ...


class Play:
    """Random requests and events; each returns at once."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.cluster = MiniCluster(Limits(overlay_records_max=self.random.choice((4, 10_000))))
        self.cluster.elect()
        self.sinks: list[ResponseRecorder] = []
        self.watching = WatchRecorder()
        self.watched = self.any_member()

    def any_member(self) -> Member:
        return self.random.choice(list(self.cluster.members.values()))

    def leader(self) -> Member:
        leaders = [member for member in self.cluster.members.values() if member.raft.role == "leader"]
        return leaders[0] if leaders else self.any_member()

    def sink(self) -> ResponseRecorder:
        self.sinks.append(ResponseRecorder())
        return self.sinks[-1]

    def deadline_ms(self) -> int:
        return self.cluster.now_ms + PATIENCE_MS

    def write(self) -> None:
        lease = self.random.choice(LEASES)
        command = self.random.choice(
            (
                [PUT, 0, b"key %d" % lease, b"value", 0, 0],
                [LEASE_GRANT, 0, lease, self.random.choice((2_000, 4_000))],
                [LEASE_REVOKE, 0, lease],
            )
        )
        group = Group(self.sink(), [0], [command], size_bytes=100, deadline_ms=self.deadline_ms())
        self.leader().service.submit_writes(group)

    def read(self) -> None:
        group = Group(self.sink(), [0], [[GET, 0, b"key 1"]], deadline_ms=self.deadline_ms())
        self.any_member().service.submit_reads(group)

    def renew(self) -> None:
        lease = self.random.choice(LEASES)
        commands = [[KEEP_ALIVE, [lease]], [LEASE_TTL, 0, lease]]
        self.random.shuffle(commands)
        group = Group(self.sink(), [0, 1], commands, deadline_ms=self.deadline_ms())
        self.leader().service.submit_lease_request(group)

    def watch(self) -> None:
        service = self.watched.service.watch_service
        choice = self.random.randrange(4)
        if choice == 0:
            service.open([WATCH_CREATE, b"key", b"kez", 0, 0], self.watching, 0, self.deadline_ms())
        elif choice == 1 and self.watching.watchers:
            service.close(self.watching.watchers.pop())
        elif choice == 2:
            service.request_progress(self.watching, self.watching.revisions.append)
        else:
            self.watching.takes_events = not self.watching.takes_events
            self.watched.service.run_queue.schedule()  # as connections do

    def fill_disk(self) -> None:
        service = self.leader().service
        service.write_block = None if service.write_block else NoSpace()

    def hold_disk(self) -> None:
        journal = self.any_member().journal
        journal.automatic = not journal.automatic

    def commit(self) -> None:
        self.any_member().storage.commit()

    def cut(self) -> None:
        self.cluster.cut = set() if self.cluster.cut else {self.any_member().node_id}

    def heal(self) -> None:
        self.cluster.cut = set()
        self.watching.takes_events = True
        for member in self.cluster.members.values():
            member.service.write_block = None
            member.journal.automatic = True
            member.service.run_queue.schedule()

    def run(self) -> None:
        requests = [self.write, self.read, self.renew, self.watch] * 4
        events = [self.fill_disk, self.hold_disk, self.commit, self.cut]
        for _ in range(STEPS):
            self.random.choice(requests + events)()
            if self.random.random() < 0.7:
                self.cluster.settle()
            self.cluster.pass_time(self.random.choice((0, 25, 25, 100, 500)))
        self.heal()
        for _ in range(CALM_MS // 100):
            for member in self.cluster.members.values():
                member.storage.commit()
            self.cluster.pass_time(100)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_member_at_rest_has_no_work(seed: int) -> None:
    play = Play(seed)
    play.run()
    assert {sink.ends for sink in play.sinks} == {1}, "each request ends once, and soon after the faults"
    assert play.cluster.elect().service.is_idle
