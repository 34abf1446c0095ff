"""`raftkv job report-waiting` and `fail-attempt`: what Slurm or Kubernetes knows of a job, reported without a token."""

from raftkv_cli.call import Call
from raftkv_cli.jobs.options import ID, QUEUE, WORKER, jobs_of, show_state
from raftkv_cli.spec import Action, Argument, Option, UsageError, integer_at_least

IF_REVISION = Option(
    "--if-revision",
    "the job's revision, from `show`, `list` or `watch` with -o json; exit code 1 if the job has changed since",
    "N",
    convert=integer_at_least(1),
    is_required=True,
    if_repeated="refuse",
)


def seen_revision(call: Call) -> int:
    if IF_REVISION.name not in call.options:
        raise UsageError(f"{call.arguments['ACTION']} needs --if-revision N, the revision from `job show ID -o json`")
    return call.number(IF_REVISION.name)


def report_waiting(call: Call) -> None:
    job_id, text, revision = call.arguments["ID"], call.arguments["TEXT"], seen_revision(call)
    show_state(call, jobs_of(call).report_waiting(job_id, text, if_revision=revision, link=call.text("--link")))


def fail_attempt(call: Call) -> None:
    job_id, error, revision = call.arguments["ID"], call.arguments["ERROR"], seen_revision(call)
    show_state(call, jobs_of(call).fail_attempt(job_id, error, if_revision=revision))


REPORT_WAITING = Action(
    report_waiting,
    "say why a job waits in Slurm or Kubernetes",
    (ID, Argument("TEXT", "the reason, which is shortened to 1 KiB")),
    (IF_REVISION, Option("--link", "where to see more, such as the URL of the pod", "URL"), QUEUE, WORKER),
    "`show`, `list` and the console give the text as the reason until the job starts, fails or is cancelled.",
    (('raftkv job report-waiting pod-3 "no free GPU" --if-revision "$REVISION"', "prints the job's state"),),
)
FAIL_ATTEMPT = Action(
    fail_attempt,
    "fail a queued or running attempt without its token",
    (ID, Argument("ERROR", "why the attempt has failed")),
    (IF_REVISION, QUEUE, WORKER),
    "This is for a launch that has failed, or a process that was killed. The attempt counts, and its claim is freed at "
    "once. If a claim is left of an attempt that was cancelled or has timed out, only that is freed.\n"
    "Read the revision first, and then make sure that the process is gone. After a wrong report, it can run beside "
    "the next attempt: raftkv refuses its reports and guarded writes, but cannot protect its files.",
    (('raftkv job fail-attempt pod-3 "out of memory" --if-revision "$REVISION"', "prints the job's new state"),),
)
