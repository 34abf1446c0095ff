"""A scheduler for `celery beat`: any number of instances run, one leads, and no run of a task is sent twice."""

import json
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote

from celery import beat
from celery.utils.log import get_logger

from raftkv import Lock
from raftkv.errors import NotAcquired, RaftKVError
from raftkv.integrations.celery.address import LEASE_TTL_S, find, find_broker

WAIT_S: Final = 5.0
"""How long one attempt to become the leader waits, before beat checks whether it has to stop."""

logger = get_logger(__name__)


class Scheduler(beat.Scheduler):
    """A scheduler that lets several instances of beat run at once: `celery beat -S raftkv`.

    One instance leads and sends the tasks. The times of the last runs are in the cluster, so when the leader fails,
    another instance continues after `lease_ttl` seconds (in `broker_transport_options`, 10 by default). A run is
    recorded before its task is sent, so it is never sent twice, but it is skipped if the leader fails in between.

    The scheduler uses the cluster of `broker_url` if that is raftkv, otherwise that of `result_backend`, otherwise that
    of the RAFTKV_ environment variables.

    Args:
        app: The Celery application.
        *args: Further arguments of Celery's scheduler.
        **options: Further keyword arguments of Celery's scheduler.
    """

    def __init__(self, app: Any, *args: Any, **options: Any) -> None:
        broker, backend = app.conf.broker_write_url or "", str(app.conf.result_backend or "")
        broker = broker if isinstance(broker, str) else ";".join(broker)
        if broker.startswith("raftkv"):
            self.kv, prefix = find_broker(broker, app.conf.broker_transport_options, app.conf.broker_use_ssl)
        elif backend.startswith("raftkv"):
            self.kv, prefix = find(backend, None, app.conf.get("redis_backend_use_ssl"))
        else:
            self.kv, prefix = find("")
        self._prefix = prefix + b"beat/"
        self._ttl_s = (app.conf.broker_transport_options or {}).get("lease_ttl", LEASE_TTL_S)
        self._lock: Lock | None = None
        super().__init__(app, *args, **options)

    def setup_schedule(self) -> None:
        super().setup_schedule()
        self.schedule = self.data

    @property
    def info(self) -> str:
        return f"    . db -> {self.kv!r}"

    def tick(self, *args: Any, **options: Any) -> float:
        """Try to become the leader, and as the leader send one task that is due. Returns the seconds to sleep."""
        try:
            if self._lock is not None and self._lock.lost.is_set():
                self._resign()
            if self._lock is None and not self._lead():
                return 0.0
            delay_s: float = super().tick(*args, **options)
            return min(delay_s, self._lock.valid_for) if self._lock is not None else delay_s
        except RaftKVError as error:
            logger.warning("beat: this instance does not lead any more: %s", error)
            self._resign()
            return 1.0

    def reserve(self, entry: Any) -> Any:
        """Record the run before the task is sent. Raises FencingTokenStale if another instance leads."""
        following = next(entry)
        self._save(following)
        self.schedule[entry.name] = following
        return following

    def close(self) -> None:
        self._resign()
        super().close()

    def _lead(self) -> bool:
        lock = self.kv.lock(self._prefix + b"leader", ttl=self._ttl_s)
        try:
            lock.acquire(WAIT_S)
        except NotAcquired:
            return False
        self._lock = lock
        logger.info("beat: this instance leads")
        for name, entry in self.schedule.items():
            stored = self.kv.get(self._key(name))
            if stored is None:
                self._save(entry)  # so that a change of leader does not postpone the first run
            else:
                state = json.loads(stored)
                entry.last_run_at = datetime.fromisoformat(state["last_run_at"])
                entry.total_run_count = state["total_run_count"]
        self._heap = None  # Celery rebuilds its heap from these times
        return True

    def _save(self, entry: Any) -> None:
        assert self._lock is not None, "only the leader sends tasks"
        state = {"last_run_at": entry.last_run_at.isoformat(), "total_run_count": entry.total_run_count}
        self._lock.guard().put(self._key(entry.name), json.dumps(state))

    def _resign(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            try:
                lock.release()
            except RaftKVError:
                pass  # the lock was lost, or ends with its lease

    def _key(self, name: str) -> bytes:
        return self._prefix + b"runs/" + quote(name, safe="").encode()
