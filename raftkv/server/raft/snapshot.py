"""Snapshots (chapter 5): log compaction, and catching up followers whose next entry is compacted.

The core never sees the snapshot data. The leader asks its caller for a snapshot (`need_snapshot`), is offered one, and
then asks the caller to send chunks. A few chunks are in flight per follower, and all followers share a byte budget per
tick. The follower's caller stores the chunks and reports the next offset that it needs. If a follower stops answering,
its transfer is kept for a while so that it can resume.

Compaction keeps the entries after a snapshot that is being sent or was just installed, or the follower would need
another snapshot at once. If the log exceeds `log_held_bytes_max`, it is compacted anyway, and the transfers restart
with a newer snapshot.
"""

from typing import TYPE_CHECKING, Final

from raftkv.common.units import NO_NODE, Index
from raftkv.server.raft import configurations
from raftkv.server.raft.effects import SendSnapshotChunk
from raftkv.server.raft.messages import NO_SNAPSHOT, InstallSnapshot, InstallSnapshotResponse, SnapshotMeta
from raftkv.server.raft.progress import SNAPSHOT, Progress, SnapshotTransfer

if TYPE_CHECKING:
    from raftkv.server.raft.state import State

REFUSALS_MAX: Final = 2
REWINDS_PER_TICK_MAX: Final = 4

# The leader's side: compacting the log and sending snapshots.


def compact(state: "State", index: Index) -> None:
    """Drop the log up to `index` (5.1).

    An entry stays if it is not durable, was not yet passed to the caller to apply, or is needed by a follower that is
    catching up from a snapshot.
    """
    index = min(index, state.delivered_index, state.log.durable_index)
    needed_after = _needed_after(state)
    if index > needed_after:
        if state.log.held_bytes <= state.limits.log_held_bytes_max:
            index = needed_after
        else:
            withdraw(state)  # The offered snapshot is useless once the entries after it are compacted.
            for progress in state.progress.values():
                progress.catch_up_index = 0
    if index > state.log.start_index:
        state.log.compact(index)
        state.history.compact(index)
        state.has_effects = True  # A follower whose next entry was just compacted now needs a snapshot.
    assert state.log.start_index <= state.delivered_index, "only what was given out is compacted (5.1)"


def _needed_after(state: "State") -> Index:
    """The highest index that can be compacted without dropping entries that a snapshot's receiver needs next.

    It is the last index of the log if no follower is receiving a snapshot or catching up after one.
    """
    after = state.log.last_index
    if state.offered_snapshot is not None and is_in_use(state):
        after = state.offered_snapshot.index
    for progress in state.progress.values():
        if progress.catch_up_index:
            after = min(after, progress.match_index)
    return after


def is_in_use(state: "State") -> bool:
    """Whether a transfer of the offered snapshot to any follower is running or paused."""
    return any(
        progress.transfer is not None or progress.paused_transfer is not None for progress in state.progress.values()
    )


def offer(state: "State", meta: SnapshotMeta) -> None:
    """Record that the caller has a new snapshot to send. Transfers of an older snapshot restart with the new one."""
    state.offered_snapshot = meta
    state.snapshot_wanted = False
    state.has_effects = True
    for progress in state.progress.values():
        progress.transfer = progress.paused_transfer = None
        if progress.state == SNAPSHOT:
            _start_transfer(state, progress)


def withdraw(state: "State") -> None:
    """The caller has dropped its snapshot or could not make one. If one is still needed, the next tick asks again."""
    state.offered_snapshot = None
    state.snapshot_wanted = False
    for progress in state.progress.values():
        progress.transfer = progress.paused_transfer = None


def begin(state: "State", progress: Progress) -> None:
    """Switch an active follower to a snapshot transfer, because the next entry that it needs is compacted."""
    assert progress.next_index <= state.log.start_index, "what is in the log is sent from the log (chapter 5)"
    if state.is_active(progress):
        progress.become_snapshot()
        _start_transfer(state, progress)


def _start_transfer(state: "State", progress: Progress) -> None:
    """Start or resume sending the offered snapshot. If there is no usable one, ask the caller for a new one."""
    meta = state.offered_snapshot
    if meta is None or meta.index < state.log.start_index:
        _want_snapshot(state)
        return
    transfer, progress.paused_transfer = progress.paused_transfer, None
    if transfer is None:
        transfer = SnapshotTransfer(meta)
    assert transfer.snapshot.snapshot_id == meta.snapshot_id, "a transfer ends with the offer of its snapshot"
    text = "sending the snapshot at index %(index)d (%(size)d bytes) to %(peer)s from byte %(offset)d"
    state.trace(text, index=meta.index, size=meta.size_bytes, peer=progress.node_id, offset=transfer.acked_offset)
    transfer.rewinds = 0
    progress.transfer = transfer
    _rewind(state, progress, transfer)


def _want_snapshot(state: "State") -> None:
    if not state.snapshot_wanted and not state.lacks_store:
        state.snapshot_wanted = True
        state.effects.need_snapshot = True
        state.has_effects = True


def _request_chunks(state: "State", progress: Progress, transfer: SnapshotTransfer) -> None:
    """Ask the caller to send chunks, within the in-flight limit and this tick's byte budget.

    An empty snapshot is sent as one chunk.
    """
    chunk_bytes = state.limits.snapshot_chunk_bytes
    is_bounded = state.config.snapshot_bytes_per_tick > 0
    end = min(
        max(transfer.snapshot.size_bytes, 1),
        transfer.acked_offset + chunk_bytes * state.limits.snapshot_chunks_in_flight_max,
    )
    while transfer.requested_offset < end and not (is_bounded and state.snapshot_budget_bytes <= 0):
        state.effects.snapshot_chunks.append(
            SendSnapshotChunk(progress.node_id, transfer.snapshot, transfer.requested_offset, chunk_bytes, state.term)
        )
        transfer.requested_offset += chunk_bytes
        transfer.active_tick = state.ticks
        state.snapshot_budget_bytes -= chunk_bytes if is_bounded else 0
        state.has_effects = True


def _rewind(state: "State", progress: Progress, transfer: SnapshotTransfer) -> None:
    """Ask the caller to send the unacknowledged chunks again.

    If all are acknowledged, the last chunk is sent again to prompt an answer. Only an answer with `installed` set
    completes the transfer.
    """
    last_chunk_offset = max(0, transfer.snapshot.size_bytes - 1)
    transfer.requested_offset = min(transfer.acked_offset, last_chunk_offset)
    transfer.active_tick = state.ticks
    _request_chunks(state, progress, transfer)


def on_install_snapshot_response(state: "State", message: InstallSnapshotResponse) -> None:
    """Handle a follower's report that it has stored a chunk, has installed the snapshot, or needs a snapshot."""
    progress = state.progress.get(message.source)
    if progress is None:
        return
    progress.answered_tick = state.ticks
    state.has_effects = True
    if message.snapshot_id == NO_SNAPSHOT:
        _on_store_lost(state, progress, message.next_offset)
        return
    transfer = progress.transfer
    if transfer is None or message.snapshot_id != transfer.snapshot.snapshot_id:
        return
    if message.installed:
        assert transfer.snapshot.index <= state.commit_index, "a snapshot holds committed state only (5.1)"
        text = "%(peer)s installed the snapshot at index %(index)d"
        state.trace(text, peer=message.source, index=transfer.snapshot.index)
        progress.acknowledge(transfer.snapshot.index)
        if state.log.last_index > progress.match_index:
            progress.catch_up_index = state.log.last_index
        progress.become_replicate()
        progress.append_due = True
        return
    if message.next_offset < transfer.acked_offset and transfer.rewinds < REWINDS_PER_TICK_MAX:
        # Either the follower started over, or this answer is stale. A stale answer only causes a window of chunks to be
        # sent again.
        if message.next_offset == 0 and transfer.acked_offset >= transfer.snapshot.size_bytes:
            _on_refused(state, transfer)
        transfer.requested_offset = message.next_offset
        transfer.rewinds += 1
    elif message.next_offset <= transfer.acked_offset:
        # Chunks still arrive. On a slow link they are the copies from the last timeout, and new chunks wait behind
        # them. Another timeout would add more copies, and so on for the rest of the transfer.
        transfer.active_tick = state.ticks
        return
    transfer.active_tick = state.ticks
    transfer.acked_offset = message.next_offset
    transfer.requested_offset = max(transfer.requested_offset, transfer.acked_offset)
    _request_chunks(state, progress, transfer)


def _on_store_lost(state: "State", progress: Progress, index_min: Index) -> None:
    """Handle a snapshot request from a follower that has lost its store (state machine) but still has its log.

    The follower repeats the request after each heartbeat until it has a snapshot.
    """
    offered = state.offered_snapshot
    if offered is not None and offered.index < index_min:
        _want_snapshot(state)  # The offered snapshot is too old: it ends before the follower's log begins.
    elif progress.state != SNAPSHOT:
        progress.become_snapshot()
        _start_transfer(state, progress)


def _on_refused(state: "State", transfer: SnapshotTransfer) -> None:
    """The follower found the complete snapshot damaged.

    The first time, the network may be the cause. The second time, the snapshot itself is suspect, so a new one is made.
    """
    transfer.refusals += 1
    if transfer.refusals >= REFUSALS_MAX:
        _want_snapshot(state)


def tick(state: "State") -> None:
    """One tick of a leader: pause transfers to inactive followers, retry stalled ones, and refill the byte budget."""
    sending: list[tuple[Progress, SnapshotTransfer]] = []
    for progress in state.progress.values():
        if progress.paused_transfer is not None:
            _forget_if_old(state, progress, progress.paused_transfer)
        if progress.catch_up_index and state.ticks - progress.answered_tick >= _resume_ticks(state):
            progress.catch_up_index = 0  # The leader keeps no entries for a follower that stays unreachable.
        if progress.state != SNAPSHOT:
            continue
        transfer = progress.transfer
        if not state.is_active(progress):
            progress.become_probe(progress.match_index + 1)
            if transfer is not None and transfer.acked_offset > 0:  # At offset 0 there is nothing to resume.
                progress.paused_transfer = transfer
            state.has_effects = True
        elif transfer is None:
            _start_transfer(state, progress)
        else:
            transfer.rewinds = 0
            sending.append((progress, transfer))
    _refill_budget(state)
    # The least recently served transfer comes first, so that none starves if few bytes per tick are allowed.
    for progress, transfer in sorted(sending, key=lambda pair: pair[1].active_tick):
        if state.ticks - transfer.active_tick >= state.config.election_timeout_ticks:
            _rewind(state, progress, transfer)
        elif state.config.snapshot_bytes_per_tick:
            _request_chunks(state, progress, transfer)


def _refill_budget(state: "State") -> None:
    """Allow one more tick's worth of snapshot bytes. Unused bytes do not accumulate, which prevents bursts."""
    per_tick = state.config.snapshot_bytes_per_tick
    state.snapshot_budget_bytes = min(state.snapshot_budget_bytes + per_tick, per_tick)


def _forget_if_old(state: "State", progress: Progress, transfer: SnapshotTransfer) -> None:
    if state.ticks - transfer.active_tick >= _resume_ticks(state):
        progress.paused_transfer = None


def _resume_ticks(state: "State") -> int:
    """For how many ticks the leader keeps a silent follower's paused transfer, or the entries it needs to catch up."""
    return state.limits.snapshot_resume_ms_max // state.config.tick_ms


# The follower's side of a snapshot transfer.


def ask(state: "State") -> None:
    """Ask the leader for a snapshot to replace the lost store. Its index must be at least `log.start_index`."""
    assert state.lacks_store, "a member with a store is sent what it lacks without asking"
    answer = InstallSnapshotResponse(state.term, state.node_id, state.leader, NO_SNAPSHOT, state.log.start_index)
    state.answer(answer)


def on_install_snapshot(state: "State", message: InstallSnapshot) -> None:
    """Pass a chunk to the caller, unless this member already has the state that the snapshot covers."""
    state.follow(message.source)
    meta = message.snapshot
    state.leader_commit_index = max(state.leader_commit_index, meta.index)
    if state.lacks_store and meta.index < state.log.start_index:
        return  # There would be a gap between the snapshot and the log. `ask` requests a newer snapshot.
    if state.lacks_store or (meta.index > state.commit_index and not state.log.matches(meta.index, meta.term)):
        state.effects.received_chunks.append(message)
        state.has_effects = True
        return
    # This log has the snapshot's last entry, so it has all earlier entries too (3.5, Log Matching). They are committed,
    # because a snapshot covers only committed entries.
    state.commit_to(meta.index)
    state.answer(_installed(state, message.source, meta), meta.index)


def on_chunk_stored(state: "State", message: InstallSnapshot, next_offset: int) -> None:
    """The caller stored a chunk, or dropped it because of a wrong offset. Tell the leader which offset is next."""
    if state.leader == message.source and not state.is_leader:
        state.answer(
            InstallSnapshotResponse(
                state.term, state.node_id, message.source, message.snapshot.snapshot_id, next_offset
            )
        )


def on_installed(state: "State", meta: SnapshotMeta, ok: bool) -> None:
    """Handle the result of a snapshot installation. If `ok`, the snapshot is durable. If not, the transfer restarts."""
    if ok and state.lacks_store:
        _adopt_store(state, meta)
    elif ok:
        # During the installation, another leader may have sent the entries that the snapshot covers. There are three
        # cases.
        # - Not all of them are committed here. The snapshot then replaces the log.
        # - They are committed, but not all were passed to the caller to apply. The snapshot makes the rest needless.
        # - All were passed to the caller. It dropped them, because it applies nothing during an installation.
        if meta.index > state.commit_index:
            _restore(state, meta)
        state.delivered_index = max(state.delivered_index, meta.index)
    if state.leader == NO_NODE or state.is_leader:
        return
    if not ok:
        state.answer(InstallSnapshotResponse(state.term, state.node_id, state.leader, meta.snapshot_id, 0))
    else:
        state.answer(_installed(state, state.leader, meta), meta.index)


def _adopt_store(state: "State", meta: SnapshotMeta) -> None:
    """Continue from an installed snapshot that has replaced this member's lost store.

    If the log has the snapshot's last entry, the log is kept, and applying resumes after that entry.
    """
    state.lacks_store = False
    if not state.log.matches(meta.index, meta.term):
        _restore(state, meta)
        return
    state.commit_to(meta.index)
    state.delivered_index = meta.index
    state.history.restore(meta.index, meta.configuration, suffix_kept=True)
    state.has_effects = True
    configurations.adopt_latest(state)


def _restore(state: "State", meta: SnapshotMeta) -> None:
    """Put the snapshot in the place of the log up to its index (5.3)."""
    suffix_kept = state.log.matches(meta.index, meta.term)
    assert suffix_kept or not state.is_leader, "a leader's log holds every committed entry (3.6.3)"
    state.log.restore(meta.index, meta.term)
    state.history.restore(meta.index, meta.configuration, suffix_kept=suffix_kept)
    state.commit_index = state.delivered_index = meta.index
    state.effects.restored = meta
    state.has_effects = True
    configurations.adopt_latest(state)


def _installed(state: "State", leader: int, meta: SnapshotMeta) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(state.term, state.node_id, leader, meta.snapshot_id, meta.size_bytes, installed=True)
