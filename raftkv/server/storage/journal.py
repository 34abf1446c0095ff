"""The replica's journal on the write-ahead log. It syncs in the event loop while the disk is fast, else in a thread.

Syncing in a thread costs two thread wake-ups per save: a sixth of all the work that the cluster does for a write. But a
slow sync in the loop delays heartbeats. So the loop syncs only after a series of fast syncs, and hands over to the
thread as soon as slow ones are frequent (docs/contributing/decisions/0003). `WalJournal._sync` has the rules.

Saves that arrive during a sync are synced together (group commit). A failed fsync stops the process, because the page
cache can no longer be trusted. If the disk is full, the saves are kept, and the thread retries.
"""

import asyncio
import contextlib
import enum
import logging
import os
import queue
import threading
import time
from collections import deque
from typing import Callable, Sequence

from raftkv.common.units import Index, Term
from raftkv.errors import DiskFailure, NoSpace
from raftkv.server.raft.messages import Entry, HardState, SnapshotMeta
from raftkv.server.wal.wal import Wal

log = logging.getLogger("raftkv.journal")

RETRY_FULL_DISK_SECONDS = 0.5
STOP_POLL_SECONDS = 0.005
WATCH_SECONDS = 0.5  # The interval at which the idle journal thread checks whether a sync blocks the event loop.
QUICK_SYNC_SECONDS = 0.002  # A sync up to this duration counts as fast.
# A sync of this duration or longer counts as slow. Frequent slow syncs move syncing from the loop to the thread.
SLOW_SYNC_SECONDS = 0.010
# A sync of this duration counts as a stall, because it delays a heartbeat. After a stall in the event loop, the thread
# takes over, and the number of fast syncs needed to return to the loop is doubled.
STALLED_SYNC_SECONDS = 0.100
QUICK_SYNCS_MIN = 128  # After a series of this many fast syncs, the event loop syncs instead of the thread.
QUICK_SYNCS_MAX = 16_384  # Each stall of the loop doubles the required number of fast syncs, up to this limit.
# The time that a thread waits for a CPU is subtracted from a sync's duration. Reading that time from the kernel before
# each sync would slow a put by 4 %, so a reading is reused for this long. As a result, the subtracted time can be too
# large by up to this amount.
WAIT_READING_SECONDS = 0.005
# The score of fast syncs (`_quick_syncs`) is capped at this multiple of the score that the event loop needs to do the
# syncing. So this many slow syncs in a row always move syncing to the journal thread.
SERIES_MAX = 4


class Save:
    """A queued request to write a hard state, entries or snapshot metadata to the WAL."""

    __slots__ = ("entries", "hard_state", "size_bytes", "snapshot", "ticket")

    def __init__(
        self, ticket: int, hard_state: HardState | None, entries: Sequence[Entry], snapshot: SnapshotMeta | None
    ) -> None:
        self.ticket = ticket
        self.hard_state = hard_state
        self.entries = entries
        self.snapshot = snapshot
        self.size_bytes = 0
        for entry in entries:
            self.size_bytes += len(entry.data)


class Compaction:
    """A request to delete the log entries up to `index`. It is queued with the saves, so that they stay in order."""

    __slots__ = ("index", "term")

    def __init__(self, index: Index, term: Term) -> None:
        self.index = index
        self.term = term


class _ThreadCommand(enum.Enum):
    """Commands for the journal thread, other than writing to the log and compacting it."""

    STOP = enum.auto()
    SYNC = enum.auto()  # Sync the data that the loop has already written.


class ProcessorWait:
    """Measures how long the creating thread has waited for a CPU while it was runnable (run-queue delay)."""

    __slots__ = ("_file", "_read_at", "_read_seconds")

    def __init__(self) -> None:
        self._read_at, self._read_seconds = -WAIT_READING_SECONDS, 0.0
        try:
            self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # The kernel does not measure the time spent waiting for a CPU.
            self._file = -1

    def seconds(self) -> float:
        """How long the thread has waited for a CPU since it started; 0 if the kernel does not measure that."""
        return int(os.pread(self._file, 64, 0).split()[1]) / 1e9 if self._file >= 0 else 0.0

    def recent_seconds(self, now: float) -> float:
        """Like `seconds`, but the value may be up to WAIT_READING_SECONDS old."""
        if now - self._read_at >= WAIT_READING_SECONDS:
            self._read_at, self._read_seconds = now, self.seconds()
        return self._read_seconds

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


class StallTimer:
    """Measures how long an operation has been running, without the time in which this process was suspended.

    `measure` is called about twice a second. A longer interval between two calls (SIGSTOP, a frozen machine) counts as
    one second only, so that the disk is not blamed for it.
    """

    __slots__ = ("_measured_at", "_seen", "_since")

    def __init__(self) -> None:
        self._since = self._seen = self._measured_at = 0.0

    def measure(self, since: float, now: float) -> float:
        """Seconds for which the operation that began at `since` has been running.

        `since` is 0 if no operation is running. Both times are monotonic.
        """
        if since != self._since:
            self._since, self._seen, self._measured_at = since, 0.0, since
        if not since:
            return 0.0
        self._seen += min(now - self._measured_at, 2 * WATCH_SECONDS)
        self._measured_at = now
        return self._seen


class WalJournal:
    """Implements replica.ports.Journal. The event loop calls `save` any number of times, and then `sync`."""

    def __init__(
        self,
        wal: Wal,
        loop: asyncio.AbstractEventLoop,
        *,
        durable_index: Index,
        observe_sync_seconds: Callable[[float], None],
        stall_seconds_max: float = 2.0,
    ) -> None:
        self._wal = wal
        self._loop = loop
        # Callbacks, set by the owner before `start` and called in the event loop.
        self.on_saved: Callable[[int], None] = _unset
        # This callback gets the error when the disk is full, and None when the disk has room again.
        self.on_space: Callable[[NoSpace | None], None] = _unset
        self.on_failed: Callable[[BaseException], None] = _unset
        # This callback raises if the log's files were deleted, moved or replaced (directory_watch.py). It runs in
        # whichever thread currently uses the WAL.
        self.check_files: Callable[[], None] = lambda: None
        self._checked = ("", 0, 0)  # The path, device and inode of the newest log file when it was last checked.
        self._check_at = 0.0  # When the next call of `check_files` is due, by time.perf_counter.
        self._observe_sync_seconds = observe_sync_seconds
        self._queue: queue.SimpleQueue[Save | Compaction | _ThreadCommand] = queue.SimpleQueue()
        # The number of requests that were queued for the journal's thread and are not yet reported as done. While it is
        # above 0, only that thread uses the WAL.
        self._in_thread = 0
        self._in_loop: list[Save] = []  # The next `sync` call writes these saves to the WAL, in the event loop.
        self._next_ticket = 1
        self.written_bytes = 0  # The bytes written to the WAL since the process started.
        # The next four fields belong to whichever thread currently uses the WAL.
        self._written_ticket = 0
        self._synced_ticket = 0
        self._disk_full = False
        # Fast syncs raise this score, and slow ones lower it. While it is at least `_quick_syncs_needed`, the event
        # loop does the syncing. Otherwise the journal thread does.
        self._quick_syncs = 0
        self._quick_syncs_needed = QUICK_SYNCS_MIN
        self._stall_seconds_max = stall_seconds_max  # A sync that blocks the event loop for longer than this is logged.
        self._loop_held_since = 0.0  # When the sync that now blocks the loop began (monotonic seconds); 0 if none does.
        self._reported_held_since = 0.0
        self._loop_wait = ProcessorWait()
        self._thread_stall, self._loop_stall = StallTimer(), StallTimer()
        # The saves that are not durable yet, each with the monotonic time at which its wait began.
        self._unsaved: deque[tuple[Save, float]] = deque()
        self.pending_bytes = 0  # The size of the entries that are not durable yet.
        self._saved_index = durable_index  # The last index of the log on disk.
        self._thread = threading.Thread(target=self._run, name="journal", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        assert self.on_saved is not _unset and self.on_failed is not _unset, "the callbacks are set"
        self._thread.start()

    def save(self, hard_state: HardState | None, entries: Sequence[Entry], snapshot: SnapshotMeta | None) -> int:
        """Queue a save and return its sequence number (ticket). `on_saved(ticket)` is called once it is durable."""
        ticket = self._next_ticket
        self._next_ticket += 1
        save = Save(ticket, hard_state, entries, snapshot)
        self._unsaved.append((save, time.monotonic()))
        self.pending_bytes += save.size_bytes
        if self._in_thread or self._quick_syncs < self._quick_syncs_needed:
            self._hand_to_thread(save)
        else:
            self._in_loop.append(save)
        return ticket

    def sync(self) -> None:
        """Write and sync the saves that are queued in `_in_loop`. This blocks the event loop and may call `on_saved`.

        It does not wait for the saves that were handed to the journal thread.
        """
        saves, self._in_loop = self._in_loop, []
        if not saves:
            return
        assert not self._in_thread, "the WAL has one user at a time"
        self._loop_held_since = time.monotonic()
        try:
            self._write(saves)
            if self._sync(self._loop_wait):
                self._synced_ticket = self._written_ticket
                self._on_saved(self._synced_ticket)
            else:
                self._hand_to_thread(_ThreadCommand.SYNC)  # The disk is full, so the journal thread retries the sync.
        except BaseException as error:
            self.on_failed(error)
        finally:
            self._loop_held_since = 0.0

    def compact(self, index: Index, term: Term) -> None:
        """Queue the deletion of entries up to `index`."""
        self.sync()  # Earlier saves must reach the WAL first.
        self._hand_to_thread(Compaction(index, term))

    def check_files_if_idle(self) -> None:
        """Call `check_files` if the journal thread is idle. Otherwise that thread makes the call after its sync."""
        if not self._in_thread:
            self.check_files()

    def oldest_save_seconds(self) -> float:
        """How long the oldest pending save has been waiting for the disk, since the last completed sync.

        Call it about twice a second: `StallTimer` assumes that the process was suspended during a long gap.
        """
        return self._loop_stall.measure(self._unsaved[0][1] if self._unsaved else 0.0, time.monotonic())

    @property
    def durable_index(self) -> Index:
        """The log is durable up to this index. Entries on disk that a pending save replaces do not count."""
        index = self._saved_index
        for save, _ in self._unsaved:
            if save.entries:
                index = min(index, save.entries[0].index - 1)
        return index

    @property
    def has_space(self) -> bool:
        """False while the disk has no room for the next log segment."""
        return self._wal.has_space

    @property
    def refusal(self) -> str:
        """Why the next log segment could not be created; empty if there was no failure."""
        return self._wal.refusal

    async def stop(self) -> None:
        """Finish the queued writes, close the log, and stop the journal thread."""
        self.sync()
        self._hand_to_thread(_ThreadCommand.STOP)
        # Poll, because awaiting `join` needs another thread, which the system's limit on threads may not allow.
        while self._thread.is_alive():
            await asyncio.sleep(STOP_POLL_SECONDS)
        self._loop_wait.close()

    def _hand_to_thread(self, item: "Save | Compaction | _ThreadCommand") -> None:
        assert not self._in_loop, "saves become durable in order"
        self._in_thread += 1
        self._queue.put(item)

    def _on_thread_done(self, items: int, ticket: int) -> None:
        """The thread has finished `items` requests. `ticket` is the last save that became durable, or 0 if none did."""
        self._in_thread -= items
        assert self._in_thread >= 0, "an item is reported once"
        if ticket:
            self._on_saved(ticket)

    def _on_saved(self, ticket: int) -> None:
        unsaved = self._unsaved
        while unsaved and unsaved[0][0].ticket <= ticket:
            save, _ = unsaved.popleft()
            self.pending_bytes -= save.size_bytes
            if save.entries:
                self._saved_index = save.entries[-1].index
            elif save.snapshot is not None:
                self._saved_index = save.snapshot.index
        self._restart_wait()  # The next sync begins now. The wait for this one would make a slow disk look stalled.
        assert self.pending_bytes >= 0, "a save is counted once"
        self.on_saved(ticket)

    def _on_space_again(self) -> None:
        self._restart_wait()  # The saves are not yet reported as durable, and their wait for space was no stall.
        self.on_space(None)

    def _restart_wait(self) -> None:
        if self._unsaved:
            self._unsaved[0] = self._unsaved[0][0], time.monotonic()

    # These methods run in the journal thread.

    def _run(self) -> None:
        try:
            self._work()
        except BaseException as error:
            with contextlib.suppress(DiskFailure):
                # Deleted log files may have caused the error. Check for them here, because the event loop cannot check
                # the log after this thread has failed.
                self.check_files()
            self._report(self.on_failed, error)

    def _work(self) -> None:
        wait = ProcessorWait()
        unreported = 0
        stopping = False
        while not stopping:
            items = self._take_batch()
            unreported += len(items)
            stopping = _ThreadCommand.STOP in items
            self._write([item for item in items if isinstance(item, Save)])
            ticket = 0
            if self._written_ticket > self._synced_ticket:
                if self._sync(wait, self._loop_wait):
                    ticket = self._synced_ticket = self._written_ticket
                elif not stopping:
                    self._compact(items)  # The disk is full, and a compaction may free space.
                    continue
            self._compact(items)
            self._report(self._on_thread_done, unreported, ticket)
            unreported = 0
        wait.close()
        self._wal.close()

    def _take_batch(self) -> "list[Save | Compaction | _ThreadCommand]":
        """Wait for items and return all that are queued.

        If the disk is full, return after the retry interval at the latest.
        """
        items: list[Save | Compaction | _ThreadCommand] = []
        while not items:
            try:
                items.append(self._queue.get(timeout=RETRY_FULL_DISK_SECONDS if self._disk_full else WATCH_SECONDS))
                items += [self._queue.get_nowait() for _ in range(self._queue.qsize())]
            except queue.Empty:
                if self._disk_full:
                    break
                self._watch_loop()
        return items

    def _watch_loop(self) -> None:
        """Log if a sync blocks the event loop. This runs in the thread, because the blocked loop cannot log."""
        since = self._loop_held_since
        seconds = self._thread_stall.measure(since, time.monotonic())
        if since and since != self._reported_held_since and seconds > self._stall_seconds_max:
            self._reported_held_since = since
            log.error(
                "an fsync of the log has not returned for %.1f s (limit %.1f s) and blocks this member; "
                "the others will elect a new leader",
                seconds,
                self._stall_seconds_max,
            )

    # These methods run in the event loop or in the journal thread, whichever currently uses the WAL.

    def _write(self, saves: Sequence[Save]) -> None:
        for save in saves:
            self._wal.write(save.hard_state, save.entries, save.snapshot)
            self._written_ticket = save.ticket

    def _sync(self, *waits: ProcessorWait) -> bool:
        """Sync the WAL, and update the score that decides whether the event loop or the journal thread syncs next.

        Returns False if the disk is full. The WAL then keeps the data, and the next call retries.

        Time spent waiting for a CPU does not count as sync time. `waits` has a timer for the calling thread's waiting.
        It also has one for the event loop's thread if that thread may hold the GIL during the sync.
        """
        started, waited = time.perf_counter(), 0.0
        for wait in waits:
            waited += wait.recent_seconds(started)
        try:
            self.written_bytes += self._wal.sync()
        except NoSpace as error:
            if not self._disk_full:
                self._disk_full = True
                self._report(self.on_space, error)
            return False
        seconds = time.perf_counter() - started
        # Check the file after the sync and before the acknowledgement, so that no write to a deleted file is
        # acknowledged.
        path = self._wal.active_path
        try:
            status = os.stat(path)
            found = (path, status.st_dev, status.st_ino)
        except OSError:
            found = (path, 0, 0)
        if found != self._checked or started >= self._check_at:
            self.check_files()
            self._checked, self._check_at = found, started + WATCH_SECONDS
        self._observe_sync_seconds(seconds)
        # Time spent waiting for a CPU must not make the sync count as slow. Slow syncs move syncing to the thread, and
        # on a busy machine that is worse: each save would wait for a CPU two more times.
        if seconds > QUICK_SYNC_SECONDS:
            seconds = max(0.0, seconds - (sum([wait.seconds() for wait in waits]) - waited))
        # The event loop syncs while the score `_quick_syncs` is at least the threshold `_quick_syncs_needed`. A fast
        # sync adds 1 to the score, and a slow one subtracts the threshold. A sync that stalls the loop resets the score
        # to 0 and doubles the threshold.
        if seconds <= QUICK_SYNC_SECONDS:
            self._quick_syncs = min(self._quick_syncs + 1, SERIES_MAX * self._quick_syncs_needed)
        elif seconds >= SLOW_SYNC_SECONDS:
            self._quick_syncs = max(self._quick_syncs - self._quick_syncs_needed, 0)
            if seconds >= STALLED_SYNC_SECONDS and self._loop_held_since:
                self._quick_syncs = 0
                self._quick_syncs_needed = min(2 * self._quick_syncs_needed, QUICK_SYNCS_MAX)
                log.warning(
                    "an fsync of the log blocked this member for %.1f s: syncing in a thread while it is slow", seconds
                )
        if self._disk_full:
            self._disk_full = False
            self._report(self._on_space_again)
        return True

    def _compact(self, items: "Sequence[Save | Compaction | _ThreadCommand]") -> None:
        compactions = [item for item in items if isinstance(item, Compaction)]
        if not compactions:
            return
        last = compactions[-1]  # The last compaction includes the earlier ones.
        try:
            self._wal.compact(last.index, last.term)
        except NoSpace:
            pass  # Nothing is lost: the next compaction tries again. `has_space` reports the full disk.
        self.check_files()  # The compaction may have started a new log file.

    def _report(self, callback: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            pass  # the loop is closed


def _unset(report: object) -> None:
    raise AssertionError("the journal's callbacks are set before it starts")
