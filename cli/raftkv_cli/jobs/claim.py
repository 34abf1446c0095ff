"""The actions of workers: `raftkv job work`, `claim`, and the reports on a claim.

Workers in any language can use them: `claim` prints the id and the token of a job, which the reports take.
"""

import shutil
import sys
from dataclasses import asdict
from functools import partial
from typing import Mapping

from raftkv.api.blocking.job_claim import JobClaim
from raftkv.api.blocking.jobs import Jobs
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.common.exit_codes import SAVED
from raftkv.errors import FencingTokenStale, JobNotFound, RaftKVError
from raftkv.jobs import tooling
from raftkv.jobs.model.verdict import Event, Stop, verdict_of
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.client_log import warnings_on_stderr
from raftkv_cli.holds.holding import (
    EXPIRY_OPTIONS,
    check_expiry_options,
    grace_option,
    leftovers_option,
    lost_in_outage,
    rules_of_hold,
    run_command,
    say_given_back,
    say_if_stopped_by_loss,
    ttl_of,
    ttl_option,
)
from raftkv_cli.holds.waiting import CONFLICT, WAIT, wait_to_acquire
from raftkv_cli.jobs.job_command import Run as JobRun
from raftkv_cli.jobs.job_command import is_completed, run_job
from raftkv_cli.jobs.options import (
    ID,
    QUEUE,
    WORKER,
    bytes_of,
    default_queue,
    duration_option,
    jobs_of,
    queue_of,
    resources,
    show_state,
)
from raftkv_cli.output import readable, write_message
from raftkv_cli.spec import (
    Action,
    Argument,
    Failed,
    Option,
    Run,
    UsageError,
    fencing_token,
    integer_at_least,
    split_list,
)
from raftkv_cli.stop_signals import StopSignals
from raftkv_cli.supervision.exit_cause import Notes, Outcome, Work
from raftkv_cli.supervision.held_command import check_runnable

REQUEUE = Option(
    "--requeue-exit-code",
    f"an exit code of COMMAND that means the same as {SAVED}: queue the job again without counting the attempt",
    "CODE",
    convert=integer_at_least(1, 255),
)


def work_on_machine(call: Call) -> None:
    if sys.platform == "win32":
        raise Failed("work needs Linux or macOS: use `raftkv job claim -- COMMAND` in a loop")
    # Imported late, so that the other actions do not pay for importing asyncio.
    from raftkv_cli.jobs.work import worker

    named = call.text("--queue") if "--queue" in call.options else default_queue(call)
    worker.work(call, list(dict.fromkeys(split_list(named))), resources(call))


def claim(call: Call) -> int:
    """Runs COMMAND for one job. Without COMMAND, prints a claim that outlives this process."""
    if "--id" in call.options:
        if "ID" in call.arguments or not call.text("--id"):
            raise UsageError("give the job's id once, as ID or with --id")
        call.arguments = {**call.arguments, "ID": call.text("--id")}
    if "--launch" in call.options:
        from raftkv_cli.jobs.dispatch import launched

        return launched.run(call)
    if "--token" in call.options and "ID" not in call.arguments:
        raise UsageError("--token needs the ID of its job")
    if REQUEUE.name in call.options and not call.rest:
        raise UsageError(f"{REQUEUE.name} needs a command: write it after --")
    check_expiry_options(call)
    if call.rest:
        return check_runnable(call.rest) or work(call)
    call.opened.enter_context(warnings_on_stderr(call.verb))
    with jobs_of(call) as jobs:
        try:
            held = claim_of(call, jobs, call.options.get("--wait"))
        except JobNotFound as error:
            if not shutil.which(call.arguments.get("ID", "")):
                raise
            raise JobNotFound(f"{error.message} (write -- before a command)", details=error.details) from None
        with CallOutcome("that attempt ends when its claim expires") as outcome:
            outcome.on_changed(f"job {held.id} was claimed with token {held.token}")
            if "ID" in call.arguments:
                held.detach(ttl_of(call))
            else:
                tooling.leave_to_heartbeats(held)
    document = {"id": held.id, "token": held.token, "payload": held.job.payload, "attempt": held.job.attempt}
    call.show(document, bytes_of(f"{held.id} {held.token} {held.job.payload}\n"))
    return exit_codes.OK


def claim_of(call: Call, jobs: Jobs, timeout: float | None) -> JobClaim:
    return jobs.claim(timeout, job_id=call.arguments.get("ID"), token=call.options.get("--token"))


def work(call: Call) -> int:
    """`job claim -- COMMAND`: claims a job, runs COMMAND, and reports its outcome. `job work` is `work_on_machine`."""
    name = queue_of(call)
    with (
        StopSignals(call.verb) as signals,
        jobs_of(call) as jobs,
        wait_to_acquire(
            call, name, partial(claim_of, call, jobs), lambda: f"waiting for a job in queue {readable(name)!r}"
        ) as held,
    ):
        run = run_job(call, held, partial(start_command, call, held, signals))
        outcome, report = run.outcome, run.result
        if not outcome.stopped_by:
            tooling.expect_worker_back(jobs, held.id, held.token)
        verdict = verdict_of(event_of_claim(run, call.options.get(REQUEUE.name)), held.job)
        try:
            if verdict.kind == "complete":
                held.complete(report)
            elif verdict.kind == "give back":
                tooling.report(held, verdict)
                say_why_given_back(call, held.id, outcome)
            else:
                tooling.report(held, verdict, report and f": {report}")
                if verdict.kind == "fail finally":  # The exit code does not explain that.
                    write_message(call.verb, f"job {held.id} has failed: {verdict.why}")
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
        say_if_stopped_by_loss(call, "the claim", outcome)
        return outcome.code or (exit_codes.FAILED if verdict.kind == "fail finally" else exit_codes.OK)


def event_of_claim(run: JobRun, requeue_code: int | None = None) -> Event:
    """Only a signal to this process is a stop, and it comes from outside.

    The exit code does not show that signal: a command that runs `kill 0` exits with 143, too.
    """
    event = run.event(Stop.OUTSIDE, "the worker stops") if run.outcome.stopped_by else run.event(None)
    return event._replace(has_saved=True) if requeue_code in {run.outcome.code, *run.orphan_codes} - {SAVED} else event


def say_why_given_back(call: Call, job_id: str, outcome: Outcome) -> None:
    if outcome.stopped_by:
        say_given_back(call, f"job {job_id}", outcome)
    else:
        write_message(call.verb, f"job {job_id} was given back, because COMMAND exited with {outcome.code}")


def reporting_jobs(call: Call) -> Jobs:
    """Opens the queue for a report that releases a claim, and notes that the shell worker is expected back."""
    jobs = jobs_of(call)
    tooling.expect_worker_back(jobs, *id_and_token(call))
    return jobs


def start_command(
    call: Call, held: JobClaim, signals: StopSignals, variables: Mapping[str, str], notes: Notes
) -> Outcome:
    kind = Work("ID" in call.arguments, call.options.get(REQUEUE.name), notes, watches_background=True)
    return run_command(
        call,
        held,
        variables,
        signals,
        rules=rules_of_hold(call, is_job=True),
        valid_for=partial(tooling.next_attempt_delay, held),
        work=kind,
        on_stop=partial(tooling.announce_stop, held),
    )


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


WORK = Action(
    work_on_machine,
    "stay on this machine, and run the jobs of queues as commands",
    options=(
        Option("--logs", "directory for the output of jobs", "DIR", is_required=True),
        QUEUE._replace(help="names of the job queues (RAFTKV_QUEUE, default jobs)", metavar="NAME,..."),
        Option(
            "--resources",
            "what this machine has, beside or instead of the cpu, mem_gb, gpu and gpu_model that it finds",
            "NAME=VALUE,...",
        ),
        Option("--pool", "start a job only with a grant of this pool (default: none)", "NAME"),
        Option("--name", "name of this machine (default: its host name)", "NAME"),
        Option(
            "--address",
            "where the other machines of a job reach this one (default: the local address of its connection to the "
            "cluster)",
            "HOST",
        ),
        Option(
            "--state-dir",
            "local directory in which it notes the running jobs (default ~/.local/state/raftkv/workers/NAME)",
            "DIR",
        ),
        ttl_option("")._replace(
            help="time until the jobs of a failed machine run again; they survive an outage of about half of it "
            "(default 300)"
        ),
        grace_option("")._replace(
            help="time between SIGTERM and SIGKILL when a job is stopped (default 30); it starts again once for a "
            "child that gets SIGTERM halfway"
        ),
        duration_option(
            "--idle-timeout",
            "exit when no job has run for this long, but not during an outage. If jobs are queued, wait at least 20 "
            "seconds, and again after an outage; delayed jobs and delayed retries do not count (default: never)",
        ),
    ),
    description="It runs as many at once as fit, each with its own GPUs and log file.",
    examples=(("raftkv job work --queue train,eval --logs job-logs", "runs jobs until it is stopped"),),
)
CLAIM = Action(
    claim,
    "take the next job or a given one, for a worker of your own",
    (Argument("ID", "id of the job (default: the next job)", required=False),),
    options=(
        QUEUE,
        Option("--token", "take over the claim on job ID that has this token", "TOKEN", convert=fencing_token),
        Option("--resources", "what this worker has", "NAME=VALUE,..."),
        WORKER,
        WAIT._replace(
            help=(
                "maximum time to wait (0: not at all; default: no limit, but with ID it does not wait for a job that "
                "cannot start)"
            )
        ),
        CONFLICT,
        ttl_option("the claim expires without a heartbeat, or after this process fails"),
        grace_option("the claim is lost"),
        *EXPIRY_OPTIONS,
        leftovers_option("keep helpers, but end work and fail the job"),
        REQUEUE,
        Option("--id", "in place of ID, also for an id that begins with a dash", "ID"),
        Option("--launch", "only for `job dispatch`, which describes its batch job or pod with it", "JSON"),
    ),
    description=(
        "COMMAND has RAFTKV_JOB (the payload, unless it has more than 100,000 bytes), RAFTKV_JOB_FILE (the path of a "
        "file with the payload), RAFTKV_JOB_ID, RAFTKV_JOB_QUEUE, RAFTKV_JOB_SUBMISSION, RAFTKV_JOB_TOKEN, "
        "RAFTKV_JOB_ATTEMPT, RAFTKV_JOB_START and RAFTKV_JOB_RANK in its environment. "
        "If it exits with 0, the job is completed, and with 75 it is queued again; "
        "otherwise the attempt has failed. What it writes to the file RAFTKV_JOB_RESULT_FILE is kept as the job's "
        "result, or with its error. If this process gets SIGTERM, SIGINT, SIGHUP or SIGQUIT, the job is queued again "
        "whatever the exit code, once all that COMMAND started has exited, and the attempt does not count. A job with "
        "one attempt fails instead, unless it has saved. SIGUSR1 and SIGUSR2 are passed on, and have that effect only "
        "if they kill COMMAND.\n\n"
        "Without COMMAND, it prints ID TOKEN PAYLOAD. Then run heartbeat at least once per --ttl, and finally "
        "complete or fail. Or let another process take the claim over with ID and --token. That continues the attempt "
        "with a new token and --ttl, so it succeeds only once.\n\n"
        "If job ID cannot start, for example because it runs elsewhere or has finished, the command says why and exits "
        "with --conflict-exit-code. A stale --token gives 1. If no member answers at the start, it exits with 4, "
        "whatever --wait says."
    ),
    examples=(
        (
            "raftkv job claim -- bash -eo pipefail -c '. \"$RAFTKV_JOB_FILE\"'",
            "runs the next job, a line for the shell",
        ),
        ("raftkv job claim model-7 -- python train.py", "runs this job, as in a pod or a batch script"),
    ),
    takes_command=True,
)


def report_action(
    report: Run, summary: str, text: Argument | None, options: tuple[Option, ...], example: tuple[str, str]
) -> Action:
    """An action that reports on a claim. The example's command is what follows the token."""
    arguments = (ID, Argument("TOKEN", "token of the claim"), *([text._replace(required=False)] if text else []))
    command = f"raftkv job {report.__name__} $RAFTKV_JOB_ID $RAFTKV_JOB_TOKEN {example[0]}"
    description = "An outdated token is refused. A report on the job in RAFTKV_JOB_ID goes to RAFTKV_JOB_QUEUE."
    return Action(report, summary, arguments, (QUEUE, *options), description, ((command, example[1]),))


HEARTBEAT = report_action(
    heartbeat,
    "renew a claim, and report progress",
    Argument("PROGRESS", "a text that `list` and `show` print"),
    (Option("--link", "where to see more, such as the URL of a log; `list` and `watch` show it", "URL"),),
    ("'epoch 3'", "from the command of a job"),
)
COMPLETE = report_action(
    complete,
    "report that a claimed job has succeeded",
    Argument("RESULT", "a text that `wait` prints"),
    (),
    ("'loss 0.07'", "completes the job with a result"),
)
FAIL = report_action(
    fail,
    "report that the attempt of a claimed job has failed",
    Argument("ERROR", "the cause"),
    (Option("--no-retry", "do not try the job again"),),
    ("'no data' --no-retry", "the job fails, whatever attempts are left"),
)
NACK = report_action(
    nack,
    "give a claimed job back, without counting the attempt",
    None,
    (duration_option("--delay", "let the job wait this long, as 90, 10m, 2h or 7d (default: not at all)"),),
    ("--delay 10m", "the job is queued again after ten minutes"),
)
