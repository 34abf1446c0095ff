"""The log against crashes and full disks, compared with a plain list: nothing acknowledged is lost, nothing is made up.

Every test ends in one of two ways: what is read is what was acknowledged, or that and the whole of an unfinished sync.
What makes these more than examples is that the crash and the full disk come at every single operation of an example.
"""

import errno
from random import Random
from typing import Callable, Iterator

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.errors import DiskFailure, NoSpace
from raftkv.server.raft.messages import HardState
from raftkv.server.wal import wal
from raftkv.server.wal.wal import Wal
from tests.properties.wal_model import SMALL, CheckedWal, run_example
from tests.support.fakedisk import FakeDisk
from tests.unit.server.wal.logs import DIRECTORY, entries, entry


@pytest.fixture(autouse=True, scope="module")
def zeros_ahead() -> Iterator[None]:
    """Also these small frames write zeros behind themselves, as frames of some size do."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(wal, "_AHEAD_OF_FRAME_BYTES", range(150, 2**32))
        patched.setattr(wal, "_ZEROS", bytes(700))
        yield


class PowerLoss(BaseException):
    """Not an Exception: nothing may catch it."""


# A fault at every operation of the example.


def operations_of_the_example() -> list[str]:
    names: list[str] = []
    checked = CheckedWal()
    checked.disk.fault = lambda operation, path: names.append(operation)
    run_example(checked)
    return names


def at_operation(number: int, error: Callable[[], BaseException]) -> Callable[[str, str], None]:
    """A fault that raises at the `number`-th operation from now."""
    seen = -1

    def fault(operation: str, path: str) -> None:
        nonlocal seen
        seen += 1
        if seen == number:
            raise error()

    return fault


@pytest.mark.parametrize("seed", range(3))
def test_power_loss_at_every_operation(seed: int) -> None:
    total = len(operations_of_the_example())
    assert total > 80
    for number in range(total):
        checked = CheckedWal()
        checked.disk.fault = at_operation(number, PowerLoss)
        with pytest.raises(PowerLoss):
            run_example(checked)
        checked.disk.fault = None
        checked.disk.crash(Random(1000 * number + seed))
        checked.reopen_and_check()
        checked.save([entry(checked.written.last_index + 1, term=9)], HardState(9, 7, 0))
        checked.sync()
        checked.reopen_and_check()


def test_power_loss_while_coming_back() -> None:
    for seed in range(60):
        checked = CheckedWal()
        checked.disk.fault = at_operation(40 + seed, PowerLoss)
        with pytest.raises(PowerLoss):
            run_example(checked)
        for number in range(8):
            checked.disk.crash(Random(100 * seed + number))
            checked.disk.fault = at_operation(number, PowerLoss)
            try:
                Wal.open(checked.disk, DIRECTORY, SMALL)
            except PowerLoss:
                continue
        checked.disk.fault = None
        checked.disk.crash(Random(seed))
        checked.reopen_and_check()


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_a_failing_disk_at_every_operation(number: int) -> None:
    """A broken disk ends the log, and acknowledged data is found afterwards.

    A full one does not, and all data is found.
    """
    names = operations_of_the_example()
    ended = set()
    for position, name in enumerate(names):
        checked = CheckedWal()
        checked.disk.fault = at_operation(position, lambda: OSError(number, "injected"))
        try:
            run_example_with_retries(checked)
        except DiskFailure:
            ended.add(name)
            with pytest.raises(DiskFailure):
                checked.wal.sync()
            checked.wal.close()
        checked.disk.fault = None
        checked.disk.crash(Random(position))
        checked.reopen_and_check()
    ends_always = {"fdatasync", "unlink", "sync_directory"}
    assert ended == (ends_always | {"open", "preallocate", "pwritev", "rename"} if number == errno.EIO else ends_always)


def run_example_with_retries(checked: CheckedWal) -> None:
    """Run the example, and retry each operation after NoSpace."""
    sync, compact = checked.sync, checked.compact

    def persistent_sync() -> None:
        try:
            sync()
        except NoSpace:
            sync()

    def persistent_compact(index: int) -> None:
        try:
            compact(index)
        except NoSpace:
            compact(index)

    checked.sync, checked.compact = persistent_sync, persistent_compact
    run_example(checked)


def test_a_disk_of_every_size() -> None:
    """Too small a disk refuses, says so ahead, keeps what was acknowledged, and goes on once there is room."""
    refused = 0
    for capacity_bytes in range(1536, 16_000, 256):
        checked = CheckedWal(FakeDisk(capacity_bytes=capacity_bytes))
        index = 0
        while index < 60:
            index += 1
            checked.save([entry(index, size_bytes=120)])
            try:
                checked.sync()
            except NoSpace:
                refused += 1
                assert not checked.wal.has_space
                break
        checked.disk.crash(Random(capacity_bytes))
        checked.reopen_and_check()
        checked.disk.capacity_bytes *= 10
        last_index = checked.written.last_index
        checked.save(entries(last_index + 1, last_index + 30, size_bytes=120))
        checked.sync()
        checked.reopen_and_check()
        assert checked.written.last_index == last_index + 30
    assert refused > 10


# Random operations.

STEPS = st.one_of(
    st.tuples(st.just("append"), st.integers(1, 6), st.integers(0, 400)),
    st.tuples(st.just("append"), st.just(1), st.integers(0, 3000)),
    st.tuples(st.just("replace"), st.integers(1, 20), st.integers(0, 200)),
    st.tuples(st.just("vote"), st.integers(0, 1), st.integers(1, 3)),
    st.tuples(st.just("sync"), st.just(0), st.just(0)),
    st.tuples(st.just("sync"), st.just(0), st.just(0)),
    st.tuples(st.just("compact"), st.integers(1, 30), st.just(0)),
    st.tuples(st.just("restore"), st.integers(1, 50), st.just(0)),
    st.tuples(st.just("crash"), st.integers(0, 2**32), st.integers(0, 12)),
    st.tuples(st.just("kill"), st.just(0), st.just(0)),
    st.tuples(st.just("close"), st.just(0), st.just(0)),
    st.tuples(st.just("room"), st.integers(0, 6), st.just(0)),
)


def take_step(checked: CheckedWal, kind: str, first: int, second: int) -> None:
    written, disk = checked.written, checked.disk
    term, _, commit = written.hard_state
    if kind == "append":
        begin = written.last_index + 1
        checked.save(entries(begin, begin + first - 1, term=term, size_bytes=second))
    elif kind == "replace" and written.entries:
        begin = max(written.start[0] + 1, written.last_index - first)
        checked.save(entries(begin, begin + 2, term=term + 1, size_bytes=second), HardState(term + 1, 0, commit))
    elif kind == "vote":
        checked.save([], HardState(term + 1, second, commit + first))
    elif kind == "sync":
        checked.sync()
    elif kind == "compact":
        checked.compact(written.start[0] + first)
    elif kind == "restore":
        checked.restore(written.start[0] + first, term)
    elif kind == "close":
        checked.wal.close()
        checked.reopen_and_check()
    elif kind == "room":
        used = disk.capacity_bytes - disk.free_bytes(DIRECTORY)
        disk.capacity_bytes = used + first * 700 if first < 6 else 2**40


@settings(max_examples=300)
@given(steps=st.lists(STEPS, max_size=40))
@example(steps=[("append", 2, 0), ("sync", 0, 0), ("restore", 1, 0), ("append", 1, 0), ("compact", 1, 0)])
def test_random_operations_with_crashes(steps: list[tuple[str, int, int]]) -> None:
    checked = CheckedWal()
    for position, (kind, first, second) in enumerate(steps):
        try:
            if kind == "kill":
                checked.reopen_and_check()
            elif kind == "crash":
                # In the middle of what comes next, unless that has fewer operations.
                checked.disk.fault = at_operation(second, PowerLoss)
                checked.save([entry(checked.written.last_index + 1, term=checked.written.hard_state[0])])
                checked.sync()
                checked.compact(checked.written.last_index - 1)
                raise PowerLoss
            else:
                take_step(checked, kind, first, second)
        except NoSpace:
            assert not checked.wal.has_space
            checked.disk.fault = None
        except PowerLoss:
            checked.disk.fault = None
            checked.disk.crash(Random(first + position))
            checked.reopen_and_check()
    checked.disk.capacity_bytes = 2**40
    checked.sync()
    checked.reopen_and_check()
