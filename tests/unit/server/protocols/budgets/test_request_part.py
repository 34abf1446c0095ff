"""Where a native request ends, and when it is refused, without decoding it."""

import random

import msgpack
import pytest

from raftkv.common.limits import Limits
from raftkv.errors import ProtocolError, RequestTooLarge
from raftkv.server.protocols.budgets.request_part import OVERHEAD_BYTES, RequestPart
from raftkv.wire.request_items import request_items_max

LIMITS = Limits()


def random_item(source: random.Random, depth: int = 0):
    """An item of any type of msgpack."""
    sizes = (0, 1, 15, 16, 31, 32, 255, 256, 65_535, 65_536)
    kind = source.randrange(8 if depth < 4 else 6)
    if kind == 0:
        return source.choice((None, True, False))
    if kind == 1:
        return source.choice((1, -1)) * source.getrandbits(source.choice((1, 5, 7, 8, 16, 32, 63)))
    if kind in (2, 3):
        return source.random()
    if kind == 4:
        return bytes(source.choice(sizes))
    if kind == 5:
        return "x" * source.choice(sizes)
    items = [
        random_item(source, depth + 1) for _ in range(source.choice((0, 1, 3, 15, 16, 20) if depth < 2 else (0, 2)))
    ]
    return items if kind == 6 else dict(enumerate(items))


@pytest.mark.parametrize("seed", range(30))
def test_the_end_is_found_wherever_the_request_is_cut(seed):
    source = random.Random(seed)
    requests = [msgpack.packb(random_item(source), use_single_float=source.random() < 0.5) for _ in range(3)]
    data = b"".join(requests)
    part = RequestPart(
        Limits(request_bytes_max=64 << 20, append_message_bytes_max=65 << 20, peer_frame_bytes_max=66 << 20)
    )
    begin, is_complete = 0, False
    while not is_complete:
        end = begin + source.randint(1, max(2, len(data) // 5))
        is_complete = part.add(data[begin:end])
        begin = end
        assert is_complete == (end >= len(requests[0]))
    assert part.end == len(requests[0])


SMALL_ITEMS = {
    "empty lists": b"\x90",
    "empty maps": b"\x80",
    "integers": b"\x01",
    "lists of lists": b"\x91\x90",
    "floats": b"\xcb\x3f\xf0\x00\x00\x00\x00\x00\x01",
}


@pytest.mark.parametrize("item", SMALL_ITEMS.values(), ids=SMALL_ITEMS.keys())
def test_a_request_of_small_items_is_refused_early(item):
    """Decoded it would take up to 64 times as much memory.

    Both a list that announces its size, and many small lists.
    """
    for begin in (b"\x93\x01\x00\xdd" + (131_072).to_bytes(4, "big"), b"\x93\x01\x00" + b"\xdc\x10\x00" * 100):
        part = RequestPart(LIMITS)
        with pytest.raises(RequestTooLarge):  # noqa: PT012
            part.add(begin)
            for _ in range(100):
                part.add(item * 1000)
        assert len(part.data) <= 2 * request_items_max(LIMITS) * len(item)


@pytest.mark.parametrize("size_bytes", [LIMITS.request_bytes_max + 1, 2**32 - 1])
def test_a_size_over_the_limit_is_refused_when_it_is_announced(size_bytes):
    with pytest.raises(RequestTooLarge, match="request_bytes_max"):
        RequestPart(LIMITS).add(b"\x93\x01\x00\xc6" + size_bytes.to_bytes(4, "big"))


def test_the_largest_request_is_taken():
    keys = [bytes(LIMITS.key_bytes_max)] * (LIMITS.request_bytes_max // LIMITS.key_bytes_max)
    data = msgpack.packb([1, 0, [1, keys, [0] * 4096]])
    assert LIMITS.request_bytes_max < len(data) < LIMITS.request_bytes_max + OVERHEAD_BYTES
    assert RequestPart(LIMITS).add(data)


def test_types_that_the_protocol_does_not_have_are_refused():
    for first in (0xC1, 0xC7, 0xC8, 0xC9, 0xD4, 0xD8):
        with pytest.raises(ProtocolError):
            RequestPart(LIMITS).add(bytes((0x93, 0x01, first)))
