"""The journal's thread: saves become durable in order, together, or not at all."""

import asyncio
import errno
import threading
from collections.abc import Sequence
from types import SimpleNamespace

import pytest

from raftkv.common.limits import KIB, Limits
from raftkv.errors import DiskFailure, NoSpace
from raftkv.server.raft.messages import Configuration, Entry, HardState, SnapshotMeta
from raftkv.server.storage import journal
from raftkv.server.storage.journal import WalJournal
from raftkv.server.wal.disk import Disk
from raftkv.server.wal.frame import Identity
from raftkv.server.wal.wal import Wal
from tests.support.fakedisk import FakeDisk
from tests.support.member_loop import Run
from tests.support.systems import needs_linux
from tests.support.waiting import eventually

LIMITS = Limits(wal_segment_bytes=64 * KIB)


class Bench:
    """A journal on a disk in memory, with what it reported."""

    def __init__(self, disk: Disk) -> None:
        Wal.create(disk, "/wal", Identity("test", 1, "n1", 7), LIMITS).close()
        wal, _ = Wal.open(disk, "/wal", LIMITS)
        self.saved: list[int] = []
        self.space: list[NoSpace | None] = []
        self.failures: list[BaseException] = []
        loop = asyncio.get_running_loop()
        self.journal = WalJournal(wal, loop, durable_index=0, observe_sync_seconds=lambda seconds: None)
        self.journal.on_saved = self.saved.append
        self.journal.on_space = self.space.append
        self.journal.on_failed = self.failures.append
        self.journal.start()

    def save(self, hard_state: HardState | None, entries: Sequence[Entry], snapshot: SnapshotMeta | None) -> int:
        """As the owner does it: all saves of one iteration of the loop, then a sync."""
        asyncio.get_running_loop().call_soon(self.journal.sync)
        return self.journal.save(hard_state, entries, snapshot)


def entry(index: int, size_bytes: int = 10) -> Entry:
    return Entry(index, 1, 1, b"x" * size_bytes)


def test_saves_are_reported_in_order_and_survive(run: Run) -> None:
    async def scenario() -> None:
        disk = FakeDisk()
        bench = Bench(disk)
        tickets = [bench.save(HardState(1, 1, 0), [entry(index)], None) for index in (1, 2, 3)]
        await eventually(lambda: tickets[-1] in bench.saved)
        assert bench.saved == sorted(bench.saved)
        assert bench.journal.durable_index == 3
        assert bench.journal.pending_bytes == 0
        await bench.journal.stop()
        _, recovered = Wal.open(disk, "/wal", LIMITS)
        assert [found.index for found in recovered.entries] == [1, 2, 3]
        assert recovered.hard_state.vote == 1

    run(scenario())


def test_saves_that_queue_up_during_a_sync_are_synced_together(run: Run) -> None:
    async def scenario() -> None:
        free, busy = threading.Event(), threading.Event()
        syncs: list[str] = []

        def fault(operation: str, path: str) -> None:
            if operation == "fdatasync" and threading.current_thread() is not threading.main_thread():
                syncs.append(path)
                busy.set()
                free.wait(10)

        disk = FakeDisk()
        bench = Bench(disk)
        disk.fault = fault
        bench.save(None, [entry(1)], None)
        await asyncio.get_running_loop().run_in_executor(None, busy.wait, 10)
        tickets = [bench.save(None, [entry(index)], None) for index in range(2, 50)]
        assert bench.journal.oldest_save_seconds() > 0
        free.set()
        await eventually(lambda: tickets[-1] in bench.saved)
        assert len(syncs) == 2
        await bench.journal.stop()

    run(scenario())


def test_a_full_disk_keeps_the_saves_until_there_is_space(run: Run) -> None:
    async def scenario() -> None:
        full = threading.Event()

        def fault(operation: str, path: str) -> None:
            if full.is_set() and operation == "pwritev":
                raise OSError(errno.ENOSPC, "No space left on device")

        disk = FakeDisk()
        bench = Bench(disk)
        disk.fault = fault
        full.set()
        ticket = bench.save(None, [entry(1, 1000)], None)
        await eventually(lambda: bool(bench.space))
        assert isinstance(bench.space[0], NoSpace)
        assert bench.saved == []
        full.clear()
        await eventually(lambda: ticket in bench.saved)
        assert bench.space[-1] is None
        await bench.journal.stop()
        _, recovered = Wal.open(disk, "/wal", LIMITS)
        assert len(recovered.entries) == 1

    run(scenario())


def test_a_failed_fsync_is_fatal_and_nothing_is_reported_saved(run: Run) -> None:
    async def scenario() -> None:
        def fault(operation: str, path: str) -> None:
            if operation == "fdatasync":
                raise OSError(errno.EIO, "Input/output error")

        disk = FakeDisk()
        bench = Bench(disk)
        disk.fault = fault
        bench.save(None, [entry(1)], None)
        await eventually(lambda: bool(bench.failures))
        assert isinstance(bench.failures[0], DiskFailure)
        assert bench.saved == []

    run(scenario())


def test_a_snapshot_replaces_the_log(run: Run) -> None:
    async def scenario() -> None:
        disk = FakeDisk()
        bench = Bench(disk)
        bench.save(None, [entry(1)], None)
        meta = SnapshotMeta(50, 1, Configuration(frozenset({1})))
        ticket = bench.save(HardState(1, 0, 50), [], meta)
        await eventually(lambda: ticket in bench.saved)
        assert bench.journal.durable_index == 50
        await bench.journal.stop()
        _, recovered = Wal.open(disk, "/wal", LIMITS)
        assert (recovered.log_start_index, recovered.entries) == (50, [])

    run(scenario())


class Syncs:
    """Records which thread does each fdatasync."""

    def __init__(self, disk: FakeDisk) -> None:
        self.threads: list[bool] = []
        self.refuse_writes = False
        disk.fault = self._note

    def _note(self, operation: str, path: str) -> None:
        if operation == "fdatasync":
            self.threads.append(threading.current_thread() is not threading.main_thread())
        if operation == "pwritev" and self.refuse_writes:
            raise OSError(errno.ENOSPC, "No space left on device")


async def earn_the_loop(bench: Bench, first_index: int = 1) -> int:
    """Do enough fast syncs for the loop to take over; returns the next index."""
    for index in range(first_index, first_index + journal.QUICK_SYNCS_MIN):
        ticket = bench.save(None, [entry(index)], None)
        await eventually(lambda ticket=ticket: bench.saved[-1:] == [ticket])
    return first_index + journal.QUICK_SYNCS_MIN


def test_a_fast_disk_is_synced_in_the_loop_and_a_slow_one_in_the_thread(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", 10.0)
        disk = FakeDisk()
        bench = Bench(disk)
        syncs = Syncs(disk)
        index = await earn_the_loop(bench)
        assert all(syncs.threads), "the loop syncs only after a series of fast syncs"
        syncs.threads.clear()
        tickets = [bench.save(None, [entry(index + number)], None) for number in range(5)]
        assert bench.saved[-1] < tickets[0], "nothing is reported from inside save"
        await eventually(lambda: bench.saved[-1] == tickets[-1])
        assert syncs.threads == [False], "one sync for all saves of the iteration"
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", -1.0)
        monkeypatch.setattr(journal, "SLOW_SYNC_SECONDS", 0.0)
        for number in (5, 6):
            ticket = bench.save(None, [entry(index + number)], None)
            await eventually(lambda ticket=ticket: bench.saved[-1] == ticket)
        assert syncs.threads[-1], "after one slow sync the thread takes over"
        await bench.journal.stop()
        _, recovered = Wal.open(disk, "/wal", LIMITS)
        assert [found.index for found in recovered.entries] == list(range(1, index + 7))

    run(scenario())


def test_a_rare_slow_sync_does_not_hand_over_to_the_thread(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", 10.0)
        disk = FakeDisk()
        bench = Bench(disk)
        index = await earn_the_loop(bench, await earn_the_loop(bench))
        syncs = Syncs(disk)
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", -1.0)
        monkeypatch.setattr(journal, "SLOW_SYNC_SECONDS", 0.0)
        monkeypatch.setattr(journal, "STALLED_SYNC_SECONDS", 10.0)
        for number in range(3):
            ticket = bench.save(None, [entry(index + number)], None)
            await eventually(lambda ticket=ticket: bench.saved[-1] == ticket)
        assert syncs.threads == [False, False, True], "two series of fast syncs make up for one slow one"
        await bench.journal.stop()

    run(scenario())


def test_a_disk_that_fills_up_during_a_sync_in_the_loop(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", 10.0)
        disk = FakeDisk()
        bench = Bench(disk)
        syncs = Syncs(disk)
        index = await earn_the_loop(bench)
        syncs.refuse_writes = True
        first = bench.save(None, [entry(index)], None)
        await eventually(lambda: bool(bench.space))
        second = bench.save(None, [entry(index + 1)], None)
        assert bench.saved[-1] < first
        syncs.refuse_writes = False
        await eventually(lambda: bench.saved[-1] == second)
        assert bench.space[-1] is None
        await bench.journal.stop()
        _, recovered = Wal.open(disk, "/wal", LIMITS)
        assert len(recovered.entries) == index + 1

    run(scenario())


def test_compaction_keeps_its_order_with_saves_in_the_loop(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", 10.0)
        disk = FakeDisk()
        bench = Bench(disk)
        index = await earn_the_loop(bench)
        bench.save(None, [entry(index)], None)
        bench.journal.compact(index - 1, 1)
        ticket = bench.save(None, [entry(index + 1)], None)
        await eventually(lambda: bench.saved[-1] == ticket)
        await bench.journal.stop()
        _, recovered = Wal.open(disk, "/wal", LIMITS)
        assert [found.index for found in recovered.entries][-2:] == [index, index + 1]
        assert recovered.log_start_index == index - 1

    run(scenario())


def test_a_failed_fsync_in_the_loop_is_fatal(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", 10.0)
        disk = FakeDisk()
        bench = Bench(disk)
        index = await earn_the_loop(bench)

        def fault(operation: str, path: str) -> None:
            if operation == "fdatasync":
                raise OSError(errno.EIO, "Input/output error")

        disk.fault = fault
        reported = len(bench.saved)
        bench.save(None, [entry(index)], None)
        await eventually(lambda: bool(bench.failures))
        assert isinstance(bench.failures[0], DiskFailure)
        assert len(bench.saved) == reported

    run(scenario())


def test_a_sync_that_blocks_the_loop_is_logged_by_the_thread_and_needs_more_fast_syncs(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(journal, "QUICK_SYNC_SECONDS", 10.0)
        monkeypatch.setattr(journal, "WATCH_SECONDS", 0.01)
        disk = FakeDisk()
        bench = Bench(disk)
        next_index = await earn_the_loop(bench)
        said = threading.Event()
        monkeypatch.setattr(
            journal.log, "error", lambda text, *values: said.set() if "blocks this member" in text else None
        )
        monkeypatch.setattr(bench.journal, "_stall_seconds_max", 0.0)
        for name in ("QUICK_SYNC_SECONDS", "SLOW_SYNC_SECONDS", "STALLED_SYNC_SECONDS"):
            monkeypatch.setattr(journal, name, 0.0)
        heard: list[bool] = []

        def fault(operation: str, path: str) -> None:
            if operation == "fdatasync" and threading.current_thread() is threading.main_thread():
                heard.append(said.wait(10))

        disk.fault = fault
        ticket = bench.save(None, [entry(next_index)], None)
        await eventually(lambda: ticket in bench.saved)
        assert heard == [True], "the thread logs it while the loop is blocked"
        assert bench.journal._quick_syncs == 0
        assert bench.journal._quick_syncs_needed == 2 * journal.QUICK_SYNCS_MIN
        await bench.journal.stop()

    run(scenario())


@needs_linux("/proc measures that wait")
def test_waiting_for_a_processor_does_not_make_the_disk_slow(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sync takes 20 ms, of which the thread waits 19.9 ms for a processor."""

    async def scenario() -> None:
        clock = [0.0, 0.0]  # the time, and how much of it was spent waiting
        monkeypatch.setattr(journal.os, "pread", lambda *_: b"0 %d 0" % (clock[1] * 1e9))  # the kernel's schedstat
        monkeypatch.setattr(journal.time, "perf_counter", lambda: clock[0])

        def fault(operation: str, path: str) -> None:
            if operation == "fdatasync":
                clock[0] += 0.020
                clock[1] += 0.0199

        disk = FakeDisk()
        bench = Bench(disk)
        disk.fault = fault
        index = await earn_the_loop(bench)
        syncs = Syncs(disk)
        ticket = bench.save(None, [entry(index)], None)
        await eventually(lambda: bench.saved[-1] == ticket)
        assert syncs.threads == [False], "the loop syncs"
        await bench.journal.stop()

    run(scenario())


def test_the_kernel_measures_waiting_for_a_processor() -> None:
    wait = journal.ProcessorWait()
    first = wait.seconds()
    assert 0 <= first <= wait.seconds()
    wait.close()


def test_the_time_of_a_suspended_process_does_not_count() -> None:
    """A save that began at 100 s, measured every half second, and then after a gap of three seconds."""
    stall = journal.StallTimer()
    assert stall.measure(0.0, 99.9) == 0
    assert [stall.measure(100.0, 100.2 + number / 2) for number in range(3)] == pytest.approx([0.2, 0.7, 1.2])
    assert stall.measure(100.0, 104.2) == pytest.approx(1.2 + 2 * journal.WATCH_SECONDS)
    assert stall.measure(104.3, 107.3) == pytest.approx(2 * journal.WATCH_SECONDS), "suspended right after the start"
    assert stall.measure(0.0, 107.4) == 0
    assert stall.measure(108.0, 108.4) == pytest.approx(0.4)


def test_entries_that_a_pending_save_replaces_are_not_durable(run: Run) -> None:
    """A follower may apply the new entries at once. Its store must not commit them while the log has the old ones."""

    async def scenario() -> None:
        bench = Bench(FakeDisk())
        first = bench.save(HardState(1, 1, 0), [entry(index) for index in (1, 2, 3)], None)
        await eventually(lambda: first in bench.saved)
        second = bench.save(HardState(2, 0, 2), [Entry(2, 2, 1, b"new")], None)
        meanwhile = bench.journal.durable_index
        await eventually(lambda: second in bench.saved)
        await bench.journal.stop()
        assert (meanwhile, bench.journal.durable_index) == (1, 2)

    run(scenario())


@pytest.mark.plain_build
def test_two_slow_syncs_in_a_row_are_not_one_stall(run: Run, monkeypatch) -> None:
    """Under steady writes, each save waits for the running sync and then for its own."""
    clock = SimpleNamespace(now=100.0, monotonic=lambda: clock.now, perf_counter=lambda: clock.now)
    monkeypatch.setattr(journal, "time", clock)
    has_begun, may_finish, sync = threading.Semaphore(0), threading.Semaphore(0), Wal.sync

    def slow_sync(wal: Wal) -> int:
        has_begun.release()
        may_finish.acquire(timeout=20)
        return sync(wal)

    async def scenario() -> None:
        bench, seen = Bench(FakeDisk()), []
        monkeypatch.setattr(Wal, "sync", slow_sync)
        bench.save(HardState(1, 1, 0), [entry(1)], None)
        assert has_begun.acquire(timeout=20)
        bench.save(None, [entry(2)], None)
        for ticket, checks in (1, 3), (2, 5):
            for _ in range(checks):
                clock.now += 0.5
                seen.append(bench.journal.oldest_save_seconds())
            may_finish.release()
            await eventually(lambda ticket=ticket: ticket in bench.saved)
        monkeypatch.undo()
        await bench.journal.stop()
        assert seen == [0.5, 1.0, 1.5, 0.5, 1.0, 1.5, 2.0, 2.5]

    run(scenario())


@pytest.mark.plain_build
def test_the_wait_for_space_is_no_stall_when_space_returns(run: Run, monkeypatch) -> None:
    """The member checks for a stall when it learns of the space, which is before it learns of the save."""
    clock = SimpleNamespace(now=100.0, monotonic=lambda: clock.now, perf_counter=lambda: clock.now)
    monkeypatch.setattr(journal, "time", clock)

    def refuse(operation: str, path: str) -> None:
        if operation == "pwritev":
            raise OSError(errno.ENOSPC, "No space left on device")

    async def scenario() -> None:
        disk, seen = FakeDisk(), []
        bench = Bench(disk)
        bench.journal.on_space = lambda error: seen.append((error is None, bench.journal.oldest_save_seconds()))
        working, disk.fault = disk.fault, refuse
        ticket = bench.save(None, [entry(1, 1000)], None)
        await eventually(lambda: bool(seen))
        for _ in range(20):
            clock.now += 0.5
            bench.journal.oldest_save_seconds()
        disk.fault = working
        await eventually(lambda: ticket in bench.saved)
        await bench.journal.stop()
        assert seen == [(False, 0.0), (True, 0.0)]

    run(scenario())
