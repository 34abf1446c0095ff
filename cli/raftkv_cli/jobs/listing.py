"""`raftkv job list` and `show`."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from heapq import merge
from itertools import islice, takewhile
from time import time
from typing import Any, Iterable, Sequence

from raftkv.api.blocking.jobs import Jobs
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.common.durations import plain_number
from raftkv.errors import PermissionDenied, RaftKVError
from raftkv.jobs import tooling
from raftkv.jobs.model.job import QUEUED, RUNNING, SUBMITTED, Job, State, machine_of, quoted_queues, without_header
from raftkv.jobs.model.resources import user_resources
from raftkv.jobs.model.run_time import run_seconds
from raftkv.jobs.queries.explain import ITS_TURN, advice_on_silent, why_not_queued
from raftkv.jobs.queries.machine_search import queues_with_jobs
from raftkv.jobs.queries.measured_use import uses_of, why_unmeasured
from raftkv.jobs.storage.selection import submitted_at
from raftkv_cli.call import Call
from raftkv_cli.jobs import sweep
from raftkv_cli.jobs.options import (
    FILTERS,
    ID,
    LISTED_QUEUES,
    QUEUE,
    filters,
    is_queue,
    jobs_of,
    labels,
    pairs,
    queues_of,
    run_again,
    submitted_by,
)
from raftkv_cli.output import (
    CELL_CHARACTERS_MAX,
    at_once,
    clock,
    readable,
    shortened,
    terminal_width,
    write_json,
    write_line,
    write_message,
    write_table,
)
from raftkv_cli.spec import Action, Failed, Option, UsageError, age, integer_at_least

ACTIVE_STATES: tuple[State, ...] = (RUNNING, QUEUED, SUBMITTED)
ACTIVE_HEADINGS = ("queue", "id", "state", "owner", "time", "machine", "resources", "why", "command")
TERMINAL_HEADINGS = ("queue", "id", "state", "attempt", "time", "worker", "progress", "result", "payload", "owner")
ALWAYS = ("id", "state", "attempt", "payload")
NEEDED_WIDTH_MAX = 20
"""A long cell, such as a command, is cut to this many characters before the time or the result is left out."""
PAYLOAD_SHOWN_MAX = 2_000
EXPLAINED_MAX = 1_000
REASONS_SHOWN_MAX = 3


def list_(call: Call) -> None:
    call.at_most_one("--queue", "--all-queues")
    if call.at_most_one("--active", "--summary") == "--active":
        call.at_most_one("--active", "--newest-first")
        call.at_most_one("--active", "--after")
        list_active(call)
    elif call.flag("--summary"):
        for option in ("--state", "--limit", "--since", "--newest-first", "--after"):
            call.at_most_one("--summary", option)
        list_summaries(call)
    else:
        list_jobs(call)


def listed_queues(call: Call) -> Sequence[bytes]:
    """The queues that the options name. Raises Failed if --all-queues cannot find all, and UsageError."""
    if call.flag("--all-queues"):
        try:
            return all_queues(call)
        except PermissionDenied:
            raise Failed("this login cannot search for queues: name them with --queue A,B") from None
    queues = queues_of(call)
    if len(queues) > 1:
        for queue in queues:
            if not is_queue(call, queue):
                write_message("job", f"warning: there is no queue {readable(queue)!r} that you may read")
    return queues


def all_queues(call: Call) -> list[bytes]:
    return [prefix[:-1] for prefix in run(queues_with_jobs(blocking(call.client)))]


def shows_queues(call: Call, queues: Sequence[bytes]) -> bool:
    """Whether the output names the queues. With --all-queues, its form does not depend on how many there are."""
    return len(queues) > 1 or call.flag("--all-queues")


def list_summaries(call: Call) -> None:
    queues, chosen, owner = listed_queues(call), labels(call), call.options.get("--owner")
    summaries = [(readable(queue), call.client.jobs(queue).summary(labels=chosen, owner=owner)) for queue in queues]
    line_of = sweep.with_bar if terminal_width() else sweep.summary_line
    if shows_queues(call, queues):
        documents = [{"queue": queue} | sweep.summary_document(summary) for queue, summary in summaries]
        call.show(documents, table=(("queue", "jobs"), [(queue, line_of(summary)) for queue, summary in summaries]))
    else:
        _, summary = summaries[0]
        call.show(sweep.summary_document(summary), line_of(summary))


def list_jobs(call: Call) -> None:
    queues = listed_queues(call)
    has_queues = shows_queues(call, queues)
    if has_queues and "--after" in call.options:
        raise UsageError("--after continues the list of one queue: name only that one with --queue")
    limit, is_newest_first, since = call.number("--limit"), call.flag("--newest-first"), submitted_since(call)
    lists = []
    for queue in queues:
        jobs = call.client.jobs(queue)
        after = tooling.page_start(jobs, call.text("--after")) if "--after" in call.options else None
        listed = jobs.list(**filters(call), limit=limit, since=since, newest_first=is_newest_first, after=after)
        lists.append([(queue, job) for job in listed])
    # The queues share no order numbers. A merge by time keeps the order within each of them.
    found = [*islice(merge(*lists, key=lambda one: submitted_at(one[1]), reverse=is_newest_first), limit or None)]
    if not found and "--owner" in call.options and not call.user_name:
        write_message(
            call.verb,
            "without a login, --owner matches the --tenant that a job was submitted with; it matches the submitter's "
            "local account only with --active",
        )
    names = [readable(queue) for queue, _ in found] if has_queues else None
    if call.output == "json" or not terminal_width():
        write_for_programs(call, [job for _, job in found], names)
        return
    write_for_people([job for _, job in found], names, is_sweep="sweep" in (labels(call) or ()))
    for queue in dict.fromkeys(queue for queue, _ in found):
        where = f"queue {readable(queue)!r}: " * has_queues
        say_what_holds_up(call.client.jobs(queue), [job for own, job in found if own == queue], where)
    if not found and not call.options.keys() & {"--queue", "--all-queues", "--after"}:
        searched = quoted_queues([*map(readable, queues)])
        write_message("job", f"no such job in {searched}; --all-queues also searches the other queues")


def write_for_programs(call: Call, jobs: Sequence[Job], queues: Sequence[str] | None) -> None:
    """Writes the list as JSON, or for a pipe. `queues` has the queue of each job, if that is to be shown."""
    headings: tuple[str, ...] = ("id", "state", "attempt", "worker", "progress", "payload")
    documents = (asdict(job) | {"owner": job.owner} for job in jobs)
    rows: Iterable[tuple[str, ...]] = map(table_row, jobs)
    if any(job.owner for job in jobs):  # the last column, so that scripts find the others where they were
        headings, rows = (*headings, "owner"), ((*table_row(job), job.owner) for job in jobs)
    if queues is not None:
        documents = (document | {"queue": queue} for queue, document in zip(queues, documents, strict=True))
        headings, rows = ("queue", *headings), ((queue, *row) for queue, row in zip(queues, rows, strict=True))
    call.show(documents, table=(headings, rows))


def write_for_people(jobs: Sequence[Job], queues: Sequence[str] | None, *, is_sweep: bool) -> None:
    """Writes the list on a terminal: with each job's time and result, and without the columns that no job fills.

    The commands of a sweep would be cut where they differ, so their common part is written once, above the table.
    """
    now, rows = time(), []
    payloads: Sequence[str] = [without_header(job.payload)[:PAYLOAD_SHOWN_MAX] for job in jobs]
    if is_sweep and len({*payloads}) > 1:
        import asyncio

        from raftkv.jobs.queries.differences import differences

        common, payloads = asyncio.run(differences(payloads))
        if common:
            write_line(f"each payload is: {common}")
    for queue, job, payload in zip(queues or [""] * len(jobs), jobs, payloads, strict=True):
        job_id, state, attempt, worker, progress, _ = table_row(job)
        if job.logs and job.link.startswith("/") and job.state != SUBMITTED:
            progress = job.progress  # The long path of Slurm's output is not needed, because `job logs` prints that.
        took = "" if (seconds := run_seconds(job, now)) is None else elapsed(seconds)
        result = (job.result or (job.error if job.has_ended else ""))[: 2 * CELL_CHARACTERS_MAX].strip()
        rows.append((queue, job_id, state, attempt, took, worker, progress, result, payload, job.owner))
    kept = [place for place, name in enumerate(TERMINAL_HEADINGS) if name in ALWAYS or any(row[place] for row in rows)]
    headings, *cells = ([row[place] for place in kept] for row in (TERMINAL_HEADINGS, *rows))
    write_table(headings, cells, optional=("time", "result"), needed_width_max=NEEDED_WIDTH_MAX)


def say_what_holds_up(jobs: Jobs, listed: Sequence[Job], where: str) -> None:
    """Names the obstacles below the table, whose states look the same after a runner or a dependency has failed."""
    active = [job for state in (RUNNING, SUBMITTED, QUEUED) for job in listed if job.state == state]
    by_reason: dict[str, list[str]] = defaultdict(list)
    with suppress(RaftKVError):  # The list is complete without this.
        for job_id, why in tooling.explain_briefly(jobs, active[:EXPLAINED_MAX]).items():
            if not why.endswith(ITS_TURN):
                by_reason[why].append(job_id)
    for why, (first, *others) in [*by_reason.items()][:REASONS_SHOWN_MAX]:
        write_message("job", f"{where}{first}{' and others' if others else ''}: {why}")
    if len(by_reason) > REASONS_SHOWN_MAX:
        write_message("job", "`raftkv job list --active` has the reasons of all jobs")


def command_cell(job: Job) -> str:
    """Programs get the whole payload."""
    return shortened(without_header(job.payload)) if terminal_width() else job.payload


def past_time(text: str) -> float:
    """Converts a duration before now, or a date with an optional time and zone, to a Unix time."""
    try:
        return datetime.fromisoformat(text).timestamp() if text.count("-") >= 2 else time() - age(text)
    except (ValueError, OverflowError, OSError):
        raise ValueError("is not a duration such as 2h, or a time such as 2026-01-31 or 2026-01-31T23:30") from None


def submitted_since(call: Call) -> float | None:
    return call.seconds("--since", 0.0) if "--since" in call.options else None


def list_active(call: Call) -> None:
    """Lists the unfinished jobs: the running ones first, and then the others in the order of their queues."""
    chosen, limit, now = filters(call), call.number("--limit"), time()
    owner = chosen["owner"]
    states = [state for state in ACTIVE_STATES if chosen["state"] in (None, state)]
    if not states:
        raise UsageError(f"--active lists no job that is {chosen['state']}")
    found: list[tuple[str, Job, str]] = []
    for queue in active_queues(call):
        jobs = call.client.jobs(queue)
        # --owner is compared here, because the column also shows local accounts, which the queue's filter ignores.
        listed = (
            jobs.list(state=state, labels=chosen["labels"], limit=0 if owner else limit, since=submitted_since(call))
            for state in states
        )
        # A job can change its state between two reads, so it can be listed twice.
        active = {job.id: job for each in listed for job in each if owner in (None, shown_owner(job))}
        reasons = tooling.explain_briefly(jobs, [*active.values()])
        found += [(readable(queue), job, reasons.get(job.id) or situation(job)) for job in active.values()]
    found.sort(key=lambda one: (ACTIVE_STATES.index(one[1].state), one[0], -one[1].priority, one[1].order))
    found = found[: limit or None]
    documents = (
        asdict(job) | {"queue": queue, "owner": shown_owner(job), "since": since(job), "why": why}
        for queue, job, why in found
    )
    rows = (
        (
            *(queue, job.id, job.state, shown_owner(job), elapsed(now - since(job))),
            *(",".join(dict.fromkeys(map(machine_of, job.owners))), needs_of(job), why, command_cell(job)),
        )
        for queue, job, why in found
    )
    if call.output == "json":
        call.show(documents)
    else:
        write_table(ACTIVE_HEADINGS, rows, optional=("command",))


def active_queues(call: Call) -> Sequence[bytes]:
    """The queues of --queue, or else all that the user may read."""
    if not call.options.keys() & {"--queue", "--all-queues"}:
        with suppress(PermissionDenied):
            return all_queues(call)
        write_message("job", "this login cannot search for queues, so only the default one is listed")
    return listed_queues(call)


def shown_owner(job: Job) -> str:
    return job.owner or submitted_by(job)


def since(job: Job) -> float:
    """When the job came into its present state."""
    lines = [*takewhile(lambda line: line["state"] == job.state, reversed(job.history))]
    return float(lines[-1]["when"]) if lines else time()


def elapsed(seconds: float) -> str:
    """Formats a duration as squeue does: 7:15, 3:07:15 or 2-03:07:15."""
    minutes, second = divmod(max(int(seconds), 0), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    return (
        f"{days}-{hour:02}:{minute:02}" if days else f"{hour}:{minute:02}" if hour else f"{minute}"
    ) + f":{second:02}"


def needs_of(job: Job) -> str:
    """The resources of a job, and on how many machines it needs them."""
    each = pairs(user_resources(job.resources))
    return each if job.workers == 1 else f"{job.workers} x {each}" if each else f"{job.workers} workers"


def table_row(job: Job) -> tuple[str, ...]:
    state, attempt = job.state + (" (dead)" if job.dead else ""), f"{job.attempt}/{job.attempts_max}"
    return job.id, state, attempt, ",".join(job.owners), situation(job), shortened(job.payload)


def situation(job: Job) -> str:
    """A short text for tables: the progress that a job has reported, or what a submitted job waits for."""
    if job.state != "submitted":
        return " ".join(filter(None, (job.progress, job.link)))
    return why_not_queued(job, clock, shortened)


@at_once()
def show(call: Call) -> None:
    jobs = jobs_of(call)
    job, why = jobs.show(call.arguments["ID"]), jobs.explain(call.arguments["ID"])
    silent = tooling.silent_workers(jobs, job)
    if call.output == "json":
        write_json(asdict(job) | {"why": why, "owner": job.owner, "silent_workers": silent})
        return
    write_line(f"{job.id} {job.state}, attempt {job.attempt} of {job.attempts_max}")
    if why and job.state == "failed" and job.unmet:
        why = f"{why} Once that job exists again, {run_again(call, job.id)}. Or remove this job and submit it again."
    elif why and job.has_ended and job.state != "succeeded" and not job.is_recurring:
        why = f"{why} {run_again(call, job.id)}."
    waits = situation(job) if job.state == "submitted" else ""
    rows = {"waits": waits, "why": why, "progress": "" if job.progress == why else job.progress, "link": job.link}
    if silent:
        rows["not answering"] = f"{', '.join(silent)}; {advice_on_silent(silent)}"
    rows |= {"owner": job.owner, "class": job.priority_class, "sigterm": job.sigterm}
    rows |= description_of(job) | {"used": why_unmeasured(job), "result": job.result, "error": job.error}
    for name, text in rows.items():
        if text:
            write_line(f"{name}: {text}")
    show_logs(job)
    history = [
        (clock(line["when"]), line["state"], line["attempt"], line["who"], line.get("note", "")) for line in job.history
    ]
    columns = ("when", "state", "attempt", "who", "note")
    if any("user" in line for line in job.history):  # the last column, so that scripts find the others where they were
        users = (line.get("user", "") for line in job.history)
        write_table((*columns, "user"), [(*row, user) for row, user in zip(history, users, strict=True)])
    else:
        write_table(columns, history)


def description_of(job: Job) -> dict[str, str]:
    """What a job runs and needs, and where its latest attempt under `job work` has run it."""
    latest: dict[int, dict[str, Any]] = {log["rank"]: log for log in job.logs if log["attempt"] == job.attempt}
    logs = [latest[rank] for rank in sorted(latest)]
    payload = job.payload[:PAYLOAD_SHOWN_MAX] + "..." * (len(job.payload) > PAYLOAD_SHOWN_MAX)
    return {
        "payload" if job.payload.startswith("{") else "command": payload,
        "directory": job.directory
        or next((f"{log['directory']} (the worker's)" for log in logs if "directory" in log), ""),
        "resources": needs_of(job),
        "devices": "; ".join(f"{','.join(log['devices'])} on {log['machine']}" for log in logs if "devices" in log),
    }


def show_logs(job: Job) -> None:
    for log in job.logs:
        rank = f", rank {log['rank']}" if job.workers > 1 else ""
        problem = f" (output is missing: {log['problem']})" if "problem" in log else ""
        write_line(f"log of attempt {log['attempt']}{rank}: {log['machine']}:{log['path']}{problem}")
        for line in log.get("last_lines", "").splitlines():
            write_line(f"  | {line.expandtabs()}")
        # These come last, because scripts find the last lines right below the path.
        for resource, asked, used in uses_of(job, log):
            write_line(f"  used {resource}{'' if asked is None else f' (asked for {plain_number(asked)})'}: {used}")


LIST = Action(
    list_,
    "list jobs; with --active, what runs and waits in all queues",
    options=(
        Option("--active", "the jobs that have not finished, in all queues that you may read unless --queue is given"),
        LISTED_QUEUES,
        Option("--all-queues", "list the jobs of all queues that you may read"),
        *FILTERS,
        Option(
            "--since",
            "only jobs submitted since then: a duration before now, or a local time as 2026-01-31T23:30",
            "WHEN",
            convert=past_time,
        ),
        Option("--newest-first", "begin with the job that was submitted last"),
        Option("--after", "the page after the job with this id, which must still exist", "ID"),
        Option("--limit", "print only the first NUMBER jobs", "NUMBER", convert=integer_at_least(1)),
        Option("--summary", "print only how many jobs are in each state"),
    ),
    description="Without --active, it lists the oldest jobs first by default. With several queues, it also "
    "prints the queue of each job, and --limit applies to all of them together. On a terminal, it "
    "adds how long each job has run and its result, where they fit. --label, --sweep, "
    "--owner and --state succeeded have no index: the cluster searches the jobs until --limit or --since ends that. "
    "With --limit or --after, the jobs come in the order in which they were stored. So pages skip no "
    "job while others submit, or after an import. With --state, a job that enters the state meanwhile can be missing.",
    examples=(
        ("raftkv job list --active", "what runs, since when and where, and why the others wait"),
        ("raftkv job list --sweep lr --state failed", "the jobs of a sweep that have failed"),
        ("raftkv job list --all-queues --state failed", "the failed jobs of all queues"),
        ("raftkv job list --newest-first --limit 20 --owner ann --since 7d", "her latest jobs of the last week"),
    ),
)
SHOW = Action(
    show,
    "print a job, its history, and why it waits",
    (ID,),
    (QUEUE,),
    examples=(("raftkv job show run-7", "also its command, directory, resources and devices, and what it has used"),),
)
