"""Gives a round one proxy at a time, and each proxy a store without the keys of an earlier one.

Most writes of TCPStore's protocol have no answer, so two proxies could not keep their order. The key `proxy` of the
round names the proxy that serves it. A proxy that stops empties that value. torch never reconnects, so the ranks of the
next proxy are a new start, and that proxy deletes the round's values, queues and barriers.
"""

import asyncio
import os
import socket
from contextlib import suppress
from typing import Final

from raftkv.client.recipes.base.names import printable
from raftkv.client.sansio.txn import Delete, Put, Value, missing
from raftkv.errors import InvalidRequest, RaftKVError
from raftkv.rendezvous.store import DATA_FOLDERS, AsyncStore
from raftkv.torch.proxy_tls import KEY_VARIABLE

RELEASE_S: Final = 2.0


class ProxyClaim:
    """One proxy's claim of the round of `store`."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store
        self._own = f"{os.urandom(8).hex()} {socket.gethostname()} (pid {os.getpid()})".encode()

    @property
    def _key(self) -> bytes:
        return self._store._round.prefix + b"proxy"

    async def take(self) -> None:
        """Raises InvalidRequest if the round has another proxy. After any other RaftKVError, call it again."""
        if self._store._round.is_of_one_start:
            return  # torchrun has made the round for this listener.
        store, key = self._store, self._key
        # The first write enters the round. A proxy that is refused again and again would thus keep a dead one's claim.
        holder = await store._kv.get(key)
        while not holder:
            old = [] if holder is None else [Delete(prefix=store._round.prefix + name) for name in DATA_FOLDERS]
            is_free = missing(key) if holder is None else Value(key) == b""
            done = await store._commit([is_free], Put(key, self._own, lease=store._lease_id), *old)
            holder = self._own if done.succeeded else await store._kv.get(key)
        if holder != self._own:
            raise InvalidRequest(
                f"{store._round.title} already has a proxy, on {printable(holder.partition(b' ')[2])}, and ranks that "
                f"use two would read stale values. Let all ranks use that one, with the same {KEY_VARIABLE}. If it was "
                "killed, choose another round (--round), or wait until this one has expired"
            )

    async def release(self, *, has_served: bool) -> None:
        """Let the next proxy have the round. In an outage, it has to wait until the round has expired."""
        if not self._store._round.is_of_one_start:
            store, key = self._store, self._key
            freed = Put(key, "", lease=store._lease_id) if has_served else Delete(key)
            with suppress(RaftKVError, TimeoutError):
                async with asyncio.timeout(RELEASE_S):
                    await store._commit([Value(key) == self._own], freed)
