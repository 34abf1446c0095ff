"""FileLock: the interface of the package filelock, for a lock that the cluster holds instead of the file system.

Reentrancy, timeouts and threads are those of filelock's base class. It calls `_acquire` and `_release` while it keeps
other threads from forking, so these must not wait for other owners; `_check_give_up` does.
"""

import os
from time import perf_counter
from typing import Any, Callable

import raftkv
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.errors import MissingExtra, NotAcquired, NotHeld, RaftKVError
from raftkv.integrations.shared_client import shared_client

try:
    from filelock import BaseFileLock
except ImportError:
    raise MissingExtra("raftkv.FileLock needs filelock: pip install '.[filelock]' in raftkv's clone") from None

CANCEL_CHECK_S = 1.0


def lock_name(path: str) -> bytes:
    """The name of a file's lock in the cluster: its real path, or that below the folder RAFTKV_FILELOCK_ROOT."""
    path, root = os.path.realpath(path), os.environ.get("RAFTKV_FILELOCK_ROOT")
    if root:
        below = os.path.relpath(path, os.path.realpath(root))
        path = path if below.startswith("..") else below
    return os.fsencode(path)


class FileLock(BaseFileLock):
    """A lock for code that takes one of the package filelock: safe on every file system, because it never uses the
    file.

    The arguments are those of `filelock.FileLock`. Waiters are served in order, so `poll_interval` has no effect. If
    the lock was lost, the last `release` and the end of the `with` block raise LockLost.
    """

    ttl: float = 10.0
    """Seconds until the lock is free if its holder fails. Set it before acquiring, here or for one object."""

    _on_acquired_supported = False
    _lifetime_unsupported_reason = "its holder renews it, and `ttl` sets when it ends without one"

    @property
    def hold(self) -> raftkv.Lock:
        """What this thread holds, with the `lost`, `valid_for`, `token` and `guard()` of `kv.lock`. Raises NotHeld."""
        if not self.is_locked:
            raise NotHeld(f"{self.lock_file!r} is not locked by this object")
        state: Any = self._hold_state()
        lock: raftkv.Lock = state.raftkv_lock
        return lock

    def _take(self, timeout: float | None) -> None:
        kv = shared_client()
        lock = kv.lock(lock_name(self._lock_path), ttl=self.ttl)
        state: Any = self._hold_state()
        state.raftkv_error = None
        try:
            lock.acquire(timeout)
        except NotAcquired:
            return
        except RaftKVError as error:
            if not (is_temporary(error) and kv._was_reached):
                raise
            state.raftkv_error = error  # only `_check_give_up` knows how long the caller waits
            return
        state.raftkv_lock = lock
        # The base class knows a held lock by its descriptor. This one does not exist, so a forked child closes nothing.
        self._mark_descriptor_owned(-1, (0, 0))

    def _acquire(self) -> None:
        self._take(0)

    def _check_give_up(
        self, *, blocking: bool, cancel_check: Callable[[], bool] | None, timeout: float, start_time: float
    ) -> bool:
        if super()._check_give_up(blocking=blocking, cancel_check=cancel_check, timeout=timeout, start_time=start_time):
            if (error := getattr(self._hold_state(), "raftkv_error", None)) is not None:
                raise error  # filelock.Timeout would say that another owner has the lock
            return True
        left_s = None if timeout < 0 else max(0.0, start_time + timeout - perf_counter())
        if cancel_check is not None:
            left_s = CANCEL_CHECK_S if left_s is None else min(left_s, CANCEL_CHECK_S)
        self._take(left_s)
        return False

    def _poll_delay(self, poll_interval: float, attempt: int) -> float:
        return 0.0  # it has waited

    def _raise_if_hold_unusable(self) -> None:
        super()._raise_if_hold_unusable()
        self.hold.check()

    def _release(self) -> None:
        lock = self.hold
        self._mark_descriptor_released()  # first, as a lock whose release fails is not renewed any more
        lock.release()
