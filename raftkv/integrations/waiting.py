"""How the tasks of Airflow, Prefect and Dagster wait for a pool: under a name that people know, through outages, and
with the reason in their log.
"""

import asyncio
import os
import re
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, AsyncIterator, Callable, Final, Iterator, Mapping

import raftkv
from raftkv.client.recipes.base.waiting import OUTAGE_PAUSE_S, is_outage
from raftkv.errors import LockLost, NotAcquired, RaftKVError

FIRST_REPORT_S: Final = 1.0
REPORT_S: Final = 30.0
NAME_CHARS_MAX: Final = 119  # an id has 128

Log = Callable[[str], object]


def new_request_id(*names: str) -> str:
    """An id by which `raftkv pool queue` shows who asks, such as airflow/DAG/TASK/5f0c2a91."""
    name = re.sub(r"[^A-Za-z0-9_.:@+/-]", "_", "/".join(names))
    return f"{name[:NAME_CHARS_MAX]}/{os.urandom(4).hex()}"


async def report(kv: raftkv.AsyncClient, name: str, request_id: str, log: Log) -> None:
    """Log why the request waits, and again when the reason or its place changes. Runs until it is cancelled."""
    reported = None
    await asyncio.sleep(FIRST_REPORT_S)
    while True:
        with suppress(RaftKVError):  # `acquire` raises what matters
            request = await kv.pool(name).explain(request_id)
            if request.reason is not None and (request.reason, request.ahead) != reported:
                reported = request.reason, request.ahead
                details = "".join(f", {what} {value}" for what, value in request.details.items())
                log(f"{request_id} waits: {request.reason}{details}; weight {request.weight:g}, {request.ahead} ahead")
        await asyncio.sleep(REPORT_S)


class _Attempts:
    """Decides whether a failed `acquire` is repeated, and with which timeout."""

    def __init__(self, timeout: float | None, log: Log) -> None:
        self._ends_at = None if timeout is None else time.monotonic() + timeout
        self._log = log
        self._has_waited = False
        self.timeout = timeout

    def check(self, error: RaftKVError) -> None:
        """Raises the error, unless another attempt is to follow."""
        # A cluster that has never answered may be a wrong address, and waiting would hide that.
        self._has_waited |= isinstance(error, LockLost)
        if not (self._has_waited and is_outage(error)):
            raise error
        if self._ends_at is not None:
            self.timeout = self._ends_at - time.monotonic() - OUTAGE_PAUSE_S
            if self.timeout <= 0:
                raise NotAcquired(f"the request was not granted within the timeout: {error.message}") from error
        self._log(f"the request is made again: {error}")


@contextmanager
def hold(
    name: str, demand: Mapping[str, int], options: Mapping[str, Any], owner: list[str], log: Log
) -> Iterator[raftkv.Grant]:
    """Holds a grant of the pool `name` during the block. `options` are those of `Pool.acquire`."""
    attempts = _Attempts(options.get("timeout"), log)
    with raftkv.Client() as kv:
        while True:
            # A new id each time: the last request is there until its lease has expired.
            request_id = options.get("request_id") or new_request_id(*owner)
            reporting = kv.start(partial(report, name=name, request_id=request_id, log=log))
            try:
                changed = {"request_id": request_id, "timeout": attempts.timeout}
                grant = kv.pool(name).acquire(demand, **{**options, **changed})
                break
            except RaftKVError as error:
                attempts.check(error)
            finally:
                reporting.cancel()
            time.sleep(OUTAGE_PAUSE_S)
        with grant:
            yield grant


@asynccontextmanager
async def hold_async(
    name: str, demand: Mapping[str, int], options: Mapping[str, Any], owner: list[str], log: Log
) -> AsyncIterator[raftkv.AsyncGrant]:
    """As `hold`."""
    attempts = _Attempts(options.get("timeout"), log)
    async with raftkv.connect() as kv:
        while True:
            request_id = options.get("request_id") or new_request_id(*owner)
            reporting = asyncio.create_task(report(kv, name, request_id, log))
            try:
                changed = {"request_id": request_id, "timeout": attempts.timeout}
                grant = await kv.pool(name).acquire(demand, **{**options, **changed})
                break
            except RaftKVError as error:
                attempts.check(error)
            finally:
                reporting.cancel()
            await asyncio.sleep(OUTAGE_PAUSE_S)
        async with grant:
            yield grant
