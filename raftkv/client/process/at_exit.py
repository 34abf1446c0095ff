"""Revokes the leases that a program still holds when it exits without closing its clients.

This covers a normal exit, an uncaught exception, sys.exit, and the orderly shutdown of uvicorn. Otherwise the program's
locks would stay until their leases expire, and the restarted program would have to wait for them.
"""

import atexit
import os
import sys
from time import monotonic
from typing import Final, Protocol

REVOKE_S: Final = 1.0
"""The time limit for revoking the leases of all clients together. The leases also expire by themselves."""


class LeaseKeeper(Protocol):
    """An object that keeps leases alive."""

    def revoke_all(self, ends_at: float) -> None:
        """Revoke the leases of this process until `ends_at`, by the monotonic clock, without an event loop."""
        ...


_holders: set[LeaseKeeper] = set()
_exiting_process = 0
"""The id of this process once it has begun to revoke its leases."""
_wraps_raise_signal = False
_has_finalizer = False
"""Whether the finalizer is registered in this child of multiprocessing.

Such a child exits with os._exit, which skips the atexit handlers.
"""


def add(holder: LeaseKeeper) -> None:
    """Register a holder, whose leases are revoked when this process exits."""
    global _has_finalizer
    _holders.add(holder)
    if not _has_finalizer and (util := sys.modules.get("multiprocessing.util")) is not None:
        from multiprocessing import parent_process

        if parent_process() is not None:
            util.Finalize(None, _release_unless_used, exitpriority=-100)
            _has_finalizer = True
    if "uvicorn" in sys.modules:
        _release_before_own_signal()


def _release_before_own_signal() -> None:
    """Have the leases revoked when the program kills itself by `signal.raise_signal(SIGTERM)`.

    uvicorn does that after its orderly shutdown, which skips the atexit handlers. A handler for SIGTERM would not help,
    because uvicorn first restores the handler that it found at its start.
    """
    global _wraps_raise_signal
    import signal

    raise_signal = signal.raise_signal

    def release_and_raise(number: int, /) -> None:
        # Process 1 of a container survives a signal without a handler.
        if number == signal.SIGTERM and signal.getsignal(number) is signal.SIG_DFL and os.getpid() != 1:
            _release()
        raise_signal(number)

    if not _wraps_raise_signal:
        _wraps_raise_signal = True
        signal.raise_signal = release_and_raise


def end_thread_if_exiting() -> None:
    """Stop a daemon thread without a traceback if it has lost its lease only because the program exits."""
    if _exiting_process == os.getpid():
        raise SystemExit


def discard(holder: LeaseKeeper) -> None:
    """Unregister a holder that has no leases any more."""
    _holders.discard(holder)


def _release() -> None:
    global _exiting_process
    _exiting_process = os.getpid()
    ends_at = monotonic() + REVOKE_S
    for holder in list(_holders):
        try:
            holder.revoke_all(ends_at)
        except Exception:  # the program is exiting, and parts such as gRPC may be shut down already
            pass


def _release_unless_used() -> None:
    """Revoke the leases unless another thread may still use them.

    multiprocessing runs this finalizer before it joins the child's threads.
    """
    import threading

    if all(thread.daemon or thread is threading.current_thread() for thread in threading.enumerate()):
        _release()


# Registered at the first import of a client, so it runs after the handlers that the program registers later.
atexit.register(_release)
