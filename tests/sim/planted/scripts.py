"""The scripts of bugs that chance practically never shows. Each must be played to its end, and pass, with the right
code.

Where a script waits for something or expects it, that is to know that it got where the bug shows; the promises
themselves are only looked after by the checks of every world.
"""

from collections.abc import Callable

from raftkv.server.raft.messages import AppendEntries, AppendEntriesResponse, Configuration, Heartbeat, Message
from raftkv.server.raft.state import TIMEOUTS_WITHOUT_STORE
from raftkv.server.replica.service import LEADER
from raftkv.server.wal import vote
from tests.sim.damage import LOG_DIRECTORY, Damage
from tests.sim.planted.scripted_world import Stage

ONE_ENTRY_A_MESSAGE = {"value_bytes_max": 320, "request_bytes_max": 350, "append_message_bytes_max": 351}
LARGE = b"x" * 320
"""A value that leaves no room for another entry in such a message."""

NO_COMMITS = {"commit_interval_ms": 600_000}  # so the store does not have what a damaged log loses
NOTHING_RETAINED = {
    "log_retained_entries_max": 5,
    "log_retained_bytes_max": 1024,
    "commit_interval_ms": 50,
    "commit_bytes": 64,
}


def figure_3_7(stage: Stage) -> None:
    """3.6.2: an entry of an old term is on a majority, and is replaced all the same."""
    stage.open(5)
    # (a) S1 leads and brings its second entry to S2 alone.
    stage.elect(1)
    stage.rest()
    stage.lose(lambda message: message.source == 1 and message.target != 2)
    old = stage.write(1, b"old")
    term = stage.process(1).raft.term
    stage.wait("S2 has the entry", lambda: stage.holds(2, old, term))
    # (b) S1 fails. S5 is elected by S3 and S4, has another entry at the index, and fails before any other member has
    # it.
    stage.stop(1)
    stage.lose(lambda message: message.source == 5 and type(message) is AppendEntries)
    stage.elect(5)
    newer = stage.process(5).raft.term
    stage.wait("S5 has another entry there", lambda: stage.holds(5, old, newer))
    stage.stop(5)
    # (c) S1 is back and leads. Its old entry reaches S3, and with that a majority; the one of its own term reaches no
    # other member.
    stage.start(1)
    stage.rest()
    stage.lose(lambda message: _shortened(message, newer))
    stage.elect(1)
    stage.wait("S3 has the old entry", lambda: stage.holds(3, old, term))
    stage.rest(500_000)
    # (d) S1 and S2 fail. S5 is elected by S3 and S4, whose logs are older, and replicates its entry to all.
    stage.stop(1)
    stage.stop(2)
    stage.heal()
    stage.start(5)
    stage.rest()
    stage.elect(5)
    stage.wait("S5's entry replaces the old one", lambda: stage.holds(3, old, newer))
    stage.start(1)
    stage.start(2)
    stage.wait("all members have it", lambda: stage.holds(1, old, newer) and stage.holds(2, old, newer))


def _shortened(message: Message, term: int) -> bool:
    """Let a message through as if it had been sent before there were entries of later terms than `term`."""
    if type(message) is AppendEntries:
        message.entries = [entry for entry in message.entries if entry.term <= term]
    return False


def configuration_arrives_early(stage: Stage) -> None:
    """4.1: a follower lacks the entry before a configuration, and so cannot have the configuration either."""
    stage.open(3, limits=ONE_ENTRY_A_MESSAGE)
    stage.elect(1)
    stage.rest()
    lost = [LARGE]

    def is_lost(message: Message) -> bool:
        return (
            type(message) is AppendEntries
            and message.target == 3
            and any(value in entry.data for entry in message.entries for value in lost)
        )

    stage.lose(is_lost)
    missing = stage.write(1, LARGE)
    changed = stage.change(1, Configuration(frozenset({1, 2, 3}), learners=frozenset({4})))
    stage.wait("the change is committed without n3", lambda: stage.process(1).raft.commit_index >= changed)
    stage.expect("n3 lacks what is before the configuration", stage.process(3).raft.log.last_index < missing)
    lost.clear()
    stage.wait("n3 catches up", lambda: stage.process(3).raft.commit_index >= changed)


def configuration_is_replaced(stage: Stage) -> None:
    """4.1: a change reaches no member but its leader, and the next leader has another entry there."""
    stage.open(3)
    stage.elect(1)
    stage.rest()
    stage.cut_off(1)
    changed = stage.change(1, Configuration(frozenset({1, 2, 3}), learners=frozenset({4})))
    stage.rest()
    stage.expect("n1 acts by what it appended", bool(stage.process(1).raft.configuration.learners))
    stage.elect(2)
    stage.write(2, b"other")
    stage.rest()
    stage.heal()
    newer = stage.process(2).raft.term
    stage.wait("n1 has n2's entry instead", lambda: stage.holds(1, changed, newer))
    stage.rest()


def joint_configuration(stage: Stage) -> None:
    """4.3: of the old members only the leader hears anything, so nothing may be committed."""
    stage.open(3, spares=2)
    stage.elect(1)
    stage.rest()
    stage.start(4)
    stage.start(5)
    stage.lose(lambda message: message.target in (2, 3))
    joint = Configuration(frozenset({1, 4, 5}), frozenset({1, 2, 3}))
    changed = stage.change(1, joint)
    term = stage.process(1).raft.term
    stage.wait("all new members have it", lambda: stage.holds(4, changed, term) and stage.holds(5, changed, term))
    stage.rest(500_000)
    stage.heal()
    stage.wait("the old ones have it too", lambda: stage.process(2).raft.commit_index >= changed)


def joint_election(stage: Stage) -> None:
    """4.3: a new member has the votes of the new ones only."""
    stage.open(3, spares=2)
    stage.elect(1)
    stage.rest()
    stage.start(4)
    stage.start(5)
    stage.lose(lambda message: message.target in (2, 3))
    changed = stage.change(1, Configuration(frozenset({1, 4, 5}), frozenset({1, 2, 3})))
    term = stage.process(1).raft.term
    stage.wait("all new members have it", lambda: stage.holds(4, changed, term) and stage.holds(5, changed, term))
    stage.stop(1)
    stage.stand(4)
    stage.heal()
    stage.elect(4)
    stage.start(1)
    stage.wait("all members have it", lambda: stage.process(2).raft.commit_index >= changed)


def membership_changed_at_once(stage: Stage) -> None:
    """4.1: two leaders change the membership by one member each, and their majorities do not overlap."""
    stage.open(4, spares=1)
    stage.elect(1)
    stage.rest()
    stage.start(5)
    # S1 takes S5 in, and only S5 hears of it.
    stage.lose(lambda message: message.source == 1 and message.target != 5)
    changed = stage.change(1, Configuration(frozenset({1, 2, 3, 4, 5})))
    term = stage.process(1).raft.term
    stage.wait("S5 has it", lambda: stage.holds(5, changed, term))
    # S2 is elected by S3 and S4, and removes S1; of the entries of its term S3 alone hears.
    stage.cut_off(1, 5)
    stage.lose(lambda message: type(message) is AppendEntries and message.target == 4)
    stage.elect(2)
    stage.change(2, Configuration(frozenset({2, 3, 4})))
    stage.rest(500_000)
    # S1 is elected by S4 and S5.
    stage.heal()
    stage.cut_off(2, 3)
    stage.rest()
    stage.expect("S1 has heard that its term is over", stage.process(1).raft.role != LEADER)
    stage.elect(1)
    stage.rest()
    stage.heal()
    stage.rest(500_000)


def learners_only(stage: Stage) -> None:
    """4.2.1: a leader and its learners are no quorum."""
    stage.open(3, spares=2)
    stage.elect(1)
    stage.rest()
    stage.start(4)
    stage.start(5)
    changed = stage.change(1, Configuration(frozenset({1, 2, 3}), learners=frozenset({4, 5})))
    stage.wait("the learners follow", lambda: stage.process(4).raft.commit_index >= changed)
    stage.lose(lambda message: message.target in (2, 3))
    written = stage.write(1, b"only on learners")
    term = stage.process(1).raft.term
    stage.wait("the learners have it", lambda: stage.holds(4, written, term) and stage.holds(5, written, term))
    stage.rest(500_000)
    stage.heal()
    stage.wait("the voters have it too", lambda: stage.process(2).raft.commit_index >= written)


def membership_in_a_snapshot(stage: Stage) -> None:
    """5.1: a member slept through a change of the membership, and all that it needs is compacted."""
    stage.open(3, spares=1, limits=NOTHING_RETAINED, election_timeout_ticks=40)
    stage.elect(1)
    stage.rest()
    stage.stop(3)
    stage.start(4)
    changed = stage.change(1, Configuration(frozenset({1, 2, 3, 4})))
    stage.wait("the new member counts", lambda: stage.process(4).raft.commit_index >= changed)
    for number in range(20):
        stage.write(1, b"%d" % number)
        stage.rest(50_000)
    stage.wait("the change is compacted", lambda: stage.process(1).raft.log.start_index > changed)
    stage.start(3)
    last = stage.process(1).raft.log.last_index
    stage.wait("n3 catches up", lambda: stage.process(3).raft.commit_index >= last)
    stage.expect("by a snapshot", stage.process(3).storage.snapshots_installed > 0)
    stage.elect(3)
    stage.write(3, b"after")
    stage.rest()


def snapshot_and_log_together(stage: Stage) -> None:
    """Chapter 5: while n3 installs a snapshot of n1, n2 sends it the whole log. That all of this is committed arrives
    in the turn of the loop in which the installation ends.
    """
    stage.open(3, limits=NOTHING_RETAINED, election_timeout_ticks=40, long_logs=True, turn_us=10)
    stage.elect(1)
    stage.rest()
    stage.stop(3)
    for number in range(20):
        stage.write(1, b"%d" % number)
        stage.rest(50_000)
    stage.wait("n1 has compacted its log", lambda: stage.process(1).raft.log.start_index > 10)
    stage.world.knobs.commit_us = (3_000_000, 3_000_000)  # so long does an installation take
    stage.start(3)
    stage.wait("n3 installs the snapshot", lambda: stage.process(3).storage.is_replacing)
    stage.lose(_without_commit_index)
    stage.stop(1)
    stage.elect(2)
    last, term = stage.process(2).raft.log.last_index, stage.process(2).raft.term
    stage.wait("n3 has the whole log", lambda: stage.holds(3, last, term))
    stage.expect("n3 still installs", stage.process(3).storage.is_replacing)
    stage.expect("n3 does not know what is committed", stage.process(3).raft.commit_index < 10)
    stage.stall(3, 5_000_000)
    stage.heal()
    stage.wait("n3 applies what follows", lambda: stage.process(3).storage.store.applied_index >= last)
    stage.expect("the snapshot was installed", stage.process(3).storage.snapshots_installed == 1)


def _without_commit_index(message: Message) -> bool:
    """Let a message through as if its sender did not know yet what is committed."""
    if type(message) in (AppendEntries, Heartbeat):
        message.commit_index = 0
    return False


def session_ends_before_the_retry(stage: Stage) -> None:
    """6.3: a write is done, its answer is lost, its session ends for idleness, and then the client sends it again."""
    stage.open(3, limits={"session_ttl_ms": 1_000})
    stage.elect(1)
    stage.rest()
    stage.increment(1, sequence=1, register=True, answered=True)
    stage.increment(1, sequence=2, register=False, answered=False)
    store = stage.process(1).storage.store
    stage.wait("its session ends", lambda: store.sessions_count == 0)
    stage.increment(1, sequence=2, register=False, answered=None)
    stage.world.judge()


def transfer_under_a_lease(stage: Stage) -> None:
    """6.4.1: the old leader tells n2 to take over, and hears no more; its lease would last for a long time yet."""
    stage.open(3, lease_reads=True, check_quorum=True)
    stage.elect(1)
    stage.rest(1_000_000)
    stage.expect("n1 reads by its lease", stage.read(1))
    stage.lose(lambda message: message.target == 1 and type(message) is not AppendEntriesResponse)
    stage.process(1).transfer(2)
    stage.wait("n2 leads", lambda: stage.process(2).raft.role == LEADER)
    written = stage.write(2, b"newer")
    stage.wait("n2 has applied it", lambda: stage.process(2).storage.store.applied_index >= written)
    stage.wait("and answers a read", lambda: stage.read(2) or stage.world.checks.acknowledged_index >= written)
    stage.expect("n1 does not know", stage.process(1).raft.role == LEADER)
    stage.read(1)
    stage.heal()
    stage.rest()


def acknowledged_in_a_damaged_frame(stage: Stage) -> None:
    """3.6.3: the only other member that runs lacks an acknowledged entry, and so does the one that had it."""
    stage.open(3)
    stage.elect(1)
    stage.write(1, b"before")
    stage.rest()
    _acknowledge_on_two(stage)
    stage.machine(2).damage.damage_tail()
    _elect_without_the_entry(stage)
    _repair_n2(stage)
    stage.stop(1)
    stage.elect(2)


def vote_in_a_damaged_frame(stage: Stage) -> None:
    """3.4: the vote was the last that the member had saved."""
    stage.open(5)
    stage.elect(1)
    stage.rest()
    term = stage.process(1).raft.term
    stage.cut_off(1, 2)
    stage.stand(1) if stage.process(1).raft.role != LEADER else stage.stop(1)
    stage.start(1)
    stage.stand(1)
    stage.wait("n2 has voted for n1", lambda: stage.machine(2).observed.durable_term > term)
    stage.stop(2)
    stage.machine(2).damage.damage_tail()
    stage.heal()
    stage.cut_off(1)
    stage.start(2)
    stage.rest(2_000_000)
    stage.stand(3)
    stage.elect(3)


def _acknowledge_on_two(stage: Stage) -> None:
    """n1 leads. It and n2 acknowledge an entry that n3 lacks, and stop."""
    stage.cut_off(3)
    index = stage.write(1, b"acknowledged")
    stage.wait("it is committed", lambda: stage.process(1).raft.commit_index >= index)
    stage.stop(1)
    stage.stop(2)
    stage.heal()


def _elect_without_the_entry(stage: Stage) -> None:
    """n2 has lost that entry. n3 must not win with its vote, and n1 can when it is back."""
    stage.start(2)
    stage.rest(2_000_000)  # it may have to start twice
    stage.stand(3)
    stage.stand(3)
    stage.expect("no member was elected without the entry", stage.process(3).raft.role != LEADER)
    stage.start(1)
    stage.rest()
    stage.elect(1)


def _repair_n2(stage: Stage) -> None:
    stage.wait("n2 has everything again", lambda: not stage.process(2).raft.lacks_before)


def second_repair(stage: Stage) -> None:
    """3.6.3: a member that was repaired once loses an acknowledged entry again."""
    stage.open(3, limits=NO_COMMITS)
    stage.elect(1)
    for _ in range(2):
        stage.rest()
        _acknowledge_on_two(stage)
        stage.machine(2).damage.damage_tail()
        _elect_without_the_entry(stage)
        _repair_n2(stage)


def repair_with_an_outdated_vote(stage: Stage) -> None:
    """3.4: version 0.1.0 has written the end of the log. The damage takes it, with two terms that `vote` lacks."""
    stage.open(3, limits=NO_COMMITS)
    stage.elect(1)
    stage.rest()
    damage, disk = stage.machine(2).damage, stage.machine(2).disk
    frames, outdated = damage.count_frames(), disk.contents(f"{LOG_DIRECTORY}/{vote.NAME}")
    for leader in (3, 1):
        stage.elect(leader)
        stage.rest()
    _acknowledge_on_two(stage)
    damage.damage_tail(damage.count_frames() - frames)
    disk.put(f"{LOG_DIRECTORY}/{vote.NAME}", outdated)
    if vote.PROOF_NAME in disk.list(LOG_DIRECTORY):  # The planted bug never writes it.
        disk.unlink(f"{LOG_DIRECTORY}/{vote.PROOF_NAME}")
    _elect_without_the_entry(stage)
    stage.expect("n2 has stopped: it does not know its last vote", stage.machine(2).rotten)


def _restart_after(stage: Stage, harm: Callable[[Damage], object]) -> None:
    """All members stop, and something happens to their logs that takes nothing. They elect a leader afterwards."""
    for node_id in (1, 2, 3):
        stage.stop(node_id)
        harm(stage.machine(node_id).damage)
        stage.start(node_id)
    stage.elect(1)


def _write_for_a_while(stage: Stage) -> None:
    for _ in range(60):
        stage.write(1, bytes(300))
        stage.rest(50_000)


def old_damage_on_all(stage: Stage) -> None:
    stage.open(3)
    stage.elect(1)
    _write_for_a_while(stage)
    _restart_after(stage, Damage.damage_old_frame)
    stage.expect("all met damage", all(stage.machine(node_id).observed.met_damage for node_id in (1, 2, 3)))


def copied_twice(stage: Stage) -> None:
    stage.open(3, limits={**NOTHING_RETAINED, "wal_segment_bytes": 4096})
    stage.elect(1)
    _restart_after(stage, Damage.copy_without_deleting)
    _write_for_a_while(stage)
    _restart_after(stage, Damage.copy_without_deleting)
    stage.expect("all met an outdated file", all(stage.machine(node_id).observed.met_damage for node_id in (1, 2, 3)))


def torn_by_one_bit(stage: Stage) -> None:
    stage.open(3, sector_bytes=64)
    stage.elect(1)
    stage.rest()
    _restart_after(stage, Damage.tear_next_frame)


def store_lost_after_a_change(stage: Stage) -> None:
    """4.1: two of five members are cut off.

    One has lost its store, and its log begins behind the change from three to five.
    """
    stage.open(3, spares=2, limits=NOTHING_RETAINED)
    stage.elect(1)
    stage.rest()
    for newcomer in (4, 5):
        stage.start(newcomer)
        changed = stage.change(1, Configuration(frozenset(range(1, newcomer + 1))))
        stage.wait("the new member counts", lambda: stage.process(newcomer).raft.commit_index >= changed)  # noqa: B023
    for number in range(20):
        stage.write(1, b"%d" % number)
        stage.rest(50_000)
    stage.wait("the change is compacted", lambda: stage.process(1).raft.log.start_index > changed)
    stage.cut_off(1, 2)
    stage.machine(1).lose_store()
    stage.elect(3)
    stage.write(3, b"committed")
    stage.rest(2_000_000)
    stage.expect("n1 has no store", stage.process(1).raft.lacks_store)
    stage.process(1).state.timeouts_waited = TIMEOUTS_WITHOUT_STORE
    stage.stand(1)
    stage.stand(1)
    if stage.process(1).raft.role == LEADER:
        stage.write(1, b"beside the other leader")
        stage.rest()
    stage.heal()
    stage.rest()
    stage.elect(3)
    stage.wait("n1 gets a snapshot", lambda: not stage.process(1).raft.lacks_store)
