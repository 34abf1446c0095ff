"""The flags and conditions of watches and waits, and the stateless validation of their requests.

Both are control commands of the native protocol. protocol.py has their numbers, and layouts.py their fields.
"""

from typing import TYPE_CHECKING, Any, Final

from raftkv.errors import InvalidRequest, KeyEmpty, KeyTooLarge
from raftkv.errors.base import how_to_raise

if TYPE_CHECKING:  # Importing limits loads dataclasses, which would slow the command line by 10 ms.
    from raftkv.common.limits import Limits

# Flags of WATCH_CREATE.
WATCH_PREV_KV: Final = 1
NO_PUT: Final = 2
NO_DELETE: Final = 4
WATCH_PROGRESS_NOTIFY: Final = 8
_FLAGS: Final = 15

# Conditions of WAIT.
UNTIL_EXISTS: Final = 0
UNTIL_DELETED: Final = 1
UNTIL_CHANGED: Final = 2
UNTIL_DIFFERS: Final = 3  # Wait until the key is deleted, or is written after the revision given in the WAIT.

_INT64_MAX: Final = 2**63 - 1


def check_watch(command: list[Any], limits: "Limits") -> None:
    """Raises InvalidRequest or KeyTooLarge for an invalid WATCH_CREATE. An empty key means the first key."""
    if len(command) != 5:
        raise InvalidRequest("WATCH_CREATE must have 5 items")
    _, key, range_end, start_revision, flags = command  # WatchCommand
    if type(key) is not bytes or type(range_end) is not bytes:
        raise InvalidRequest("key and range_end of a watch must be bytes")
    if max(len(key), len(range_end)) > limits.readable_key_bytes_max + 1:
        raise KeyTooLarge(
            f"the key has more than {limits.readable_key_bytes_max} bytes (key_bytes_max); "
            + how_to_raise("key_bytes_max")
        )
    if type(start_revision) is not int or not -_INT64_MAX <= start_revision <= _INT64_MAX:
        raise InvalidRequest("the start revision must be a 64-bit integer")
    if type(flags) is not int or flags & ~_FLAGS:
        raise InvalidRequest("WATCH_CREATE has unknown flags")


def check_wait(command: list[Any], limits: "Limits") -> None:
    """Raises InvalidRequest, KeyEmpty or KeyTooLarge for an invalid WAIT."""
    if len(command) != 5:
        raise InvalidRequest("WAIT must have 5 items")
    _, condition, needs_all, keys, after = command  # WaitCommand
    if type(condition) is not int or not UNTIL_EXISTS <= condition <= UNTIL_DIFFERS or type(needs_all) is not bool:
        raise InvalidRequest("WAIT has an unknown condition")
    if type(after) is not int or not 0 <= after <= _INT64_MAX:
        raise InvalidRequest("the revision of WAIT must be an integer of 0 or more")
    if type(keys) is not list or not 0 < len(keys) <= limits.wait_keys_max:
        raise InvalidRequest(f"WAIT needs 1 to {limits.wait_keys_max} keys (wait_keys_max)")
    if {*map(type, keys)} != {bytes}:  # This avoids a Python loop: one WAIT can have thousands of keys.
        raise InvalidRequest("the key is not bytes")
    longest = max(map(len, keys))
    if b"" in keys:
        raise KeyEmpty()
    if longest > limits.readable_key_bytes_max:
        raise KeyTooLarge(
            f"the key has {longest} bytes, at most {limits.readable_key_bytes_max} are accepted (key_bytes_max); "
            + how_to_raise("key_bytes_max")
        )
