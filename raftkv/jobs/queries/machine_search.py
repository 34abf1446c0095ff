"""Finds the queues that have jobs, and those that a machine works for. Each queue knows only its own workers."""

from contextlib import suppress
from typing import NamedTuple

from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import page, pages, read
from raftkv.client.recipes.queue_search import find_prefixes
from raftkv.errors import PermissionDenied
from raftkv.jobs.placement.dispatchers import read_dispatched_machines
from raftkv.jobs.storage.keys import COUNTER_KEY, DISPATCHER_TABLE, DOCUMENT_TABLE, MACHINE_FAILURE_TABLE, WORKER_TABLE
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.worker.drain import read_drained
from raftkv.jobs.worker.failing_machines import failures_in
from raftkv.jobs.worker.registry import WorkerTable


class QueueMachines(NamedTuple):
    """The names of the machines that one queue knows."""

    working: set[str]
    """The machines that have a worker."""
    drained: set[str]
    failing: set[str]
    """The machines for which failures are counted."""
    other_queues: dict[str, set[bytes]]
    """The prefixes of the other queues of each machine of `job work`, whether or not the user may read them."""
    dispatched: set[str]
    """The dispatchers, and the nodes of their executors."""

    @property
    def known(self) -> set[str]:
        return self.working | self.drained | self.failing | self.dispatched


async def machines_of(kv: ClientOperations, prefix: bytes) -> QueueMachines:
    """Read the machines of the queue with this prefix."""
    table, counts = JobTable(kv, prefix), prefix + MACHINE_FAILURE_TABLE
    failing = [entry.key async for found in pages(kv, counts) for entry in found if failures_in(entry)]
    workers = WorkerTable(table, None)
    return QueueMachines(
        {worker.machine for worker in await workers.list()},
        set(await read_drained(table)),
        {key.removeprefix(counts).decode(errors="replace") for key in failing},
        await workers.other_queues(),
        await read_dispatched_machines(kv, prefix),
    )


async def machines_by_queue(kv: ClientOperations) -> dict[bytes, QueueMachines]:
    """Read the machines of every queue that the user may read and that has a job or a machine.

    Returns them by the queue's prefix. Raises the errors of `find_prefixes`.
    """
    found = {}
    # The first job or drain writes the wake-up key. Until then, a queue can be found only by its runners.
    for prefix in await find_prefixes(kv, WAKE_UP_KEY, WORKER_TABLE, DISPATCHER_TABLE):
        with suppress(PermissionDenied):
            machines = await machines_of(kv, prefix)
            if machines.known or await _has_jobs(kv, prefix):
                found[prefix] = machines
    return found


async def queues_with_jobs(kv: ClientOperations) -> list[bytes]:
    """The sorted prefixes of the queues that have a job and that the user may read. Raises as `find_prefixes` does."""
    found = []
    # A queue whose jobs have never been queued has a counter, but no wake-up key.
    for prefix in await find_prefixes(kv, WAKE_UP_KEY, COUNTER_KEY):
        with suppress(PermissionDenied):
            if await _has_jobs(kv, prefix):
                found.append(prefix)
    return found


async def _has_jobs(kv: ClientOperations, prefix: bytes) -> bool:
    return bool((await read(kv, page(prefix + DOCUMENT_TABLE, limit=1, keys_only=True)))[0].kvs)
