"""How the entries of a lock's queue are told from other keys below its name. Clients and members share these rules.

The name of an entry, behind `NAME/`, begins with the id of its lease in hex (client/recipes/base/key_queue.py).
"""

import re
from typing import Final

OWN_NAME: Final = re.compile(rb"([0-9a-f]{1,16})-[0-9a-f]{8}(?:-[wre])?")
"""The name of an entry that raftkv's clients make: the lease, a random number, and a mark."""


def entry_range(prefix: bytes) -> tuple[bytes, bytes]:
    """The part of `NAME/` in which entries can be. The id of a lease can be negative."""
    return prefix + b"-", prefix + b"g"


def may_be_entry(name: bytes, lease: int) -> bool:
    """Whether a key with this name and lease is an entry, or may be one that a later write took off its lease."""
    return bool(lease and name.startswith(b"%x" % lease)) or OWN_NAME.fullmatch(name) is not None
