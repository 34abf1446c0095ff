"""Finds the queues of a machine, for those who drain it. Each queue knows only its own workers."""

from contextlib import suppress
from typing import NamedTuple

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.paging import page, pages, read
from raftkv.client.recipes.jobs.drain import read_drained
from raftkv.client.recipes.jobs.failures import failures_in
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.client.recipes.jobs.workers import WorkerTable
from raftkv.client.recipes.queue_search import find_prefixes
from raftkv.errors import PermissionDenied


class QueueMachines(NamedTuple):
    """The names of the machines that one queue knows."""

    working: set[str]
    """They have a worker."""
    drained: set[str]
    failing: set[str]
    """Failures are counted for them."""

    @property
    def known(self) -> set[str]:
        return self.working | self.drained | self.failing


async def machines_of(kv: ClientOperations, prefix: bytes) -> QueueMachines:
    """Those of the queue with this prefix."""
    table, counts = JobTable(kv, prefix), prefix + b"f/"
    failing = [entry.key async for found in pages(kv, counts) for entry in found if failures_in(entry)]
    return QueueMachines(
        {worker.machine for worker in await WorkerTable(table, None).list()},
        set(await read_drained(table)),
        {key.removeprefix(counts).decode(errors="replace") for key in failing},
    )


async def machines_by_queue(kv: ClientOperations) -> dict[bytes, QueueMachines]:
    """By prefix, for all queues with a job or a machine that the user may read. Raises as `find_prefixes`."""
    found = {}
    # The first job and the first drain write the wake-up key. Before them, a queue has only workers.
    for prefix in sorted({*await find_prefixes(kv, WAKE_UP_KEY), *await find_prefixes(kv, b"v/")}):
        with suppress(PermissionDenied):
            machines = await machines_of(kv, prefix)
            if machines.known or (await read(kv, page(prefix + b"j/", limit=1, keys_only=True)))[0].kvs:
                found[prefix] = machines
    return found
