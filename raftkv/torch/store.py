"""torch.distributed.Store on a raftkv cluster: a TCPStore that does not depend on the host of rank 0.

torch's C++ code reaches the object through a PrefixStore. It calls only the methods that torch dispatches to Python,
some of them in camelCase, also from C++ threads. The blocking client serves any number of threads and releases the
interpreter lock while it waits. torch drops the Python half of a store that only C++ references (pytorch#106633), so
this module references every store until it is closed, and a store references its clones.
"""

import os
import sys
from datetime import timedelta
from operator import index
from typing import Any, Callable, Final, TypeVar

import torch.distributed as dist

from raftkv.api.blocking.rendezvous import Store
from raftkv.api.threads_client import Client
from raftkv.client.process import fork
from raftkv.client.recipes.base.adapter import run
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.base.waiting import CONFIRM_S, Deadline
from raftkv.client.sansio.requests import as_bytes, check_list
from raftkv.errors import DeadlineExceeded, InvalidRequest, QueueEmpty, RaftKVError
from raftkv.rendezvous.round import round_prefix
from raftkv.torch import nccl
from raftkv.torch.meeting import wait_for_cluster
from raftkv.torch.url import CALL_TIMEOUT_S, explained, with_variables

T = TypeVar("T")

_open_stores: Final[set["RaftKVStore"]] = set()


class RaftKVStore(dist.Store):
    """A `torch.distributed.Store` that keeps its data in the cluster, so that it survives the host of rank 0.

    The methods are those of TCPStore. Calls that wait for other ranks raise DistStoreError after the store's timeout,
    which is 300 seconds until `set_timeout` changes it. `queue_pop` without blocking raises torch's QueueEmptyError on
    an empty queue. Other errors of the cluster, and the loss of the round, are raised as DistNetworkError. The store is
    not garbage-collected until `close` is called. Its first call waits for the cluster, up to the store's timeout.

    Forked DataLoader workers can use the store while their parent runs; spawned ones must open their own. The
    constructor sets GLOO_ENABLE_STORE_V2_API=1 unless that variable is set.

    Args:
        endpoints: The members of the cluster, as `HOST:PORT,HOST:PORT`.
        run_id: The id of the run, without a slash. It is the same for all ranks.
        round_: The round of the run, which is required. All ranks give the same number, and each start needs a new one,
            such as RAFTKV_JOB_START in a job of raftkv, or RAFTKV_ROUND under torchrun's backend `raftkv`.
        ttl: The seconds after which the round expires once no participant keeps it alive.
        store: A store from `kv.rendezvous` to wrap, which the caller closes. With it, `endpoints`, `run_id`, `round_`,
            `ttl` and the client's arguments are ignored. None opens a new client.
        **client: Further arguments of `raftkv.Client`. A `timeout` in seconds (here 30 by default) applies to calls
            that do not wait for other ranks. A `timeout` that is a timedelta sets the store's timeout instead.
            Without `user` or `tls`, the login or the TLS files come from RAFTKV_USER, RAFTKV_PASSWORD,
            RAFTKV_CACERT and the related variables, unless RAFTKV_ENDPOINTS names only other addresses.

    Raises:
        InvalidRequest: The round is missing, or the run id, the round or the TTL is invalid.
        ConfigError: An argument of the client or a variable is invalid.

    Examples:
        ```python
        store = RaftKVStore("a:2379,b:2379", "run-7", 1)
        dist.init_process_group("gloo", store=store, rank=0, world_size=2)
        ```
    """

    def __init__(
        self,
        endpoints: str,
        run_id: str,
        round_: int | None = None,
        *,
        ttl: float | timedelta = 30.0,
        store: Store | None = None,
        **client: Any,
    ) -> None:
        super().__init__()
        if isinstance(client.get("timeout"), timedelta):
            self.set_timeout(client.pop("timeout"))
        self._client: Client | None = None
        self._run = run_id, round_ or 0
        self._has_read = self._has_entered = False
        if store is None:
            self._client = Client(
                endpoints, **with_variables({"timeout": CALL_TIMEOUT_S, **client}, os.environ, endpoints)
            )
            try:
                store = self._client.rendezvous(run_id, round_, ttl=ttl)
            except InvalidRequest:
                self._client.close()
                raise
        self._opened = store
        self._clones: list[RaftKVStore] = []
        self._nccl_signals = nccl.Signals(self._start_reading_signals)
        _open_stores.add(self)
        # With this variable, gloo reads the addresses in lists of 128 instead of with two requests per rank. The
        # workers of torchrun inherit it.
        os.environ.setdefault("GLOO_ENABLE_STORE_V2_API", "1")

    @property
    def _store(self) -> Store:
        return self._opened

    # The methods that torch requires. Lists are checked here, so that a TypeError does not wait for the cluster.

    def set(self, key: str | bytes, value: str | bytes) -> None:
        """Write a value, and wake the ranks that wait for the key."""
        if isinstance(key, str) and nccl.ID_KEY.fullmatch(as_bytes(key)):
            self._call(lambda: run(nccl.set_id(self._store._async, key, value, self._seconds())), writes=True)
        else:
            self._call(lambda: self._store.set(key, value), writes=True)

    def get(self, key: str | bytes) -> bytes:
        """Wait until the key exists, for at most the store's timeout, and return its value."""
        return self._call(lambda: self._store.get(key, self._seconds()), wait_s=self._seconds())

    def add(self, key: str | bytes, amount: int) -> int:
        """Add to a number atomically, and return the new number. A missing key counts as 0."""
        amount = index(amount)  # TCPStore refuses a float, too
        return self._call(lambda: self._store.add(key, amount), writes=True)

    def compare_set(self, key: str | bytes, expected: str | bytes, desired: str | bytes) -> bytes:
        """Write `desired` if the value is `expected`, where an empty value also matches a missing key.

        Returns the value after the call, or `expected` if the key is still missing.
        """
        return self._call(lambda: self._store.compare_set(key, expected, desired), writes=True)

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys exist, without waiting for them."""
        check_list(keys, "keys")
        # Only a call from one of torch's C++ threads has no calling frame. The program's own calls always read.
        if sys._getframe().f_back is None and len(keys) == 1:
            key = as_bytes(keys[0])
            if nccl.SIGNAL_KEY.fullmatch(key) and not self._nccl_signals.poll(key):
                return False
        return self._call(lambda: self._store.check(keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist, for at most `timeout`. None means the store's timeout."""
        seconds = self._seconds(timeout)
        check_list(keys, "keys")
        self._call(lambda: self._store.wait(keys, seconds), wait_s=seconds)

    def delete_key(self, key: str | bytes) -> bool:
        """Delete a key or reset a barrier, and return whether it existed."""
        return self._call(lambda: self._store.delete_key(key), writes=True)

    def num_keys(self) -> int:
        """Return the number of keys in the round, without queues and barriers."""
        return self._call(lambda: self._store.num_keys())

    def clone(self) -> "RaftKVStore":
        """Return another object for the same store, on the same connections. It starts with the same timeout."""
        copy = _Clone(self)
        copy.set_timeout(self.timeout)
        return copy

    deleteKey = delete_key
    getNumKeys = num_keys
    compareSet = compare_set

    # The methods that has_extended_api announces, and those that only Python code calls.

    def has_extended_api(self) -> bool:
        """Return True, which tells torch that `append`, `multi_get` and `multi_set` are supported."""
        return True

    hasExtendedApi = has_extended_api

    def append(self, key: str | bytes, value: str | bytes) -> None:
        """Append to a value atomically. A missing key counts as empty."""
        self._call(lambda: self._store.append(key, value), writes=True)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Wait until all keys exist, for at most the store's timeout, and return their values in order."""
        check_list(keys, "keys")
        return self._call(lambda: self._store.multi_get(keys, self._seconds()), wait_s=self._seconds())

    def multi_set(self, keys: list[str], values: list[str | bytes]) -> None:
        """Write several values. Up to 64 keys with a total of 1 MiB are written atomically."""
        check_list(keys, "keys")
        self._call(lambda: self._store.multi_set(keys, values), writes=True)

    multiGet = multi_get
    multiSet = multi_set

    def queue_push(self, key: str, value: str | bytes) -> None:
        """Append an item to a first-in, first-out queue."""
        self._call(lambda: self._store.queue_push(key, value), writes=True)

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        """Remove and return the first item of a queue. With `block`, wait for an item up to the store's timeout."""
        return self._call(lambda: self._store.queue_pop(key, block, self._seconds()))

    def queue_len(self, key: str) -> int:
        """Return the number of items in a queue."""
        return self._call(lambda: self._store.queue_len(key))

    def list_keys(self) -> list[str]:
        """Return the keys of the store, without queues and barriers."""
        return [key.decode() for key in self._call(lambda: self._store.list_keys())]

    def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
        """Wait until `world_size` ranks have called this with the same key. It stays open until `delete_key`.

        `timeout` limits the wait. None means the store's timeout.
        """
        seconds = self._seconds(timeout)
        self._call(lambda: self._store.barrier(key, world_size, seconds), writes=True, wait_s=seconds)

    def close(self) -> None:
        """Stop keeping the round alive, and close the connections. Closing a clone does neither."""
        _open_stores.discard(self)
        self._clones.clear()
        if self._client is not None:
            translated(self._opened.close)
            self._client.close()

    def _start_reading_signals(self) -> None:
        fork.new_thread("raftkv-nccl", lambda: run(self._nccl_signals.read(lambda: self._store._async))).start()

    def _call(self, call: Callable[[], T], *, writes: bool = False, wait_s: float | None = None) -> T:
        """Make a call of the store. `wait_s` is its timeout if it waits for other ranks."""
        return translated(lambda: self._call_when_available(call, writes, wait_s))

    def _call_when_available(self, call: Callable[[], T], writes: bool, wait_s: float | None) -> T:
        kv = self._client
        if kv is None:
            return call()
        if not (self._has_entered if writes else self._has_read):
            deadline = Deadline(max(self._seconds(), kv._timeout_s) if wait_s is None else wait_s)
            if deadline.is_short:  # such a wait reads at least once, with the client's timeout
                deadline = Deadline(kv._timeout_s)
            try:
                wait_for_cluster(kv, *self._run, deadline, self._opened if writes else None)
            except RaftKVError as error:
                if wait_s is None or not is_temporary(error):
                    raise
                raise DeadlineExceeded(f"timeout: timed out waiting for the cluster: {explained(error)}") from error
            self._has_read, self._has_entered = True, self._has_entered or writes
        try:
            return call()
        except DeadlineExceeded as timeout:
            # The error names a key, although the cluster may be at fault. A short wait has just read from it.
            if wait_s is not None and not Deadline(wait_s).is_short:
                try:
                    kv.get_kv(round_prefix(*self._run), timeout=CONFIRM_S)
                except RaftKVError as error:
                    raise DeadlineExceeded(f"{timeout.message}; {explained(error)}") from error
            raise

    def _seconds(self, timeout: object = None) -> float:
        """A call's timeout, or for None the store's. Raises TypeError, as TCPStore does."""
        if not (timeout is None or isinstance(timeout, timedelta)):
            raise TypeError(f"timeout must be a datetime.timedelta, not {timeout!r}")
        seconds: float = (self.timeout if timeout is None else timeout).total_seconds()
        return seconds


class _Clone(RaftKVStore):
    """A clone shares everything but its timeout with the original, which references it until either is closed."""

    def __init__(self, original: RaftKVStore) -> None:
        dist.Store.__init__(self)
        self._original = original
        self._nccl_signals = original._nccl_signals
        self._clones = original._clones
        self._clones.append(self)

    @property
    def _store(self) -> Store:
        return self._original._store

    def _call_when_available(self, call: Callable[[], T], writes: bool, wait_s: float | None) -> T:
        return self._original._call_when_available(call, writes, wait_s)

    def close(self) -> None:
        if self in self._clones:
            self._clones.remove(self)


def translated(call: Callable[[], T]) -> T:
    """Return the result of `call`. Raises the exception that torch expects in place of a RaftKVError."""
    try:
        return call()
    except QueueEmpty as error:
        raise dist.QueueEmptyError(error.message) from error
    except DeadlineExceeded as error:
        raise dist.DistStoreError(error.message) from error
    except RaftKVError as error:
        raise dist.DistNetworkError(explained(error)) from error


__all__ = ["RaftKVStore"]
