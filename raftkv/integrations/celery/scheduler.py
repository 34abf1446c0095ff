"""A scheduler for `celery beat`: any number run, one leads, and each run of a task is sent once."""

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
"""For the leadership, before beat looks whether it has to stop."""

logger = get_logger(__name__)


class Scheduler(beat.Scheduler):
    """`celery beat -S raftkv`.

    The times of the last runs are in the cluster, so another instance goes on where this one has stopped.

    It uses the cluster of `broker_url`, or else of `result_backend`, or else of the environment.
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
        """Wait to lead, or send one task that is due. Returns the seconds until the next one."""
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
        """Note the run before the task is sent. Raises FencingTokenStale if another instance leads."""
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
                self._save(entry)  # from now on, its first run is due although the leader changes
            else:
                state = json.loads(stored)
                entry.last_run_at = datetime.fromisoformat(state["last_run_at"])
                entry.total_run_count = state["total_run_count"]
        self._heap = None  # made again from these times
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
                pass  # it was lost

    def _key(self, name: str) -> bytes:
        return self._prefix + b"runs/" + quote(name, safe="").encode()
