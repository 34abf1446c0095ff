"""The init method: `init_process_group(init_method="raftkv://a:2379,b:2379/RUN")`."""

import os
import re
import sys
import threading
from datetime import timedelta
from typing import Any, Final, Iterator

from torch.distributed.constants import default_pg_timeout

from raftkv.api.blocking.rendezvous import Store
from raftkv.api.threads_client import Client
from raftkv.common.input_text import without_login
from raftkv.errors import ConfigError, LockLost
from raftkv.torch.lifetime import check_torch, release_after_process_group, release_after_rpc
from raftkv.torch.meeting import meet, report_alive
from raftkv.torch.store import RaftKVStore
from raftkv.torch.url import RendezvousTarget, read_url

SCHEME: Final = "raftkv"
UNKNOWN: Final = -1  # torch's value for a rank or a world size that was not given
_RPC_KEY: Final = re.compile(r"(rpc_prefix_\d+)/(names|addrs)/.+")


def rendezvous(
    url: str, timeout: timedelta = default_pg_timeout, **unused: Any
) -> Iterator[tuple[RaftKVStore, int, int]]:
    """Make the store for a `raftkv://` URL. torch calls this for `init_process_group` and `init_rpc`.

    The first call of the store waits for all ranks, and raises DistStoreError if they do not arrive within `timeout`.
    `init_rpc` takes the URL as the `init_method` of its options, and needs a `world_size`.

    Args:
        url: `raftkv://[USER:PASSWORD@]HOST:PORT,HOST:PORT/RUN`. The options after `?` are `round` (by default
            RAFTKV_ROUND, or 0), `rank` and `world_size` (by default RANK and WORLD_SIZE), `ttl`, `client_timeout`
            (in seconds, by default 30), `cluster_name`, `tls`, `ca_file`, `cert_file` and `key_file`. A login
            and TLS files that it leaves out come from RAFTKV_USER, RAFTKV_PASSWORD and the related variables.
            `round` and `ttl` are as in `RaftKVStore`, and the client's options as in torchrun's `--rdzv-conf`. An
            unknown or empty option is refused. So is one with two values, unless `rank` and `world_size` are given as
            arguments: torch then passes on only the last value. Without `ttl`, the store outlasts a pause of all ranks
            of `timeout`, but at least 30 minutes and at most a week.
        timeout: How long to wait for the cluster and the other ranks. The default is that of torch's groups.
        **unused: Further arguments from torch, which are ignored.

    Yields:
        The store, the rank and the world size, once.

    Raises:
        ConfigError: The URL is invalid, or the rank or the world size is missing or out of range. This error is also a
            ValueError.

    Examples:
        ```python
        import torch.distributed as dist

        import raftkv.torch  # registers raftkv://

        dist.init_process_group("gloo", init_method="raftkv://a:2379,b:2379/run-7", rank=0, world_size=2)
        ```
    """
    target = read_url(url, os.environ)
    rank, world_size = target.rank, target.world_size
    if rank is None or world_size is None or UNKNOWN in (rank, world_size):
        raise ConfigError(
            f"{without_login(url).partition('?')[0]}: rank or world_size is missing: pass it to init_process_group or "
            "init_rpc, in the URL, or in RANK and WORLD_SIZE"
        )
    if not 0 <= rank < world_size:
        raise ConfigError(f"{without_login(url)}: rank {rank} is not below the world size, {world_size}")
    caller = sys._getframe(1).f_code.co_name
    check_torch(caller)
    store = _MeetingStore(target, rank, world_size, timeout)
    # init_rpc and init_process_group hide the store from the program, so it is released for them. Any other caller gets
    # the store, and can close it.
    if caller == "init_rpc":
        release_after_rpc(sys._getframe(1), store.release)
    try:
        yield store, rank, world_size
    except GeneratorExit:  # the caller has returned or failed
        if caller == "init_process_group" and not sys.is_finalizing():
            release_after_process_group(store, store.release)
        raise
    raise RuntimeError("one call makes one rendezvous: call init_process_group again to meet again")


class _MeetingStore(RaftKVStore):
    """A store whose ranks meet at its first call, so that it can be made before the cluster is running.

    The meeting keeps its own `timeout`, because RPC shortens the store's timeout before the first call.
    """

    def __init__(self, target: RendezvousTarget, rank: int, world_size: int, timeout: timedelta) -> None:
        client: dict[str, Any] = {"tls": None, **target.client}  # the URL may have turned the variables off
        super().__init__(target.endpoints, target.run_id, target.round, ttl=target.ttl_s, **client)
        self._has_read = self._has_entered = True  # the meeting waits for the cluster
        self._target = target
        self.set_timeout(timeout)
        self._meeting_timeout_s = timeout.total_seconds()
        self._place = rank, world_size
        self._is_open = False
        self._run_id = ""  # the run id of the ranks' store, once they have met
        self._token: int | None = None  # the token of the incarnation that `release` has left
        self._lock = threading.Lock()
        self._rpc_values: dict[str, bytes] = {}

    def get(self, key: str | bytes) -> bytes:
        """Read a key. The first read of an RPC worker's name or address prefetches those of all workers.

        Each worker of a group of fixed size writes its name once and reads all names one by one, and then does the same
        with the addresses. Other groups have no such names, and their addresses can change, so they are not cached.
        """
        if not isinstance(key, str):
            return super().get(key)
        if key not in self._rpc_values and (parts := _RPC_KEY.fullmatch(key)):
            keys = [f"{parts[1]}/names/{rank}" for rank in range(self._place[1])]
            if parts[2] == "addrs":
                names = [self._rpc_values[name].decode() for name in keys if name in self._rpc_values]
                keys = [f"{parts[1]}/addrs/{name}" for name in names]
            self._rpc_values.update(zip(keys, self.multi_get(keys), strict=True))
        return self._rpc_values.get(key) or super().get(key)

    def release(self) -> None:
        """Stop renewing the lease, and close the connections.

        A later call, such as one through `group.get_group_store()`, opens them again.
        """
        with self._lock:
            self._is_open = False
            self._clones.clear()
            self._rpc_values.clear()
            self._token = self._opened.token or self._token
            self._opened.close()
            if self._client is not None:
                self._client.close()
                self._client = None

    @property
    def _store(self) -> Store:
        if not self._is_open:  # checked without the lock too: a fork must not copy a lock that another thread holds
            with self._lock:
                if not self._is_open:
                    self._open()
        return self._opened

    def _open(self) -> None:
        target, timeout_s = self._target, self._meeting_timeout_s
        kv = self._client = self._client or Client(target.endpoints, **target.client)
        if not self._run_id:
            self._run_id = meet(
                kv,
                target.run_id,
                target.round,
                *self._place,
                ttl_s=target.ttl_s,
                timeout_s=timeout_s,
                series=target.series,
            )
        # A rank keeps the round alive from now on, also if it only reads.
        store = kv.rendezvous(self._run_id, target.round, ttl=target.ttl_s).__enter__()
        if self._token not in (None, store.token):
            store.close()
            raise LockLost("the round has ended: its process group was destroyed, or RPC was shut down")
        store._async._round.is_of_one_start = True
        report_alive(kv, self._run_id, target.round, self._place[0], target.ttl_s, store if target.series else None)
        self._opened = store
        self._is_open = True
