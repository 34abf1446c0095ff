"""Drained machines: they finish their jobs and start no more, until they are reinstated.

`raftkv.drained/MACHINE` has no lease, so it outlives the machine's workers. Each claim has the condition that this key
is missing (claiming.py). Only its existence decides; its value says why, for people. Workers up to version 0.3.1 do not
know it.
"""

import json
from contextlib import suppress
from typing import Collection, Iterable, NamedTuple

from raftkv.client.process.clock import time
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.idle_workers import wake_workers
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.paging import pages, ranges_of
from raftkv.client.recipes.base.waiting import Deadline, wait_keys
from raftkv.client.recipes.jobs.keys import JobKeys
from raftkv.client.recipes.jobs.model import NAME_BYTES_MAX, NOTE_BYTES_MAX, machine_of, shortened
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, Get, Put, exists, missing
from raftkv.errors import Compacted, InvalidRequest, JobState, NoSpace, NotAcquired


class DrainedMachine(NamedTuple):
    """A machine that starts no job of a queue, as `jobs.drained()` lists it."""

    machine: str
    reason: str
    who: str
    """The user who has drained it, or without users the name of that process."""
    since: float
    """In seconds since 1970, by the clock of that client. 0 if it is not known."""


def machine_named(name: str) -> str:
    """The machine by its own name or that of a worker, shortened as workers shorten theirs. Raises InvalidRequest."""
    machine = machine_of(shortened(name, NAME_BYTES_MAX))
    if not machine:
        raise InvalidRequest("the name of a machine must not be empty")
    return machine


def suggestion(name: str, known: Collection[str]) -> str:
    """For a message about an unknown machine: the most similar known one, in brackets. Empty if there is none."""
    from difflib import get_close_matches

    short = [other for other in sorted(known) if other.partition(".")[0] == name.partition(".")[0]]
    return "".join(f" (did you mean {other!r}?)" for other in short[:1] or get_close_matches(name, known, 1))


def drained_among(keys: JobKeys, entries: Iterable[KeyValue]) -> dict[str, DrainedMachine]:
    """The machines of these keys of the table, by name."""
    found = {}
    for entry in entries:
        machine = entry.key[len(keys.drained_key("")) :].decode(errors="replace")
        found[machine] = DrainedMachine(machine, "", "", 0.0)
        with suppress(ValueError, RecursionError):
            match json.loads(entry.value):
                case {"reason": str(reason), "who": str(who), "since": float(since)}:
                    found[machine] = DrainedMachine(machine, reason, who, since)
    return found


async def read_drained(table: JobTable) -> dict[str, DrainedMachine]:
    """All drained machines of a queue, by name."""
    return drained_among(table, [kv async for found in pages(table.kv, table.drained_key("")) for kv in found])


async def drain(table: JobTable, machine: str, reason: str, who: str) -> None:
    """Drain a machine. One that is drained already keeps its record, unless there is a new reason."""
    key = table.drained_key(machine)
    record = {"reason": shortened(reason, NOTE_BYTES_MAX), "who": table.kv._user_name or who, "since": round(time(), 3)}
    # The wake-up key reaches the coordinator, and the workers that wait for others in a job for several.
    txn = table.kv.txn().if_(*([] if reason else [missing(key)]))
    txn = txn.then(Put(key, json.dumps(record)), wake_workers(table.prefix))
    await reserve.commit(table.kv, txn, ends_work=True)


async def end_drain(table: JobTable, machine: str) -> None:
    """Let a machine start jobs again."""
    key = table.drained_key(machine)
    try:
        await table.kv.txn().if_(exists(key)).then(Delete(key), wake_workers(table.prefix)).commit()
    except NoSpace:
        await table.kv.delete(key)  # its workers wait for this deletion


async def wait_drained(table: JobTable, machine: str, timeout: float | None) -> None:
    """See `wait_drained` of the queue."""
    deadline, drained_key = Deadline(timeout), table.drained_key(machine)

    async def wait() -> None:
        while True:
            try:
                held = await _held_by(table, machine)
            except Compacted:
                continue
            if not held:
                return
            if deadline.has_passed:
                ids = sorted({key[len(table.prefix) + 2 :].partition(b"/")[0].decode(errors="replace") for key in held})
                more = f" and {len(ids) - 1} more" if len(ids) > 1 else ""
                raise NotAcquired(
                    f"{machine} is drained, but has not finished job {ids[0]!r}{more}",
                    details={"jobs": ids},
                )
            # All of them have to end, so one is enough to wait for.
            await wait_keys(table.kv, [held[-1], drained_key], until="deleted", any=True, deadline=deadline)

    await through_outages(table.kv, deadline, f"the jobs of {machine}", wait)


async def _held_by(table: JobTable, machine: str) -> list[bytes]:
    """The keys that show work of a drained machine. Raises JobState if it is not drained, and Compacted."""
    done = await table.kv.txn().then(Get(table.drained_key(machine))).commit()
    if not ranges_of(done)[0].kvs:
        raise JobState(f"{machine} is not drained, or was reinstated: it may start further jobs")
    held: list[bytes] = []
    # The claim of a cancelled job ends at once, but the key in `u/` stays until its worker has stopped the work.
    for part in (b"c/", b"u/"):
        async for entries in pages(table.kv, table.prefix + part, revision=done.revision):
            own = [kv for kv in entries if kv.lease and machine_of(kv.value.decode(errors="replace")) == machine]
            held += (kv.key for kv in (table.claims_among(own) if part == b"c/" else own))
    return held
