"""Log replication: appending, the consistency check, flow control (3.5), and what counts as committed (3.6.2).

On the leader, proposals and answers only change the log and the progress; `flush` sends one AppendEntries per follower
for the whole batch. Messages are pipelined within a window (10.2.1). A lost message is noticed by a rejection, or
because an acknowledgement is missing; then the leader probes again for the last index at which the logs agree.
"""

from typing import Final

from raftkv.common.units import NO_NODE, Index, NodeId, Term
from raftkv.errors import Corruption
from raftkv.server.raft import configurations, reads, snapshot, transfer
from raftkv.server.raft.effects import PeerDigest
from raftkv.server.raft.log import position
from raftkv.server.raft.messages import (
    ENTRY_CONFIGURATION,
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    Heartbeat,
    HeartbeatResponse,
)
from raftkv.server.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from raftkv.server.raft.quorum import joint_value
from raftkv.server.raft.state import NEVER, NO_DIGEST, State
from raftkv.server.support.repairs import data_error

REPEATED_PROBE_BYTES_MAX: Final = 4096

# The leader's side: sending entries and committing them.


def append(state: State, kind: int, data: bytes) -> Entry:
    """Append an entry of the current term. A leader never changes its existing entries (3.6, Leader Append-Only)."""
    assert state.is_leader, "only a leader appends on its own (3.5)"
    entry = Entry(state.log.last_index + 1, state.term, kind, data)
    state.log.append((entry,))
    if kind == ENTRY_CONFIGURATION:
        configurations.on_appended(state, (entry,))
    state.has_effects = True
    return entry


def flush(state: State) -> None:
    """Send each follower its unsent entries in one AppendEntries, or in several if they exceed the size limit."""
    assert state.is_leader, "only a leader sends entries (3.5)"
    last_index = state.log.last_index
    for progress in state.progress.values():
        if progress.next_index <= last_index or progress.append_due:
            _send_appends(state, progress)


def _send_appends(state: State, progress: Progress) -> None:
    is_due, progress.append_due = progress.append_due, False
    if progress.state == SNAPSHOT:
        return
    log = state.log
    if progress.next_index <= log.start_index:
        snapshot.begin(state, progress)
        return
    if progress.state == PROBE:
        if progress.probe_tick is None:
            _send_probe(state, progress)
        return
    while progress.next_index <= log.last_index:
        budget_bytes = progress.inflight.budget_bytes(state.limits)
        if budget_bytes == 0:
            break
        entries, size_bytes = log.slice(
            progress.next_index, log.last_index, budget_bytes, at_least_one=not progress.inflight.messages
        )
        if not entries:
            break
        if not progress.inflight.messages:
            progress.moved_tick = state.ticks
        _send_append(state, progress, entries)
        progress.next_index = entries[-1].index + 1
        progress.inflight.add(entries[-1].index, size_bytes)
        is_due = False
    if is_due:
        _send_append(state, progress, [])


def _send_probe(state: State, progress: Progress) -> None:
    """Send one message and wait for its answer.

    An inactive follower gets an empty probe, to avoid resending entries.
    """
    log = state.log
    entries: list[Entry] = []
    if progress.next_index <= log.last_index and state.is_active(progress):
        bytes_max = state.limits.append_message_bytes_max
        if progress.is_probe_repeated:
            # On a slow link the first probe may still be in transit. Copies would queue up faster than they are sent.
            bytes_max = min(bytes_max, REPEATED_PROBE_BYTES_MAX)
        entries, _ = log.slice(
            progress.next_index, log.last_index, bytes_max, at_least_one=not progress.is_probe_repeated
        )
    _send_append(state, progress, entries)
    progress.probe_tick = state.ticks


def _send_append(state: State, progress: Progress, entries: list[Entry]) -> None:
    previous_index = progress.next_index - 1
    assert progress.match_index <= previous_index, "what is known to agree is not sent again (3.5)"
    previous_term, commit_index = state.log.term_of(previous_index), state.commit_index
    state.send(
        AppendEntries(state.term, state.node_id, progress.node_id, previous_index, previous_term, commit_index, entries)
    )
    progress.commit_sent = commit_index


def tick(state: State) -> None:
    """On a leader's tick, schedule an AppendEntries where a probe is unanswered or the commit index is unsent."""
    heartbeat_ticks = state.config.heartbeat_ticks
    for progress in state.progress.values():
        if progress.probe_tick is not None and state.ticks - progress.probe_tick >= heartbeat_ticks:
            progress.probe_tick = None
            progress.is_probe_repeated = True
            progress.append_due = True
        if progress.append_due:
            state.has_effects = True
    announce_commit(state)


def announce_commit(state: State) -> None:
    """Schedule an AppendEntries, an empty one if need be, for each follower that was not sent the commit index."""
    for progress in state.progress.values():
        if progress.state == REPLICATE and progress.commit_sent < state.commit_index:
            progress.append_due = state.has_effects = True


def on_append_entries_response(state: State, message: AppendEntriesResponse) -> None:
    """A follower accepted or refused entries."""
    progress = state.progress.get(message.source)
    if progress is None:
        return
    progress.answered_tick = state.ticks
    if message.rejected:
        _on_rejected(state, progress, message)
        return
    if message.match_index > state.log.last_index:
        # No correct follower sends this. Counting it could commit entries that the follower does not have.
        text = "ignored %(peer)s: it has committed entry %(index)d, which the log of this leader does not have"
        state.trace(text, peer=message.source, index=message.match_index)
        return
    if progress.acknowledge(message.match_index):
        progress.moved_tick = state.ticks
        if progress.state == PROBE or (progress.state == SNAPSHOT and progress.match_index >= state.log.start_index):
            progress.become_replicate()
        if progress.match_index > state.commit_index:
            maybe_commit(state)
        if state.transfer is not None:
            transfer.on_acknowledged(state, progress)
    elif progress.state == PROBE and message.match_index == progress.match_index:
        progress.become_replicate()
    if progress.next_index <= state.log.last_index:
        state.has_effects = True


def _on_rejected(state: State, progress: Progress, message: AppendEntriesResponse) -> None:
    """Probe again at the last index where the logs may agree. Each round trip skips a whole term (3.5)."""
    if progress.is_stale_rejection(message.match_index):
        return
    hint_index = state.log.last_index_not_after(message.hint_index, message.hint_term)
    next_index = min(message.match_index, hint_index + 1)
    progress.become_probe(max(next_index, progress.match_index + 1))
    state.has_effects = True
    state.trace(
        "%(peer)s rejected entries after index %(index)d in term %(term)d: the logs may agree up to %(hint)s",
        peer=message.source,
        index=message.match_index,
        term=state.term,
        hint=position(message.hint_index, message.hint_term),
    )


def maybe_commit(state: State) -> None:
    """Move the commit index to what a quorum holds durably."""
    acked = {state.node_id: state.log.durable_index}
    for peer, progress in state.progress.items():
        acked[peer] = progress.match_index
    index = joint_value(state.configuration, acked)
    # Only entries of the current term commit by counting replicas. Older entries commit with them (3.6.2, figure 3.7).
    if index <= state.commit_index or state.log.term_of(index) != state.term:
        return
    is_configured = state.configuration_index <= state.commit_index and not state.configuration.voters_outgoing
    state.commit_to(index)
    state.committed_in_term = True
    if not is_configured:
        _on_committed(state)


def _on_committed(state: State) -> None:
    """Once the configuration is committed, leave it if it is joint, or step down if no longer a voter (4.2.2, 4.3)."""
    configuration = state.configuration
    if state.configuration_index > state.commit_index:
        return
    if configuration.voters_outgoing:
        leave_joint(state)
    elif not state.is_voter(state.node_id):
        for progress in state.progress.values():
            progress.append_due = True
        flush(state)  # The followers learn of the commit before this leader steps down.
        state.become_follower(state.term, NO_NODE)


def leave_joint(state: State) -> None:
    """Append the next configuration once a joint one is committed (4.3), but not during a transfer (3.10)."""
    configuration = state.configuration
    assert configuration.voters_outgoing, "only a joint configuration is left (4.3)"
    if configuration.auto_leave and state.transfer is None and state.configuration_index <= state.commit_index:
        left = configurations.leave_joint(configuration)
        append(state, ENTRY_CONFIGURATION, configurations.encode_configuration(left))


def on_heartbeat_response(state: State, message: HeartbeatResponse) -> None:
    """A follower answered a heartbeat: that confirms a read round, and shows whether appends were lost."""
    progress = state.progress.get(message.source)
    if progress is None:
        return
    progress.answered_tick = state.ticks
    progress.unhealthy = message.unhealthy
    reads.on_round_answered(state, progress, message)
    if message.digest_index:
        state.effects.digests.append(PeerDigest(message.source, message.digest_index, message.digest, agreed=False))
        state.has_effects = True
    if progress.state != REPLICATE:
        state.has_effects = True  # Sending may have paused while the follower was inactive, so trigger a flush.
        return
    if progress.match_index >= state.log.last_index:
        return
    # The follower answers heartbeats but has acknowledged no entry for a heartbeat interval. An empty append reveals
    # which entries it lacks.
    if state.ticks - progress.moved_tick >= state.config.heartbeat_ticks:
        progress.moved_tick = state.ticks
        progress.append_due = state.has_effects = True


def on_peer_unreachable(state: State, peer: NodeId) -> None:
    """The connection to a follower broke: messages in flight are probably lost."""
    progress = state.progress.get(peer)
    if progress is not None and progress.state == REPLICATE:
        progress.become_probe(progress.match_index + 1)
        state.has_effects = True


# The follower's side: receiving entries and heartbeats.


def on_append_entries(state: State, message: AppendEntries) -> None:
    """Check the previous entry, replace conflicting entries, append, and acknowledge when durable (figure 3.1, 3.5)."""
    state.follow(message.source)
    state.leader_commit_index = max(state.leader_commit_index, message.commit_index)
    log = state.log
    previous_index, entries = message.previous_index, message.entries
    if previous_index < state.commit_index:
        # Entries that are already committed here are compared with the leader's, and then skipped (3.6.3). The
        # follower acknowledges only up to the end of this message, even if its commit index is higher. The leader
        # therefore sends the following entries too. If its log has diverged, `_check_committed` finds the difference.
        committed = entries[: state.commit_index - previous_index]
        _check_committed(state, message.source, previous_index, message.previous_term)
        if committed:
            _check_committed(state, message.source, committed[-1].index, committed[-1].term)
        previous_index, entries = previous_index + len(committed), entries[len(committed) :]
    elif not log.matches(previous_index, message.previous_term):
        if previous_index == state.commit_index:
            _check_committed(state, message.source, previous_index, message.previous_term)
        _reject(state, message)
        return
    last_new_index = previous_index + len(entries)
    _append_new(state, entries)
    state.commit_to(min(message.commit_index, last_new_index))
    _acknowledge(state, message.source, last_new_index)


def _check_committed(state: State, leader: NodeId, index: Index, term: Term) -> None:
    """Raises Corruption if the leader's entry differs from the one that this member has committed at that index.

    This can happen only if a voter has lost acknowledged entries without noticing it (3.6.3). This member may then have
    the only copy of those entries. So it stops before a snapshot from the leader can replace its data.
    """
    log = state.log
    if term == log.term_of(index) if index >= log.start_index else term <= log.term_of(log.start_index):
        return
    raise Corruption(
        f"the leader {state.config.name_of(leader)} lacks entries that this member has committed: "
        f"its entry {index} has another term. A member that elected it has lost the end of its log, "
        "or was started from an older copy. Do not delete this data directory: it may have the only copy of "
        "acknowledged writes. To read them, run `raftkv recover` on a copy of it, away from this cluster"
    )


def _append_new(state: State, entries: list[Entry]) -> None:
    """Append the new entries. Matching entries stay, so that a delayed message never shortens the log (3.5)."""
    log = state.log
    position = 0
    while position < len(entries) and log.matches(entries[position].index, entries[position].term):
        position += 1
    fresh = entries[position:]
    if not fresh:
        return
    first_index = fresh[0].index
    assert first_index > state.commit_index, "committed entries are never replaced (3.6.3)"
    assert fresh[-1].term <= state.term, "no leader has entries of a later term (3.5)"
    if first_index <= log.last_index:
        log.truncate_from(first_index)
        configurations.on_truncated(state, first_index)
    log.append(fresh)
    configurations.on_appended(state, fresh)


def _reject(state: State, message: AppendEntries) -> None:
    """Reject an append, with a hint: the last index at which the two logs may agree (3.5).

    The hint skips entries with a term above `previous_term`, because they cannot match.
    """
    assert message.previous_index > state.commit_index, "a leader's log holds every committed entry (3.6.3)"
    log = state.log
    hint_index = log.last_index_not_after(min(message.previous_index, log.last_index), message.previous_term)
    hint_index = max(hint_index, state.commit_index)
    assert hint_index >= log.start_index, "what is compacted is committed, and so agrees (5.1)"
    state.trace(
        "rejected entries of %(peer)s in term %(term)d: no match for the one before them, index %(index)d; "
        "last entry here %(end)s, the logs may agree up to %(hint)s",
        peer=message.source,
        term=state.term,
        index=message.previous_index,
        end=log.end,
        hint=position(hint_index, log.term_of(hint_index)),
    )
    state.answer(
        AppendEntriesResponse(
            state.term,
            state.node_id,
            message.source,
            message.previous_index,
            rejected=True,
            hint_index=hint_index,
            hint_term=log.term_of(hint_index),
        )
    )


def _acknowledge(state: State, leader: NodeId, match_index: Index) -> None:
    """Acknowledge entries. Of acknowledgements queued in a row, only the last is sent, as it covers the others."""
    response = AppendEntriesResponse(state.term, state.node_id, leader, match_index, promise_ms=state.promise_ms)
    waiting = state.effects.send_after_save
    if waiting and type(waiting[-1]) is AppendEntriesResponse:
        last = waiting[-1]
        if not last.rejected and last.term == state.term and last.target == leader:
            waiting.pop()
            response.match_index = max(match_index, last.match_index)
    state.answer(response, response.match_index)


def on_heartbeat(state: State, message: Heartbeat) -> None:
    """Adopt the leader's commit index and answer. The answer waits for the disk only if the term is not durable yet."""
    state.follow(message.source)
    if message.commit_index > state.log.last_index:
        # A heartbeat's commit index never exceeds what this member has acknowledged (3.5), so entries were lost here.
        raise data_error(
            Corruption,
            f"this member had acknowledged entry {message.commit_index}, but its log ends at {state.log.last_index}."
            " Its data is an older copy, or its disk has lost writes",
        )
    state.commit_to(message.commit_index)
    if message.digest_index:
        state.effects.digests.append(PeerDigest(message.source, message.digest_index, message.digest, agreed=True))
    report, state.digest_report = state.digest_report, NO_DIGEST
    unhealthy = _is_unhealthy(state)
    state.answer(
        HeartbeatResponse(
            state.term, state.node_id, message.source, message.read_round, state.promise_ms, *report, unhealthy
        )
    )
    if state.lacks_store:
        snapshot.ask(state)


def _is_unhealthy(state: State) -> bool:
    return state.unhealthy or state.lacks_store or state.lacks_before > 0


# Both sides: slow links.


def on_peer_sending(state: State, peer: NodeId) -> None:
    """A part of a large message has arrived. It counts as contact, because heartbeats and answers wait behind it.

    This only postpones timeouts, within the SendingLimit. It acknowledges no entry, confirms no read, and extends no
    leader lease.
    """
    began_tick = state.received_tick.get(peer, 0)
    if state.is_leader:
        progress = state.progress.get(peer)
        if progress is not None and state.is_active(progress) and state.sending_limit.allows(began_tick, state.ticks):
            progress.answered_tick = state.ticks
        return
    # After a connection reset, only a complete message shows that the peer still leads.
    if peer != state.leader or state.contact_tick == NEVER:
        return
    is_due = state.ticks - state.contact_tick > state.config.heartbeat_ticks
    if is_due and state.sending_limit.allows(began_tick, state.ticks):
        state.follow(peer)
        # Without answers the leader would step down (6.2). No heartbeat has round 0, so this one confirms nothing.
        state.answer(HeartbeatResponse(state.term, state.node_id, peer, 0, unhealthy=_is_unhealthy(state)))
