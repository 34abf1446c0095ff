"""The results of Celery's tasks.

Each is a key that expires by its lease, and a client that asks for one waits at the cluster instead of polling.
"""

import threading
from contextlib import suppress
from functools import partial
from time import monotonic, sleep
from typing import Any, Callable, Final, Iterable, Iterator

from celery import states
from celery.exceptions import TimeoutError as ResultTimeout
from celery.signals import worker_process_shutdown

import raftkv
from raftkv import Get, ModRevision, Put, RangeResult
from raftkv.client.process import fork
from raftkv.client.sansio.txn import Compare
from raftkv.errors import LeaseNotFound
from raftkv.integrations.celery.address import find, without_password
from raftkv.integrations.celery.chords import Chords
from raftkv.integrations.celery.transport import CONNECTION_ERRORS, flush

RESULTS_PER_LEASE: Final = 5_000
LEASE_USED: Final = 0.05
"""The part of its lifetime for which a lease gets new results. They live longer by as much."""
READS_MAX: Final = 100  # in one transaction
KEYS_MAX: Final = 1_000  # in one wait
WAIT_S: Final = 20.0
RESULTS_PER_S: Final = 2_000
"""How fast it reads results again that are not ready. One is returned at once, a thousand of them in groups."""


class _SharedLease:
    """A lease for the results of one process. Nothing renews it."""

    def __init__(self, kv: raftkv.Client, ttl_s: float) -> None:
        self._kv = kv
        self._ttl_s = ttl_s
        self._lock = threading.Lock()
        self._id = self._uses_left = 0
        self._used_until = 0.0

    def take(self) -> int:
        """Its id, for one result."""
        with self._lock:
            if not self._uses_left or monotonic() > self._used_until:
                self._used_until = monotonic() + self._ttl_s * LEASE_USED
                self._id = self._kv.lease_grant(self._ttl_s * (1 + LEASE_USED)).id
                self._uses_left = RESULTS_PER_LEASE
            self._uses_left -= 1
            return self._id

    def forget(self) -> None:
        """It has ended: somebody has revoked it."""
        self._uses_left = 0


_leases: dict[tuple[raftkv.Client, int, float], _SharedLease] = {}


class Backend(Chords):
    """`result_backend = "raftkv://..."`."""

    supports_autoexpire = True
    supports_native_join = True
    persistent = True

    def __init__(self, app: Any, url: str | None = None, expires: Any = None, **options: Any) -> None:
        super().__init__(app, url=url, expires=expires, **options)
        self.kv, prefix = find(url or "", app.conf.result_backend_transport_options)
        self._prefix = prefix + b"r/"

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return self.url if include_password else without_password(self.url or "")

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, CONNECTION_ERRORS)  # writing a result again changes nothing

    # Keys and values.

    def get(self, key: bytes) -> bytes | None:
        return self.kv.get(self._prefix + key)

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        names = [self._prefix + key for key in keys]
        return [pair and pair.value for pair in self._read(names)[1]]

    def set(self, key: bytes, value: str | bytes) -> None:
        self._with_lease(lambda lease_id: self.kv.put(self._prefix + key, value, lease=lease_id))

    def delete(self, key: bytes) -> None:
        self.kv.delete(self._prefix + key)

    def _read(self, names: list[bytes]) -> tuple[int, list[raftkv.KeyValue | None]]:
        """A revision before which nothing was missed, and the keys."""
        revision, pairs = 0, list[raftkv.KeyValue | None]()
        for start in range(0, len(names), READS_MAX):
            page = names[start : start + READS_MAX]
            result = self.kv.txn().then(*map(Get, page)).commit()
            revision = revision or result.revision
            for name, found in zip(page, result.responses, strict=True):
                assert isinstance(found, RangeResult), "the answer to Get"
                pairs.append(found.kvs[0] if found.kvs else self.kv.get_kv(name) if found.more else None)
        return revision, pairs

    def _shared_lease(self) -> _SharedLease:
        key = self.kv, fork.generation, self.expires
        return _leases.get(key) or _leases.setdefault(key, _SharedLease(self.kv, self.expires))

    def _lease_id(self) -> int:
        return self._shared_lease().take() if self.expires else 0

    def _with_lease(self, write: Callable[[int], Any]) -> Any:
        try:
            return write(self._lease_id())
        except LeaseNotFound:
            self._shared_lease().forget()
            return write(self._lease_id())

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        key, value = self.get_key_for_task(task_id), self.encode({**meta, "task_id": task_id})
        if state == states.SUCCESS:
            self.set(key, value)
        else:
            self._set_unless_succeeded(self._prefix + key, value)
        return result

    def _set_unless_succeeded(self, key: bytes, value: str | bytes) -> None:
        """The next try of a task can succeed before its RETRY is stored, also between the read and the write here."""
        while True:
            stored = self.kv.get_kv(key)
            if stored is not None and self.decode(stored.value)["status"] == states.SUCCESS:
                return
            unchanged = ModRevision(key) == (0 if stored is None else stored.mod_revision)
            if self._with_lease(partial(self._put_if, unchanged, key, value)):
                return

    def _put_if(self, condition: Compare, key: bytes, value: str | bytes, lease_id: int) -> bool:
        return self.kv.txn().if_(condition).then(Put(key, value, lease=lease_id)).commit().succeeded

    # Waiting.

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], Any] | None = None,
    ) -> Any:
        self._ensure_not_eager()
        meta = self._wait_for_one(task_id, timeout, interval, on_interval)
        if on_interval is not None and meta["status"] in states.PROPAGATE_STATES:
            on_interval()  # Celery raises the error of a failed parent here, which is the cause of this failure
        return meta

    def _wait_for_one(
        self, task_id: str, timeout: float | None, interval: float, on_interval: Callable[[], Any] | None
    ) -> Any:
        # Most results are written once and soon, so one request waits for the result and brings it.
        first_s = min(interval or 0.5, WAIT_S if timeout is None else timeout)
        begun = monotonic()
        if first_s > 0:
            with suppress(*CONNECTION_ERRORS):
                pair = self.kv.wait(self._prefix + self.get_key_for_task(task_id), timeout=first_s)
                if pair and (meta := self.decode_result(pair.value))["status"] in states.READY_STATES:
                    self._cache[task_id] = meta
                    return meta
        left_s = None if timeout is None else timeout - (monotonic() - begun)
        return next(self.get_many([task_id], timeout=left_s, interval=interval, on_interval=on_interval))[1]

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Any], Any] | None = None,
        on_interval: Callable[[], Any] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
    ) -> Iterator[tuple[str, Any]]:
        self._ensure_not_eager()
        ends_at = None if timeout is None else monotonic() + timeout
        ids = list(dict.fromkeys(task_ids))
        iterations = 0
        while True:
            names = {task_id: self._prefix + self.get_key_for_task(task_id) for task_id in ids}
            revision, pairs = self._read(list(names.values()))
            for task_id, pair in zip(ids, pairs, strict=True):
                meta = pair and self.decode_result(pair.value)
                if meta and meta["status"] in READY_STATES:
                    del names[task_id]
                    self._cache[task_id] = meta
                    if on_message is not None:
                        on_message(meta)
                    yield task_id, meta
            ids, iterations = list(names), iterations + 1
            if not ids or iterations == max_iterations:
                return
            if ends_at is not None and monotonic() >= ends_at:
                raise ResultTimeout("The operation timed out.")
            if on_interval is not None:
                on_interval()
            limit_s = WAIT_S if on_interval is None else interval or 0.5
            if ends_at is not None:
                limit_s = max(0.001, min(limit_s, ends_at - monotonic()))
            try:
                self.kv.wait_for(
                    list(names.values())[:KEYS_MAX], until="changed", any=True, after=revision, timeout=limit_s
                )
            except CONNECTION_ERRORS:
                continue  # a short wait can fail during an election. The read has the client's whole timeout
            sleep(min(interval or 0.5, len(ids) / RESULTS_PER_S))


def _flush(**_: Any) -> None:
    flush()


worker_process_shutdown.connect(_flush)  # the processes of a pool end without atexit
