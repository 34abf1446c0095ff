"""`raftkv job workers`, `drain` and `reinstate`: the machines of a queue."""

import os
from contextlib import suppress
from typing import Any

from raftkv.client.blocking.jobs import Jobs
from raftkv.client.recipes.base.idle_workers import WAKE_UP_KEY
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.recipes.jobs.drain import DrainedMachine
from raftkv.client.recipes.jobs.workers import Worker
from raftkv.errors import PermissionDenied
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.spec import UsageError


def queues_of(call: Call) -> list[Jobs]:
    """The queues of `--queue A,B`. Raises UsageError."""
    names = [call.key("--queue", "jobs")]
    if b"," in names[0] and not is_queue(call, names[0]):  # the name of one queue can have a comma, too
        names = [os.fsencode(part) for part in dict.fromkeys(call.parts("--queue"))]
    if not names or not all(names):
        raise UsageError("--queue has an empty name")
    return [call.client.jobs(name, worker=call.text("--worker")) for name in names]


def is_queue(call: Call, name: bytes) -> bool:
    with suppress(PermissionDenied):
        return call.client.get(name + b"/" + WAKE_UP_KEY) is not None
    return False


def drain(call: Call) -> None:
    call.opened.enter_context(warnings_on_stderr(call.verb))
    machine, queues = call.arguments["MACHINE"], queues_of(call)
    # All queues are drained before the wait. Otherwise the machine would fill up with the jobs of the later ones.
    known = [jobs.drain(machine, reason=call.text("--reason")) for jobs in queues]
    if "--wait" in call.options:
        seconds = call.options["--wait"]
        deadline = Deadline(seconds)
        for jobs in queues:
            jobs.wait_drained(machine, None if seconds is None else deadline.remaining_s)
    call.show({"ok": True, "has_workers": any(known)}, "OK")


def reinstate(call: Call) -> None:
    for jobs in queues_of(call):
        jobs.reinstate(call.arguments["WORKER"])
    call.show_ok()


def workers(call: Call) -> None:
    jobs = call.client.jobs(call.key("--queue", "jobs"))
    found, drained = jobs.workers(), {one.machine: one for one in jobs.drained()}
    # A drained machine is listed also while it is down, so that nobody forgets to reinstate it.
    absent = drained.keys() - {worker.machine for worker in found}
    found = sorted([*found, *(Worker(name, name, {}, [], 0, False) for name in absent)], key=lambda one: one.name)
    documents: list[dict[str, Any]] = []
    rows = []
    for worker in found:
        record, is_absent = drained.get(worker.machine), worker.machine in absent
        documents.append(worker._asdict() | {"drained": record and record._asdict(), "is_absent": is_absent})
        has = ",".join(f"{name}={value}" for name, value in worker.resources.items())
        note = [note_on(record, is_absent=is_absent)] if drained else []
        rows.append((worker.name, state_of(worker, record), worker.failures, ",".join(worker.jobs), has, *note))
    headings = ("worker", "state", "failures", "jobs", "resources", *(["note"] if drained else []))
    call.show(documents, table=(headings, rows))


def state_of(worker: Worker, record: DrainedMachine | None) -> str:
    if record is not None:
        return "draining" if worker.jobs else "drained"
    return "set aside" if worker.is_set_aside else "busy" if worker.jobs else "idle"


def note_on(record: DrainedMachine | None, *, is_absent: bool) -> str:
    if record is None:
        return ""
    return ", ".join(filter(None, (record.reason, record.who and f"by {record.who}", "no worker" * is_absent)))
