"""How the proxy's requests wait for a cluster that is unavailable or full, and what the proxy logs about that.

TCPStore's protocol can report a failure only by closing the connection, and torch never opens another one. So a request
has no timeout of its own.
"""

import asyncio
import logging
from typing import Awaitable, Callable, Final, TypeVar

from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary
from raftkv.errors import RaftKVError

logger = logging.getLogger(__name__)

SLOW_S: Final = 5.0  # longer than an election

T = TypeVar("T")


class ProxyRetries:
    """Repeats the requests of one proxy.

    Logs one line when a request begins to wait, and one when none waits any more.
    """

    def __init__(self, slow_s: float = SLOW_S) -> None:
        self._slow_s = slow_s
        self._waiting: set[object] = set()
        self._began_at: float | None = None  # when the logged outage began

    async def __call__(self, attempt: Callable[[], Awaitable[T]], is_repeatable: bool) -> T:
        """Return the result of `attempt`, and repeat it after temporary errors. Raises any other error.

        If `is_repeatable` is false, the attempt is repeated only if it certainly was not applied.
        """
        loop, request = asyncio.get_running_loop(), object()
        timer = loop.call_later(self._slow_s, self._on_waiting, request, f"no answer for {self._slow_s:g} s")
        try:
            while True:
                try:
                    result = await attempt()
                    break
                except RaftKVError as error:
                    if not is_temporary(error) or (error.may_have_happened and not is_repeatable):
                        raise
                    self._on_waiting(request, f"{error.code}: {error.message}")
                await asyncio.sleep(PAUSE_S)
        finally:
            timer.cancel()
            has_waited = request in self._waiting
            self._waiting.discard(request)
        # A full cluster answers reads, so only a request that has waited shows that the outage is over.
        if has_waited and not self._waiting and self._began_at is not None:
            # The round may have expired meanwhile, so this does not say that the store works.
            logger.warning(
                "the ranks' store gets answers from the cluster again after %.0f s", loop.time() - self._began_at
            )
            self._began_at = None
        return result

    def _on_waiting(self, request: object, cause: str) -> None:
        if not self._waiting:
            self._began_at = asyncio.get_running_loop().time()
            logger.warning("the ranks' store waits for the cluster: %s", cause)
        self._waiting.add(request)
