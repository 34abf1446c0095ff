"""Tells a job with several proxies, once, that it uses the store in a way in which a read can be stale.

Only one proxy keeps the order of its clients' requests (proxy_order.py). A key that is set once and then awaited is
safe with any number of proxies, and process groups do nothing else. A program is exposed if it changes a value, or
reads without waiting. The proxy cannot see a barrier, so it also warns a program that already reads its writes back.
"""

import re
from typing import Callable, Final

from raftkv.client.recipes.base.names import printable
from raftkv.rendezvous.store import BACKEND_PREFIX
from raftkv.torch.nccl import SIGNAL_KEY

KEYS_MAX: Final = 10_000
"""How many keys are remembered. Later ones are not, which only costs the warning."""
_OF_BACKEND: Final = re.compile(BACKEND_PREFIX)


class Exposure:
    """Watches the requests of an agent's proxies, one round after the other.

    `log` gets the warning. `remedy` is a further way out, as the end of a sentence.
    """

    def __init__(self, log: Callable[[str], None], remedy: str = "") -> None:
        self._log = log
        self._remedy = remedy
        self._values: dict[int, int] = {}  # the hashes of keys, and of their values
        self._has_warned = False

    def begin_round(self) -> None:
        self._values.clear()

    def note_set(self, key: bytes, value: bytes) -> None:
        if self._has_warned:
            return
        if self._values.get(hash(key), hash(value)) != hash(value):
            self.note("changes the value of", key)
        elif len(self._values) < KEYS_MAX:
            self._values[hash(key)] = hash(value)

    def note(self, action: str, key: bytes | None = None) -> None:
        """Warn that a rank does this, unless the key is one of torch's own."""
        if self._has_warned or (key is not None and (_OF_BACKEND.search(key) or SIGNAL_KEY.fullmatch(key))):
            return
        self._has_warned = True
        what = action if key is None else f"{action} {printable(key)!r}"
        self._log(
            f"a rank {what} in the store, but the hosts of this job have separate listeners. So a read after a barrier "
            "can miss what a rank of another host wrote before it. Let the writer read a key back before the barrier"
            f"{self._remedy}"
        )
