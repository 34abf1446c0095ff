"""What remains of a damaged log, given the last entry that the store has applied. Sans-IO.

The store holds the effect of all entries up to that one, so only later entries are needed. There are three cases:

- The frames after the last damage contain all needed entries. Nothing is lost, and the member votes as before.
- Entries are missing, but the last term is known. The member may have acknowledged the lost entries. It moves to a term
  in which it never took part, and gets a no-vote mark (mark.py).
- The last term and vote are not known. The member could vote twice in a term, so it must not take part.

The remaining entries become a new log, which begins after the store's applied index (`Wal.replace_damaged`).
"""

from raftkv.common.units import Index, Term
from raftkv.server.raft.messages import Entry, HardState
from raftkv.server.wal.frame import Identity
from raftkv.server.wal.recovery import LogFiles, Recovered, add_side_files, set_mark
from raftkv.server.wal.replay import Stretch
from raftkv.server.wal.vote import Vote


def knows_last_vote(files: LogFiles) -> bool:
    """Whether the last term and vote are known, from a record after the last damage or from the file `vote`."""
    # The file `vote` may be outdated (vote.py). Releases up to 0.3.0 deleted its proof at their start, even if they
    # then wrote nothing. So a no-vote mark (mark.py), which keeps a member from voting, also counts as proof. Version
    # 0.3.0 has stored the mark inside the file `vote`; such a mark counts only until a later term is saved.
    is_marked = files.copy is not None and (files.has_mark_file or 0 < files.copy.term == files.copy.lacks_before)
    return files.replay.stretches[-1].knows_vote or files.is_copy_current or is_marked


def last_vote(files: LogFiles) -> Vote:
    """The latest term and vote that were saved, as far as they are known."""
    state = max((stretch.state for stretch in reversed(files.replay.stretches)), key=lambda state: state.term)
    in_log = Vote(state.term, state.vote)
    return files.copy if files.copy is not None and files.copy.is_newer_than(in_log) else in_log


def loses_nothing(files: LogFiles, applied_index: Index) -> bool:
    """Whether the frames after the last damage contain all entries that are still needed."""
    *earlier, last = files.replay.stretches
    # The frames after the last damage may be stale data from an older copy of the log. There are two signs of that:
    # they end before the applied index, or their term is lower than that of earlier frames.
    is_outdated = last.state.last_index < applied_index or (
        last.knows_vote and any(stretch.state.term > last.state.term for stretch in earlier)
    )
    return _continues(last, applied_index) and not is_outdated


def remains(files: LogFiles, identity: Identity, applied_index: Index, applied_term: Term) -> Recovered:
    """Build the new log from what is intact. Its term and vote are correct only if `knows_last_vote` is true."""
    is_complete = loses_nothing(files, applied_index)
    # Each stretch (a run of intact frames between damaged places) describes a state that the log once had. So its
    # entries are as safe to keep as entries received from a leader.
    usable = [stretch for stretch in files.replay.stretches if _continues(stretch, applied_index)]
    kept = usable[-1] if usable else Stretch(base=0)
    start_index, start_term = applied_index, applied_term
    if kept.state.start_index > applied_index:  # The state machine lacks compacted entries, so it lost data too.
        start_index, start_term = kept.state.start_index, kept.state.start_term
    voted = last_vote(files)
    recovered = Recovered(
        identity,
        HardState(voted.term, voted.vote, start_index),
        start_index,
        start_term,
        _entries_behind(kept, start_index, start_term),
        damage=files.damage[0 if is_complete else -1],
    )
    add_side_files(recovered, files)
    if not is_complete:
        # Entries were lost, so the member may not vote until its log has an entry of the term chosen here (mark.py).
        # The member must never have taken part in that term. An earlier recovery may have chosen such a term already
        # (`files.mark`). It is reused if the member has not entered it yet, so that restarts do not keep raising it.
        set_mark(recovered, max(voted.term + 1, recovered.last_term + 1, files.mark))
    return recovered


def _continues(stretch: Stretch, applied_index: Index) -> bool:
    """Whether this run of intact frames starts early enough to leave no gap in the log.

    Entries are needed only after the applied index, or after the last compacted index if that is higher.
    """
    return stretch.base is not None and stretch.base <= max(applied_index, stretch.state.start_index)


def _entries_behind(stretch: Stretch, index: Index, term: Term) -> list[Entry]:
    """The entries of `stretch` after the committed entry (`index`, `term`). Empty if they conflict with that entry."""
    assert stretch.base is not None and stretch.base <= index, "no entry is missing in between"
    position = index - stretch.base
    entries = stretch.entries[position:]
    # The process may have stopped after the store installed a snapshot, but before the log recorded that. The log may
    # then conflict with the snapshot, and its entries can never be committed. A conflict shows as a different term at
    # `index`. If the log lacks that entry, the only sign is a next entry with a term below `term`.
    if entries and (stretch.entries[position - 1].term != term if position else entries[0].term < term):
        return []
    return entries
