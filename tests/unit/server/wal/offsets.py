"""Locates the frames in a segment."""

from raftkv.server.wal import frame


def frame_offsets(data: bytes) -> list[int]:
    """Where the frames of an undamaged segment start, and last where they end."""
    offsets = [0]
    while (found := frame.decode(memoryview(data), offsets[-1])) is not None:
        offsets.append(found.end)
    return offsets
