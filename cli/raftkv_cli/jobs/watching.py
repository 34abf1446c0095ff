"""`raftkv job watch` and `wait`."""

import re
import sys
import threading
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from typing import Final, Iterator

from raftkv.api.blocking.jobs import Jobs
from raftkv.errors import JobState, NotAcquired, RaftKVError
from raftkv.jobs.model.job import CANCELLED, FAILED, QUEUED, RUNNING, SUBMITTED, TIMED_OUT
from raftkv.jobs.queries.summary import JobSummary
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.holds.waiting import CONFLICT, WAIT
from raftkv_cli.jobs import sweep
from raftkv_cli.jobs.listing import situation
from raftkv_cli.jobs.options import (
    ID,
    LABEL,
    QUEUE,
    SWEEP,
    bytes_of,
    check_succeeded,
    command_line,
    jobs_of,
    labels,
    pairs,
    run_again,
)
from raftkv_cli.output import is_terminal, write_message
from raftkv_cli.signals import while_output_is_read
from raftkv_cli.spec import Action, Failed, Option, UsageError

FIRST_PAUSE_S: Final = 1.0
"""`wait` explains a job that has not started after this time. The pause then doubles, because each explanation reads
the queue's workers."""
PAUSE_S_MAX: Final = 15.0


def watch(call: Call) -> None:
    def show_removal(job_id: str) -> None:
        call.show({"id": job_id, "state": "removed"}, f"{job_id} removed")

    job_id, existing = call.arguments.get("ID", ""), call.flag("--existing")
    with while_output_is_read():
        for job in jobs_of(call).watch(job_id, existing=existing, on_removed=show_removal if existing else None):
            # Scripts split this line, so the link is only for people.
            what = situation(job) if sys.stdout.isatty() else job.progress
            call.show(asdict(job), f"{job.id} {job.state} {what}".rstrip())


def wait(call: Call) -> None:
    """Waits for a job to finish. Raises Failed unless it has succeeded, and JobNotFound if it was removed before."""
    call.opened.enter_context(warnings_on_stderr(call.verb))
    if bool(chosen := labels(call)) == ("ID" in call.arguments):
        raise UsageError("wait needs either ID, or --sweep or --label to select jobs")
    if "--timeout" in call.options and WAIT.name not in call.options and is_terminal():
        write_message("job", "--timeout limits only one request; use --wait to limit the whole wait")
    if chosen:
        wait_all(call, chosen)
        return
    try:
        jobs, job_id = jobs_of(call), call.arguments["ID"]
        with explaining(jobs, job_id) if is_terminal() else nullcontext():
            job = jobs.wait(job_id, call.options.get(WAIT.name))
    except JobState as error:
        raise Failed(f"{error.message}: {run_again(call, error.details['needed'])}") from None
    call.show(asdict(job), bytes_of(f"{job.result}\n") if job.result else b"")
    check_succeeded(job)


@contextmanager
def explaining(jobs: Jobs, job_id: str) -> Iterator[None]:
    """During the block, a thread says on stderr why the job waits, and when that reason changes or the job starts."""
    is_over, writing = threading.Event(), threading.Lock()

    def explain() -> None:
        pause_s, said = FIRST_PAUSE_S, ""
        while not is_over.wait(pause_s):
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            try:
                job = jobs.show(job_id)
                why = jobs.explain(job_id) if job.state in (SUBMITTED, QUEUED) else ""
            except RaftKVError:
                continue  # the wait itself reports an outage
            text = (
                f"{job_id} waits: {why}" if why else f"{job_id} is running" if said and job.state == RUNNING else said
            )
            with writing:
                # A reason that differs only in its numbers, such as a remaining time, is not worth another line.
                if not is_over.is_set() and re.sub(r"\d+", "", text) != re.sub(r"\d+", "", said):
                    write_message("job", said := text)

    threading.Thread(target=explain, daemon=True).start()
    try:
        yield
    finally:
        with writing:
            is_over.set()


def wait_all(call: Call, chosen: dict[str, str]) -> None:
    """Raises Failed unless all jobs with these labels have succeeded, and JobNotFound if there is none."""
    jobs = jobs_of(call)
    with sweep.ProgressReport(lambda: sweep.why_none_runs(jobs, chosen)) as report:
        try:
            summary = jobs.wait_all(labels=chosen, on_progress=report.show, timeout=call.options.get(WAIT.name))
        except NotAcquired as error:
            counts = sweep.summary_line(JobSummary(**error.details))
            raise NotAcquired(f"{counts} after {call.seconds(WAIT.name):g} s") from None
    call.show(sweep.summary_document(summary), sweep.summary_line(summary))
    if summary.has_succeeded:
        return
    why = [f"{summary.total - summary.succeeded} of {summary.total} jobs have not succeeded"]
    if summary.blocked:
        why.append(f"{summary.blocked} cannot start, because a job that they need has ended without success")
    if summary.unknown:
        why.append(f"{summary.unknown} were removed during an outage, so their end is not known")
    which = ("--label", pairs(chosen)) if LABEL.name in call.options else ("--sweep", chosen["sweep"])
    if summary.failed + summary.timed_out + summary.cancelled > summary.removed:
        why.append(run_again(call, *which))
    if summary.removed:
        again = "the sweep again" if "sweep" in chosen else "them again with the same ids"
        states = [state for state in (FAILED, TIMED_OUT, CANCELLED) if getattr(summary, state)]
        removals = " and ".join(command_line(call, "remove", *which, "--state", state) for state in states)
        why.append(
            f"{summary.removed} of them {'is' if summary.removed == 1 else 'are'} no longer kept and cannot be "
            f"retried: submit {again}, or stop counting them with {removals}"
        )
    raise Failed("; ".join(why))


WAIT_FOR_JOBS = Action(
    wait,
    "wait for a job to finish, and print its result",
    (ID._replace(required=False),),
    (QUEUE, SWEEP, LABEL, WAIT, CONFLICT),
    "On a terminal, it says on stderr why the job has not started. "
    "With --sweep or --label, it waits for all such jobs, and shows the progress. A job without success still "
    "counts after --keep-failed or --keep has removed it, until you submit it again or remove it. "
    "Exit code 1: a job has not succeeded. "
    "Exit code 3: there is no such job. Exit code 4: a job has not finished within --wait.",
    examples=(
        ("raftkv job wait run-7 --wait 2h && ./start.sh", "only if the job succeeds within two hours"),
        ("raftkv job wait --sweep lr", "exit code 0 if all have succeeded"),
    ),
)
WATCH = Action(
    watch,
    "print each change of a job, or of all jobs",
    (ID._replace(help="id of the job (default: all jobs of the queue)", required=False),),
    (QUEUE, Option("--existing", "first print every job as it is now, and later also `ID removed` for a removed job")),
    "It continues through outages. If the history was compacted meanwhile, it prints only the last of the missed "
    "changes of a job.",
    examples=(
        ("raftkv job watch run-7", "continues until the job has finished"),
        ("raftkv job watch --existing -o json", "all jobs and then their changes, without a gap"),
    ),
)
