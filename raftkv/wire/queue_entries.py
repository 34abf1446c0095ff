"""Recognizes a lock's queue entries (its holders' and waiters' keys) among other keys, for clients and members.

After `NAME/`, an entry's key begins with its lease id in hex (client/recipes/base/key_queue.py).
"""

import re
from typing import Final

WRITER: Final = b"-w"
READER: Final = b"-r"
CANDIDATE: Final = b"-e"

OWN_NAME: Final = re.compile(rb"([0-9a-f]{1,16})-[0-9a-f]{8}(-[wre])?")
"""Matches an entry name made by raftkv's clients: the lease id, a random number, and an optional mark.

The entries of locks and elections have one of the marks above. Ordinary names match too, such as `20270101-20270107`,
so a match does not prove that a key is an entry.
"""


def entry_range(prefix: bytes) -> tuple[bytes, bytes]:
    """The range that holds the keys of a lock's holders and waiters.

    Each key is `prefix` followed by a lease id in hex, which may be negative. So the range is from "-" to "g".
    """
    return prefix + b"-", prefix + b"g"


def names_lease(name: bytes, lease: int) -> bool:
    """Whether the hex number at the start of a name is the id of this lease, which is 0 for a key without a lease."""
    number = b"%x" % lease
    return bool(lease) and name.startswith(number) and not name[len(number) : len(number) + 1].isalnum()


def may_be_entry(name: bytes, lease: int) -> bool:
    """Whether a key may be an entry of a lock's queue, or was one until a later write detached it from its lease."""
    return names_lease(name, lease) or bool((match := OWN_NAME.fullmatch(name)) and match[2])
