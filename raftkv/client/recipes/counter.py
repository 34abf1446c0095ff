# generate-blocking: forward blocking/counter.py
"""Counter: a number that many clients can change at the same time. Each call takes effect exactly once.

INCREMENT is one command of the replicated state machine, and a retried call returns the answer of the first attempt.
"""

from raftkv.client.process.pickling import PickledByArguments
from raftkv.client.recipes.base.names import prefix_of
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.sansio.requests import Bytes, as_bytes, as_integer
from raftkv.errors import InvalidRequest, NotANumber


class AsyncCounter(PickledByArguments):
    """A signed 64-bit integer that starts at 0; made by `kv.counter(name)`.

    The number is stored as decimal text in the key `name`.
    """

    def __init__(self, kv: ClientOperations, name: Bytes) -> None:
        # The call only checks that the name is not empty.
        prefix_of(name)
        self._kv = kv
        self._name = as_bytes(name)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, (int, float)):
            raise TypeError("a counter is not its number: compare `counter.value()`, which asyncio has to await")
        return NotImplemented

    __hash__ = object.__hash__

    async def add(self, delta: int = 1, *, timeout: float | None = None) -> int:
        """Add to the counter atomically.

        Args:
            delta: The amount to add, which may be negative.
            timeout: The time limit of the call in seconds. None uses the client's default.

        Returns:
            The new number.

        Raises:
            NotANumber: The result does not fit into 64 bits, or the key holds something other than a number.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return await self._kv.increment(self._name, delta, timeout=timeout)

    async def value(self, *, timeout: float | None = None) -> int:
        """Read the counter.

        Args:
            timeout: The time limit of the call in seconds. None uses the client's default.

        Returns:
            The current number, or 0 if the key does not exist.

        Raises:
            NotANumber: The key holds something other than a number.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        kv = await self._kv.get_kv(self._name, timeout=timeout)
        try:
            return 0 if kv is None else int(kv.value)
        except ValueError:
            raise NotANumber() from None

    async def set(self, number: int, *, timeout: float | None = None) -> None:
        """Replace the number in the counter.

        Args:
            number: The new number.
            timeout: The time limit of the call in seconds. None uses the client's default.

        Raises:
            InvalidRequest: `number` is not an integer that fits into 64 bits.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        number = as_integer(number, "the number of a counter")
        if not -(2**63) <= number < 2**63:
            raise InvalidRequest(f"the number of a counter must fit into 64 bits, not {number}")
        await self._kv.put(self._name, str(number), timeout=timeout)
