"""The result backend of Celery.

Each result is a key that expires with its lease. A client that waits for a result sends a waiting request instead of
polling.
"""

from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Callable, Final, Iterable, Iterator, TypeVar

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import Reject
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import AsyncResult
from celery.signals import worker_process_shutdown
from kombu.utils import json

from raftkv import Get, KeyValue, ModRevision, Put, RangeResult
from raftkv.client.process import clock
from raftkv.client.process.private_names import require
from raftkv.client.recipes.base.outages import PAUSE_S
from raftkv.client.recipes.base.waiting import CONFIRM_S, Deadline, OutageLog
from raftkv.errors import Compacted, RaftKVError, RequestTooLarge
from raftkv.integrations.celery import task_retries
from raftkv.integrations.celery.address import without_password
from raftkv.integrations.celery.chords import Chords
from raftkv.integrations.celery.pieces import TOO_LARGE
from raftkv.integrations.celery.result_leases import commit, put_or_reserve, shared_lease
from raftkv.integrations.celery.result_options import find_backend
from raftkv.integrations.celery.sender import flush
from raftkv.integrations.celery.transport import CONNECTION_ERRORS

READS_MAX: Final = 100  # in one transaction
KEYS_MAX: Final = 1_000  # in one wait
WAIT_S: Final = 20.0
RESULTS_PER_S: Final = 2_000
"""Limits the rate at which pending results are read again. A single result is returned at once, many in batches."""
TEXT_CHARACTERS_MAX: Final = 20_000  # the limit for an error or a traceback in a result that is too large
MISSED_STATES_MAX: Final = 100
"""For `on_message`: the most states of a task that are fetched from the history if they were replaced unread."""

T = TypeVar("T")

_waiting: ContextVar[Deadline | None] = ContextVar("raftkv_result_deadline", default=None)
"""The deadline of the current `get()`. It also applies while Celery reads the results of the task's parents."""


@contextmanager
def _reading_until(deadline: Deadline) -> Iterator[None]:
    token = _waiting.set(deadline)
    try:
        yield
    finally:
        _waiting.reset(token)


def _shortened(meta: dict[str, Any]) -> dict[str, Any]:
    """Shrink a state that is too large: drop the arguments of `result_extended`, and cut the error and traceback."""
    shorter = meta | {name: None for name in ("args", "kwargs") if name in meta}
    if isinstance(traceback := meta["traceback"], str) and len(traceback) > TEXT_CHARACTERS_MAX:
        shorter["traceback"] = _cut(traceback)
    error = meta["result"]
    is_encoded_error = meta["status"] in states.EXCEPTION_STATES and isinstance(error, dict)
    if is_encoded_error and len(text := " ".join(map(str, error["exc_message"]))) > TEXT_CHARACTERS_MAX:
        shorter["result"] = {**error, "exc_message": [_cut(text)]}
    return shorter


def _cut(text: str) -> str:
    return f"{text[:TEXT_CHARACTERS_MAX]} [cut: {len(text)} characters are too many for a result]"


class Backend(Chords):
    """Celery's result backend for `result_backend = "raftkv://[USER:PASSWORD@]HOST:PORT,HOST:PORT[/PREFIX]"`.

    Celery creates it. Results expire after `result_expires`, `get()` waits without polling, and chords behave as with
    Redis. During an outage, a task waits until its result is stored, unless `retry_policy` or
    `result_backend_max_retries` limits that. `result_backend_transport_options` may have `timeout` (seconds for each
    call, 30 by default), `client_name`, `global_keyprefix`, `retry_policy` and `result_chord_ordered`.

    Args:
        app: The Celery application.
        url: The URL of the cluster. Whatever it leaves out comes from the RAFTKV_ environment variables.
        expires: How long results are kept, in seconds or as a timedelta. None means `result_expires`.
        **options: Further arguments of Celery's base class.

    Raises:
        ConfigError: The URL or a TLS setting is invalid.
    """

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True
    persistent = True

    def __init__(self, app: Any, url: str | None = None, expires: Any = None, **options: Any) -> None:
        super().__init__(app, url=url, expires=expires, **options)
        self.kv, prefix = find_backend(url or "", app.conf)
        self._prefix = prefix + b"r/"
        self._retry_policy = task_retries.of_results(app.conf)
        task_retries.watch_for_shutdown()

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return self.url if include_password else without_password(self.url or "")

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        """Tell `result_backend_always_retry` whether to retry. Writing a result again is harmless."""
        return isinstance(exc, CONNECTION_ERRORS) and not task_retries.must_give_up()

    def mark_as_failure(self, task_id: str, exc: BaseException, *args: Any, **options: Any) -> None:
        """Record the failure of a task, unless it is the Reject that a cold shutdown raises during an outage.

        Celery 5.6 would record that Reject as a failure. It is raised again here, so that the worker requeues the
        message, as Celery 5.7 does.
        """
        if isinstance(exc, Reject) and task_retries.is_stopping():
            raise exc
        super().mark_as_failure(task_id, exc, *args, **options)

    def _encode(self, data: Any) -> Any:
        if self.encoder is json.dumps:
            with suppress(Exception):  # after a failure, the call below raises kombu's own error
                # A member stores each value twice, so the spaces are left out.
                return self.content_type, self.content_encoding, json.dumps(data, separators=(",", ":"))
        return super()._encode(data)

    # Outages. Requests that are given to these methods must be safe to repeat.

    def _patiently(self, what: str, attempt: Callable[[], T]) -> T:
        """In a task, repeat `attempt` through an outage. Other callers, such as a web request, get the error."""
        return self._retry_policy.repeat(what, attempt) if task_retries.is_in_task() else attempt()

    def _read_until(self, deadline: Deadline, read: Callable[..., T]) -> T:
        """Repeat `read(timeout=)` through an outage. Raises Celery's TimeoutError at the deadline."""
        while True:
            try:
                # A result that is there is returned even if the timeout is 0.
                return read(timeout=min(self.kv._timeout_s, max(deadline.remaining_s, CONFIRM_S)))
            except RaftKVError as error:
                # A cluster that has never answered may be a wrong address, and an endless wait would hide that.
                is_endless = deadline.timeout_s is None
                if not task_retries.can_repeat(error) or (is_endless and not self.kv._was_reached):
                    raise
                if is_endless and task_retries.is_stopping():
                    raise
                clock.sleep(min(PAUSE_S, deadline.remaining_s))
                if deadline.has_passed:
                    raise ResultTimeout(f"The operation timed out. The cluster is away: {error}") from error
                deadline.log = deadline.log or OutageLog("still waiting for the result of a task")
                deadline.log.on_failure(error)

    # Keys and values.

    def get(self, key: bytes) -> bytes | None:
        read = partial(self.kv.get, self._prefix + key)
        deadline = _waiting.get()
        return self._patiently("read a result", read) if deadline is None else self._read_until(deadline, read)

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        read = partial(self._read, [self._prefix + key for key in keys])
        return [pair and pair.value for pair in self._patiently("read results", read)[1]]

    def set(self, key: bytes, value: str | bytes) -> None:
        self._with_lease(partial(put_or_reserve, self.kv, self._prefix + key, value))

    def delete(self, key: bytes) -> None:
        self._patiently("delete a result", partial(self.kv.delete, self._prefix + key))

    def _read(self, names: list[bytes], timeout: float | None = None) -> tuple[int, list[KeyValue | None]]:
        """Read the keys. Returns the revision of the first read, after which a wait misses no change, and the pairs.

        `timeout` is in seconds, and applies to each request.
        """
        revision, pairs, reads_max = 0, list[KeyValue | None](), READS_MAX
        while page := names[len(pairs) : len(pairs) + reads_max]:
            try:
                result = self.kv.txn().then(*map(Get, page)).commit(timeout=timeout)
            except RequestTooLarge:  # The results do not fit into one answer.
                if len(page) == 1:
                    raise
                reads_max = len(page) // 2
                continue
            revision = revision or result.revision
            for name, found in zip(page, result.responses, strict=True):
                assert isinstance(found, RangeResult), "the answer to Get"
                # The value did not fit into the answer of the transaction.
                if found.more and not found.kvs:
                    pairs.append(self.kv.get_kv(name, timeout=timeout))
                else:
                    pairs.append(found.kvs[0] if found.kvs else None)
        return revision, pairs

    def _expiring(self, ttl_s: float | None, write: Callable[[int], T]) -> T:
        """Call `write` with the id of a lease that lasts for at least `ttl_s` seconds, or with 0 for no limit."""
        if not ttl_s:
            return write(0)
        project = self.task_keyprefix.removesuffix(b"celery-task-meta-")  # Celery's `global_keyprefix`
        return shared_lease(self.kv, self._prefix + project, ttl_s).use(write)

    def _with_lease(self, write: Callable[[int], T]) -> T:
        return self._patiently("store a result", partial(self._expiring, self.expires, write))

    def _meta_of(self, task_id: str, value: bytes) -> Any:
        """Decode a result and add its task id, which is stored only in the key: it would be 1/8 of a small value."""
        return {**self.decode_result(value), "task_id": task_id}

    def _get_task_meta_for(self, task_id: str) -> Any:
        value = self.get(self.get_key_for_task(task_id))
        return self._meta_of(task_id, value) if value else {"status": states.PENDING, "result": None}

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        ttl_s = self.expires
        if state == states.FAILURE and (failure_ttl := self.app.conf.get("result_failure_expires")) is not None:
            ttl_s = self.prepare_expires(failure_ttl)
        key = self._prefix + self.get_key_for_task(task_id)
        put = partial(put_or_reserve, self.kv) if state == states.SUCCESS else self._put_unless_succeeded
        try:
            self._store(partial(self._expiring, ttl_s, partial(put, key, self.encode(meta))), state)
        except TOO_LARGE:
            shorter = _shortened(meta)
            self._store(partial(self._expiring, ttl_s, partial(put, key, self.encode(shorter))), state)
        return result

    def _store(self, write: Callable[[], None], state: str) -> None:
        # The main process of a worker stores states, too: for tasks that were revoked, or whose process has exited.
        if self.kv._was_reached or task_retries.is_in_task():
            self._retry_policy.repeat("store the state of a task", write, before_task=state == states.STARTED)
        else:
            write()

    def _put_unless_succeeded(self, key: bytes, value: str | bytes, lease_id: int) -> None:
        """Store a state unless SUCCESS is stored.

        The next try of a task can succeed before the RETRY of the previous try is stored, even between the read and the
        write here.
        """
        while True:
            stored = self.kv.get_kv(key)
            if stored is not None and self.decode(stored.value)["status"] == states.SUCCESS:
                return
            unchanged = ModRevision(key) == (0 if stored is None else stored.mod_revision)
            if commit(self.kv, [unchanged], Put(key, value, lease=lease_id)):
                return

    # Waiting.

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Any], Any] | None = None,
        on_interval: Callable[[], Any] | None = None,
        callback: Callable[..., Any] | None = None,
        propagate: bool = True,
    ) -> Any:
        if timeout is not None and (deadline := _waiting.get()) is not None:
            timeout = deadline.remaining_s  # reading the parents has used a part of the timeout
        result._maybe_set_cache(self.wait_for(result.id, timeout, interval, no_ack, on_interval, on_message))
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], Any] | None = None,
        on_message: Callable[[Any], Any] | None = None,
    ) -> Any:
        self._ensure_not_eager()
        deadline = Deadline(timeout)
        meta = None
        # Most results are written once and soon, so try a single request that waits for the result and returns it.
        first_s = min(interval or 0.5, WAIT_S, deadline.remaining_s)
        if first_s > 0 and on_message is None:
            with suppress(*CONNECTION_ERRORS):
                pair = self.kv._wait_for([self._prefix + self.get_key_for_task(task_id)], timeout=first_s).kvs[0]
                meta = pair and self._meta_of(task_id, pair.value)
        if meta and meta["status"] in states.READY_STATES:
            self._cache[task_id] = meta
        else:
            left_s = None if timeout is None else deadline.remaining_s
            _, meta = next(self.get_many([task_id], left_s, interval, no_ack, on_message, on_interval))
        if on_interval is not None and meta["status"] in states.PROPAGATE_STATES:
            with _reading_until(deadline):
                on_interval()  # Celery raises the error of a failed parent here, which is the cause of this failure
        return meta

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
        deadline = Deadline(timeout)
        names = {task_id: self._prefix + self.get_key_for_task(task_id) for task_id in task_ids}
        seen: dict[str, KeyValue] = {}  # the last version of each result that `on_message` has received
        iterations = 0
        while True:
            revision, pairs = self._read_until(deadline, partial(self._read, list(names.values())))
            for task_id, pair in zip(list(names), pairs, strict=True):
                if pair is None:
                    continue
                if on_message is not None:
                    for each in self._states_since(seen.get(task_id), pair, deadline):
                        on_message(self._meta_of(task_id, each.value))
                    seen[task_id] = pair
                meta = self._meta_of(task_id, pair.value)
                if meta["status"] in READY_STATES:
                    del names[task_id]
                    self._cache[task_id] = meta
                    yield task_id, meta
            iterations += 1
            if not names or iterations == max_iterations:
                return
            if on_interval is not None:
                with _reading_until(deadline):
                    on_interval()
            if deadline.has_passed:
                raise ResultTimeout("The operation timed out.")
            limit_s = max(0.001, min(WAIT_S if on_interval is None else interval or 0.5, deadline.remaining_s))
            try:
                self.kv._wait_for(
                    list(names.values())[:KEYS_MAX], until="changed", any=True, after=revision, timeout=limit_s
                )
            except CONNECTION_ERRORS:
                continue  # the next read shows whether the cluster is unavailable
            clock.sleep(min(interval or 0.5, len(names) / RESULTS_PER_S, deadline.remaining_s))

    def _states_since(self, seen: KeyValue | None, newest: KeyValue, deadline: Deadline) -> list[KeyValue]:
        """The versions of a result after the one that was seen, oldest first."""
        known = seen.version if seen is not None and seen.create_revision == newest.create_revision else 0
        found = [newest] if newest.version > known else []
        with suppress(Compacted):
            for _ in range(min(newest.version - known - 1, MISSED_STATES_MAX)):
                earlier = partial(self.kv.range, newest.key, revision=found[-1].mod_revision - 1)
                found += self._read_until(deadline, earlier).kvs
        return found[::-1]


def _with_deadline(get: Callable[..., T]) -> Callable[..., T]:
    """Wrap `AsyncResult.get` to set `_waiting`.

    `get()` reads the parents of a result before it tells the backend its timeout, and Celery has no hook there.
    """

    @wraps(get)
    def call(result: Any, timeout: float | None = None, *args: Any, **options: Any) -> T:
        if not isinstance(result.backend, Backend):
            return get(result, timeout, *args, **options)
        with _reading_until(Deadline(timeout)):
            return get(result, timeout, *args, **options)

    return call


require(
    "celery",
    "5.7",
    {
        AsyncResult: "_maybe_set_cache",
        KeyValueStoreBackend: "._cache _encode _ensure_not_eager _get_result_meta _get_task_meta_for _store_result "
        "_save_group _restore_group _delete_group",
    },
)
AsyncResult.get = AsyncResult.wait = _with_deadline(AsyncResult.get)


def _flush(**_: Any) -> None:
    flush()


worker_process_shutdown.connect(_flush)  # the processes of a pool exit without atexit
