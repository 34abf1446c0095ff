"""How the tasks of Airflow, Prefect and Dagster wait for a pool and hold their grant.

The id of a request names its task, and the task's log says why the request waits.
"""

import asyncio
import os
import re
import threading
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, AsyncIterator, Callable, Final, Iterator, Mapping

import raftkv
from raftkv.client.aio.home_loop import running_loop
from raftkv.client.process import clock
from raftkv.client.recipes.pool import describe_latest_start, describe_shares, reason_figures
from raftkv.errors import NotHeld, RaftKVError

FIRST_REPORT_S: Final = 1.0
REPORT_S: Final = 30.0
AHEAD_PER_REPORT: Final = 20
NAME_CHARS_MAX: Final = 119  # a request id may have 128 characters, and the random suffix takes 9

Log = Callable[[str], object]


def new_request_id(*names: str) -> str:
    """An id by which `raftkv pool queue` shows who asks, such as airflow/DAG/TASK/RUN/5f0c2a91."""
    name = re.sub(r"[^A-Za-z0-9_.:@+/-]", "_", "/".join(names))
    return f"{name[:NAME_CHARS_MAX]}/{os.urandom(4).hex()}"


async def report(kv: raftkv.AsyncClient, name: str, request_id: str, log: Log) -> None:
    """Log why the request waits, and again when the reason or its place changes. Runs until it is cancelled."""
    reported, ahead = None, 0
    await clock.sleep_async(FIRST_REPORT_S)
    while True:
        with suppress(RaftKVError):  # errors that matter are raised by `acquire`
            request = await kv.pool(name).explain(request_id)
            ahead = request.ahead or 0
            if request.reason is not None and (request.reason, request.ahead) != reported:
                reported = request.reason, request.ahead
                details = "".join(f", {what} {value}" for what, value in reason_figures(request).items())
                log(f"{request_id} waits: {request.reason}{details}; weight {request.weight:g}, {request.ahead} ahead")
                for sentence in describe_shares(request):
                    log(sentence)
                if request.starts_within is not None:
                    log(describe_latest_start(request))
        # An explanation costs a member more in a long queue, so requests far back in it ask less often.
        await clock.sleep_async(REPORT_S * max(1, ahead // AHEAD_PER_REPORT))


class PoolBlocks(AbstractContextManager[raftkv.Grant]):
    """A context manager that holds a separate grant during each `with` or `async with` block.

    Threads and tasks can share it. `options` are those of `Pool.acquire`. `describe` is called when a block begins, and
    returns the parts of the request's id and a function that logs.
    """

    def __init__(
        self,
        pool: str,
        demand: Mapping[str, int],
        options: Mapping[str, Any],
        describe: Callable[[], tuple[list[str], Log]],
    ) -> None:
        self._request = pool, demand, options
        self._describe = describe
        self._open: list[tuple[object, Any]] = []  # the blocks with their threads or tasks, in order

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_open": []}  # a pickled copy holds no grant

    def __enter__(self) -> raftkv.Grant:
        block = _hold(*self._request, *self._describe())
        grant = block.__enter__()
        self._open.append((_owner(), block))
        return grant

    def __exit__(self, *error: Any) -> None:
        if (block := self._take_own()) is not None:
            block.__exit__(*error)

    async def __aenter__(self) -> raftkv.AsyncGrant:
        block = _hold_async(*self._request, *self._describe())
        grant = await block.__aenter__()
        self._open.append((_owner(), block))
        return grant

    async def __aexit__(self, *error: Any) -> None:
        if (block := self._take_own()) is not None:
            await block.__aexit__(*error)

    def _take_own(self) -> Any:
        """Remove and return the innermost open block of this thread or task, or None if it was abandoned."""
        owner, all_open = _owner(), list(self._open)
        own = [each for each in all_open if each[0] is owner]
        # A generator may be resumed by another thread or task than the one that began its block. That is unambiguous
        # only if a single block is open.
        if not own and len(all_open) > 1:
            raise NotHeld("this block began in another thread or task: give it a grant object of its own")
        for each in (own or all_open)[-1:]:
            self._open.remove(each)
            return each[1]
        return None

    def _abandon(self) -> None:
        """Release the grants of `with` blocks that will never be resumed."""
        for each in [each for each in self._open if hasattr(each[1], "__exit__")]:
            self._open.remove(each)
            with suppress(RaftKVError):  # the grant was lost, or expires with its lease
                each[1].__exit__(None, None, None)


def _owner() -> object:
    return (running_loop() and asyncio.current_task()) or threading.current_thread()


@contextmanager
def _hold(
    name: str, demand: Mapping[str, int], options: Mapping[str, Any], owner: list[str], log: Log
) -> Iterator[raftkv.Grant]:
    request_id = options.get("request_id") or new_request_id(*owner)
    with raftkv.Client() as kv:
        reporting = kv.start(partial(report, name=name, request_id=request_id, log=log))
        try:
            grant = kv.pool(name).acquire(demand, **{**options, "request_id": request_id})
        finally:
            reporting.cancel()
        with grant:
            yield grant


@asynccontextmanager
async def _hold_async(
    name: str, demand: Mapping[str, int], options: Mapping[str, Any], owner: list[str], log: Log
) -> AsyncIterator[raftkv.AsyncGrant]:
    request_id = options.get("request_id") or new_request_id(*owner)
    async with raftkv.connect() as kv:
        reporting = asyncio.create_task(report(kv, name, request_id, log))
        try:
            grant = await kv.pool(name).acquire(demand, **{**options, "request_id": request_id})
        finally:
            reporting.cancel()
        async with grant:
            yield grant
