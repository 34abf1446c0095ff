"""`raftkv job watch` and `wait`."""

import sys
from dataclasses import asdict

from raftkv.errors import JobState
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.jobs import sweep
from raftkv_cli.jobs.listing import situation
from raftkv_cli.jobs.options import (
    bytes_of,
    jobs_of,
    labels,
    run_again,
)
from raftkv_cli.signals import while_output_is_read
from raftkv_cli.spec import (
    Failed,
    UsageError,
)


def watch(call: Call) -> None:
    with while_output_is_read():
        for job in jobs_of(call).watch(call.arguments.get("ID", "")):
            # Scripts split this line, so the link is only for people.
            what = situation(job) if sys.stdout.isatty() else job.progress
            call.show(asdict(job), f"{job.id} {job.state} {what}".rstrip())


def wait(call: Call) -> None:
    """Waits for the end of a job. Raises Failed unless it has succeeded, and JobNotFound if it was removed before."""
    call.opened.enter_context(warnings_on_stderr(call.verb))
    if bool(chosen := labels(call)) == ("ID" in call.arguments):
        raise UsageError("wait needs either ID, or --sweep or --label for all such jobs")
    if chosen:
        wait_all(call, chosen)
        return
    try:
        job = jobs_of(call).wait(call.arguments["ID"])
    except JobState as error:
        raise Failed(f"{error.message}: {run_again(call, error.details['needed'])}") from None
    call.show(asdict(job), bytes_of(f"{job.result}\n") if job.result else b"")
    if job.state != "succeeded":
        raise Failed(f"job {job.id} is {job.state}" + (f": {job.error}" if job.error else ""))


def wait_all(call: Call, chosen: dict[str, str]) -> None:
    """Raises Failed unless all jobs with these labels have succeeded, and JobNotFound if there is none."""
    jobs = jobs_of(call)
    with sweep.ProgressReport(lambda: sweep.why_none_runs(jobs, chosen)) as report:
        summary = jobs.wait_all(labels=chosen, on_progress=report.show)
    call.show(sweep.summary_document(summary), sweep.summary_line(summary))
    if summary.has_succeeded:
        return
    why = [f"{summary.total - summary.succeeded} of {summary.total} jobs have not succeeded"]
    if summary.blocked:
        why.append(f"{summary.blocked} cannot start, because a job that they need has ended without success")
    if summary.unknown:
        why.append(f"{summary.unknown} were removed during an outage, so their end is not known")
    if summary.failed or summary.timed_out or summary.cancelled:
        why.append(run_again(call, "--label", ",".join(f"{name}={text}" for name, text in chosen.items())))
    raise Failed("; ".join(why))
