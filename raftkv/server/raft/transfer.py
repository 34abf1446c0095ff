"""Leadership transfer (3.10): stop taking proposals, bring the target up to date, tell it to start an election at once.

Nothing is proposed during a transfer. So the leader refuses a target that would keep the cluster waiting: one that
cannot lead, does not answer, or is far behind. A transfer that takes too long is aborted, and the leader then
accepts proposals again. The leader gives up its read lease before it sends TimeoutNow. It takes no new lease in this
term, because a delayed TimeoutNow could still start an election.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Collection, Final

from raftkv.common.units import NodeId
from raftkv.errors import TransferRefused
from raftkv.server.raft.messages import TimeoutNow
from raftkv.server.raft.progress import PROBE, SNAPSHOT, Progress

if TYPE_CHECKING:
    from raftkv.server.raft.state import State

TARGET_SYNCS: Final = 4  # The target needs up to two syncs for the last entries, and two for its vote.
TIMEOUTS_MAX: Final = 10


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress."""

    target: NodeId
    started_tick: int
    timeout_now_sent: bool = False


def start(state: "State", target: NodeId | None, avoid: Collection[NodeId] = ()) -> None:
    """Transfer leadership to `target`, or to the most caught-up voter that is not in `avoid`.

    Does nothing if the target is this member, or if a transfer to it is running. Raises TransferRefused; then nothing
    has changed.
    """
    if not state.is_leader:
        raise TransferRefused("this member is not the leader")
    if target is None:
        target = _most_caught_up_voter(state, avoid)
    if target == state.node_id:
        return
    _check_target(state, target)
    if state.transfer is not None:
        return
    state.transfer = Transfer(target, state.ticks)
    on_acknowledged(state, state.progress[target])


def _check_target(state: "State", target: NodeId) -> None:
    progress, name = state.progress.get(target), state.config.name_of(target)
    if progress is None:
        raise TransferRefused(f"member {name} is not part of the cluster")
    if target not in state.configuration.voters:
        raise TransferRefused(f"member {name} has no vote in the configuration, so it cannot lead")
    if state.transfer is not None:
        if state.transfer.target == target:
            return
        raise TransferRefused(f"a transfer to member {state.config.name_of(state.transfer.target)} is running")
    if target in state.stopping:
        raise TransferRefused(f"member {name} is stopping")
    if not state.is_active(progress):
        silent_ms = (state.ticks - progress.answered_tick) * state.config.tick_ms
        raise TransferRefused(f"member {name} has not answered for {silent_ms} ms")
    _check_lag(state, progress)


def _check_lag(state: "State", progress: Progress) -> None:
    """Refuse a target that is far behind, because it would block all writes until the transfer times out."""
    name = state.config.name_of(progress.node_id)
    if progress.state == SNAPSHOT:
        raise TransferRefused(f"member {name} is so far behind that it is being sent a snapshot")
    if progress.is_unknown():
        return
    lag = state.log.last_index - progress.match_index
    if lag > state.limits.transfer_lag_entries_max:
        raise TransferRefused(
            f"member {name} is {lag} entries behind, at most {state.limits.transfer_lag_entries_max} may be left"
            " (transfer_lag_entries_max):"
            " try again when it has caught up"
        )


def _most_caught_up_voter(state: "State", avoid: Collection[NodeId]) -> NodeId:
    """Choose the voter with the most entries; on a tie, the one that answered last.

    A running transfer keeps its target.

    Voters whose disk is full or stalled, or whose connection broke, are chosen only if all others lag.
    """
    if state.transfer is not None:
        return state.transfer.target
    others = [progress for peer, progress in state.progress.items() if peer in state.configuration.voters]
    if not others:
        raise TransferRefused("there is no other voter")
    candidates = [progress for progress in others if state.may_take_over(progress)]
    if not candidates:
        is_any_stopping = any(state.is_active(progress) for progress in others)
        raise TransferRefused("all other voters are stopping" if is_any_stopping else "no other voter answers")
    candidates = [progress for progress in candidates if progress.node_id not in avoid]
    if not candidates:
        raise TransferRefused("every reachable voter was already tried, or cannot lead either")
    enough = state.log.last_index - state.limits.transfer_lag_entries_max
    healthy = [progress for progress in candidates if not progress.unhealthy and progress.match_index >= enough]
    # The probe state can mean a broken connection, so followers in other states are preferred. It does not rule a
    # follower out, because a new leader probes every follower until the follower first answers.
    connected = [progress for progress in healthy if progress.state != PROBE]
    ranks = {
        progress.node_id: (progress.match_index, progress.answered_tick)
        for progress in connected or healthy or candidates
    }
    best = max(ranks.values())
    equal = sorted(node_id for node_id, rank in ranks.items() if rank == best)
    # In an idle cluster all voters rank equally, so the choice rotates with the term. Always choosing the smallest id
    # would be bad in a rolling restart, where that member is often the next to stop.
    return equal[(state.term - 1) % len(equal)]


def on_peer_stopping(state: "State", peer: NodeId) -> None:
    """Abort a transfer to a stopping member, which would not campaign. The caller can then choose another target."""
    if state.transfer is not None and state.transfer.target == peer:
        state.transfer = None
        state.has_effects = True


def on_acknowledged(state: "State", progress: Progress) -> None:
    """A follower acknowledged entries. If it is the target and has the whole log, tell it to start its election."""
    transfer = state.transfer
    if transfer is None or transfer.timeout_now_sent or transfer.target != progress.node_id:
        return
    if progress.match_index < state.log.last_index:
        return
    text = "telling %(peer)s to start an election: it has all entries of term %(term)d"
    state.trace(text, peer=progress.node_id, term=state.term)
    transfer.timeout_now_sent = True
    state.reads.bar_lease(state.term)
    state.send(TimeoutNow(state.term, state.node_id, progress.node_id))


def hand_over_without_store(state: "State") -> None:
    """Transfer leadership to the first healthy voter that has the whole log.

    This runs on each tick of a leader that has lost its store (state machine) and so cannot apply entries.
    """
    if state.transfer is None and state.committed_in_term:
        for progress in state.progress.values():
            is_whole = (
                progress.match_index == state.log.last_index and progress.acked_round > 0 and not progress.unhealthy
            )
            if is_whole and progress.node_id in state.configuration.voters and state.is_active(progress):
                start(state, progress.node_id)
                return


def _timeout_ticks(state: "State", transfer: Transfer) -> int:
    """An election timeout, or longer if this leader knows why a target that answers needs more time."""
    ticks, progress = state.config.election_timeout_ticks, state.progress.get(transfer.target)
    if progress is None or not state.is_active(progress):
        return ticks
    if state.is_slow:
        return TIMEOUTS_MAX * ticks  # The last entries may wait on this leader's own link.
    return min(ticks + TARGET_SYNCS * state.last_save_ticks, TIMEOUTS_MAX * ticks)


def tick(state: "State") -> None:
    """One tick of a leader: abort a transfer that takes too long."""
    transfer = state.transfer
    if transfer is not None and state.ticks - transfer.started_tick >= _timeout_ticks(state, transfer):
        state.transfer = None
        state.has_effects = True
