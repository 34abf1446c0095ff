"""Limits on the items (fields and list elements) of a request, which bound the memory that decoding it takes.

A member closes a native connection whose request exceeds them, without decoding that request. To the client, this looks
like a lost connection with an unknown outcome. So the client checks the same limits before it sends a request.
"""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:  # Importing limits loads dataclasses, which would slow the command line by 10 ms.
    from raftkv.common.limits import Limits

ARRAY_ITEMS_MAX: Final = 131_072
MAP_ENTRIES_MAX: Final = 1_024
ITEMS_PER_OPERATION: Final = 64  # for each of txn_operations_max: a comparison and an operation in both branches
_ITEMS_MIN: Final = 8_192
# The settings of a pool can have two full maps (machines and quotas), each entry with all its 16 resources.
NATIVE_ITEMS_MIN: Final = _ITEMS_MIN + 2 * MAP_ENTRIES_MAX * (2 + 2 * 16)
SMALL_REQUEST_BYTES: Final = 2 * MAP_ENTRIES_MAX
"""A request of up to this size exceeds none of these limits, because each item takes at least one byte."""


def request_items_max(limits: "Limits") -> int:
    """The most items of a request in etcd's API."""
    lists_max = max(limits.keep_alive_leases_max, limits.wait_keys_max)
    return max(_ITEMS_MIN, 2 * lists_max, ITEMS_PER_OPERATION * limits.txn_operations_max)


def native_items_max(limits: "Limits") -> int:
    """The most items of a request in the native protocol."""
    return max(request_items_max(limits), NATIVE_ITEMS_MIN)


def excess_of_items(request: Any, items_max: int) -> str:
    """Say which limit a native request exceeds, or return "". The request is (id, timeout, command)."""
    items, containers = 0, [request]
    while containers:
        container = containers.pop()
        if isinstance(container, dict):
            if len(container) > MAP_ENTRIES_MAX:
                return f"a map with {len(container)} entries, the limit is {MAP_ENTRIES_MAX}"
            container = [*container, *container.values()]
        elif len(container) > ARRAY_ITEMS_MAX:
            return f"a list with {len(container)} elements, the limit is {ARRAY_ITEMS_MAX}"
        items += len(container)
        if items > items_max:
            return f"more than {items_max} items (fields and list elements)"
        containers += [item for item in container if isinstance(item, (list, tuple, dict))]
    return ""
