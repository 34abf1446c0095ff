"""Keeps a dispatcher registered, and answers requests for logs. It has a thread, because an executor can be slow.

While nothing changes, only leases are renewed, and no key is written. A dispatcher that cannot register still launches.
"""

import asyncio
import json
import threading
from contextlib import suppress
from typing import Any, Callable, Container, Final, Mapping, Sequence

import raftkv
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.holding import enter_lease
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.txn import Put
from raftkv.errors import LockLost, RaftKVError
from raftkv.jobs.fleet.log_transfer import LogServer, Read
from raftkv.jobs.fleet.loops import keep_trying, side_by_side
from raftkv.jobs.fleet.machine import PRESENCE_S
from raftkv.jobs.placement.dispatchers import DispatcherRecord
from raftkv.jobs.storage.keys import DispatcherKeys

REMEMBERED_S: Final = 7 * 86_400.0
CHECK_S: Final = 60.0
"""How often the record's lease is renewed, and a deleted record is written again."""
COMPARE_S: Final = 2.0
"""How often the settings of the other processes are read."""
POLL_S: Final = 0.2
START_S: Final = 5.0
STOP_S: Final = 2.0
NODES_MAX: Final = 20_000
"""The names of more nodes might not fit into one value. They can then be drained with --force."""


class Presence:
    """It is registered inside its `with` block."""

    def __init__(
        self,
        client_arguments: Mapping[str, Any],
        prefix: bytes,
        about: Callable[[], tuple[DispatcherRecord, Sequence[str]]],
        settings: str,
        logs: str,
        written: Container[str],
        say: Callable[[str], None],
        read: Read | None = None,
    ) -> None:
        """`about` returns the record and the nodes. `settings` is a digest of the template and of --no-all-jobs.

        `logs` is the only folder from which files are sent, or "". `read` replaces the plain reading of such a file.
        """
        self.is_superseded = False
        """A later process of this dispatcher has other settings. The two would replace each other's launches."""
        self._settings = settings.encode()
        self._client_arguments = client_arguments
        self._prefix = prefix
        self._about = about
        self._logs = logs
        self._written = written
        self._read = read
        self._say = say
        self._registered = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def __enter__(self) -> None:
        self._thread.start()
        self._registered.wait(START_S)

    def __exit__(self, *error: object) -> None:
        self._stopping.set()
        self._thread.join(STOP_S)

    async def _serve(self) -> None:
        try:
            async with raftkv.AsyncClient(**self._client_arguments, lease_process=False) as kv:
                loops = [keep_trying(kv, "register the dispatcher", lambda: self._stay(kv)), self._until_stopped()]
                if self._logs:
                    server = LogServer(kv, self._about()[0].name, self._written, self._read)
                    loops.append(server.serve(self._prefix, self._logs))
                await side_by_side(*loops)
        except RaftKVError as error:
            self._say(f"the dispatcher is not registered any more: {error}")

    async def _until_stopped(self) -> None:
        while not self._stopping.is_set():
            await asyncio.sleep(POLL_S)

    async def _stay(self, kv: raftkv.AsyncClient) -> None:
        presence = await enter_lease(kv, PRESENCE_S, None, "the presence of this dispatcher")
        published = None
        next_check = next_comparison = Deadline(0)
        try:
            while not presence.lost.is_set():
                if (about := self._about()) != published or next_check.has_passed:
                    await self._register(kv, presence, *about, is_new=about != published)
                    published, next_check = about, Deadline(CHECK_S)
                    self._registered.set()
                if next_comparison.has_passed:
                    was_superseded = self.is_superseded
                    self.is_superseded = await self._has_successor(kv, about[0].name)
                    next_comparison = Deadline(COMPARE_S)
                    if was_superseded and not self.is_superseded:  # The record is still that of the successor.
                        published = None
                await asyncio.sleep(POLL_S)
            raise LockLost("the presence of this dispatcher has expired")
        finally:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_S):
                    await presence.end()

    async def _has_successor(self, kv: raftkv.AsyncClient, name: str) -> bool:
        processes = await kv.get_prefix(DispatcherKeys(self._prefix).presences_of(name))
        latest = max(processes, key=lambda entry: entry.create_revision, default=None)
        return latest is not None and latest.value != self._settings

    async def _register(
        self,
        kv: raftkv.AsyncClient,
        presence: LeaseHandle,
        record: DispatcherRecord,
        nodes: Sequence[str],
        *,
        is_new: bool,
    ) -> None:
        keys = DispatcherKeys(self._prefix)
        presence_key = keys.presence(record.name, presence.id)
        # The lease is reused, so that a dispatcher which is restarted all the time leaves no leases behind.
        stored = await kv.get_kv(keys.record(record.name))
        if stored is not None and (lease := stored.lease):
            await kv.lease_keep_alive_once(lease)
            if not is_new and await kv.get_kv(presence_key) is not None:
                return
        else:
            lease = (await kv.lease_grant(REMEMBERED_S)).id
        puts = (
            Put(keys.record(record.name), record.pack(), lease=lease),
            Put(keys.nodes(record.name), json.dumps(nodes if len(nodes) <= NODES_MAX else []), lease=lease),
            Put(presence_key, self._settings, lease=presence.id),
        )
        await kv.txn().then(*puts).commit()
