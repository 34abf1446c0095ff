"""The leader refuses a transaction whose puts with IGNORE_VALUE would store too many bytes again.

Such a put is a few bytes in the request, but copies the key's whole value. A transaction is applied in memory as a
whole, so a small one could exhaust the memory of every member, and again at each restart. All versions must apply an
entry alike, so the limit is checked before proposing. Both branches count, because either may run.
"""

from typing import Sequence

from raftkv.common.limits import KIB, show_size
from raftkv.errors import Overloaded, RaftKVError, RequestTooLarge
from raftkv.server.store.answer_size import answer_bytes_max
from raftkv.server.store.store import Store
from raftkv.wire.commands import IGNORE_VALUE, PUT, Answer, Command, failure

VALUE_BYTES_MIN = 8 * KIB  # A smaller value counts as this much, which bounds the number of keys to look up.


def refusals_of_rewrites(store: Store, writes: Sequence[list[Command]]) -> dict[int, Answer]:
    """The failures of those valid writes that copy too much, by position. Each is given as `walk` lists it."""
    settings = store.cluster.settings
    bytes_max = answer_bytes_max(settings)
    refusals: dict[int, Answer] = {}
    checked_bytes = 0
    for position, operations in enumerate(writes):
        keys = _rewritten_keys(operations)
        if len(keys) * settings.value_bytes_max <= bytes_max:
            continue
        try:
            # The check blocks the event loop, so it does about as much for a batch as for one transaction.
            if checked_bytes > bytes_max:
                raise Overloaded("too many large transactions with ignore_value have arrived at once: try again later")
            size_bytes = _value_bytes(store, keys, bytes_max)
            checked_bytes += size_bytes
            if size_bytes > bytes_max:
                raise RequestTooLarge(
                    f"the puts with ignore_value would store more than {show_size(bytes_max)} of values again: "
                    "split the transaction"
                )
        except RaftKVError as error:
            refusals[position] = failure(error)
    return refusals


def _rewritten_keys(operations: list[Command]) -> set[bytes]:
    keys = set()
    for operation in operations:
        if operation[0] == PUT:
            _, _, key, _, _, flags = operation  # PutCommand
            if flags & IGNORE_VALUE:
                keys.add(key)
    return keys


def _value_bytes(store: Store, keys: set[bytes], bytes_max: int) -> int:
    """The size of the keys' current values. Counting stops above `bytes_max`."""
    total = 0
    for key in sorted(keys):
        total += max(store.value_bytes(key), VALUE_BYTES_MIN)
        if total > bytes_max:
            break
    return total
