"""Releases what a program still holds when it ends without closing its clients.

It ends after its last line, an uncaught exception, or sys.exit. Its locks would stay until their leases expire, and the
same program, started again, would wait for them.
"""

import atexit
import sys
from time import monotonic
from typing import Final, Protocol

REVOKE_S: Final = 1.0
"""For the leases of all clients together. They also expire by themselves."""


class Holder(Protocol):
    """Keeps leases alive."""

    def revoke_all(self, ends_at: float) -> None:
        """Revoke the leases of this process until `ends_at`, by the monotonic clock, without an event loop."""
        ...


_holders: set[Holder] = set()
_is_told = False
"""Whether this process, as a child of multiprocessing, will call `_release`.

It ends by os._exit, which skips atexit.
"""


def add(holder: Holder) -> None:
    """Have it revoke its leases at the end of this process."""
    global _is_told
    _holders.add(holder)
    if not _is_told and (util := sys.modules.get("multiprocessing.util")) is not None:
        from multiprocessing import parent_process

        if parent_process() is not None:
            util.Finalize(None, _release_unless_used, exitpriority=-100)
            _is_told = True


def discard(holder: Holder) -> None:
    """It holds nothing any more."""
    _holders.discard(holder)


def _release() -> None:
    ends_at = monotonic() + REVOKE_S
    for holder in list(_holders):
        try:
            holder.revoke_all(ends_at)
        except Exception:  # whatever is gone already, such as gRPC: the program has ended
            pass


def _release_unless_used() -> None:
    """multiprocessing waits for the threads of a child only after this."""
    import threading

    if all(thread.daemon or thread is threading.current_thread() for thread in threading.enumerate()):
        _release()


atexit.register(_release)  # with the first import of a client, so after the handlers that a program adds later
