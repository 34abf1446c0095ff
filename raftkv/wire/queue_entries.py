"""Recognizes a lock's queue entries (its holders' and waiters' keys) among other keys, for clients and members.

After `NAME/`, an entry's key begins with its lease id in hex (client/recipes/base/key_queue.py).
"""

import re
from typing import Final

OWN_NAME: Final = re.compile(rb"([0-9a-f]{1,16})-[0-9a-f]{8}(?:-[wre])?")
"""Matches an entry name made by raftkv's clients: the lease id, a random number, and an optional suffix.

The suffix is -w for a writer, -r for a reader, and -e for a candidate in an election.
"""


def entry_range(prefix: bytes) -> tuple[bytes, bytes]:
    """The range that holds the keys of a lock's holders and waiters.

    Each key is `prefix` followed by a lease id in hex, which may be negative. So the range is from "-" to "g".
    """
    return prefix + b"-", prefix + b"g"


def may_be_entry(name: bytes, lease: int) -> bool:
    """Whether a key may be an entry of a lock's queue.

    Its name must begin with its lease id, or match OWN_NAME. The second case covers an entry that a later write has
    detached from its lease.
    """
    return bool(lease and name.startswith(b"%x" % lease)) or OWN_NAME.fullmatch(name) is not None
