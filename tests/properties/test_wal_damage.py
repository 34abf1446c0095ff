"""The log with damage at every byte: everything, a valid prefix or a refusal, never a wrong record.

A flipped bit is flipped back. What was acknowledged is only ever missing where a torn tail would look the same: in the
very last frame, and if it ends in zeros or misses a sector.
"""

from typing import Callable

import pytest

from raftkv.errors import Corruption
from raftkv.server.raft.messages import HardState
from raftkv.server.wal import frame
from tests.properties.wal_model import SMALL, CheckedWal, Model, finished_example, model_of, run_example
from tests.support.fakedisk import FakeDisk
from tests.unit.server.wal.logs import DIRECTORY, entries, entry, reopen, segment_paths


def frames_of(data: bytes) -> list[int]:
    offsets = [0]
    while (found := frame.decode(memoryview(data), offsets[-1])) is not None:
        offsets.append(found.end)
    return offsets


def opened(disk: FakeDisk) -> Model | None:
    """What the log holds, or None when it is refused."""
    try:
        _, found = reopen(disk, SMALL)
    except Corruption:
        return None
    return model_of(found)


def copy_of(checked: CheckedWal, sector_bytes: int = 512) -> Callable[[], FakeDisk]:
    """Makes fresh copies of the log's files: opening repairs them, so each damage needs its own copy."""
    contents = {path: checked.disk.contents(path) for path in segment_paths(checked.disk)}

    def make() -> FakeDisk:
        disk = FakeDisk(sector_bytes=sector_bytes)
        for path, data in contents.items():
            file = disk.open(path, create=True)
            file.pwritev((data,), 0)
            file.fdatasync()
        disk.sync_directory(DIRECTORY)
        return disk

    return make


def model_before_last_sync() -> Model:
    checked = CheckedWal()
    models: list[Model] = []
    sync = checked.sync

    def keep_and_sync() -> None:
        sync()
        models.append(checked.possible[0])

    checked.sync = keep_and_sync
    run_example(checked)
    return models[-2].compacted(105, 4)


def test_a_flipped_bit_anywhere() -> None:
    """test_flipped_bit.py has every bit of a frame."""
    checked = finished_example()
    whole = checked.possible[0]
    make = copy_of(checked)
    paths = segment_paths(checked.disk)
    assert len(paths) >= 2
    for path in paths:
        data = checked.disk.contents(path)
        ends = frames_of(data)
        for position in range(0, len(data), 11):
            disk = make()
            disk.flip_bit(path, position * 8 + position % 8)
            model = opened(disk)
            if model is None:  # a frame that ends in zeros may have been cut off
                assert path == paths[-1] and ends[-2] <= position < ends[-1], f"{path} byte {position}"
                continue
            assert model == whole, f"{path} byte {position}"
            assert disk.contents(path)[: ends[-1]] == data[: ends[-1]], "repaired on the disk, too"


def test_bits_of_an_old_segment_and_of_the_last() -> None:
    """Lengths, kinds, checksums and contents, of first frames with their marks and of those behind them."""
    checked = finished_example()
    make = copy_of(checked)
    paths = segment_paths(checked.disk)
    for path in (paths[0], paths[-1]):
        ends = frames_of(checked.disk.contents(path))
        assert len(ends) >= 3
        for bit in range(0, ends[-1] * 8, 13):
            disk = make()
            disk.flip_bit(path, bit)
            is_last_frame = path == paths[-1] and bit >= ends[-2] * 8
            assert opened(disk) in (checked.possible[0], None if is_last_frame else checked.possible[0]), (
                f"{path} bit {bit}"
            )


@pytest.mark.parametrize("value", [0x00, 0xFF])
def test_every_byte_of_the_last_segment_overwritten(value: int) -> None:
    checked = finished_example()
    whole, without_last = checked.possible[0], model_before_last_sync()
    make = copy_of(checked)
    path = segment_paths(checked.disk)[-1]
    data = checked.disk.contents(path)
    ends = frames_of(data)
    for position in range(len(data)):
        disk = make()
        disk.damage(path, position, bytes([value]))
        if data[position] == value or position >= ends[-1]:
            assert opened(disk) == whole, f"byte {position}"
        else:
            lost = without_last if position >= ends[-2] else None
            assert opened(disk) in (whole, None, lost), f"byte {position}"


def test_a_frame_of_another_segment_or_place_is_refused() -> None:
    """Checksums are chained: a sector that was written to the wrong place is intact, and still refused."""
    checked = finished_example()
    make = copy_of(checked)
    paths = segment_paths(checked.disk)[1:-1]
    frames = {path: checked.disk.contents(path)[slice(*frames_of(checked.disk.contents(path))[1:3])] for path in paths}
    assert len({len(frame) for frame in frames.values()}) == 1, "they would fit into each other's places"
    for path in paths:
        begin = frames_of(checked.disk.contents(path))[1]
        for other in paths:
            disk = make()
            disk.damage(path, begin, frames[other])
            assert (opened(disk) is None) is (other != path), f"{other} in {path}"
        disk = make()
        disk.damage(path, 0, checked.disk.contents(path)[begin:])
        assert opened(disk) is None, "the second frame in the place of the first"


@pytest.mark.long
def test_every_file_cut_at_every_byte_is_refused() -> None:
    checked = finished_example()
    make = copy_of(checked)
    for path in segment_paths(checked.disk):
        for size_bytes in range(len(checked.disk.contents(path))):
            disk = make()
            disk.truncate(path, size_bytes)
            assert opened(disk) is None, f"{path} cut to {size_bytes} bytes: it was longer, and that was durable"


def test_the_last_segment_zeroed_from_every_byte_on_is_a_prefix() -> None:
    """As if nothing behind had ever been written. Frames that are gone without a trace cannot be told from none."""
    checked = CheckedWal()
    models = [Model()]
    for index in range(1, 5):
        checked.save([entry(index, term=index, size_bytes=10)], HardState(index, 7, 0))
        checked.sync()
        models.append(checked.possible[0])
    make = copy_of(checked)
    (path,) = segment_paths(checked.disk)
    data = checked.disk.contents(path)
    ends = frames_of(data)
    for position in range(ends[1], ends[-1]):
        disk = make()
        disk.damage(path, position, bytes(len(data) - position))
        whole_frames = sum(end <= position or not any(data[position:end]) for end in ends[2:])
        assert opened(disk) in (models[whole_frames], None), f"byte {position}"


@pytest.mark.parametrize("hole_bytes", [8, 64, 512])
def test_a_hole_of_zeros_anywhere_loses_nothing_silently(hole_bytes: int) -> None:
    checked = finished_example()
    whole, without_last = checked.possible[0], model_before_last_sync()
    make = copy_of(checked)
    paths = segment_paths(checked.disk)
    for path in paths:
        data = checked.disk.contents(path)
        ends = frames_of(data)
        for position in range(0, len(data) - hole_bytes + 1, 8):
            disk = make()
            disk.damage(path, position, bytes(hole_bytes))
            if not any(data[position : position + hole_bytes]):
                assert opened(disk) == whole
            elif path == paths[-1] and position >= ends[-2]:
                assert opened(disk) in (whole, None, without_last)
            elif path == paths[-1] and position + hole_bytes > ends[-2] and position >= ends[1]:
                # A hole over the start of the last frame is what an unfinished sync may leave too.
                assert opened(disk) in (None, *prefixes_of(whole))
            else:
                assert opened(disk) in (whole, None), f"{path} byte {position}"


def prefixes_of(whole: Model) -> list[Model]:
    hard_states = {(4, 7, 101), (4, 7, 119)}
    starts = {(100, 4), (105, 4)}
    found = []
    for start in starts:
        base = [item for item in whole_log() if item[0] > start[0]]
        for length in range(len(base) + 1):
            found += [Model(hard_state, start, tuple(base[:length])) for hard_state in hard_states]
    assert whole in found
    return found


def whole_log() -> list[tuple[int, int, bytes]]:
    long = [entry(index, term=4, size_bytes=150) for index in range(111, 120)]
    every = entries(101, 110, term=4) + long + entries(120, 121, term=4)
    return [(item.index, item.term, item.data) for item in every]


@pytest.mark.parametrize("size_bytes", [10, 60, 140])
def test_an_unfinished_sync_torn_in_every_combination_of_sectors(size_bytes: int) -> None:
    checked = CheckedWal()
    checked.save(entries(1, 3), HardState(1, 7, 0))
    checked.sync()
    acknowledged = checked.possible[0]
    (path,) = segment_paths(checked.disk)
    begin = frames_of(checked.disk.contents(path))[-1]
    make = copy_of(checked, sector_bytes=8)
    checked.save([entry(4, size_bytes=size_bytes)], HardState(2, 3, 1))
    checked.sync()
    data = checked.disk.contents(path)
    sector_bytes = 24  # three of the disk's
    sectors = range(begin, frames_of(data)[-1], sector_bytes)
    assert 3 <= len(sectors) <= 10
    for chosen in range(2 ** len(sectors)):
        disk = make()
        for number, start in enumerate(sectors):
            if chosen >> number & 1:
                disk.damage(path, start, data[start : start + sector_bytes])
        model = opened(disk)
        lost = [data[start : start + sector_bytes] for number, start in enumerate(sectors) if not chosen >> number & 1]
        assert model == (acknowledged if any(map(any, lost)) else checked.possible[0]), f"sectors {chosen:b}"
