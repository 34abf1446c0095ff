"""FileLock: the interface of the package filelock, for a lock that the cluster holds instead of the file system.

Reentrancy, timeouts and threads are handled by filelock's base class. That class keeps other threads from forking while
it calls `_acquire` and `_release`, so these two must not wait for other owners. `_check_give_up` waits instead.
"""

import os
from time import perf_counter
from typing import Any, Callable

import raftkv
from raftkv.client.process.private_names import require
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.errors import MissingExtra, NotAcquired, NotHeld, RaftKVError
from raftkv.integrations.shared_client import shared_client

try:
    from filelock import BaseFileLock
except ImportError:
    raise MissingExtra("raftkv.FileLock needs filelock: pip install '.[filelock]' in raftkv's clone") from None

require(
    "filelock",
    "4.7",
    {
        BaseFileLock: "_acquire _release _check_give_up _poll_delay _raise_if_hold_unusable _hold_state ._lock_path "
        "_mark_descriptor_owned _mark_descriptor_released"
    },
)

CANCEL_CHECK_S = 1.0


def lock_name(path: str) -> bytes:
    """The name of a file's lock in the cluster: its real path, relative to RAFTKV_FILELOCK_ROOT if it is below that."""
    path, root = os.path.realpath(path), os.environ.get("RAFTKV_FILELOCK_ROOT")
    if root:
        below = os.path.relpath(path, os.path.realpath(root))
        path = path if below.startswith("..") else below
    return os.fsencode(path)


class FileLock(BaseFileLock):
    """A replacement for `filelock.FileLock` whose lock is held in the cluster.

    It never touches the file, so it is safe on every file system. The lock is named by the file's real path, or by its
    path below the folder RAFTKV_FILELOCK_ROOT. The cluster is the one that RAFTKV_ENDPOINTS and the related variables
    name.

    The arguments are those of `filelock.FileLock`. Waiters are served in order, so `poll_interval` has no effect. If
    `acquire` gives up during an outage, it raises the RaftKVError instead of `filelock.Timeout`. If the lock was lost,
    the last `release` and the end of the `with` block raise LockLost.

    Attributes:
        ttl: The seconds until the lock is free if its holder fails. Set it before acquiring, on the class or on one
            object.

    Examples:
        ```python
        with raftkv.FileLock("/shared/model.lock", timeout=60):
            download_model()
        ```
    """

    ttl: float = 10.0

    _on_acquired_supported = False
    _lifetime_unsupported_reason = "its holder renews it, and `ttl` sets when it ends without one"

    @property
    def hold(self) -> raftkv.Lock:
        """The `raftkv.Lock` that this thread holds, for its `lost`, `valid_for`, `token` and `guard()`.

        Raises:
            NotHeld: This object does not hold the lock.
        """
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
        # The base class recognizes a held lock by its file descriptor. Descriptor -1 does not exist, so a forked child
        # closes nothing.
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
        return 0.0  # `_check_give_up` has waited already

    def _raise_if_hold_unusable(self) -> None:
        super()._raise_if_hold_unusable()
        self.hold.check()

    def _release(self) -> None:
        lock = self.hold
        self._mark_descriptor_released()  # first, because a lock whose release fails is no longer renewed
        lock.release()
