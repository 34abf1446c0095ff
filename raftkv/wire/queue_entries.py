"""Tells the entries of a lock's queue from other keys below the lock's name. Clients and members share these rules.

After `NAME/`, an entry's key begins with its lease id in hex (client/recipes/base/key_queue.py).
"""

import re
from typing import Final

OWN_NAME: Final = re.compile(rb"([0-9a-f]{1,16})-[0-9a-f]{8}(?:-[wre])?")
"""The name of an entry that raftkv's clients make: the lease, a random number, and a mark."""


def entry_range(prefix: bytes) -> tuple[bytes, bytes]:
    """The key range below `NAME/` that can hold entries. It starts at "-", because a lease id can be negative."""
    return prefix + b"-", prefix + b"g"


def may_be_entry(name: bytes, lease: int) -> bool:
    """Whether a key with this name and lease is an entry, or may be one that a later write detached from its lease."""
    return bool(lease and name.startswith(b"%x" % lease)) or OWN_NAME.fullmatch(name) is not None
