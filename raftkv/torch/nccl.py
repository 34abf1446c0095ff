"""Keeps an outage of the cluster from stopping a job that uses NCCL, and keeps NCCL's polls away from the cluster.

Threads of torch's ProcessGroupNCCL poll the store for signals: keys that a rank writes when a collective has failed.
A poll that blocks holds up collectives and `destroy_process_group`, and finally makes torch abort the rank. torch
itself takes a failed poll as "no signal". So polls are answered from memory, and the keys are read in the background.

Each rank checks `exception_dump` (unless TORCH_NCCL_DUMP_ON_TIMEOUT=0) and, in some versions, `fr_hook_dump_signal`
once a second. With TORCH_NCCL_PROPAGATE_ERROR=1, it checks `remote_error:GROUP` ten times a second; a blocked poll then
aborts it after two or three times TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC. A communicator's id is set and read once.
"""

import logging
import re
import threading
from typing import Awaitable, Callable, Final

from raftkv.client.recipes.base.outages import is_temporary, through_outages
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.requests import Bytes
from raftkv.errors import ClientClosed, RaftKVError
from raftkv.rendezvous.store import AsyncStore

logger = logging.getLogger(__name__)

SIGNAL_KEY: Final = re.compile(rb"/?(?:exception_dump|fr_hook_dump_signal)|.*//cuda//remote_error:[^/]+")
ID_KEY: Final = re.compile(rb".*//cuda//(\d+|\d+:\d+|UniqueNCCLID:\d+)")
READ_PAUSE_S: Final = 2.0  # a failed rank gives the others 60 s to notice its signal


class Signals:
    """What one process knows of the signal keys. It is thread-safe.

    Polls cause the reads, so nothing runs for a job without NCCL or after its process groups are destroyed.
    `start_read` must run `read` in the background.
    """

    def __init__(self, start_read: Callable[[], object]) -> None:
        self._start_read = start_read
        self._lock = threading.Lock()
        self._polled: set[bytes] = set()  # since the last read began
        self._written: set[bytes] = set()
        self._pause: Deadline | None = None
        self._is_reading = self._has_warned = False

    def poll(self, key: bytes) -> bool:
        """Whether the key is known to have been written. It may be deleted by now, so the caller then checks it."""
        with self._lock:
            if key in self._written:
                return True
            self._polled.add(key)
            if not self._is_reading and (self._pause is None or self._pause.has_passed):
                self._start_read()
                self._is_reading = True
        return False

    def note_written(self, key: bytes) -> None:
        with self._lock:
            self._written.add(key)

    async def read(self, open_store: Callable[[], AsyncStore]) -> None:
        """Read the polled keys together."""
        with self._lock:
            keys, self._polled = list(self._polled), set()
        try:
            store = open_store()
            missing = await store._request(lambda: store._missing(keys, len(keys)))
            for key in set(keys).difference(missing):
                self.note_written(key)
            self._has_warned = False
        except RaftKVError as error:
            if not (self._has_warned or is_temporary(error) or isinstance(error, ClientClosed)):
                self._has_warned = True
                logger.warning("NCCL's error signals from other ranks cannot be read: %s", error)
        finally:
            with self._lock:
                self._is_reading, self._pause = False, Deadline(READ_PAUSE_S)


async def set_id(store: AsyncStore, key: Bytes, value: Bytes, timeout_s: float) -> None:
    """Write the id of a communicator, and wait for the cluster as long as the other ranks wait for the id.

    A group's first collective makes its communicator, which can be hours into the job.
    """
    view, deadline = store.clone(), Deadline(timeout_s)

    def attempt() -> Awaitable[None]:
        # One long call is applied once. A second call could take the first one's id for that of an earlier start.
        view._write_timeout = max(deadline.remaining_s, store._kv._timeout_s)
        return view.set(key, value)

    await through_outages(store._kv, deadline, "the cluster to store NCCL's id", attempt)
