# generate-blocking: rewrite blocking/key_ttl.py
"""Reads the time until a key expires, through a function that submits commands."""

from typing import Awaitable, Callable, Final

from raftkv.client.results import range_result
from raftkv.errors import DeadlineExceeded
from raftkv.wire import builders
from raftkv.wire.commands import KEYS_ONLY, Answer, Command
from raftkv.wire.layouts import LeaseTtlAnswer, view

_ATTEMPTS_MAX: Final = 100


async def remaining_seconds(submit: Callable[[Command], Awaitable[Answer]], key: bytes) -> float | None:
    """Infinity for a key without a lease, and None for a missing key. `submit` runs a RANGE or a LEASE_TTL."""
    checked_revision = 0
    for _ in range(_ATTEMPTS_MAX):
        found = range_result(await submit(builders.range_(key, flags=KEYS_ONLY))).kvs
        if not found:
            return None
        if not found[0].lease:
            return float("inf")
        if found[0].mod_revision == checked_revision:
            return 0.0
        remaining_ms = view(
            LeaseTtlAnswer, await submit(builders.lease_ttl(found[0].lease, with_keys=False))
        ).remaining_ms
        if remaining_ms > 0:
            return remaining_ms / 1000
        # Either the key is expiring, or a write has replaced its lease since the read. Another read tells which.
        checked_revision = found[0].mod_revision
    raise DeadlineExceeded(
        f"the key got a new TTL during each of {_ATTEMPTS_MAX} attempts to read it: try again", may_have_happened=False
    )
