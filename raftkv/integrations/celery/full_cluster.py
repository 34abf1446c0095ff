"""Workers on a cluster that is full, or has no leases left: they use its reserve, because their work frees space."""

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from amqp.exceptions import RecoverableConnectionError
from kombu.log import get_logger

from raftkv import CreateRevision, Delete, KeyValue, ModRevision, Put
from raftkv.client.recipes.base import reserve
from raftkv.errors import FencingTokenStale, NoSpace, TooManyLeases

if TYPE_CHECKING:
    from raftkv import AsyncClient, Client, TxnResult
    from raftkv.client.sansio.txn import Txn

REFUSALS: Final = (NoSpace, TooManyLeases)
RETRY_S: Final = 2.0
KEYS_MAX: Final = 8  # per take from the reserve, which reads the values and writes them again
BYTES_MAX: Final = 256 * 1024

logger = get_logger(__name__)


class NoRoom(RecoverableConnectionError):
    """The reserve is used up, too. A worker reconnects after this error, whereas the original error would stop it."""


def is_control(key: bytes) -> bool:
    """Whether the message is remote control or a reply to it, which workers and operators need on a full cluster."""
    return key.endswith(b".pidbox") or key.rpartition(b"/")[0].endswith(b".pidbox")


async def commit(kv: "AsyncClient", txn: "Txn[Any]") -> "TxnResult":
    """Commit a transaction, from the reserve if the cluster is full. Raises NoSpace."""
    return await reserve.commit(kv, txn, ends_work=True)


def put(client: "Client", key: bytes, value: bytes = b"", lease_id: int = 0) -> None:
    """Write a key, from the reserve if the cluster is full. Raises NoRoom."""
    try:
        client.put(key, value, lease=lease_id)
    except NoSpace:
        try:
            client.start(lambda kv: commit(kv, kv.txn().then(Put(key, value, lease=lease_id)))).result()
        except NoSpace as refusal:
            raise NoRoom(str(refusal)) from refusal


async def wait(refusal: NoSpace) -> None:
    """Log that the reserve is used up, and pause before the next attempt."""
    logger.warning("messages wait until the cluster has space: %s", refusal)
    await asyncio.sleep(RETRY_S)


async def take(kv: "AsyncClient", alive: tuple[bytes, int], prefix: bytes, limit: int, held: bytes) -> list[KeyValue]:
    """Do what `take` with `move_to` does, but in a transaction, because only a transaction can use the reserve.

    `alive` is the holder's key and its create revision. Raises FencingTokenStale and NoSpace.
    """
    while found := (await kv.range(prefix=prefix, limit=min(limit, KEYS_MAX), counted=False)).kvs:
        pairs, size = list[KeyValue](), 0
        for pair in found:
            size += len(pair.value)
            if pairs and size > BYTES_MAX:
                break
            pairs.append(pair)
        moved = [pair._replace(key=held + pair.key[len(prefix) :]) for pair in pairs]
        move = kv.txn().if_(*(ModRevision(pair.key) == pair.mod_revision for pair in pairs))
        move.then(*(Delete(pair.key) for pair in pairs), *(Put(pair.key, pair.value) for pair in moved))
        done = await commit(kv, kv.txn().if_(CreateRevision(alive[0]) == alive[1]).then(move))
        if not done.succeeded:
            raise FencingTokenStale
        if cast("TxnResult", done.responses[0]).succeeded:
            return [pair._replace(create_revision=done.revision, mod_revision=done.revision) for pair in moved]
    return []
