"""Counter: a number that any number of clients change at once; each call counts once.

INCREMENT is one command of the replicated state machine, and a retried call returns the first answer.

`blocking/counter.py` forwards to this file.
"""

from raftkv.client.process.pickling import Remade
from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.names import prefix_of
from raftkv.client.sansio.requests import Bytes, as_bytes, as_integer
from raftkv.errors import InvalidRequest, NotANumber


class AsyncCounter(Remade):
    """A signed 64-bit number, initially 0; made by `kv.counter(name)`.

    It is stored in the key `name` as decimal text.
    """

    def __init__(self, kv: ClientOperations, name: Bytes) -> None:
        prefix_of(name)
        self._kv = kv
        self._name = as_bytes(name)

    async def add(self, delta: int = 1, *, timeout: float | None = None) -> int:
        """Add `delta`, which may be negative.

        Returns the new number. Raises NotANumber if it does not fit into 64 bits, or the key holds other data.
        """
        return await self._kv.increment(self._name, delta, timeout=timeout)

    async def value(self, *, timeout: float | None = None) -> int:
        """The current number. Raises NotANumber if the key holds other data."""
        kv = await self._kv.get_kv(self._name, timeout=timeout)
        try:
            return 0 if kv is None else int(kv.value)
        except ValueError:
            raise NotANumber() from None

    async def set(self, number: int, *, timeout: float | None = None) -> None:
        """Replace the number. Raises InvalidRequest unless it is an integer of 64 bits."""
        number = as_integer(number, "the number of a counter")
        if not -(2**63) <= number < 2**63:
            raise InvalidRequest(f"the number of a counter must fit into 64 bits, not {number}")
        await self._kv.put(self._name, str(number), timeout=timeout)
