"""Bugs of configurations and of changes of the membership (chapter 4), and of majorities in general:
raft/configurations.py and its users.
"""

from collections.abc import Iterator
from typing import Any

from raftkv.server.member import founding
from raftkv.server.raft import configurations, election, replication
from raftkv.server.raft.messages import ENTRY_CONFIGURATION, AppendEntries, Configuration, Entry
from raftkv.server.raft.node import HANDLERS, Raft
from raftkv.server.raft.quorum import VOTE_WON, joint_vote, majority_value, majority_vote
from raftkv.server.raft.state import State
from tests.sim.planted import scripts

from .registry import bug, swapped


@bug(
    "elected by a minority",
    "a candidate takes one vote less than a majority for enough",
    "election safety: a quorum votes for a leader (3.4)",
    knobs={"members": 5},
    seed=2,
)
def elected_by_a_minority() -> Iterator[None]:
    def one_less(configuration: Configuration, votes: dict[int, bool]) -> str:
        granted = sum(votes.get(voter) is True for voter in configuration.voters)
        return VOTE_WON if granted >= len(configuration.voters) // 2 else joint_vote(configuration, votes)

    with swapped(election, "joint_vote", one_less):
        yield


@bug(
    "joint configuration left at once",
    "a leader appends what follows on a joint configuration together with it",
    "both majorities have to have agreed before the old one counts no more (4.3)",
    knobs={
        "members": 5,
        "spares": 3,
        "disasters": ("isolate_leader", "membership", "membership"),
        "nemesis_us": 300_000,
    },
)
def joint_left_at_once() -> Iterator[None]:
    original = replication.append

    def append(state: State, kind: int, data: bytes) -> Entry:
        entry = original(state, kind, data)
        if kind == ENTRY_CONFIGURATION and state.configuration.voters_outgoing:
            left = configurations.leave_joint(state.configuration)
            original(state, kind, configurations.encode_configuration(left))
        return entry

    with swapped(replication, "append", append):
        yield


@bug(
    "a new leader changes the membership at once",
    "a leader appends another configuration before anything of its own term is committed",
    "majorities of two leaders' configurations overlap (4.1, the bug of single-server changes)",
    story=scripts.membership_changed_at_once,
)
def membership_changed_at_once() -> Iterator[None]:
    def propose(self: Raft, kind: int, data: bytes) -> tuple[int, int]:
        entry = replication.append(self, kind, data)
        return entry.index, entry.term

    with swapped(Raft, "propose", propose):
        yield


@bug(
    "joint configuration elects by one majority",
    "only the votes of the new members are counted while a configuration is joint",
    "both majorities are needed (4.3)",
    story=scripts.joint_election,
)
def joint_election_by_one_majority() -> Iterator[None]:
    def new_only(configuration: Configuration, votes: dict[int, bool]) -> str:
        return majority_vote(configuration.voters, votes)

    with swapped(election, "joint_vote", new_only):
        yield


@bug(
    "configuration used before it is in the log",
    "a follower acts by a configuration that it was sent, also when it cannot append it yet",
    "a member acts by the latest configuration of its log (4.1)",
    story=scripts.configuration_arrives_early,
)
def configuration_before_the_log() -> Iterator[None]:
    original = HANDLERS[AppendEntries]

    def on_append_entries(state: State, message: AppendEntries) -> None:
        original(state, message)
        for entry in message.entries:
            if entry.kind == configurations.ENTRY_CONFIGURATION:
                state.configuration = configurations.decode_configuration(entry.data)

    with swapped(HANDLERS, AppendEntries, on_append_entries):
        yield


@bug(
    "configuration used only when committed",
    "a member goes on acting by the old configuration after it has appended the new one",
    "a member acts by the latest configuration of its log (4.1)",
    story=scripts.configuration_arrives_early,
)
def configuration_after_the_log() -> Iterator[None]:
    original = configurations.adopt_latest

    def adopt_latest(state: State) -> None:
        if state.history.latest_index <= state.commit_index:
            original(state)

    with swapped(configurations, "adopt_latest", adopt_latest):
        yield


@bug(
    "configuration not rolled back",
    "a member goes on acting by a configuration whose entry was replaced",
    "a truncated entry takes its configuration back (4.1)",
    story=scripts.configuration_is_replaced,
)
def configuration_not_rolled_back() -> Iterator[None]:
    def on_truncated(state: State, index: int) -> None:
        state.history.truncate_from(index)

    with swapped(configurations, "on_truncated", on_truncated):
        yield


@bug(
    "joint configuration committed by one majority",
    "only the new members are counted while a configuration is joint",
    "both majorities are needed (4.3)",
    story=scripts.joint_configuration,
)
def joint_by_one_majority() -> Iterator[None]:
    def new_only(configuration: Any, acked: dict[int, int]) -> int:
        return majority_value(configuration.voters, acked)

    with swapped(replication, "joint_value", new_only):
        yield


@bug(
    "learners count",
    "a leader counts the copies of learners, too",
    "durability: only voters make a quorum (4.2.1)",
    story=scripts.learners_only,
)
def learners_count() -> Iterator[None]:
    def everybody(configuration: Any, acked: dict[int, int]) -> int:
        return majority_value(configuration.members(), acked)

    with swapped(replication, "joint_value", everybody):
        yield


@bug(
    "silence taken for an empty member",
    "a member without data founds a cluster as soon as a majority of the founders is empty",
    "an empty data directory does not prove that the cluster is new",
    knobs={"members": 3, "spares": 0, "disasters": ("unmounted",)},
)
def silence_taken_for_an_empty_member() -> Iterator[None]:
    original = founding.decide_founding

    def decide(others, answers, without=()):
        has_majority = 2 * (len(answers) + 1) > len(others) + 1
        return original(others, answers, others if has_majority else without)

    with swapped(founding, "decide_founding", decide):
        yield
