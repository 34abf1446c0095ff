"""Bugs of the log on the disk and of restarts: wal/, raft/state.py where it restarts, replica/replica.py where it
compacts.
"""

from collections.abc import Iterator
from dataclasses import replace
from os.path import join
from typing import Any

from raftkv.common.limits import Limits
from raftkv.server.raft.config import SavedState
from raftkv.server.raft.messages import HardState
from raftkv.server.raft.state import State
from raftkv.server.replica.no_store import NoStore, StoreCheck
from raftkv.server.replica.service import Service
from raftkv.server.store.store import Store
from raftkv.server.wal import damage, frame, recovery, vote
from raftkv.server.wal.disk import Disk, File
from raftkv.server.wal.frame import Frame
from raftkv.server.wal.replay import SegmentEnd
from raftkv.server.wal.segment import NEXT_NAME
from raftkv.server.wal.wal import Wal

from . import scripts
from .registry import bug, swapped

SMALL_LOG = {"log_retained_entries_max": 5, "log_retained_bytes_max": 1024, "wal_segment_bytes": 4096}
CRASHES = {"nemesis_us": 150_000}


@bug(
    "lose hard state",
    "a restart begins with term 0 and no vote",
    "term and vote survive a restart (3.8)",
    knobs={**CRASHES, "disasters": ("kill", "power_loss")},
)
def lose_hard_state() -> Iterator[None]:
    original = State._restart_from

    def restart_from(self: State, saved: SavedState) -> None:
        original(self, replace(saved, hard_state=HardState()))

    with swapped(State, "_restart_from", restart_from):
        yield


@bug(
    "acknowledgement before fsync",
    "the log is written and not synced, as with no_fsync",
    "what was acknowledged survives a power loss (3.8)",
    knobs={**CRASHES, "disasters": ("power_loss",)},
)
def acknowledgement_before_fsync() -> Iterator[None]:
    def complete(self: Wal) -> int:
        begun = self._incomplete
        assert begun is not None, "there is a frame to complete"
        written = self._file.pwritev((begun.header, begun.body), self._offset)
        self._incomplete = None
        self._offset += written
        self._on_synced(begun.batch, begun.checksum)
        return written

    with swapped(Wal, "_complete_frame", complete):
        yield


@bug(
    "failed fsync tried again",
    "after a failed fsync the log syncs once more and believes the second answer",
    "what was acknowledged survives a power loss: the pages are marked clean after the first failure",
    knobs={**CRASHES, "disasters": ("failing_sync", "power_loss")},
)
def failed_fsync_tried_again() -> Iterator[None]:
    original = Wal._complete_frame

    class Stubborn:
        """A file whose failed sync counts as done with the next one."""

        def __init__(self, file: File) -> None:
            self._file = file

        def __getattr__(self, name: str) -> Any:
            return getattr(self._file, name)

        def fdatasync(self) -> None:
            try:
                self._file.fdatasync()
            except OSError:
                pass  # by now the kernel has forgotten the pages: a second call finds nothing to do

    def complete(self: Wal) -> int:
        file, self._file = self._file, Stubborn(self._file)
        try:
            return original(self)
        finally:
            self._file = file

    with swapped(Wal, "_complete_frame", complete):
        yield


@bug(
    "torn tail accepted",
    "the checksum of a frame is not compared, so half a write counts as a whole one",
    "a log comes back with what was written, or without it (3.8)",
    knobs={**CRASHES, "disasters": ("power_loss",), "sync_us": (500, 40_000), "sector_bytes": 64},
    seed=12,
)
def torn_tail_accepted() -> Iterator[None]:
    def decode(data: memoryview, offset: int) -> Frame | None:
        if offset + frame.HEADER_BYTES > len(data):
            return None
        magic, length, batch, place, seed = frame._PREFIX.unpack_from(data, offset)
        end = offset + frame.HEADER_BYTES + length
        if magic != frame.MAGIC or place != offset or length == 0 or length % frame.ALIGNMENT or end > len(data):
            return None
        body_start = offset + frame.HEADER_BYTES
        (checksum,) = frame._CHECKSUM.unpack_from(data, body_start - frame._CHECKSUM.size)
        return Frame(batch, seed, checksum, data[body_start:end], end)

    with swapped(frame, "decode", decode):
        yield


@bug(
    "page cache taken for the disk",
    "recovery does not sync what it read, which after a crash of the process may only be cached",
    "what was acknowledged survives a power loss (3.8)",
    knobs={**CRASHES, "disasters": ("kill", "power_loss"), "sync_us": (500, 40_000)},
    seed=62,
)
def page_cache_taken_for_the_disk() -> Iterator[None]:
    def settle(disk: Disk, directory: str, file: File, end: SegmentEnd) -> None:
        if end.used_until > end.offset:
            file.pwritev((bytes(end.used_until - end.offset),), end.offset)
        if NEXT_NAME in disk.list(directory):
            disk.unlink(join(directory, NEXT_NAME))
        disk.sync_directory(directory)

    with swapped(recovery, "_make_durable", settle):
        yield


@bug(
    "damaged log made anew",
    "a log with a bad record in the middle is thrown away, and the member starts with an empty one",
    "a member that has forgotten its votes and entries does not come back (3.8)",
    knobs={**CRASHES, "disasters": ("bit_rot", "kill")},
    limits={"wal_segment_bytes": 4096, "log_retained_entries_max": 10_000, "log_retained_bytes_max": 1 << 20},
)
def damaged_log_made_anew() -> Iterator[None]:
    original = Wal.read

    def read_or_make(disk: Disk, directory: str) -> recovery.LogFiles:
        files = original(disk, directory)
        if not files.damage or files.replay.identity is None:
            return files
        for name in disk.list(directory):
            disk.unlink(join(directory, name))
        Wal.create(disk, directory, files.replay.identity, Limits(wal_segment_bytes=4096)).close()
        return original(disk, directory)

    with swapped(Wal, "read", staticmethod(read_or_make)):
        yield


@bug(
    "log compacted before the store has it",
    "the log is compacted up to what is applied, not to what is durable in the store",
    "what was acknowledged survives a restart (5.1)",
    knobs={**CRASHES, "disasters": ("kill", "power_loss"), "commit_us": (10_000, 400_000)},
    limits=SMALL_LOG,
    seed=7,
)
def log_compacted_too_early() -> Iterator[None]:
    with swapped(Store, "durable_applied_index", property(lambda self: self.applied_index)):
        yield


@bug(
    "apply twice after restart",
    "the applied index is committed one transaction after the data, so a restart applies entries again",
    "an entry is applied once (3.5, etcd#13766)",
    knobs={**CRASHES, "disasters": ("kill", "power_loss")},
    seed=2,
)
def apply_twice_after_restart() -> Iterator[None]:
    original = Store._stored_state
    before: dict[int, Any] = {}

    def stored_state(self: Store) -> Any:
        current = original(self)
        late = before.get(id(self), current)
        before[id(self)] = current
        return late

    with swapped(Store, "_stored_state", stored_state):
        yield


@bug(
    "damage taken for a torn tail",
    "a last frame that was written whole and is damaged is cut like one whose sync was not finished",
    "what was acknowledged is in the log of every new leader (3.6.3)",
    story=scripts.acknowledged_in_a_damaged_frame,
)
def damage_taken_for_a_torn_tail() -> Iterator[None]:
    with swapped(frame, "was_cut_off", lambda data, offset, sector_bytes: True):
        yield


@bug(
    "vote after damage",
    "a member whose log was cut votes before it has again what it had acknowledged",
    "what was acknowledged is in the log of every new leader (3.6.3)",
    story=scripts.acknowledged_in_a_damaged_frame,
)
def vote_after_damage() -> Iterator[None]:
    original = State._restart_from

    def restart_from(self: State, saved: SavedState) -> None:
        original(self, replace(saved, lacks_before=0))

    with swapped(State, "_restart_from", restart_from):
        yield


@bug(
    "vote lost with the frame",
    "a member whose log was cut goes on in the term that the rest of the log knows",
    "one vote per term (3.4)",
    story=scripts.vote_in_a_damaged_frame,
)
def vote_lost_with_the_frame() -> Iterator[None]:
    original = damage.remains

    def remains(files: recovery.LogFiles, *arguments: Any) -> recovery.Recovered:
        return original(replace(files, copy=vote.Vote(0, 0)), *arguments)

    with swapped(damage, "remains", remains):
        yield


@bug(
    "mark of the first repair used again",
    "the mark of a repaired log is never cleared, and is taken for the mark of the next damage",
    "what was acknowledged is in the log of every new leader (3.6.3)",
    story=scripts.second_repair,
)
def mark_of_the_first_repair_used_again() -> Iterator[None]:
    marks: list[int] = []

    def set_mark(recovered: recovery.Recovered, lacks_before: int) -> None:
        marks.append(lacks_before)
        recovery.set_mark(recovered, marks[0])

    with swapped(damage, "set_mark", set_mark):
        yield


@bug(
    "outdated copy of the vote trusted",
    "the file `vote` counts although a version that does not update it has used the log",
    "a damaged member leaves all terms that it took part in (3.4)",
    story=scripts.repair_with_an_outdated_vote,
)
def outdated_copy_of_the_vote_trusted() -> Iterator[None]:
    with swapped(vote, "is_current", lambda disk, directory: True):
        yield


@bug(
    "old damage costs the vote",
    "all that follows a damaged frame is given up, although the store has the entries of that frame",
    "damage at or below the store's index costs nothing",
    story=scripts.old_damage_on_all,
)
def old_damage_costs_the_vote() -> Iterator[None]:
    with swapped(damage, "loses_nothing", lambda files, applied_index: False):
        yield


@bug(
    "outdated segment kept",
    "the segments behind a missing one are given up, and the outdated one before it is kept",
    "a copy that has all files of a member is as good as the member's directory",
    story=scripts.copied_twice,
)
def outdated_segment_kept() -> Iterator[None]:
    original = recovery.list_segments

    def up_to_the_gap(disk: Disk, directory: str) -> list[tuple[int, str]]:
        names = original(disk, directory)
        return [name for number, name in enumerate(names) if name[0] == names[0][0] + number]

    with swapped(recovery, "list_segments", up_to_the_gap):
        yield


@bug(
    "damaged log replaced at once",
    "a member that may lack entries replaces its damaged log before any other member has been elected",
    "a repair changes nothing while there is no healthy majority",
    story=scripts.acknowledged_in_a_damaged_frame,
)
def damaged_log_replaced_at_once() -> Iterator[None]:
    original = Wal.replace_damaged

    def replace_damaged(cls: type[Wal], *arguments: Any) -> Wal:
        wal = original(*arguments)
        wal.sync()
        return wal

    with swapped(Wal, "replace_damaged", classmethod(replace_damaged)):
        yield


@bug(
    "torn write taken for damage",
    "a torn frame that lacks a single set bit is called damaged",
    "a power loss costs no member its vote",
    story=scripts.torn_by_one_bit,
)
def torn_write_taken_for_damage() -> Iterator[None]:
    with swapped(frame, "lacks_only_sectors", lambda data, offset, whole, sector_bytes: False):
        yield


@bug(
    "outdated configuration without a store",
    "the copy of the configuration beside the log is written once, and not when it changes",
    "an election needs a majority of the newest configuration (4.1)",
    story=scripts.store_lost_after_a_change,
)
def outdated_configuration_without_a_store() -> Iterator[None]:
    original = Wal._copy_configuration

    def copy_configuration(self: Wal, start_index: int) -> None:
        if not self._vote.configuration:
            original(self, start_index)

    with swapped(Wal, "_copy_configuration", copy_configuration):
        yield


@bug(
    "lost store taken for a new one",
    "a member whose store is gone starts with an empty one, and does not wait for a snapshot",
    "entries are applied in order, once (3.5)",
    knobs={**CRASHES, "disasters": ("bit_rot", "kill")},
    limits=SMALL_LOG,
)
def lost_store_taken_for_a_new_one() -> Iterator[None]:
    original = State._restart_from

    def restart_from(self: State, saved: SavedState) -> None:
        original(self, replace(saved, lacks_store=False))

    with swapped(State, "_restart_from", restart_from):
        yield


@bug(
    "backup without a quorum",
    "a member gives a backup of whatever it has applied",
    "a backup has every write that was acknowledged before it was asked for",
    knobs={"disasters": ("administration", "isolate_leader"), "nemesis_us": 150_000},
)
def backup_without_a_quorum() -> Iterator[None]:
    original = Service.confirm_backup

    def confirm_backup(self: Service, done: Any, *, stale: bool = False) -> None:
        original(self, done, stale=True)

    with swapped(Service, "confirm_backup", confirm_backup):
        yield


@bug(
    "empty store taken for true",
    "a member that waits for a snapshot answers administrators from its empty store",
    "a member without a store refuses everything",
    knobs={**CRASHES, "spares": 0, "disasters": ("administration", "bit_rot")},
    limits=SMALL_LOG,
)
def empty_store_taken_for_true() -> Iterator[None]:
    original = StoreCheck.why_missing

    def why_missing(self: StoreCheck) -> NoStore | None:
        return None if self._raft.lacks_store else original(self)

    with swapped(StoreCheck, "why_missing", why_missing):
        yield
