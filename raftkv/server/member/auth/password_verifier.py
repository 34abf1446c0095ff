"""Verifies passwords in a thread, one at a time, and caches successful results.

After a failover, all clients log in at the new leader within a second, most of them as one of a few users. So
concurrent logins with the same password share one verification. Later logins hit a cache of fast password digests,
which are keyed with a random secret of this process. Failures are not cached, so each wrong guess takes the full time.
"""

import asyncio
import os
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from typing import Any, Callable

from raftkv.common.shielded import shielded
from raftkv.errors import Overloaded, ShuttingDown, Unsupported
from raftkv.wire.passwords import verify_password

REMEMBERED_MAX = 10_000
BCRYPT_PREFIX = "$2"
# bcrypt uses only this many bytes of a password. etcd truncates a longer one, but Python's bcrypt raises an error.
BCRYPT_BYTES_MAX = 72


def _verify_bcrypt(password: str, password_hash: str) -> bool:
    """Verify the password of a user that was restored from etcd and has not changed it since."""
    try:
        import bcrypt
    except ImportError:
        raise Unsupported("passwords from etcd need the package bcrypt: install this member's extra server") from None
    try:
        return bcrypt.checkpw(password.encode(errors="surrogatepass")[:BCRYPT_BYTES_MAX], password_hash.encode())
    except ValueError:
        return False  # The hash is malformed. etcd stores whatever a client sends as a hash.


class PasswordVerifier:
    """Verifies passwords in one worker thread, for which at most `waiting_max` tasks may wait.

    Call it only from the event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, waiting_max: int) -> None:
        self._loop = loop
        self._waiting_max = waiting_max
        self._waiting = 0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="logins")
        # This no-op starts the thread now. Later, the limit on processes may prevent starting one.
        self._thread.submit(int)
        self._key = os.urandom(32)
        self._verified: OrderedDict[bytes, None] = OrderedDict()
        self._running: dict[bytes, asyncio.Task[bool]] = {}
        self.turned_away = 0

    async def verify(self, password: str, password_hash: str) -> bool:
        """Whether the password matches the hash `password_hash`. Raises Overloaded or ShuttingDown."""
        name = self._name(password, password_hash)
        if name in self._verified:
            self._verified.move_to_end(name)
            return True
        task = self._running.get(name)
        if task is None:
            task = self._running[name] = self._loop.create_task(self._compare(name, password, password_hash))
            task.add_done_callback(lambda done: self._on_compared(name, done))
        return await shielded(task)  # cancelling one waiter must not cancel the shared task

    async def _compare(self, name: bytes, password: str, password_hash: str) -> bool:
        verify = _verify_bcrypt if password_hash.startswith(BCRYPT_PREFIX) else verify_password
        found: bool = await self.run(lambda: verify(password, password_hash))
        if found:
            self._verified[name] = None
            if len(self._verified) > REMEMBERED_MAX:
                self._verified.popitem(last=False)
        return found

    def _on_compared(self, name: bytes, done: "asyncio.Task[bool]") -> None:
        del self._running[name]
        if not done.cancelled():
            done.exception()  # mark it as retrieved: all waiters may have been cancelled

    async def run(self, work: Callable[[], Any]) -> Any:
        """Run `work` in the thread. Raises Overloaded or ShuttingDown."""
        if self._waiting >= self._waiting_max:
            self.turned_away += 1
            raise Overloaded("too many logins are waiting on this member (logins_pending_max): try again later")
        self._waiting += 1
        try:
            return await self._loop.run_in_executor(self._thread, work)
        except RuntimeError as error:  # the thread has been shut down
            raise ShuttingDown() from error
        finally:
            self._waiting -= 1

    def close(self) -> None:
        """Cancel the waiting tasks."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _name(self, password: str, password_hash: str) -> bytes:
        digest = blake2b(key=self._key, digest_size=32)
        digest.update(password_hash.encode())
        digest.update(b"\0")
        digest.update(password.encode(errors="surrogatepass"))
        return digest.digest()
