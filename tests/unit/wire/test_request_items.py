"""The client refuses exactly the requests for whose items a member would close the connection."""

import msgpack
import pytest

from raftkv.common.limits import Limits
from raftkv.errors import RequestTooLarge
from raftkv.server.protocols.budgets.request_part import RequestPart
from raftkv.wire.pools import RESOURCES_MAX
from raftkv.wire.protocol import unpack_request
from raftkv.wire.request_items import (
    ARRAY_ITEMS_MAX,
    MAP_ENTRIES_MAX,
    NATIVE_ITEMS_MIN,
    excess_of_items,
    native_items_max,
)

SHAPES = {
    "items": (Limits(), lambda extra: [{"a": (1, 2)}, [0] * (NATIVE_ITEMS_MIN - 9 + extra)]),
    "list": (Limits(txn_operations_max=10_000), lambda extra: [0] * (ARRAY_ITEMS_MAX + extra)),
    "map": (Limits(), lambda extra: [dict.fromkeys(range(MAP_ENTRIES_MAX + extra))]),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_client_and_the_member_have_the_same_limit(shape):
    limits, command = SHAPES[shape]

    def decode(request):
        RequestPart(limits).add(msgpack.packb(request))
        unpack_request(msgpack.packb(request), limits)

    at_limit, above = (1, 0, command(0)), (1, 0, command(1))
    decode(at_limit)
    assert not excess_of_items(at_limit, native_items_max(limits))
    with pytest.raises((RequestTooLarge, ValueError)):
        decode(above)
    assert excess_of_items(above, native_items_max(limits))


def test_the_largest_settings_of_a_pool_fit():
    full = {str(entry): dict.fromkeys(range(RESOURCES_MAX), 1) for entry in range(MAP_ENTRIES_MAX)}
    assert not excess_of_items((1, 0, [{"machines": full, "quotas": full}]), NATIVE_ITEMS_MIN)
