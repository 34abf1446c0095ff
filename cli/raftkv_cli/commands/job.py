"""`raftkv job`: a job queue for the shell.

Workers in any language can use it: `claim` prints the id and the token of a job, which `heartbeat` and `complete` take.
"""

import os
import shlex
import signal
import sys
import tempfile
import threading
from dataclasses import asdict
from time import time
from typing import TYPE_CHECKING, Any

from raftkv.errors import FencingTokenStale, JobNotFound
from raftkv.recipes.job_reports import ENDING_SIGNALS
from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, action_arguments, perform, print_ok
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.held_command import GRACE_SECONDS, data_variables, is_runnable, run_while_held
from raftkv_cli.input import read_text
from raftkv_cli.local_time import local_time
from raftkv_cli.output import at_once, clock, shortened, write_bytes, write_json, write_line, write_message, write_table
from raftkv_cli.signals import while_output_is_read
from raftkv_cli.spec import (
    Argument,
    Call,
    Failed,
    Option,
    UsageError,
    Verb,
    in_seconds,
    integer_at_least,
    one_of,
    positive_seconds,
    split_list,
    waiting_seconds,
)
from raftkv_cli.waiting import CONFLICT, acquire_patiently

if TYPE_CHECKING:
    from raftkv import Client
    from raftkv.recipes.job_model import Job
    from raftkv.recipes.jobs_blocking import JobClaim, Jobs

DURATIONS = ("--run-limit", "--progress-limit", "--pause", "--every", "--keep", "--keep-failed")
PRIORITY_MAX = 10**9
DRAINING = frozenset(getattr(signal, name) for name in ENDING_SIGNALS if hasattr(signal, name))
"""Signals that end a worker: that is no fault of its job."""
RESULT_BYTES_MAX = 1024 * 1024
STATES = ("submitted", "queued", "running", "succeeded", "failed", "cancelled", "timed_out")


class BareLease:
    """A lease that is not renewed in the background: it outlives this process, and `heartbeat` renews it."""

    def __init__(self, client: "Client", ttl: float) -> None:
        granted = client.lease_grant(ttl)
        self.id, self.ttl, self.valid_for = granted.id, granted.ttl, granted.ttl
        self.lost = threading.Event()
        self.at_risk = threading.Event()


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def jobs_of(client: "Client", call: Call, lease: BareLease | None = None) -> "Jobs":
    name = key_bytes(call.text("--queue", "jobs"), "--queue")
    has = resources(call) if call.arguments["ACTION"] == "claim" else None
    return client.jobs(name, ttl=call.seconds("--ttl", 10.0), lease=lease, worker=call.text("--worker"), resources=has)


def labels(call: Call) -> dict[str, str] | None:
    return named_values(call, "--label") if "--label" in call.options else None


def resources(call: Call) -> dict[str, object]:
    """A number is an amount, and anything else a text that must be the same."""
    found: dict[str, object] = {}
    for name, value in named_values(call, "--resources").items():
        try:
            found[name] = float(value) if "." in value else int(value)
        except ValueError:
            found[name] = value
    return found


def named_values(call: Call, option: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for part in names(call, option):
        name, equals, value = part.partition("=")
        if not (name and equals):
            raise UsageError(f"{option} {part!r} is not NAME=VALUE")
        found[name] = value
    return found


def names(call: Call, option: str) -> list[str]:
    return split_list(call.text(option)) if option in call.options else []


def duration(text: str) -> float:
    """Converts a duration of a job, which can be longer than a day."""
    try:
        seconds = in_seconds(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < 10**9:
        raise ValueError("is not a duration such as 90, 10m, 2h or 7d")
    return seconds


def text_of(data: bytes) -> str:
    """Text of any bytes, which a worker gets unchanged."""
    return data.decode("utf-8", "surrogateescape")


def payloads_of(call: Call) -> list[str]:
    """PAYLOAD, the words after -- as a line for the shell, or each line of standard input. Raises UsageError."""
    words = [*action_arguments(call), *call.rest]
    if call.flag("--lines"):
        if words not in ([], ["-"]):
            raise UsageError("--lines reads the payloads from standard input, and takes no PAYLOAD")
        return [line.rstrip("\r") for line in read_text().split("\n") if line.strip()]
    if not words or (call.rest and len(words) > len(call.rest)):
        raise UsageError("submit needs either PAYLOAD or -- COMMAND")
    if words == ["-"]:
        return [read_text().rstrip()]
    return [text_of(os.fsencode(words[0] if len(words) == 1 else shlex.join(words)))]


def submit(call: Call) -> int:
    if "--after" in call.options and "--at" in call.options:
        raise UsageError("--after and --at exclude each other")
    payloads, job_id = payloads_of(call), call.text("--id")
    options: dict[str, Any] = {
        "priority": call.number("--priority"),
        "attempts": call.number("--attempts", 3),
        "workers": call.number("--workers", 1),
        "labels": labels(call),
        "resources": resources(call),
        "hold": call.flag("--hold"),
        "retry_timed_out": call.flag("--retry-timed-out"),
        "needs": names(call, "--needs"),
        "follows": names(call, "--follows"),
        "after": max(call.seconds("--at", 0.0) - time(), 0.0) or call.seconds("--after", 0.0),
        **{name.strip("-").replace("-", "_"): call.seconds(name, 0.0) for name in DURATIONS},
    }
    found = []
    with open_client(call.settings) as client:
        jobs = jobs_of(client, call)
        for number, payload in enumerate(payloads, 1):
            own_id = f"{job_id}.{number}" if job_id and call.flag("--lines") else job_id
            job = jobs.submit(payload, job_id=own_id, **options)
            if job.has_ended:
                again = "" if job.state == "succeeded" else f"; {run_again(call, job.id)}"
                write_message("job", f"job {job.id} has already ended ({job.state}): nothing was submitted{again}")
            if call.output != "json":
                write_line(job.id)
            found.append(job)
    if call.output == "json":
        write_json([asdict(job) for job in found] if call.flag("--lines") else asdict(found[0]))
    return exit_codes.OK


def command(call: Call, action: str, job_id: str) -> str:
    """The command line for another action, for messages."""
    queue = ["--queue", call.text("--queue")] if "--queue" in call.options else []
    return f"`{shlex.join(['raftkv', 'job', action, job_id, *queue])}`"


def run_again(call: Call, job_id: str) -> str:
    return f"{command(call, 'retry', job_id)} runs it again"


def list_(call: Call) -> int:
    with open_client(call.settings) as client:
        found = jobs_of(client, call).list(
            state=call.options.get("--state"), labels=labels(call), limit=call.number("--limit")
        )
    if call.output == "json":
        write_json([asdict(job) for job in found])
        return exit_codes.OK
    rows = [
        (
            job.id,
            job.state + (" (dead)" if job.dead else ""),
            f"{job.attempt}/{job.attempts_max}",
            ",".join(job.owners),
            situation(job),
            shortened(job.payload),
        )
        for job in found
    ]
    write_table(("id", "state", "attempt", "worker", "progress", "payload"), rows)
    return exit_codes.OK


def situation(job: "Job") -> str:
    """What a running job reports, or what another one waits for."""
    if job.state != "submitted":
        return " ".join(filter(None, (job.progress, job.link)))
    if job.waits_for:
        return f"{'needs' if {*job.waits_for} <= {*job.needs} else 'waits for'} {shortened(', '.join(job.waits_for))}"
    if not job.starts:
        return "on hold"
    return f"{'repeats' if job.every else 'starts'} {clock(job.starts)}"


@at_once()
def show(call: Call) -> int:
    with open_client(call.settings) as client:
        jobs = jobs_of(client, call)
        job, why = jobs.show(call.arguments["NAME"]), jobs.explain(call.arguments["NAME"])
    if call.output == "json":
        write_json(asdict(job) | {"why": why})
        return exit_codes.OK
    write_line(f"{job.id} {job.state}, attempt {job.attempt} of {job.attempts_max}")
    if why and job.has_ended and job.state != "succeeded" and not job.every:
        why = f"{why} {run_again(call, job.id)}."
    waits = situation(job) if job.state == "submitted" else ""
    rows = {"waits": waits, "why": why, "progress": job.progress, "link": job.link}
    rows |= {"result": job.result, "error": job.error}
    for name, text in rows.items():
        if text:
            write_line(f"{name}: {text}")
    write_table(
        ("when", "state", "attempt", "who", "note"),
        [
            (clock(line["when"]), line["state"], line["attempt"], line["who"], line.get("note", ""))
            for line in job.history
        ],
    )
    return exit_codes.OK


def claim(call: Call) -> int:
    if call.rest and (problem := is_runnable(call.rest)):
        return problem
    with open_client(call.settings) as client:
        if call.rest:
            name = call.text("--queue", "jobs")
            with jobs_of(client, call) as jobs:
                claimed = acquire_patiently(
                    call, "job", client, key_bytes(name, "--queue"), jobs.claim, lambda: f"waiting for a job of {name}"
                )
                with claimed as held:
                    return work(call, jobs, held)
        lease = BareLease(client, call.seconds("--ttl", 10.0))
        try:
            held = jobs_of(client, call, lease).claim(call.options.get("--wait"))
        except BaseException:
            client.lease_revoke(lease.id)
            raise
        if call.output == "json":
            write_json({"id": held.id, "token": held.token, "payload": held.job.payload, "attempt": held.job.attempt})
        else:
            write_bytes(f"{held.id} {held.token} {held.job.payload}\n".encode("utf-8", "surrogateescape"))
    return exit_codes.OK


def work(call: Call, jobs: "Jobs", held: "JobClaim") -> int:
    received: list[int] = []
    with (
        data_variables("RAFTKV_JOB", held.job.payload.encode("utf-8", "surrogateescape")) as variables,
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
        code = run_while_held(
            call.rest,
            environment,
            held.lost,
            call.seconds("--grace", GRACE_SECONDS),
            is_valid=lambda: held.valid_for > 0,
            received=received,
        )
        report = report_in(result)
    try:
        if code == exit_codes.OK:
            held.complete(report)
        elif DRAINING & {*received, code - exit_codes.SIGNALLED}:
            held.nack()
        else:
            held.fail(f"exit code {code}" + (f": {report}" if report else ""))
    except FencingTokenStale as error:
        if is_completed(jobs, held):
            return exit_codes.OK
        sys.stderr.write(f"raftkv job: fencing_token_stale: {error.message}\n")
        return exit_codes.FAILED
    return code


def report_in(name: str) -> str:
    """What a COMMAND has written to its result file. The cluster refuses more than RESULT_BYTES_MAX."""
    try:
        with open(name, "rb") as file:
            return file.read(RESULT_BYTES_MAX + 1).decode("utf-8", "replace").strip()
    except FileNotFoundError:
        return ""


def is_completed(jobs: "Jobs", held: "JobClaim") -> bool:
    """Whether COMMAND has completed the job itself, with `raftkv job complete`."""
    try:
        job = jobs.show(held.id)
    except JobNotFound:
        return False
    return job.state == "succeeded" and job.attempt == held.job.attempt


def token_of(call: Call) -> int:
    text = call.arguments["VALUE"]
    if not text.isdecimal():
        raise UsageError(f"TOKEN {text!r} is not a whole number")
    return int(text)


def heartbeat(call: Call) -> int:
    with open_client(call.settings) as client:
        progress, link = call.arguments.get("MORE", ""), call.text("--link")
        job = jobs_of(client, call).heartbeat(call.arguments["NAME"], token_of(call), progress, link=link)
    return show_job(call, job, short="OK")


def complete(call: Call) -> int:
    with open_client(call.settings) as client:
        job = jobs_of(client, call).complete(call.arguments["NAME"], token_of(call), call.arguments.get("MORE", ""))
    return show_job(call, job, short=job.state)


def fail(call: Call) -> int:
    with open_client(call.settings) as client:
        job = jobs_of(client, call).fail(
            call.arguments["NAME"],
            token_of(call),
            call.arguments.get("MORE", "failed"),
            retry=not call.flag("--no-retry"),
        )
    return show_job(call, job, short=job.state)


def nack(call: Call) -> int:
    with open_client(call.settings) as client:
        job = jobs_of(client, call).nack(call.arguments["NAME"], token_of(call), delay=call.seconds("--delay", 0.0))
    return show_job(call, job, short=job.state)


def change(call: Call) -> int:
    """cancel, release, retry or remove: one job, or all with --state and --label. Exit code 3 if there is none."""
    action, chosen_by = call.arguments["ACTION"], {"--state", "--label"} & call.options.keys()
    if bool(chosen_by) == ("NAME" in call.arguments):
        raise UsageError(f"{action} needs either ID, or --state or --label for all such jobs")
    with open_client(call.settings) as client:
        jobs = jobs_of(client, call)
        if not chosen_by:
            job: Job | None = getattr(jobs, action)(call.arguments["NAME"])
            return print_ok(call) if job is None else show_job(call, job, short=job.state)
        changed = jobs.change_all(action, state=call.options.get("--state"), labels=labels(call))  # type: ignore[arg-type]
    if call.output == "json":
        write_json(changed)
    else:
        for job_id in changed:
            write_line(job_id)
    return exit_codes.OK if changed else exit_codes.NOT_FOUND


def prioritize(call: Call) -> int:
    try:
        priority = integer_at_least(-PRIORITY_MAX, PRIORITY_MAX)(call.arguments["VALUE"])
    except ValueError as error:
        raise UsageError(f"PRIORITY {call.arguments['VALUE']!r} {error}") from None
    with open_client(call.settings) as client:
        job = jobs_of(client, call).prioritize(call.arguments["NAME"], priority)
    return show_job(call, job, short=job.state)


def pause(call: Call) -> int:
    """pause or resume: the whole queue."""
    with open_client(call.settings) as client:
        getattr(jobs_of(client, call), call.arguments["ACTION"])()
    return print_ok(call)


def workers(call: Call) -> int:
    with open_client(call.settings) as client:
        found = jobs_of(client, call).workers()
    if call.output == "json":
        write_json([worker._asdict() for worker in found])
        return exit_codes.OK
    rows = [
        (
            worker.name,
            "set aside" if worker.is_set_aside else "busy" if worker.jobs else "idle",
            worker.failures,
            ",".join(worker.jobs),
            ",".join(f"{name}={value}" for name, value in worker.resources.items()),
        )
        for worker in found
    ]
    write_table(("worker", "state", "failures", "jobs", "resources"), rows)
    return exit_codes.OK


def reinstate(call: Call) -> int:
    with open_client(call.settings) as client:
        jobs_of(client, call).reinstate(call.arguments["NAME"])
    return print_ok(call)


def watch(call: Call) -> int:
    with while_output_is_read(), open_client(call.settings) as client:
        for job in jobs_of(client, call).watch(call.arguments.get("NAME", "")):
            # Scripts split this line, so the link is only for people.
            what = situation(job) if sys.stdout.isatty() else job.progress
            show_job(call, job, short=f"{job.id} {job.state} {what}".rstrip())
    return exit_codes.OK


def wait(call: Call) -> int:
    """Waits for the end of a job. Raises Failed unless it has succeeded, and JobNotFound if it was removed before."""
    job_id = call.arguments["NAME"]
    with open_client(call.settings) as client:
        job = at_end(call, jobs_of(client, call), job_id)
    if call.output == "json":
        write_json(asdict(job))
    elif job.result:
        write_bytes(job.result.encode("utf-8", "surrogateescape") + b"\n")
    if job.state != "succeeded":
        raise Failed(f"job {job_id} is {job.state}" + (f": {job.error}" if job.error else ""))
    return exit_codes.OK


def at_end(call: Call, jobs: "Jobs", job_id: str) -> "Job":
    """The job when it has ended. Raises Failed if it cannot start, because a job that it needs has not succeeded."""
    for job in jobs.watch(job_id):
        if job.has_ended:
            return job
        for needed in job.waits_for:
            try:
                state = at_end(call, jobs, needed).state
            except JobNotFound:
                jobs.reap()  # the job has failed, if nobody has told it yet
                break
            if state != "succeeded" and needed in job.needs:
                raise Failed(f"job {job_id} waits for {needed}, which is {state}: {run_again(call, needed)}")
    raise JobNotFound(f"job {job_id!r} was removed")


def show_job(call: Call, job: "Job", *, short: str) -> int:
    if call.output == "json":
        write_json(asdict(job))
    else:
        write_line(short)
    return exit_codes.OK


ACTIONS = {
    "submit": Action(
        submit,
        (),
        ("PAYLOAD",),
        options=(
            *("--id", "--priority", "--attempts", "--workers", "--label", "--hold"),
            *("--after", "--at", "--needs", "--follows", "--lines", "--retry-timed-out", "--resources", *DURATIONS),
        ),
        command=True,
    ),
    "list": Action(list_, options=("--state", "--label", "--limit")),
    "show": Action(show, ("ID",)),
    "claim": Action(claim, options=("--wait", CONFLICT.name, "--ttl", "--grace", "--resources"), command=True),
    "heartbeat": Action(heartbeat, ("ID", "TOKEN"), ("PROGRESS",), options=("--link",)),
    "complete": Action(complete, ("ID", "TOKEN"), ("RESULT",)),
    "fail": Action(fail, ("ID", "TOKEN"), ("ERROR",), options=("--no-retry",)),
    "nack": Action(nack, ("ID", "TOKEN"), options=("--delay",)),
    **{
        name: Action(change, (), ("ID",), options=("--state", "--label"))
        for name in ("cancel", "release", "retry", "remove")
    },
    "prioritize": Action(prioritize, ("ID", "PRIORITY")),
    "pause": Action(pause),
    "resume": Action(pause),
    "workers": Action(workers),
    "reinstate": Action(reinstate, ("WORKER",)),
    "watch": Action(watch, (), ("ID",)),
    "wait": Action(wait, ("ID",)),
}

VERB = Verb(
    description=(
        "submit PAYLOAD creates a job and prints its id; submit -- COMMAND quotes the words of COMMAND for the shell. claim -- COMMAND claims the next job and runs COMMAND with RAFTKV_JOB (the payload, unless it has more than 100,000 bytes), "
        "RAFTKV_JOB_FILE (the path of a file with the payload), RAFTKV_JOB_ID, RAFTKV_JOB_TOKEN, RAFTKV_JOB_ATTEMPT "
        "and RAFTKV_JOB_RANK in its environment. If COMMAND exits with 0, the job is completed; otherwise the attempt has failed. What COMMAND writes to "
        "the file RAFTKV_JOB_RESULT_FILE is kept as the job's result, or with its error. If this process or COMMAND "
        "is ended by SIGTERM, SIGINT, SIGHUP or SIGQUIT, the job is queued again, and the attempt does not count. claim without COMMAND prints ID TOKEN PAYLOAD. Then run heartbeat ID TOKEN at least once per --ttl, and finally complete ID TOKEN or "
        "fail ID TOKEN. An outdated token is refused. wait ID waits for the end of a job, and prints its result; exit code 1: it has not succeeded. "
        "pause starts no more jobs of the queue until resume. workers lists the workers, and which machines are set aside because job after job has failed there; reinstate WORKER gives one jobs again."
    ),
    run=run,
    arguments=(
        Argument(
            "ACTION",
            "submit, list, show, claim, heartbeat, complete, fail, nack, cancel, release, retry, remove, prioritize, watch, "
            "wait, pause, resume, workers or reinstate",
        ),
        Argument(
            "NAME",
            "submit: the payload (- reads standard input); reinstate: a worker; others: the id of the job",
            required=False,
        ),
        Argument(
            "VALUE",
            "heartbeat, complete, fail, nack: the token of the claim; prioritize: the new priority",
            required=False,
        ),
        Argument("MORE", "heartbeat: progress; complete: result; fail: error message", required=False),
    ),
    options=(
        Option("--queue", "name of the job queue (default jobs)", "NAME"),
        Option("--worker", "name of this worker in the history (default host:pid)", "NAME"),
        Option("--id", "submit: id of the job; submitting the same id again does not create a second job", "ID"),
        Option(
            "--priority",
            "submit: jobs with a larger priority run first (default 0)",
            "NUMBER",
            convert=integer_at_least(-PRIORITY_MAX, PRIORITY_MAX),
        ),
        Option(
            "--attempts", "submit: maximum number of attempts (default 3)", "NUMBER", convert=integer_at_least(1, 10**6)
        ),
        Option(
            "--run-limit",
            "submit: maximum time of one attempt, as 90, 10m, 2h or 7d (default: no limit)",
            "DURATION",
            convert=duration,
        ),
        Option("--retry-timed-out", "submit: after an attempt that took longer than --run-limit, make another one"),
        Option(
            "--progress-limit",
            "submit: an attempt has failed if its worker reports no progress for so long (default: no limit)",
            "DURATION",
            convert=duration,
        ),
        Option(
            "--resources",
            "submit: what the worker must have, a text or at least a number, as gpu=a100,mem_gb=40; claim: what this worker has",
            "NAME=VALUE,...",
        ),
        Option(
            "--workers",
            "submit: number of workers that run the job together (default 1)",
            "NUMBER",
            convert=integer_at_least(1, 10**4),
        ),
        Option("--lines", "submit: submit a job for each line of standard input; --id ID names them ID.1, ID.2 ..."),
        Option(
            "--label",
            "submit: labels of the job; list, cancel, release, retry, remove: all jobs with these labels",
            "NAME=VALUE,...",
        ),
        Option("--hold", "submit: keep the job on hold until `release ID`"),
        Option("--after", "submit: queue the job after this time, as 90, 10m, 2h or 7d", "DURATION", convert=duration),
        Option(
            "--at",
            "submit: queue the job at this local time, as 23:30 (the next one) or 2030-12-31T23:30",
            "TIME",
            convert=local_time,
        ),
        Option(
            "--every",
            "submit: make a new job with this payload each time so much time has passed, and the last one has ended",
            "DURATION",
            convert=duration,
        ),
        Option("--needs", "submit: queue the job when these jobs have succeeded", "ID,..."),
        Option("--follows", "submit: queue the job when these jobs have ended, also without success", "ID,..."),
        Option(
            "--pause",
            "submit: time between a failed attempt and the next one, doubled each time (default: none)",
            "DURATION",
            convert=duration,
        ),
        Option(
            "--keep",
            "submit: remove the job so long after it has succeeded or was cancelled (default: never)",
            "DURATION",
            convert=duration,
        ),
        Option(
            "--keep-failed",
            "submit: remove the job so long after it has failed or timed out (default: never)",
            "DURATION",
            convert=duration,
        ),
        Option("--delay", "nack: let the job wait so long (default: none)", "DURATION", convert=duration),
        Option("--link", "heartbeat: where to see more, such as the URL of a log; `list` and `watch` show it", "URL"),
        Option("--limit", "list: print only so many jobs, the oldest", "NUMBER", convert=integer_at_least(1)),
        Option(
            "--state",
            "list, cancel, release, retry, remove: all jobs in this state",
            "STATE",
            convert=one_of(*STATES),
        ),
        Option(
            "--wait",
            "claim: maximum time to wait (0: not at all; default: no limit)",
            "SECONDS",
            convert=waiting_seconds,
        ),
        CONFLICT,
        Option(
            "--ttl",
            "claim: time until the claim expires without a heartbeat, or after this process dies (default 10)",
            "SECONDS",
            convert=positive_seconds,
        ),
        Option(
            "--grace",
            "claim: when the claim is lost: time between SIGTERM and SIGKILL for COMMAND (default 5)",
            "SECONDS",
            convert=positive_seconds,
        ),
        Option("--no-retry", "fail: do not try the job again"),
    ),
    examples=(
        ("raftkv job submit 'train --config a.yaml' --attempts 5 --run-limit 3600", "prints the id of the job"),
        ("raftkv job submit -- train --name 'my run'", "a command line, without further quotes"),
        ("raftkv job claim -- sh -c '. \"$RAFTKV_JOB_FILE\"'", "runs the next job, a line for the shell"),
        ("raftkv job submit merge --needs a,b,c --pause 1m", "runs when a, b and c have succeeded"),
        ("raftkv job submit train --resources gpu=a100 --run-limit 2h --retry-timed-out", "for workers that have one"),
        ("raftkv job submit --lines --label run=7 < commands.txt", "a job for each line"),
        ("raftkv job retry --state failed --label run=7", "runs all of them again that have failed"),
        ("raftkv job watch 1f00c0de", "prints each change until the job has ended"),
        ("raftkv job wait merge && ./deploy.sh", "only if the job has succeeded"),
    ),
    writes=True,
    takes_command=True,
)
