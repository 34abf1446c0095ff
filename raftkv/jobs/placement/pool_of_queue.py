"""Finds the pool that the jobs of a queue use."""

from typing import Final

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.jobs.placement.records import unpack_machine
from raftkv.jobs.storage.keys import FleetKeys

MACHINES_READ: Final = 4


async def pool_of_queue(kv: ClientOperations, prefix: bytes) -> str:
    """The name of the pool, or "" if no machine of the queue has one. Raises RaftKVError."""
    # All machines of a queue have the same pool, so the first keys suffice.
    found = await kv.range(prefix=FleetKeys(prefix).machines, limit=MACHINES_READ, counted=False)
    return next((record.pool for record in map(unpack_machine, found.kvs) if record is not None), "")
