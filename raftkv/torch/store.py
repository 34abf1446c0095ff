"""torch.distributed.Store on a raftkv cluster: a TCPStore that does not depend on the host of rank 0.

torch's C++ code reaches the object through a PrefixStore. It calls only the methods that torch dispatches to Python,
some of them in camelCase, also from C++ threads. The blocking client serves any number of threads and releases the
interpreter lock while it waits. torch drops the Python half of a store that only C++ references (pytorch#106633), so
this module references every store until it is closed, and a store references its clones.
"""

import os
from datetime import timedelta
from typing import Any, Callable, Final, TypeVar

import torch.distributed as dist

from raftkv.client.blocking.rendezvous import Store
from raftkv.client.threads_client import Client
from raftkv.errors import DeadlineExceeded, QueueEmpty, RaftKVError
from raftkv.torch.url import CALL_TIMEOUT_S, explained

T = TypeVar("T")

_QueueEmptyError: Final = getattr(dist, "QueueEmptyError", dist.DistStoreError)  # older versions of torch lack it
_open_stores: Final[set["RaftKVStore"]] = set()


class RaftKVStore(dist.Store):
    """The store of one run and round: `RaftKVStore("a:2379,b:2379", "run-7", 1)`.

    `ttl`: seconds after which the round ends once no participant keeps it alive. Further arguments are those of
    `raftkv.Client`. Its `timeout` (default here: 30 s) applies to calls that do not wait for other ranks.

    Calls that wait for other ranks raise DistStoreError after the store's own timeout: 300 s, as TCPStore's.
    `set_timeout` changes it, and so does a `timeout` that is a timedelta.
    """

    def __init__(
        self,
        endpoints: str,
        run_id: str,
        round_: int = 0,
        *,
        ttl: float = 30.0,
        store: Store | None = None,
        **client: Any,
    ) -> None:
        super().__init__()
        if isinstance(client.get("timeout"), timedelta):
            self.set_timeout(client.pop("timeout"))
        self._client = None if store is not None else Client(endpoints, **{"timeout": CALL_TIMEOUT_S, **client})
        if store is None:
            assert self._client is not None, "no store is given"
            store = self._client.rendezvous(run_id, round_, ttl=ttl)
        self._opened = store
        self._clones: list[RaftKVStore] = []
        _open_stores.add(self)
        # Then gloo reads the addresses of all ranks in one request, not in two for each rank. Workers of torchrun
        # inherit it.
        os.environ.setdefault("GLOO_ENABLE_STORE_V2_API", "1")

    @property
    def _store(self) -> Store:
        return self._opened

    # The methods that torch requires.

    def set(self, key: str | bytes, value: str | bytes) -> None:
        translated(lambda: self._store.set(key, value))

    def get(self, key: str | bytes) -> bytes:
        return translated(lambda: self._store.get(key, self._seconds()))

    def add(self, key: str | bytes, amount: int) -> int:
        return translated(lambda: self._store.add(key, amount))

    def compare_set(self, key: str | bytes, expected: str | bytes, desired: str | bytes) -> bytes:
        return translated(lambda: self._store.compare_set(key, expected, desired))

    def check(self, keys: list[str]) -> bool:
        return translated(lambda: self._store.check(keys))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        seconds = self._seconds() if timeout is None else timeout.total_seconds()
        translated(lambda: self._store.wait(keys, seconds))

    def delete_key(self, key: str | bytes) -> bool:
        return translated(lambda: self._store.delete_key(key))

    def num_keys(self) -> int:
        return translated(lambda: self._store.num_keys())

    def clone(self) -> "RaftKVStore":
        """Another object for the same store, on the same connections and with the same timeout."""
        copy = _Clone(self)
        copy.set_timeout(self.timeout)
        return copy

    deleteKey = delete_key
    getNumKeys = num_keys
    compareSet = compare_set

    # The methods that has_extended_api announces, and those that only Python code calls.

    def has_extended_api(self) -> bool:
        return True

    hasExtendedApi = has_extended_api

    def append(self, key: str | bytes, value: str | bytes) -> None:
        translated(lambda: self._store.append(key, value))

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return translated(lambda: self._store.multi_get(keys, self._seconds()))

    def multi_set(self, keys: list[str], values: list[str | bytes]) -> None:
        translated(lambda: self._store.multi_set(keys, values))

    multiGet = multi_get
    multiSet = multi_set

    def queue_push(self, key: str, value: str | bytes) -> None:
        translated(lambda: self._store.queue_push(key, value))

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        return translated(lambda: self._store.queue_pop(key, block, self._seconds()))

    def queue_len(self, key: str) -> int:
        return translated(lambda: self._store.queue_len(key))

    def list_keys(self) -> list[str]:
        return [key.decode() for key in translated(lambda: self._store.list_keys())]

    def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
        seconds = self._seconds() if timeout is None else timeout.total_seconds()
        translated(lambda: self._store.barrier(key, world_size, seconds))

    def close(self) -> None:
        """Stop keeping the round alive and close the connections. Only the original store does that, not its clones."""
        _open_stores.discard(self)
        self._clones.clear()
        if self._client is not None:
            translated(self._opened.close)
            self._client.close()

    def _seconds(self) -> float:
        seconds: float = self.timeout.total_seconds()
        return seconds


class _Clone(RaftKVStore):
    """It has only a timeout of its own, and is referenced for as long as the original is open."""

    def __init__(self, original: RaftKVStore) -> None:
        dist.Store.__init__(self)
        self._original = original
        self._clones = original._clones
        self._clones.append(self)

    @property
    def _store(self) -> Store:
        return self._original._store

    def close(self) -> None:
        if self in self._clones:
            self._clones.remove(self)


def translated(call: Callable[[], T]) -> T:
    """Calls, and raises the exception that torch expects in place of a RaftKVError."""
    try:
        return call()
    except QueueEmpty as error:
        raise _QueueEmptyError(error.message) from error
    except DeadlineExceeded as error:
        raise dist.DistStoreError(error.message) from error
    except RaftKVError as error:
        raise dist.DistNetworkError(explained(error)) from error


__all__ = ["RaftKVStore"]
