"""What an operator sees of a run of torchrun, and how it is closed."""

from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.paging import pages
from raftkv.client.recipes.rendezvous.model import (
    GONE,
    TORCHRUN,
    FoundRun,
    Participant,
    RendezvousRun,
    state_by_lease,
    unseen,
)
from raftkv.client.recipes.rendezvous.torchrun import older
from raftkv.client.recipes.rendezvous.torchrun.records import (
    CLOSED,
    ENDED,
    RUNNING,
    WAITING,
    Run,
    RunKeys,
    unpack_node,
    unpack_run,
)
from raftkv.client.recipes.rendezvous.torchrun.rules import Census
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import ModRevision, Put
from raftkv.errors import LeaseNotFound


async def read_torchrun(kv: ClientOperations, found: FoundRun) -> RendezvousRun:
    """Describe a run with the nodes of its last round, and the nodes that wait for the next round."""
    key = await kv.get_kv(found.key.key) or found.key
    run = unpack_run(key.value)
    if run is None:
        return await _read_older(kv, found, key)
    entries = [entry async for part in pages(kv, RunKeys(found.run).nodes(run.generation)) for entry in part]
    census = Census(run, filter(None, (unpack_node(entry.value) for entry in entries)))
    state = run.state if run.has_ended or census.ready or census.working else GONE
    number = max(run.round + (run.state == WAITING), 1)
    size = run.size_min, run.size_max
    return RendezvousRun(found.run, TORCHRUN, number, state, *size, _participants(run, census), run.cause)


def _participants(run: Run, census: Census) -> list[Participant]:
    is_running = run.state == RUNNING
    states = {node.id: "present" if is_running else "stopping" for node in census.working}
    states |= {node.id: "finished" for node in census.finished}
    ready = {node.id for node in census.ready}
    # The keys of the nodes are deleted when all have finished.
    otherwise = "finished" if run.state == ENDED else "missing"
    found = [
        Participant(rank, name, states.get(node_id, otherwise))
        for rank, (node_id, name) in enumerate(zip(run.ids, run.names, strict=True))
        if node_id not in ready
    ]
    found += [Participant(None, node.name, "stopping") for node in census.working if node.id not in census.ranked]
    waits = "spare" if is_running and len(run.ids) >= run.size_max else "waiting"
    found += [Participant(None, name, waits) for name in sorted(node.name for node in census.ready)]
    return found + unseen(run.size_min - len(found) if run.state == WAITING else 0)


async def _read_older(kv: ClientOperations, found: FoundRun, key: KeyValue) -> RendezvousRun:
    record, _ = older.TorchrunRecord.unpack(key.value)
    state = await state_by_lease(kv, key, RUNNING if record.is_running else WAITING)
    cause = record.cause
    if not record.is_running:
        cause = f"workers failed on {record.failed_on}" if record.failed_on else ""
    return RendezvousRun(
        found.run,
        TORCHRUN,
        record.round + (not record.is_running),
        CLOSED if record.is_closed else ENDED if record.has_ended else state,
        record.size_min,
        record.size_max,
        older.participants(record),
        record.closed_because if record.is_closed else cause,
    )


async def close_torchrun(kv: ClientOperations, run_id: str, reason: str) -> bool:
    """Mark the run as closed, unless it has ended. Returns whether it exists."""
    key = RunKeys(run_id).record
    while (found := await kv.get_kv(key)) is not None:
        if (run := unpack_run(found.value)) is None:
            record, state = older.TorchrunRecord.unpack(found.value)
            value = record._replace(closed_run=record.run, closed_because=reason).pack(state)
        else:
            value = (run if run.has_ended else run._replace(state=CLOSED, cause=reason)).pack()
        txn = kv.txn().if_(ModRevision(key) == found.mod_revision).then(Put(key, value, lease=found.lease))
        try:
            if (await reserve.commit(kv, txn, ends_work=True)).succeeded:
                return True
        except LeaseNotFound:
            pass  # the lease has expired, and the key with it
    return False
