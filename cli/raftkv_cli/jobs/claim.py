"""The actions of workers: `raftkv job work`, `claim`, and the reports on a claim.

Workers in any language can use them: `claim` prints the id and the token of a job, which the reports take.
"""

import os
import tempfile
from dataclasses import asdict

from raftkv.client.blocking.job_claim import JobClaim
from raftkv.client.blocking.jobs import Jobs
from raftkv.client.recipes.base.adapter import run
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.errors import FencingTokenStale, JobNotFound, RaftKVError
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.holding import (
    TTL_SECONDS,
    grace_option,
    lost_in_outage,
    run_command,
    say_given_back,
    ttl_option,
)
from raftkv_cli.jobs.options import (
    BareLease,
    bytes_of,
    jobs_of,
    resources,
    show_state,
)
from raftkv_cli.output import (
    write_message,
)
from raftkv_cli.spec import (
    Failed,
    fencing_token,
)
from raftkv_cli.stop_signals import StopSignals
from raftkv_cli.supervision.held_command import Outcome, check_runnable, data_variables
from raftkv_cli.waiting import wait_to_acquire

TTL = ttl_option("the claim expires without a heartbeat, or after this process fails").of("claim")
GRACE = grace_option("the claim is lost").of("claim")
RESULT_BYTES_MAX = 1024 * 1024


def work_on_machine(call: Call) -> None:
    if os.name != "posix":
        raise Failed("work needs Linux or macOS: use `raftkv job claim -- COMMAND` in a loop")
    # Imported late, so that the other actions do not pay for importing asyncio.
    from raftkv_cli.job_work import worker

    worker.work(call, resources(call))


def claim(call: Call) -> int:
    """Runs COMMAND for one job. Without COMMAND, prints a claim that outlives this process."""
    if call.rest:
        return check_runnable(call.rest) or work(call)
    call.opened.enter_context(warnings_on_stderr(call.verb))
    lease = BareLease(call.client, call.seconds("--ttl", TTL_SECONDS))
    try:
        held = jobs_of(call, lease).claim(call.options.get("--wait"))
    except BaseException:
        call.client.lease_revoke(lease.id)
        raise
    document = {"id": held.id, "token": held.token, "payload": held.job.payload, "attempt": held.job.attempt}
    call.show(document, bytes_of(f"{held.id} {held.token} {held.job.payload}\n"))
    return exit_codes.OK


def work(call: Call) -> int:
    """`job claim -- COMMAND`: claims a job, runs COMMAND, and reports its outcome. `job work` is `work_on_machine`."""
    name, waiting = call.key("--queue", "jobs"), f"waiting for a job of {call.text('--queue', 'jobs')}"
    with (
        StopSignals(call.verb) as signals,
        jobs_of(call) as jobs,
        wait_to_acquire(call, name, jobs.claim, lambda: waiting) as held,
    ):
        outcome, report = run_job(call, held, signals)
        if not outcome.stopped_by:
            jobs._expect_back(held.id, held.token)
        try:
            # The exit code does not show whether this process was asked to stop: a stopped training may exit with 0,
            # and a command that runs `kill 0` exits with 143.
            if outcome.stopped_by:
                held.nack()
                say_given_back(call, f"job {held.id}", outcome)
            elif outcome.code == exit_codes.OK:
                held.complete(report)
            else:
                held.fail(f"exit code {outcome.code}" + (f": {report}" if report else ""))
        except FencingTokenStale as error:
            if is_completed(jobs, held):
                return exit_codes.OK
            dropped = "; the result of COMMAND was not stored" if outcome == Outcome(exit_codes.OK) else ""
            write_message("job", f"fencing_token_stale: {error.message}{dropped}")
            return exit_codes.FAILED
        except RaftKVError as error:
            if not is_temporary(error):
                raise
            raise lost_in_outage(f"job {held.id}", outcome, error) from None
        return outcome.code


def reporting_jobs(call: Call) -> Jobs:
    """Opens the queue for a report that ends a claim, and notes that the shell worker is expected back."""
    jobs = jobs_of(call)
    jobs._expect_back(*id_and_token(call))
    return jobs


def run_job(call: Call, held: JobClaim, signals: StopSignals) -> tuple[Outcome, str]:
    """Runs COMMAND, and returns its outcome and what it has written to its result file."""
    with (
        data_variables("RAFTKV_JOB", bytes_of(held.job.payload)) as variables,
        tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as folder,
    ):
        result = os.path.join(folder, "result")
        environment = {
            **variables,
            "RAFTKV_JOB_ID": held.id,
            "RAFTKV_JOB_TOKEN": str(held.token),
            "RAFTKV_JOB_ATTEMPT": str(held.job.attempt),
            "RAFTKV_JOB_RANK": str(held.rank),
            "RAFTKV_JOB_RESULT_FILE": result,
        }
        outcome = run_command(
            call, held, environment, signals, is_work=True, on_stop=lambda: run(held._async._announce_stop())
        )
        try:
            with open(result, "rb") as file:  # the cluster refuses more than RESULT_BYTES_MAX
                return outcome, file.read(RESULT_BYTES_MAX + 1).decode("utf-8", "replace").strip()
        except FileNotFoundError:
            return outcome, ""


def is_completed(jobs: Jobs, held: JobClaim) -> bool:
    """Whether COMMAND has completed the job itself, with `raftkv job complete`."""
    try:
        job = jobs.show(held.id)
    except JobNotFound:
        return False
    return job.state == "succeeded" and job.attempt == held.job.attempt


def id_and_token(call: Call) -> tuple[str, int]:
    return call.arguments["ID"], call.argument("TOKEN", fencing_token)


def heartbeat(call: Call) -> None:
    job = jobs_of(call).heartbeat(*id_and_token(call), call.arguments.get("PROGRESS", ""), link=call.text("--link"))
    call.show(asdict(job), "OK")


def complete(call: Call) -> None:
    show_state(call, reporting_jobs(call).complete(*id_and_token(call), call.arguments.get("RESULT", "")))


def fail(call: Call) -> None:
    error = call.arguments.get("ERROR", "failed")
    show_state(call, reporting_jobs(call).fail(*id_and_token(call), error, retry=not call.flag("--no-retry")))


def nack(call: Call) -> None:
    show_state(call, jobs_of(call).nack(*id_and_token(call), delay=call.seconds("--delay")))
