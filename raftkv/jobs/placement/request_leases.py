"""Releases the requests that a queue has made to its pool (fleet/grants.py), by revoking their leases."""

from contextlib import suppress

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.sansio.txn import CreateRevision, Delete, Value
from raftkv.errors import LeaseNotFound
from raftkv.jobs.storage.keys import FleetKeys


async def revoke(kv: ClientOperations, lease_id: int) -> None:
    """Revoke a request's lease.

    Unlike `revoke_all`, this raises in an outage, so that the caller retries: a grant that is left over blocks other
    requests.
    """
    with suppress(LeaseNotFound):
        await kv.lease_revoke(lease_id)


async def withdraw_unused_requests(kv: ClientOperations, keys: FleetKeys) -> None:
    """Withdraw the unused requests if the queue has no machine left, because then no placer will take them over."""
    no_machine = CreateRevision(keys.machines, prefix=True) == 0
    for entry in await kv.get_prefix(keys.requests):
        if entry.lease and not entry.value:
            is_unused = kv.txn().if_(no_machine, Value(entry.key) == b"").then(Delete(entry.key))
            if (await is_unused.commit()).succeeded:
                await revoke(kv, entry.lease)
            elif await kv.count(keys.machines):
                return
