"""A flipped bit of a frame is found by the checksum, wherever it is. Other damage is not taken for one."""

from random import Random

import pytest

from raftkv.server.wal import flipped_bit, frame

OFFSET = 4096 - 64


def frame_of(size_bytes: int) -> bytes:
    header, body, _ = frame.encode([Random(1).randbytes(size_bytes)], batch=7, offset=OFFSET, seed=12345)
    return header + body


def repaired(damaged: bytes) -> bytes | None:
    return flipped_bit.repaired(memoryview(bytes(OFFSET) + damaged + bytes(100)), OFFSET)


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [1, 8, 25, 300])
def test_every_bit(size_bytes: int) -> None:
    whole = frame_of(size_bytes)
    for bit in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        assert repaired(bytes(damaged)) == whole, f"bit {bit}"


@pytest.mark.slow
def test_two_bits_and_missing_bytes_are_no_flipped_bit() -> None:
    source = Random(2)
    whole = frame_of(300)
    for _ in range(60):
        damaged = bytearray(whole)
        for bit in source.sample(range(8 * len(whole)), 2):
            damaged[bit // 8] ^= 1 << bit % 8
        assert repaired(bytes(damaged)) is None
        start = source.randrange(len(whole) - 16)
        assert repaired(whole[:start] + bytes(16) + whole[start + 16 :]) is None
    assert repaired(whole[:100]) is None


@pytest.mark.slow
def test_long_frames_have_a_second_checksum() -> None:
    """The longer the frame, the more often other damage looks like a flipped bit."""
    source = Random(3)
    whole = frame_of(300_000)
    for bit in (0, 40, 255, 256, 300, *source.sample(range(8 * len(whole)), 5)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        assert repaired(bytes(damaged)) == whole, f"bit {bit}"
    damaged = bytearray(whole)
    damaged[5000:5512] = source.randbytes(512)
    prefix, right = damaged[: frame.HEADER_BYTES - 4], frame.checksum_of(bytes(damaged))
    looks_repaired = prefix + right.to_bytes(4, "little") + damaged[frame.HEADER_BYTES :]
    assert frame.has_right_checksum(bytes(looks_repaired))
    looks_repaired[-10] ^= 1
    assert repaired(bytes(looks_repaired)) is None


def test_where_nothing_was_written_there_is_nothing_to_repair() -> None:
    assert repaired(bytes(64)) is None
