"""The write-ahead log: buffers entries and hard state, and persists each batch with one write and one fdatasync.

The log is synchronous and used by one thread; others may only read `has_space`. Everything written before a successful
`sync` survives a crash. After a failed fsync the content of the file is unknown, because a retry may report success for
pages that were dropped. Every later call then raises DiskFailure, and the process must exit. A full disk raises NoSpace
instead, and the buffer is kept.

When a segment is full, the batch and a header go into the preallocated next file. That file is synced and renamed, and
then the directory is synced. So a batch never spans two files.
"""

from dataclasses import dataclass, field, replace
from os.path import join
from typing import Final, NoReturn, Sequence

from raftkv.common.limits import KIB, Limits
from raftkv.common.units import NO_NODE, Index, Term
from raftkv.errors import DiskFailure, NoSpace
from raftkv.server.raft.configurations import encode_configuration
from raftkv.server.raft.messages import ENTRY_CONFIGURATION, Configuration, Entry, HardState, SnapshotMeta
from raftkv.server.support.repairs import DISK_FULL, with_repair
from raftkv.server.wal import damage, frame, mark, vote
from raftkv.server.wal.disk import Disk, File
from raftkv.server.wal.frame import Identity, LogStart, LogState, SegmentHeader, SnapshotMark
from raftkv.server.wal.preallocation import NextSegment, is_full
from raftkv.server.wal.recovery import (
    LogFiles,
    Recovered,
    Tail,
    contents,
    list_segments,
    read_log,
    record_newest,
    recover,
)
from raftkv.server.wal.segment import DAMAGED_SUFFIX, NEXT_NAME, RESERVE_BYTES, Segment, segment_name
from raftkv.server.wal.vote import Vote

# ext4 and XFS need a journal commit for each sync into blocks that were only preallocated, which makes the sync 50 %
# slower. So a medium-sized frame also writes zeros into the blocks that the next frames will use. This changes no
# content, because those blocks read as zeros anyway. Small frames do not need this, because they share a block. For
# large frames it would only double the bytes written.
ZEROED_AHEAD_BYTES: Final = 256 * KIB
_ZEROS: Final = bytes(ZEROED_AHEAD_BYTES)
_AHEAD_OF_FRAME_BYTES: Final = range(4 * KIB, 64 * KIB)


@dataclass(slots=True)
class _Batch:
    """What the next sync makes durable, and the state of the log after it."""

    state: LogState
    records: list[bytes] = field(default_factory=list)
    size_bytes: int = 0
    # The batch overwrites the log from this index on. Once it is durable, older copies of those entries are obsolete.
    replaced_from: Index | None = None
    last_term: Term = 0  # The term of the last entry or snapshot in the batch.


@dataclass(slots=True)
class _IncompleteFrame:
    """A frame that may be on disk in part. It must be completed, unchanged, before anything else is written."""

    header: bytes
    body: bytes
    checksum: int
    batch: _Batch


class Wal:
    """One member's log directory, open for writing. Make it with `create` or `open`."""

    __slots__ = (
        "_active",
        "_batch_number",
        "_closed",
        "_configurations",
        "_directory",
        "_disk",
        "_failure",
        "_file",
        "_identity",
        "_incomplete",
        "_lacks_before",
        "_next",
        "_offset",
        "_pending",
        "_refused",
        "_sealed",
        "_seed",
        "_segment_bytes",
        "_synced",
        "_vote",
        "_vote_file",
        "_zeroed_until",
        "active_path",
    )

    def __init__(self, disk: Disk, directory: str, identity: Identity, limits: Limits, tail: Tail) -> None:
        self._disk = disk
        self._directory = directory
        self._identity = identity
        self._segment_bytes = limits.wal_segment_bytes
        self._closed = tail.closed
        self._active = tail.active
        self.active_path = join(directory, tail.active.name)  # The file that the last sync wrote to.
        self._file = tail.file
        self._offset = self._zeroed_until = tail.offset
        self._batch_number = tail.batch
        self._seed = tail.seed
        self._synced = tail.state
        self._pending = _Batch(tail.state.copy())
        self._incomplete: _IncompleteFrame | None = None
        self._next = NextSegment(disk, directory)
        self._refused = False
        self._sealed = False
        self._failure: str | None = None
        self._vote_file: File | None = None
        self._vote = Vote(0, NO_NODE)  # The current content of the file `vote`.
        self._configurations: list[tuple[Index, bytes]] = []  # The configurations in the log, oldest first.
        self._lacks_before: Term = 0  # Voting is suspended until the log has an entry of this term or later (mark.py).

    @staticmethod
    def exists(disk: Disk, directory: str) -> bool:
        """Whether there is a log in `directory`: then `open` it, else `create` one. Raises DiskFailure."""
        try:
            return bool(list_segments(disk, directory))
        except OSError as error:
            raise DiskFailure(f"the log directory {directory} cannot be read: {with_repair(error)}") from error

    @classmethod
    def create(cls, disk: Disk, directory: str, identity: Identity, limits: Limits) -> "Wal":
        """Create an empty, durable log. `directory` must exist and hold no log. Raises NoSpace, DiskFailure."""
        assert not cls.exists(disk, directory), "a log is opened, never created over an old one"
        assert identity.node_id > 0, "0 means no member"
        assert 0 <= identity.incarnation < 2**63, "an incarnation has 63 bits"
        state = LogState()
        encoded = frame.encode_segment(SegmentHeader(identity, 1, 0, state))
        size_bytes = max(limits.wal_segment_bytes, frame.padded(len(encoded)) + RESERVE_BYTES)
        encoded = frame.encode_segment(SegmentHeader(identity, 1, size_bytes, state))
        header, body, checksum = frame.encode((encoded,), batch=1, offset=0, seed=0)
        active = Segment(segment_name(1, 1), 1, size_bytes, 0)
        path = join(directory, NEXT_NAME)
        try:
            file = disk.open(path, create=True)
            file.preallocate(size_bytes)
            offset = file.pwritev((header, body), 0)
            file.fdatasync()
            disk.rename(path, join(directory, active.name))
            disk.sync_directory(directory)
            record_newest(disk, directory, 1)
        except OSError as error:
            raise _startup_error(f"the log in {directory} cannot be made", error) from error
        wal = cls(disk, directory, identity, limits, Tail([], active, file, offset, 1, checksum, state))
        try:
            wal._open_vote(Vote(0, NO_NODE))
        except OSError as error:
            raise _startup_error(f"the log in {directory} cannot be made", error) from error
        wal._prepare()
        return wal

    @staticmethod
    def read(disk: Disk, directory: str) -> LogFiles:
        """What the files in `directory` hold, damaged or not. Nothing is changed. Raises Corruption, DiskFailure."""
        try:
            return read_log(disk, directory)
        except OSError as error:
            raise _startup_error(f"the log in {directory} cannot be read", error) from error

    @classmethod
    def open(cls, disk: Disk, directory: str, limits: Limits) -> tuple["Wal", Recovered]:
        """Read an intact log and open it for writing. This calls `read`, then `resume`."""
        return cls.resume(cls.read(disk, directory), limits)

    @classmethod
    def resume(cls, files: LogFiles, limits: Limits) -> tuple["Wal", Recovered]:
        """Open an intact log for writing, and return it with its content.

        The caller checks that the log's identity is this member's. Raises Corruption, NoSpace, DiskFailure.
        """
        recovered = contents(files)
        try:
            wal = cls(files.disk, files.directory, recovered.identity, limits, recover(files))
            wal._set_mark(recovered.lacks_before)
            hard_state = recovered.hard_state
            wal._open_vote(Vote(hard_state.term, hard_state.vote, 0, recovered.configuration), files)
        except OSError as error:
            raise _startup_error(f"the log in {files.directory} cannot be read or repaired", error) from error
        wal._note_configurations(recovered.entries)
        wal._prepare()
        if (hard_state.term, hard_state.vote) != (wal._synced.term, wal._synced.vote):
            # Another file (see vote.py and mark.py) has a newer term or vote than the log, and the member will use it.
            # Save it in the log too, or the loss of that one file would let the member vote twice in a term (3.4).
            wal.write(hard_state, (), None)
            try:
                wal.sync()
            except (NoSpace, DiskFailure):
                wal.close()
                raise
        return wal, recovered

    @classmethod
    def replace_damaged(cls, files: LogFiles, remains: Recovered, configuration: bytes, limits: Limits) -> "Wal":
        """Start a new log with what was recovered from a damaged one (damage.py). Raises NoSpace, DiskFailure.

        This writes only the file `vote` and the marker file that suspends voting (mark.py). The first sync writes the
        new log as the next segment and then renames the old segments. After a crash before that sync, the next start
        recovers the same entries again.
        `configuration` is the one in effect before the first entry, or empty if it is unknown.
        """
        disk, directory, index = files.disk, files.directory, remains.log_start_index
        *closed, last = [Segment(old.name, files.newest, 0, 0, is_of_damaged_log=True) for old in files.replay.segments]
        state = LogState(start_index=index, start_term=remains.log_start_term, last_index=index)
        try:
            # The damaged log's last segment was given size 0 above, so the first sync begins a new segment.
            file = disk.open(join(directory, last.name))
            tail = Tail(closed, last, file, 0, files.replay.batch + 1, 0, state)
            wal = cls(disk, directory, remains.identity, limits, tail)
            wal._set_mark(remains.lacks_before)
            # The file `vote` gets the term and vote from before the damage. If the recovery has raised the term
            # (damage.py), the higher term is saved later, with the new log.
            saved = damage.last_vote(files)
            wal._open_vote(Vote(saved.term, saved.vote, 0, remains.configuration), files)
        except OSError as error:
            raise _startup_error(f"the damaged log in {directory} cannot be replaced", error) from error
        wal._configurations = [(index, configuration)]
        wal.write(remains.hard_state, remains.entries, None)
        wal._pending.replaced_from = 1  # All older segments become obsolete, as after a snapshot.
        wal._prepare()
        return wal

    def _open_vote(self, current: Vote, files: LogFiles | None = None) -> None:
        """Bring the file `vote` up to date. Raises OSError.

        A member that may have lost entries has a marker that suspends its voting (mark.py). Version 0.3.0 kept that
        marker in `vote`, where this method erases it. So the separate marker file must be durable before the call.
        """
        self._vote = current
        self._vote_file = vote.open_file(self._disk, self._directory)
        if self._vote_file is None:
            return
        vote.write(self._vote_file, current)
        if files is not None and not files.is_copy_current:
            vote.write_configuration(self._vote_file, current.configuration)
        vote.declare_current(self._disk, self._directory)

    def _set_mark(self, lacks_before: Term) -> None:
        """Durably replace the marker file that suspends voting (mark.py). A term of 0 deletes it. Raises OSError."""
        mark.write(self._disk, self._directory, lacks_before)
        self._lacks_before = lacks_before

    @property
    def identity(self) -> Identity:
        return self._identity

    @property
    def last_index(self) -> Index:
        """The index of the last written entry, whether it is durable or not."""
        return self._pending.state.last_index

    @property
    def log_start_index(self) -> Index:
        """The last compacted index. It lags behind `compact` while the disk is too full to record the new start."""
        return self._pending.state.start_index

    @property
    def segments(self) -> int:
        """The number of segment files, not counting the preallocated one."""
        return len(self._closed) + 1

    @property
    def has_space(self) -> bool:
        """False while the disk has no room for the next segment. New client writes must then be refused.

        Elections, leadership transfers and compaction still fit into the rest of the active segment. Any thread may
        read this property.
        """
        return not self._refused and self._failure is None and self._next.could_prepare(self._segment_bytes)

    @property
    def refusal(self) -> str:
        """The reason why the next segment could not be created, or an empty string."""
        return self._next.refusal

    def write(self, hard_state: HardState | None, entries: Sequence[Entry], snapshot: SnapshotMeta | None) -> None:
        """Buffer the given hard state, entries and snapshot metadata. Nothing reaches the disk before `sync`.

        A `snapshot` replaces the whole log, and `entries` follow it. If the log already has the index of entries[0],
        the entries replace the log from there on. Raises DiskFailure once the log has failed or is closed.
        """
        if self._failure is not None:
            self._check()
        batch = self._pending
        state = batch.state
        records: list[bytes] = []
        if snapshot is not None:
            assert snapshot.index > state.start_index, "a snapshot never takes a log back (chapter 5)"
            records.append(frame.encode_snapshot(SnapshotMark(snapshot.index, snapshot.term)))
            state.start_index = state.last_index = snapshot.index
            state.start_term = snapshot.term
            batch.replaced_from, batch.last_term = 1, snapshot.term
            self._configurations = [(snapshot.index, encode_configuration(snapshot.configuration))]
        if hard_state is not None:
            assert hard_state.term >= state.term, "a term never goes back (3.3)"
            assert hard_state.term > state.term or state.vote in (NO_NODE, hard_state.vote), "one vote per term (3.4)"
            state.term, state.vote, state.commit = hard_state.term, hard_state.vote, hard_state.commit
            records.append(frame.encode_hard_state(state.term, state.vote, state.commit))
        if entries:
            first_index = entries[0].index
            assert first_index > state.start_index, "what is compacted is committed, and is never replaced (3.6)"
            assert first_index <= state.last_index + 1, f"entry {first_index} leaves a gap behind {state.last_index}"
            if first_index <= state.last_index:
                batch.replaced_from = min(first_index, batch.replaced_from or first_index)
            records += frame.encode_entries(entries)
            state.last_index, batch.last_term = entries[-1].index, entries[-1].term
            self._note_configurations(entries)
        batch.records += records
        batch.size_bytes += sum(map(len, records))

    def sync(self) -> int:
        """Make everything buffered durable; returns the bytes written, 0 when there was nothing.

        Raises NoSpace (nothing is lost, call it again later) and DiskFailure (the process has to exit).
        """
        if self._failure is not None:
            self._check()
        written = self._complete_frame() if self._incomplete is not None else 0
        batch = self._pending
        if batch.records:
            if (batch.state.term, batch.state.vote) != (self._vote.term, self._vote.vote):
                self._copy_vote(batch.state)
            if batch.replaced_from == 1:
                self._copy_configuration(batch.state.start_index)
            if self._fits(batch, RESERVE_BYTES):
                self._pending = _Batch(batch.state.copy())
                self._start_frame(batch)
                written += self._complete_frame()
            else:
                written += self._rotate(batch)
                self._pending = _Batch(batch.state.copy())
            if batch.replaced_from == 1:
                self._delete_obsolete()
            if self._next.file is None:
                self._prepare()
        return written

    def compact(self, index: Index, term: Term) -> None:
        """Drop the entries up to `index`, which must be synced. `term` is the term of that entry.

        The new log start is recorded durably, and then the segments without needed entries are deleted. On a full disk,
        the record may use the spare bytes at the segment's end, but only if that frees a segment; otherwise nothing
        happens. Raises NoSpace, DiskFailure.
        """
        self._check()
        if self._active.is_of_damaged_log:
            return  # The log that replaces the damaged one is not written yet.
        if self._incomplete is not None:
            self._complete_frame()
        if index > self._pending.state.start_index:
            assert index <= self._synced.last_index, "only what is durable is compacted"
            self._record_start(LogStart(index, term))
        self._delete_obsolete()

    def close(self) -> None:
        """Close the files. What was not synced is dropped, as in a crash.

        If possible, a closing frame is appended, so that damage to the frame before it is not mistaken for a torn
        write. The closing frame also records the last log index. If the log is damaged later, recovery compares that
        index with the applied index to see whether an unapplied entry was lost (damage.py).
        """
        try:
            if self._failure is None and self._incomplete is None and not self._sealed:
                self._seal()
        except (NoSpace, DiskFailure):
            pass  # The closing frame is optional: the log is valid without it.
        finally:
            self._failure = self._failure or f"the log in {self._directory} is closed"
            self._file.close()
            self._next.close()
            if self._vote_file is not None:
                self._vote_file.close()

    def keep_configuration(self, configuration: Configuration) -> None:
        """Copy the cluster configuration from the store to the file `vote`. Raises NoSpace, DiskFailure.

        Compaction normally makes this copy. It is missing in a log that one of the first releases has compacted.
        """
        self._configurations.insert(0, (self._synced.start_index, encode_configuration(configuration)))
        self._copy_configuration(self._synced.start_index)

    def _note_configurations(self, entries: Sequence[Entry]) -> None:
        known = self._configurations
        while known and entries and known[-1][0] >= entries[0].index:
            known.pop()
        for entry in entries:
            if entry.kind == ENTRY_CONFIGURATION:
                known.append((entry.index, bytes(entry.data)))

    def _copy_vote(self, state: LogState) -> None:
        """Write the term and vote to the file `vote`, before they are written to the log.

        The member then remembers a vote that it has sent, even if the log is damaged.
        """
        new = replace(self._vote, term=state.term, vote=state.vote)
        if self._vote_file is not None:
            try:
                vote.write(self._vote_file, new)
            except OSError as error:
                self._refuse(error)
        self._vote = new

    def _copy_configuration(self, start_index: Index) -> None:
        """Copy the configuration in effect at `start_index` to the file `vote`, before its log entry is compacted.

        If the compaction then does not happen, the copy is newer than the start of the log. That is harmless, because
        the log still contains the entry of that configuration.
        """
        known = self._configurations
        while len(known) > 1 and known[1][0] <= start_index:
            del known[0]
        if not known or known[0][0] > start_index or known[0][1] == self._vote.configuration:
            return
        if self._vote_file is not None:
            try:
                vote.write_configuration(self._vote_file, known[0][1])
            except OSError as error:
                self._refuse(error)
        self._vote = replace(self._vote, configuration=known[0][1])

    def _fits(self, batch: _Batch, reserve_bytes: int) -> bool:
        return self._offset + frame.padded(batch.size_bytes) + reserve_bytes <= self._active.size_bytes

    def _start_frame(self, batch: _Batch) -> None:
        """Encode the next frame.

        A retry after a failed write must write exactly these bytes. Otherwise, leftovers of the first attempt could
        look like damage.
        """
        assert self._incomplete is None, "frames are completed in order"
        header, body, checksum = frame.encode(
            batch.records, batch=self._batch_number + 1, offset=self._offset, seed=self._seed
        )
        self._incomplete = _IncompleteFrame(header, body, checksum, batch)

    def _complete_frame(self) -> int:
        """Write and sync the frame that `_start_frame` has encoded, and return its size."""
        begun = self._incomplete
        assert begun is not None, "there is a frame to complete"
        size_bytes = len(begun.header) + len(begun.body)
        zeros = self._zeros_after(size_bytes)
        try:
            self._file.pwritev((begun.header, begun.body, zeros), self._offset)
        except OSError as error:
            self._refuse(error)
        try:
            self._file.fdatasync()
        except OSError as error:
            self._fail(error)
        self._incomplete = None
        self._offset += size_bytes
        if zeros:
            self._zeroed_until = self._offset + len(zeros)
        self._on_synced(begun.batch, begun.checksum)
        return size_bytes

    def _zeros_after(self, size_bytes: int) -> bytes:
        """The zeros to write after a frame of this size, which make later syncs faster (see ZEROED_AHEAD_BYTES).

        The result is empty for a small or large frame, and for one that fits into blocks that were already written.
        """
        end = self._offset + size_bytes
        if end <= self._zeroed_until or size_bytes not in _AHEAD_OF_FRAME_BYTES:
            return b""
        return _ZEROS[: self._active.size_bytes - end]

    def _on_synced(self, batch: _Batch, checksum: int) -> None:
        """Update the log's in-memory state after `batch` has become durable."""
        self._batch_number += 1
        self._seed = checksum
        self._synced = batch.state
        self._refused = self._sealed = False
        if batch.replaced_from is not None:
            for segment in self._closed:
                segment.last_index = min(segment.last_index, batch.replaced_from - 1)
        if 0 < self._lacks_before <= batch.last_term:
            try:
                self._set_mark(0)
            except OSError as error:
                self._fail(error)

    def _rotate(self, batch: _Batch) -> int:
        """Write the batch as the first frame of the next segment. If this raises NoSpace, the log is unchanged."""
        assert self._incomplete is None, "the old segment ends with a whole frame"
        sequence, state = self._active.sequence + 1, self._synced
        header_bytes = len(frame.encode_segment(SegmentHeader(self._identity, sequence, 0, state)))
        self._prepare(frame.padded(header_bytes + batch.size_bytes) + RESERVE_BYTES)
        file, size_bytes = self._next.file, self._next.size_bytes
        if file is None:
            self._refused = True
            raise NoSpace(
                f"there is no room for the next log file in {self._directory} ({self._next.refusal}): "
                "free space on its disk"
            )
        encoded = frame.encode_segment(SegmentHeader(self._identity, sequence, size_bytes, state))
        header, body, checksum = frame.encode(
            (encoded, *batch.records), batch=self._batch_number + 1, offset=0, seed=self._seed
        )
        active = Segment(segment_name(sequence, state.last_index + 1), sequence, size_bytes, 0)
        try:
            written = file.pwritev((header, body), 0)
        except OSError as error:
            # Do not reuse the file: a retry may write a shorter frame, and leave bytes of this attempt after it.
            self._next.close()
            self._refuse(error)
        try:
            file.fdatasync()
        except OSError as error:
            self._fail(error)
        try:
            self._disk.rename(self._next.path, join(self._directory, active.name))
        except OSError as error:
            self._next.close()
            self._refuse(error)
        try:
            self._disk.sync_directory(self._directory)
            record_newest(self._disk, self._directory, sequence)
        except OSError as error:
            self._fail(error)
        self._next.release()
        self._file.close()
        self._active.last_index = state.last_index
        self._closed.append(self._active)
        self._active, self._file = active, file
        self.active_path = join(self._directory, active.name)
        self._offset = self._zeroed_until = written
        self._on_synced(batch, checksum)
        return written

    def _prepare(self, size_bytes: int = 0) -> None:
        """Preallocate the next segment with the usual size, or with `size_bytes` if that is larger.

        A full disk raises no error here; it leaves `_next.file` as None.
        """
        try:
            self._next.prepare(max(self._segment_bytes, size_bytes))
        except OSError as error:
            self._fail(error)

    def _record_start(self, start: LogStart) -> None:
        """Write and sync a frame that records a compaction. It may use the segment's last RESERVE_BYTES if needed."""
        state = self._synced.copy()
        state.start_index, state.start_term = start.index, start.term
        self._copy_configuration(start.index)
        encoded = frame.encode_log_start(start)
        batch = _Batch(state, [encoded], len(encoded))
        frees = bool(self._closed) and self._closed[0].last_index <= start.index
        if not self._fits(batch, RESERVE_BYTES):
            self._prepare()
            if self._next.file is not None:
                self._rotate(batch)
                self._set_pending_start(start)
                self._prepare()
                return
            if not frees or not self._fits(batch, 0):
                return
        self._start_frame(batch)
        self._set_pending_start(start)
        self._complete_frame()

    def _set_pending_start(self, start: LogStart) -> None:
        self._pending.state.start_index, self._pending.state.start_term = start.index, start.term

    def _delete_obsolete(self) -> None:
        """Delete the segments before the first one that is still needed.

        Each deletion is durable before the next begins, so that a crash leaves no gap.
        """
        deleted = False
        while self._closed and self._closed[0].last_index <= self._synced.start_index:
            path = join(self._directory, self._closed[0].name)
            try:
                if self._closed[0].is_of_damaged_log:
                    self._disk.rename(path, path + DAMAGED_SUFFIX)
                else:
                    self._disk.unlink(path)
                self._disk.sync_directory(self._directory)
            except OSError as error:
                self._fail(error)
            del self._closed[0]
            deleted = True
        if deleted:
            self._prepare()

    def _seal(self) -> None:
        state = self._synced.copy()
        encoded = frame.encode_segment(SegmentHeader(self._identity, self._active.sequence, 0, state))
        batch = _Batch(state, [encoded], len(encoded))
        if self._fits(batch, 0):
            self._start_frame(batch)
            self._complete_frame()
            self._sealed = True

    def _refuse(self, error: OSError) -> NoReturn:
        """Handle a failed write: raise NoSpace if the disk is full, and DiskFailure otherwise."""
        if not is_full(error):
            self._fail(error)
        self._refused = True
        raise NoSpace(f"{DISK_FULL} ({error})") from error

    def _fail(self, error: OSError) -> NoReturn:
        self._failure = f"the log in {self._directory} cannot go on, this process has to end: {with_repair(error)}"
        raise DiskFailure(self._failure) from error

    def _check(self) -> None:
        if self._failure is not None:
            raise DiskFailure(self._failure)


def _startup_error(what: str, error: OSError) -> NoSpace | DiskFailure:
    return (NoSpace if is_full(error) else DiskFailure)(f"{what}: {with_repair(error)}")
