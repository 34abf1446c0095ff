"""The ids of key leases. A key lease is granted for one write with a TTL, and holds only that key.

From the top, its id has a tag of 16 bits, 24 random bits, and 24 bits of a hash of those and the key. So clients and
the leader recognize such a lease without any stored mark. A random id passes for that of a given key once in 2**39.
"""

from binascii import crc32
from typing import Final

RANDOM_BYTES: Final = 3
_TAG: Final = 0x77E1  # It makes the id positive, and larger than those that clients draw for other leases.


def key_lease_id(key: bytes, random: bytes) -> int:
    """The id of a key lease for this key, given RANDOM_BYTES random bytes."""
    assert len(random) == RANDOM_BYTES, "the random part has a fixed size"
    return _TAG << 48 | int.from_bytes(random) << 24 | crc32(random + key) >> 8


def next_key_lease_id(lease_id: int, key: bytes) -> int:
    """Another id for the same key, in case that this one is in use."""
    return key_lease_id(key, ((lease_id >> 24) + 1 & 0xFFFFFF).to_bytes(RANDOM_BYTES))


def has_key_lease_tag(lease_id: int) -> bool:
    """Whether the id can be that of a key lease. This is too little evidence to revoke the lease."""
    return lease_id >> 48 == _TAG


def is_key_lease(lease_id: int, key: bytes) -> bool:
    """Whether the lease was granted for a write of this key with a TTL."""
    if not has_key_lease_tag(lease_id):
        return False
    return lease_id == key_lease_id(key, (lease_id >> 24 & 0xFFFFFF).to_bytes(RANDOM_BYTES))
