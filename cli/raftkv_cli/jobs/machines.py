"""`raftkv job workers`, `drain`, `reinstate` and `declare-gone`: the machines of a queue."""

import sys
from contextlib import suppress
from typing import Any, Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv.api.blocking.jobs import Jobs
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.recipes.base.names import prefix_of
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.common.durations import plain_number
from raftkv.errors import PermissionDenied
from raftkv.jobs.model.job import NAME_BYTES_MAX, machine_of, quoted_queues, shortened
from raftkv.jobs.model.resources import user_resources
from raftkv.jobs.placement.amounts import numbers_of, without
from raftkv.jobs.placement.dispatchers import is_launch, lost_launches, read_dispatchers
from raftkv.jobs.placement.records import MachineRecord, is_silent, read_machines
from raftkv.jobs.queries.machine_search import QueueMachines, machines_by_queue, machines_of
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.worker import gone
from raftkv.jobs.worker.drain import DrainedMachine, machine_named, suggestion, undrained_among
from raftkv.jobs.worker.registry import Worker, as_worker
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.exit_codes import Failed
from raftkv_cli.holds.waiting import WAIT
from raftkv_cli.jobs.options import QUEUE, WORKER, queue_of, queues_of
from raftkv_cli.jobs.submit_checks import why_queue_is_doubtful
from raftkv_cli.output import is_terminal, readable, write_message
from raftkv_cli.spec import Action, Argument, Option

MACHINES_NAMED_MAX: Final = 5


def named_queues(call: Call) -> list[bytes]:
    """The key prefixes of the queues in `--queue A,B`, or an empty list without the option. Raises UsageError."""
    return [prefix_of(name) for name in queues_of(call)] if "--queue" in call.options else []


def jobs_at(call: Call, prefix: bytes) -> Jobs:
    return call.client.jobs(prefix[:-1], worker=call.text("--worker"))


def listed(prefixes: Iterable[bytes]) -> str:
    return ",".join(readable(prefix[:-1]) for prefix in prefixes)


def in_words(prefixes: Iterable[bytes]) -> str:
    return quoted_queues([readable(prefix[:-1]) for prefix in prefixes])


def only_listing(machine: str, named: Sequence[bytes], queues: Mapping[bytes, QueueMachines]) -> set[bytes]:
    """The unnamed queues that know a worker's machine only because their dispatchers list all nodes of their sites.

    They may belong to other teams. So a user who lacks the right to write them must still be able to drain the worker.
    """
    known = {prefix: machines for prefix, machines in queues.items() if machine in machines.known}
    listing = {prefix for prefix, machines in known.items() if machine not in machines._replace(dispatched=set()).known}
    return set() if named or listing == known.keys() else listing


def drain(call: Call) -> None:
    """Drains the machine in the queues of --queue, or else in all queues that know it."""
    call.opened.enter_context(warnings_on_stderr(call.verb))
    machine, named = machine_named(call.arguments["MACHINE"]), named_queues(call)
    kv = blocking(call.client)
    queues = {prefix: run(machines_of(kv, prefix)) for prefix in named}
    try:
        queues |= run(machines_by_queue(kv))
    except PermissionDenied:
        if not named:
            raise
        warn("this login cannot search for queues, so %s may also work on other queues", machine)
    own = [prefix for prefix, machines in queues.items() if machine in machines.known]
    if not set(own).intersection(named or own) and not call.flag("--force"):
        raise Failed(f"{unknown(machine, named, queues)}. Nothing was drained; if the machine is down, add --force")
    # A machine that is down and unknown may come back to any queue.
    chosen = named or own or list(queues) or [prefix_of(queue_of(call))]
    # The machine's other queues: --queue leaves them out, or the user may not read them.
    others = {prefix for prefix in own if machine in queues[prefix].working}
    others = others.union(*(queues[prefix].other_queues.get(machine, ()) for prefix in own)).difference(chosen)
    if undrained := run(undrained_among(kv, machine, others)):
        hidden = [prefix for prefix in undrained if prefix not in queues]
        if "--wait" in call.options:
            advice = f"log in as a user who may write {in_words(hidden)}" if hidden else "leave out --queue"
            raise Failed(
                f"{machine} also works on {in_words(undrained)}, so it may not be idle after the wait. Nothing was "
                f"drained. Drain all its queues: {advice}"
            )
        warn("%s also works on %s, and may go on starting jobs there", machine, in_words(undrained))
    # All queues are drained before the wait. Otherwise the machine would fill up with the jobs of the later ones.
    known: dict[bytes, bool] = {}
    with CallOutcome() as outcome:
        for prefix in chosen:
            try:
                known[prefix] = jobs_at(call, prefix).drain(machine, reason=call.text("--reason"))
            except PermissionDenied:
                if prefix not in only_listing(machine, named, queues):
                    raise
                warn("you may not drain %s in %s, whose dispatcher can still use it", machine, in_words([prefix]))
            else:
                outcome.on_changed(f"{machine} is drained in {listed([*known])}")
    if "--wait" in call.options:
        seconds = call.options["--wait"]
        deadline = Deadline(seconds)
        for prefix in (*known, *sorted(others)):
            jobs_at(call, prefix).wait_drained(machine, None if seconds is None else deadline.remaining_s)
    drained = [readable(prefix[:-1]) for prefix in known]
    call.show({"ok": True, "has_workers": any(known.values()), "queues": drained}, "OK")


def reinstate(call: Call) -> None:
    call.opened.enter_context(warnings_on_stderr(call.verb))
    worker, named, kv = call.arguments["WORKER"], named_queues(call), blocking(call.client)
    machine = machine_of(shortened(worker, NAME_BYTES_MAX))
    queues: dict[bytes, QueueMachines] = {}
    # If the user also lacks the right to write, `reinstate` below reports that.
    with suppress(PermissionDenied):
        queues = {prefix: run(machines_of(kv, prefix)) for prefix in named} or run(machines_by_queue(kv))
    own = [prefix for prefix, machines in queues.items() if machine in machines.known]
    chosen = named or own or [prefix_of(queue_of(call))]
    reinstated = []
    with CallOutcome() as outcome:
        for prefix in chosen:
            try:
                jobs_at(call, prefix).reinstate(worker)
            except PermissionDenied:
                if prefix not in only_listing(machine, named, queues):
                    raise
            else:
                reinstated.append(prefix)
                outcome.on_changed(f"{machine} is reinstated in {listed(reinstated)}")
    if not own:
        warn("%s, so there was nothing to reinstate", unknown(machine, named, queues))
    call.show_ok()


def declare_gone(call: Call) -> None:
    """Frees the machine's jobs in the queues of --queue, or else in all queues in which it has a worker."""
    call.opened.enter_context(warnings_on_stderr(call.verb))
    machine, named, kv = machine_named(call.arguments["MACHINE"]), named_queues(call), blocking(call.client)
    queues = {prefix: run(machines_of(kv, prefix)) for prefix in named} or run(machines_by_queue(kv))
    # A node can have a launch whose job was cancelled, which no list of workers shows.
    searched = [prefix for prefix, machines in queues.items() if machine in machines.known or machines.dispatched]
    freed = run(gone.declare_gone([JobTable(kv, prefix) for prefix in searched], machine))
    queues = {prefix: machines._replace(dispatched=set()) for prefix, machines in queues.items()}
    own = [prefix for prefix, machines in queues.items() if machine in machines.known or prefix in freed]
    if not own:  # this is no error, because the machine's leases may have expired just now
        warn("%s, so there was nothing to free", unknown(machine, named, queues))
    if others := {other for prefix in own for other in queues[prefix].other_queues.get(machine, ())} - queues.keys():
        warn("%s also worked on %s, where nothing was freed", machine, in_words(sorted(others)))
    jobs = [{"queue": readable(prefix[:-1]), "id": job_id} for prefix, ids in freed.items() for job_id in ids]
    call.show({"ok": True, "jobs": jobs}, f"freed {len(jobs)} {'job' if len(jobs) == 1 else 'jobs'}")


def unknown(machine: str, named: Sequence[bytes], queues: Mapping[bytes, QueueMachines]) -> str:
    """The message that the `named` queues (or all queues) do not know the machine, with a suggestion."""
    text = f"{machine!r} has no worker and is not drained in {listed(named) or 'any queue that you may read'}"
    if own := [prefix for prefix, machines in queues.items() if machine in machines.known]:
        return f"{text} (did you mean --queue {listed(own)}?)"
    known = sorted({name for machines in queues.values() for name in machines.known})
    some = ", ".join(known[:MACHINES_NAMED_MAX]) + ", ..." * (len(known) > MACHINES_NAMED_MAX)
    return text + (suggestion(machine, known) or (f" (known machines: {some})" if known else ""))


class WorkerStatus(NamedTuple):
    """What `raftkv job workers` knows about one worker and its machine."""

    worker: Worker
    drain: DrainedMachine | None
    undrained: Sequence[bytes]
    """The prefixes of the other queues in which a drained machine may still start jobs."""
    is_absent: bool
    is_silent: bool
    is_busy: bool
    used: Mapping[str, float] | None
    problem: str

    @property
    def state(self) -> str:
        if self.is_silent:
            return "not answering"
        if self.undrained:
            return "partly drained"
        if self.drain is not None:
            return "draining" if self.is_busy else "drained"
        if self.worker.is_set_aside:
            return "set aside"
        return "busy" if self.is_busy else "idle"

    def document(self) -> dict[str, Any]:
        return self.worker._asdict() | {
            "drained": self.drain and self.drain._asdict(),
            "is_absent": self.is_absent,
            "is_silent": self.is_silent,
            "used": self.used,
            "state": self.state.replace(" ", "_"),
            "problem": self.problem,
        }

    def row(self, headings: Sequence[str]) -> list[object]:
        worker, drain, used = self.worker, self.drain, self.used or {}
        notes = [drain.reason, drain.who and f"by {drain.who}"] if drain else []
        if self.is_absent:
            notes.append("no worker")
        if self.undrained:
            notes.append(f"also works on {listed(self.undrained)}")
        cells = {
            "worker": worker.name,
            "state": self.state,
            "failures": worker.failures,
            "jobs": ",".join(worker.jobs),
            "resources": ",".join(f"{name}={value}" for name, value in user_resources(worker.resources).items()),
            "used": ",".join(
                f"{name}={plain_number(amount)}/{worker.resources.get(name)}" for name, amount in used.items()
            ),
            "note": ", ".join(filter(None, [*notes, self.problem])),
        }
        return [cells[heading] for heading in headings]


def workers(call: Call) -> None:
    kv, queue = blocking(call.client), queue_of(call)
    jobs = call.client.jobs(queue)
    found, drained = jobs.workers(), {one.machine: one for one in jobs.drained()}
    # A drained machine is listed also while it is down, so that nobody forgets to reinstate it.
    # Programs read the rows of a pipe and of JSON, so there a dispatcher needs the option.
    shows_dispatchers = call.flag("--dispatchers") or (call.output != "json" and sys.stdout.isatty())
    has_launch = any(is_launch(worker.name) for worker in found)
    dispatchers = run(read_dispatchers(kv, prefix_of(queue))) if shows_dispatchers or has_launch else []
    silent = {one.name for one in dispatchers if one.is_silent} | lost_launches(dispatchers)
    found = [*found, *(as_worker(one, found) for one in dispatchers if shows_dispatchers)]
    absent = drained.keys() - {worker.machine for worker in found}
    found = sorted([*found, *(Worker(name, name, {}, [], 0, False) for name in absent)], key=lambda one: one.name)
    # Only machines of `job work` report the resources in use. These include the jobs of their other queues.
    records = {one.name: one for one in run(read_machines(kv, prefix_of(queue))).values()}
    busy = {one.machine for one in found if one.jobs} | {one.machine for one in records.values() if one.is_busy}

    statuses = []
    for worker in found:
        drain, record = drained.get(worker.machine), records.get(worker.name)
        other_queues = {*map(prefix_of, record.queues)} - {prefix_of(queue)} if record and drain else set()
        status = WorkerStatus(
            worker,
            drain,
            undrained=run(undrained_among(kv, worker.machine, other_queues)),
            is_absent=worker.machine in absent,
            is_silent=worker.name in silent or is_silent(worker.name, worker.resources, records),
            is_busy=worker.machine in busy,
            used=used_of(record) if record else None,
            problem=record.problem if record else "",
        )
        statuses.append(status)

    headings = ["worker", "state", "failures", "jobs", "resources"]
    if records:
        headings.append("used")
    if drained or any(one.problem for one in records.values()):
        headings.append("note")
    call.show([each.document() for each in statuses], table=(headings, [each.row(headings) for each in statuses]))
    if not found and is_terminal():
        has_dispatcher = run(read_dispatchers(kv, prefix_of(queue)))
        write_message("job", "--dispatchers lists its dispatcher" if has_dispatcher else why_queue_is_doubtful(call))


def used_of(record: MachineRecord) -> dict[str, float]:
    return without(numbers_of(record.resources), [record.free])


QUEUES = QUEUE._replace(help="names of the job queues (default: all queues of the machine)", metavar="NAME,...")
WORKERS = Action(
    workers,
    "list the workers and dispatchers of a queue",
    options=(QUEUE, Option("--dispatchers", "list each `job dispatch` also in a pipe and in JSON, as on a terminal")),
    description="FAILURES counts the failed attempts since the machine's last success. A machine is set aside if jobs "
    "have failed there and then succeeded elsewhere.",
    examples=(("raftkv job workers --queue train", "with their jobs, and how much of each machine is used"),),
)
DRAIN = Action(
    drain,
    "let a machine finish its jobs and start no more",
    (Argument("MACHINE", "name of the machine, of a node of Slurm or Kubernetes, or of a dispatcher"),),
    (
        QUEUES,
        Option("--reason", "why; `workers` and the console show it", "TEXT"),
        WAIT._replace(help="wait until the machine has no job, at most SECONDS (default: no limit)", may_be_bare=True),
        Option("--force", "drain an unknown machine, such as one that is down, in --queue or else in all queues"),
        WORKER,
    ),
    "Exit code 4: --wait is over first. The machine stays drained then.",
    examples=(
        ("raftkv job drain gpu-7 --wait --reason 'new driver'", "returns when the machine has finished its jobs"),
    ),
)
DECLARE_GONE = Action(
    declare_gone,
    "free the jobs and the quota of a failed machine at once",
    (Argument("MACHINE", "name of the machine, or of a node of Kubernetes"),),
    (QUEUES,),
    "Make sure first that the machine is off. If it is only cut off from the cluster, its jobs keep running beside "
    "their next attempts, and both may write the same files. The attempts count as lost. Exit code 1: the machine "
    "still answers, and nothing was changed.",
    examples=(("raftkv job declare-gone gpu-7", "instead of waiting for the --ttl of its worker"),),
)
REINSTATE = Action(
    reinstate,
    "give jobs again to a drained, set-aside or avoided machine",
    (Argument("WORKER", "name of the machine, or of one of its workers"),),
    (QUEUES,),
    examples=(("raftkv job reinstate gpu-7", "in all its queues"),),
)
