"""The leader refuses an APPEND that would grow a value past the limit of native clients.

Apply enforces only the replicated limit, which is that of etcd's clients until `value_bytes_max` is set. It must not
change, because all versions apply an entry alike. Appends that are not applied yet do not count here, so simultaneous
ones can still reach the replicated limit.
"""

from typing import Final, Sequence

from raftkv.common.limits import MIB
from raftkv.errors import RaftKVError, ValueTooLarge
from raftkv.errors.base import how_to_raise
from raftkv.server.store.store import Store
from raftkv.wire.commands import APPEND, Answer, Command, failure, unwrap

# The size of a value is known only by reading it if its key is long, or if the store has no checksums. That blocks the
# event loop, so the check skips the rest of a batch after values of this total size.
READ_BYTES_MAX: Final = 4 * MIB


def refusals_of_appends(store: Store, commands: Sequence[Command]) -> dict[int, Answer]:
    """The failures of those valid writes that make a value too large, by their position in `commands`."""
    bytes_max = store.limits_in_force.native.value_bytes_max
    refusals: dict[int, Answer] = {}
    if bytes_max >= store.cluster.settings.value_bytes_max or store.is_applying:
        return refusals
    read_bytes = 0
    for position, command in enumerate(commands):
        append = unwrap(command)
        if append[0] != APPEND or read_bytes >= READ_BYTES_MAX:
            continue
        _, _, key, added_value, *_ = append  # AppendCommand
        try:
            old_bytes = store.value_bytes(key)
        except RaftKVError as error:
            refusals[position] = failure(error)
            continue
        read_bytes += old_bytes
        if old_bytes + len(added_value) > bytes_max:
            # The size is not named, because the caller's right to the key is checked only in apply.
            text = f"the value would have more than {bytes_max} bytes (value_bytes_max); "
            refusals[position] = failure(ValueTooLarge(text + how_to_raise("value_bytes_max")))
    return refusals
