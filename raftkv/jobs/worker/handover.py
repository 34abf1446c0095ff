"""Moves the claim of a running job to another lease, so that another process can continue the attempt.

A claim's key is named after its lease, so a move replaces the key, and the claim gets a new token. That is why only one
of several processes with the same token can take the claim over.

A detached claim is alone on a lease that only heartbeats renew. The id of that lease is a hash of the rest of the
claim's name, which proves that it may be revoked when the claim is released (storage/leases.py).
"""

import os
from contextlib import suppress

from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.block import free_eventually
from raftkv.client.recipes.base.outages import Expiring, while_valid
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, Put
from raftkv.common.units import Revision
from raftkv.errors import FencingTokenStale, LeaseExists, LeaseNotFound
from raftkv.jobs.model.job import replaced
from raftkv.jobs.storage.leases import lease_id_of, revoke_all
from raftkv.jobs.storage.table import JobTable, is_claim


async def move_claim(table: JobTable, job_id: str, token: Revision, key: bytes, lease_id: int, worker: str) -> Revision:
    """Replace the claim of a job's only worker by `key`, and return the new token. It can be repeated after an error.

    Raises JobNotFound, or FencingTokenStale if the claim is lost.
    """
    while True:
        try:
            job, old, *_ = await table.read_attempt(job_id, token)
        except FencingTokenStale:
            if (moved := await table.kv.get_kv(key)) is None:
                raise
            return moved.create_revision  # an unanswered write has made the move
        moves = (
            Delete(old.key),
            Delete(table.at_work_key(job_id, old.key)),
            Put(key, worker, lease=lease_id),
            Put(table.at_work_key(job_id, key), worker, lease=lease_id),
        )
        written = await table.write(job, replaced(job, owners=[worker]), is_claim(old), also=moves, ends_claim=True)
        if written is not None:
            await revoke_if_detached(table, job_id, old)
            return written.revision


async def detach_claim(
    table: JobTable, job_id: str, token: Revision, held: LeaseHandle, worker: str, ttl: float
) -> Revision:
    """Move a claim from the lease `held` to a new lease of `ttl` seconds, and return the new token."""
    kv, prefix, nonce = table.kv, table.claims_prefix(job_id), os.urandom(4).hex().encode()
    lease_id = lease_id_of(prefix, nonce)

    async def move() -> Revision:
        while True:
            with suppress(LeaseExists):  # an earlier try has granted it
                await reserve.grant(kv, ttl, lease_id, ends_work=True, holds=True)
            with suppress(LeaseNotFound):  # the lease of an earlier try can expire just now
                moved = await move_claim(table, job_id, token, b"%s%x-%s" % (prefix, lease_id, nonce), lease_id, worker)
                await kv.lease_keep_alive_once(lease_id)  # an outage since the grant must not shorten the TTL
                return moved

    async def revoke() -> None:
        with suppress(LeaseNotFound):
            await kv.lease_revoke(lease_id)

    try:
        return await while_valid(kv, held, f"detach the claim of job {job_id}", move)
    except BaseException:
        # The claim may have moved, but nobody has its token. It must not block the job for the whole TTL.
        await free_eventually(kv, Expiring(ttl), f"release the claim of job {job_id}", revoke)
        raise


def is_detached(table: JobTable, job_id: str, entry: KeyValue) -> bool:
    """Whether a claim has a lease of its own. `entry` is the claim's key in `c/` or in `u/`."""
    return entry.lease == lease_id_of(table.claims_prefix(job_id), entry.key.rpartition(b"-")[2])


async def how_to_release(table: JobTable, job_id: str) -> str:
    """For a queued job, the advice on the detached claim of its last attempt, or "" if it has none.

    The token is named because it may have been lost with the pod, and the lease can last for days.
    """
    for entry in await table.at_work(job_id):
        if is_detached(table, job_id, entry):
            return (
                f"claim is detached: if nothing works on it, `nack` with the token {entry.create_revision} is refused, "
                "but lets the job start"
            )
    return ""


async def revoke_if_detached(table: JobTable, job_id: str, entry: KeyValue) -> None:
    """Revoke the lease of a released claim if it was detached."""
    if is_detached(table, job_id, entry):
        await revoke_all(table.kv, [entry.lease])


async def confirm_end(table: JobTable, job_id: str, token: Revision) -> None:
    """Record that nobody works under a lost claim any more, so that the next attempt may start."""
    for entry in await table.at_work(job_id):
        if entry.create_revision == token:
            await table.delete_at_work(entry.key)
            await revoke_if_detached(table, job_id, entry)
