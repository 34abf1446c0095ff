"""Console routes for worker machines: their resources, their jobs, and whether they are drained or set aside.

A queue sets a machine aside (gives it no jobs) after repeated failures. Each queue knows only its own workers, so a
machine's row combines the data of all queues that the user may read. The state shown for a machine also takes its other
queues into account. Their names come from the record that `raftkv job work` publishes about the machine.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final, Iterable

from raftkv.client.recipes.base.names import prefix_of
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.errors import InvalidRequest, KeyNotFound
from raftkv.jobs.placement.amounts import Amounts, numbers_of, without
from raftkv.jobs.placement.dispatchers import DispatcherRecord, lost_launches, read_dispatchers
from raftkv.jobs.placement.records import MachineRecord, is_silent, read_machines
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.worker.drain import DrainedMachine, drain, end_drain, read_drained
from raftkv.jobs.worker.failing_machines import FailureTable
from raftkv.jobs.worker.registry import Worker, WorkerTable, as_worker
from raftkv.server.console.call import Json, RouteCall, from_id, may_read, page, readable, to_id
from raftkv.server.console.catalog import JOBS
from raftkv.wire.commands import prefix_range_end

ACTIONS: Final = ("drain", "reinstate")
JOBS_LISTED: Final = 200


@dataclass
class _Machine:
    """What the queues say about one machine. `workers` and `drains` are keyed by queue name."""

    name: str
    workers: dict[bytes, list[Worker]] = field(default_factory=dict)
    drains: dict[bytes, DrainedMachine] = field(default_factory=dict)
    resources: dict[str, Any] = field(default_factory=dict)
    records: dict[str, MachineRecord] = field(default_factory=dict)
    """The record in which each worker publishes its resources, by worker name.

    Only `raftkv job work` publishes such a record. It writes the same record to each of its queues.
    """
    dispatcher: DispatcherRecord | None = None
    """The record if this is no machine, but a `raftkv job dispatch`."""
    has_lost_launch: bool = False
    """A dispatcher has reported that its executor cannot reach this node."""

    @property
    def queues(self) -> list[bytes]:
        return sorted(self.workers.keys() | self.drains.keys())

    @property
    def other_queues(self) -> list[bytes]:
        """The queues of the machine that the user may not read, or that were not found yet."""
        named = {prefix_of(queue)[:-1] for record in self.records.values() for queue in record.queues}
        return sorted(named.difference(self.queues))

    @property
    def state(self) -> str:
        return self.state_in(*self.queues, *self.other_queues)

    @property
    def is_busy(self) -> bool:
        has_job = any(worker.jobs for found in self.workers.values() for worker in found)
        return has_job or any(record.is_busy for record in self.records.values())

    @property
    def jobs(self) -> list[tuple[bytes, str]]:
        return sorted({(queue, job) for queue, found in self.workers.items() for one in found for job in one.jobs})

    def is_set_aside(self, queue: bytes) -> bool:
        return any(worker.is_set_aside for worker in self.workers.get(queue, ()))

    def state_in(self, *queues: bytes) -> str:
        workers = [worker for queue in queues for worker in self.workers.get(queue, ())]
        if workers and all(is_silent(worker.name, worker.resources, self.records) for worker in workers):
            return "not_answering"
        if self.has_lost_launch or (self.dispatcher and self.dispatcher.is_silent):
            return "not_answering"
        if all(queue in self.drains for queue in queues):
            return "draining" if self.is_busy else "drained"
        if any(queue in self.drains for queue in queues):
            return "partly_drained"
        return "set_aside" if any(map(self.is_set_aside, queues)) else "busy" if self.is_busy else "idle"


async def _read_all(call: RouteCall, *, with_dispatchers: bool = True) -> tuple[dict[str, _Machine], bool]:
    """The worker machines by name, and whether the catalog has finished its scan for queues."""
    catalog, machines = call.console.catalog, dict[str, _Machine]()
    is_complete = await catalog.open(JOBS)
    for queue in catalog.queues_of_machines():
        await asyncio.sleep(0)  # Let other requests run. The reads below are local and never yield.
        if not may_read(call.console.api.service, call.caller, queue.prefix, prefix_range_end(queue.prefix)):
            continue
        table = JobTable(call.kv, queue.prefix)
        workers = await WorkerTable(table, None).list()
        dispatchers = await read_dispatchers(call.kv, queue.prefix)
        lost = lost_launches(dispatchers)
        for dispatcher in dispatchers if with_dispatchers else ():
            machines[dispatcher.name] = _Machine(dispatcher.name, dispatcher=dispatcher)
            workers.append(as_worker(dispatcher, workers))
        for worker in workers:
            machine = machines.setdefault(worker.machine, _Machine(worker.machine))
            machine.workers.setdefault(queue.name, []).append(worker)
            machine.resources |= worker.resources
            machine.has_lost_launch |= worker.name in lost
        for counted in (await read_machines(call.kv, queue.prefix)).values():
            if counted.machine in machines:
                machines[counted.machine].records[counted.name] = counted
        for name, record in (await read_drained(table)).items():
            machines.setdefault(name, _Machine(name)).drains[queue.name] = record
    return machines, is_complete


async def list_(call: RouteCall) -> Json:
    """List the machines by name. `search` filters them by name, state or queue name. `dispatchers` adds those."""
    machines, is_complete = await _read_all(call, with_dispatchers=call.query.get("dispatchers") == "true")
    search, after, limit = call.query.get("search", "").casefold(), call.after.decode(errors="replace"), call.limit
    names = [name for name in sorted(machines) if search in _text_of(machines[name])]
    following = [name for name in names if name > after]
    last = following[limit - 1].encode() if len(following) > limit else None
    return page((_row(machines[name]) for name in following[:limit]), last, len(names)) | {"complete": is_complete}


def _text_of(machine: _Machine) -> str:
    state = machine.state.replace("_", " ")
    return "\n".join([machine.name, state, *map(readable, machine.queues)]).casefold()


def _row(machine: _Machine) -> Json:
    # Each `job work` process on a machine has its own part of the resources, so the parts are summed.
    records = machine.records.values()
    capacity, free = _sum(numbers_of(one.resources) for one in records), _sum(one.free for one in records)
    return {
        "name": readable(machine.name.encode()),
        "id": to_id(machine.name.encode()),
        "state": machine.state,
        "is_busy": machine.is_busy,
        "problem": "; ".join(sorted({one.problem for one in records} - {""})) or None,
        "is_absent": not machine.workers,
        "queues": [_queue_row(machine, queue) for queue in machine.queues],
        "other_queues": [readable(queue) for queue in machine.other_queues],
        "resources": machine.resources | capacity,
        "free": {name: free.get(name, 0) for name in capacity},
        "used": without(capacity, [free]),
        "pool": ", ".join(sorted({one.pool for one in records} - {""})) or None,
        "jobs_total": len(machine.jobs),
    }


def _sum(parts: Iterable[Amounts]) -> dict[str, float]:
    total: dict[str, float] = {}
    for amounts in parts:
        for name, amount in numbers_of(amounts).items():
            total[name] = total.get(name, 0) + amount
    return total


def _queue_row(machine: _Machine, queue: bytes) -> Json:
    record = machine.drains.get(queue)
    return {
        "name": readable(queue),
        "id": to_id(b"jobs:" + queue),
        "state": machine.state_in(queue),
        "drained": record and {"reason": record.reason, "who": record.who, "since": record.since or None},
    }


async def _find(call: RouteCall, machine_id: str) -> _Machine:
    """The machine with this id. Raises KeyNotFound."""
    name = from_id(machine_id)
    machine = (await _read_all(call))[0].get(name.decode(errors="replace"))
    if machine is None:
        raise KeyNotFound(f"no queue has a worker on {readable(name)!r}")
    return machine


async def show(call: RouteCall, machine_id: str) -> Json:
    """One machine, with its jobs and the actions that are possible."""
    machine = await _find(call, machine_id)
    allowed = {
        "drain": len(machine.drains) < len(machine.queues),
        "reinstate": bool(machine.drains) or any(map(machine.is_set_aside, machine.queues)),
    }
    jobs = [
        {"job": readable(job.encode()), "id": to_id(job.encode())}
        | {"queue": readable(queue), "queue_id": to_id(b"jobs:" + queue)}
        for queue, job in machine.jobs[:JOBS_LISTED]
    ]
    return _row(machine) | {"jobs": jobs, "actions": [action for action in ACTIONS if allowed[action]]}


async def change(call: RouteCall, machine_id: str) -> Json:
    """Drain or reinstate a machine in each of its queues that the user may read. The answer lists those queues."""
    action, reason = call.body.get("action"), call.body.get("reason", "")
    if action not in ACTIONS or not isinstance(reason, str):
        raise InvalidRequest(f"action must be one of {', '.join(ACTIONS)}, and reason must be text")
    machine = await _find(call, machine_id)
    with CallOutcome() as outcome:
        for queue in machine.queues:
            table = JobTable(call.kv, queue + b"/")
            done = f"{action} has changed the queues up to {readable(queue)}"
            if action == "reinstate":
                if await end_drain(table, machine.name):
                    outcome.on_changed(done)
                await FailureTable(table).reinstate(machine.name)
                outcome.on_changed(done)
            elif queue not in machine.drains:
                await drain(table, machine.name, reason, "console")
                outcome.on_changed(done)
    return {"queues": [*map(readable, machine.queues)], "other_queues": [*map(readable, machine.other_queues)]}
