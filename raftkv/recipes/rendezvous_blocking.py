"""The blocking twin of rendezvous.py, generated from it by `make blocking-client`: do not edit."""

from typing import Sequence

from raftkv.client.pickling import Remade
from raftkv.client.requests import Bytes
from raftkv.recipes.client_protocol import BlockingHold, run
from raftkv.recipes.rendezvous import AsyncStore
from raftkv.units import Revision


class Store(Remade, BlockingHold):
    """The store of a rendezvous; made by `kv.rendezvous(run_id, round_)`.

    Its methods have the names and semantics of TCPStore's.
    Writes raise LockLost when the round that this object takes part in has ended.
    """

    _recipe = AsyncStore
    _async: AsyncStore

    @property
    def timeout(self) -> float:
        """The default timeout of calls that wait for other ranks, such as `get`, `wait` and `barrier`, in seconds."""
        return self._async.timeout

    @property
    def token(self) -> Revision | None:
        """The fencing token of the round's current incarnation; None before the first write.

        A round that ended and started again has a new one.
        """
        return self._async.token

    def set_timeout(self, timeout: float) -> None:
        """Set the default timeout in seconds. Clones and prefixed stores have their own."""
        self._async.set_timeout(timeout)

    def set(self, key: Bytes, value: Bytes) -> None:
        """Write a value. This wakes the ranks that wait for the key."""
        run(self._async.set(key, value))

    def get(self, key: Bytes, timeout: float | None = None) -> bytes:
        """Wait until the key exists and return its value. `timeout` is in seconds. Raises DeadlineExceeded."""
        return run(self._async.get(key, timeout))

    def add(self, key: Bytes, amount: int) -> int:
        """Add to a number, initially 0, which `get` returns as decimal text.

        Returns the new number. Raises NotANumber.
        """
        return run(self._async.add(key, amount))

    def append(self, key: Bytes, value: Bytes) -> None:
        """Append to a value, initially empty."""
        run(self._async.append(key, value))

    def compare_set(self, key: Bytes, expected: Bytes, desired: Bytes) -> bytes:
        """Write `desired` if the value is `expected`, or if the key is missing and `expected` is empty.

        Returns the value after that.
        If the key is missing and `expected` is not empty, it writes nothing and returns `expected`, as TCPStore does.
        """
        return run(self._async.compare_set(key, expected, desired))

    def check(self, keys: Sequence[Bytes]) -> bool:
        """Whether all keys exist; True for an empty list. A queue that is not empty counts as an existing key."""
        return run(self._async.check(keys))

    def wait(self, keys: Sequence[Bytes], timeout: float | None = None) -> None:
        """Wait until all keys exist, for `timeout` seconds at most.

        A queue that is not empty counts as an existing key. Raises DeadlineExceeded.
        """
        run(self._async.wait(keys, timeout))

    def multi_get(self, keys: Sequence[Bytes], timeout: float | None = None) -> list[bytes]:
        """Wait until all keys exist and return their values. `timeout` is in seconds. Raises DeadlineExceeded."""
        return run(self._async.multi_get(keys, timeout))

    def multi_set(self, keys: Sequence[Bytes], values: Sequence[Bytes]) -> None:
        """Write several values: up to 64 in one transaction, more in several. Raises InvalidRequest."""
        run(self._async.multi_set(keys, values))

    def delete_key(self, key: Bytes) -> bool:
        """Delete a key. Returns whether it existed."""
        return run(self._async.delete_key(key))

    def num_keys(self) -> int:
        """The number of keys of the whole round, also through a prefixed store. Queues are not counted."""
        return run(self._async.num_keys())

    def list_keys(self) -> list[bytes]:
        """The keys with this store's prefix, which is cut off. Queues are not listed."""
        return run(self._async.list_keys())

    def queue_push(self, key: Bytes, value: Bytes) -> None:
        """Append to a first-in, first-out queue. This wakes the ranks that wait for an item."""
        run(self._async.queue_push(key, value))

    def queue_pop(self, key: Bytes, block: bool = True, timeout: float | None = None) -> bytes:
        """Remove and return the first item of a queue; wait for one for `timeout` seconds at most.

        Raises DeadlineExceeded. Without `block` it does not wait, and raises QueueEmpty.
        """
        return run(self._async.queue_pop(key, block, timeout))

    def queue_len(self, key: Bytes) -> int:
        """The number of items in a queue."""
        return run(self._async.queue_len(key))

    def barrier(self, key: Bytes, world_size: int, timeout: float | None = None) -> None:
        """Wait until `world_size` ranks have called this, for `timeout` seconds at most.

        A key serves for one barrier: later calls with it return at once. Raises DeadlineExceeded.
        """
        run(self._async.barrier(key, world_size, timeout))

    def prefixed(self, prefix: Bytes) -> "Store":
        """The same store with `prefix/` in front of all keys. Prefixes can be nested, as those of PrefixStore."""
        return Store(self._async.prefixed(prefix), self._kv)

    def clone(self) -> "Store":
        """Another object for the same store, with its own timeout."""
        return Store(self._async.clone(), self._kv)

    def close(self) -> None:
        """Stop keeping the round alive. It ends `ttl` seconds after its last participant has stopped."""
        run(self._async.close())

    def __enter__(self) -> "Store":
        run(self._async.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        run(self._async.__aexit__(kind, error, trace))

    def _note_ranks(self, names: Sequence[str]) -> None:
        """Write down who takes part, by rank, for `raftkv rendezvous`."""
        run(self._async._note_ranks(names))
