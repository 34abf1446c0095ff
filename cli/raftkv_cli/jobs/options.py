"""What the actions of `raftkv job` share: the choice of the queue and of jobs, and the converters of values."""

import getpass
import os
import shlex
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Mapping

from raftkv.api.blocking.jobs import Jobs
from raftkv.client.options import variable
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.recipes.base.names import prefix_of
from raftkv.common.durations import plain_number
from raftkv.errors import PermissionDenied
from raftkv.jobs.model.job import NAME_BYTES_MAX, Job
from raftkv_cli.call import Call
from raftkv_cli.holds.holding import ttl_of
from raftkv_cli.output import readable
from raftkv_cli.spec import Action, Argument, Failed, OneOf, Option, UsageError, in_seconds, integer_at_least

PRIORITY = integer_at_least(-(10**9), 10**9)
STATES = ("submitted", "queued", "running", "succeeded", "failed", "cancelled", "timed_out")


REPORTS = ("heartbeat", "complete", "fail", "nack")

ID = Argument("ID", "id of the job")
QUEUE = Option("--queue", "name of the job queue (RAFTKV_QUEUE, default jobs)", "NAME")
LISTED_QUEUES = QUEUE._replace(help="names of the job queues to list (RAFTKV_QUEUE, default jobs)", metavar="NAME,...")
WORKER = Option("--worker", "name of this process in the history of jobs (default host:pid)", "NAME")
LABEL = Option("--label", "all jobs with these labels", "NAME=VALUE,...")
SWEEP = Option("--sweep", "all jobs of this sweep, which have the label sweep=NAME", "NAME", if_repeated="refuse")


def default_queue(call: Call) -> str:
    """The queue of a call without --queue. Raises UsageError."""
    is_own_report = call.arguments["ACTION"] in REPORTS and call.arguments["ID"] == os.environ.get("RAFTKV_JOB_ID")
    if is_own_report and os.environ.get("RAFTKV_JOB_QUEUE"):
        return os.environ["RAFTKV_JOB_QUEUE"]
    try:
        return variable(os.environ, "RAFTKV_QUEUE") or "jobs"
    except ValueError as error:
        raise UsageError(str(error)) from None


def queue_of(call: Call) -> bytes:
    """The name of the call's queue. Raises UsageError."""
    return call.key("--queue", "" if "--queue" in call.options else default_queue(call))


def queues_of(call: Call) -> list[bytes]:
    """The names of the call's queues, which are separated by commas. Raises UsageError and RaftKVError."""
    given = queue_of(call)
    if b"," not in given or is_queue(call, given):  # a program can have given one queue a name with a comma
        return [given]
    names = [*dict.fromkeys(name.strip() for name in given.split(b","))]
    if not all(names):
        raise UsageError("--queue has an empty name: write A,B")
    return names


def is_queue(call: Call, name: bytes) -> bool:
    """Whether this queue exists, and the user may read it. Raises RaftKVError."""
    from raftkv.jobs.queries.usage_report import is_known_queue

    with suppress(PermissionDenied):
        return run(is_known_queue(blocking(call.client), prefix_of(name)))
    return False


def with_queue_advice(action: Action) -> Action:
    """The action, with advice for a user who is refused in the default queue, or has named several in place of one."""

    def run_with_advice(call: Call) -> int | None:
        assert action.run is not None, "every action has a function"
        if QUEUE in action.options and queues_of(call) != [queue_of(call)]:
            source = "--queue" if "--queue" in call.options else "RAFTKV_QUEUE"
            raise UsageError(
                f"{call.arguments['ACTION']} takes one queue, but {source} has the list {readable(queue_of(call))!r}: "
                "name one of them with --queue"
            )
        try:
            return action.run(call)
        except PermissionDenied as error:
            if "--queue" in call.options or default_queue(call) != "jobs":
                raise
            advice = "the default queue is 'jobs', and --queue or RAFTKV_QUEUE names another"
            error.args = (f"{error.message}; {advice}",)
            raise

    return (
        action._replace(run=run_with_advice) if QUEUE in action.options or LISTED_QUEUES in action.options else action
    )


def jobs_of(call: Call) -> Jobs:
    name, ttl = queue_of(call), ttl_of(call)
    has = resources(call) if call.arguments["ACTION"] == "claim" else None
    return call.client.jobs(name, ttl=ttl, worker=call.text("--worker"), resources=has)


def labels(call: Call) -> dict[str, str] | None:
    """The labels from --label and --sweep, or None without these options. Raises UsageError."""
    found = labels_in(call, "--label")
    if "--sweep" not in call.options:
        return found
    name = call.text("--sweep")
    if not name or "/" in name or "," in name or (found or {}).get("sweep", name) != name:
        raise UsageError("--sweep needs a name without / and comma, and sets the label sweep itself")
    return {**(found or {}), "sweep": name}


def labels_in(call: Call, option: str) -> dict[str, str] | None:
    return named_values(call, option) if option in call.options else None


def resources(call: Call) -> dict[str, object]:
    """Parses --resources. A number is an amount. A gpu_model or any other value is a text that has to match."""
    found: dict[str, object] = {}
    for name, value in named_values(call, "--resources").items():
        try:
            found[name] = value if name == "gpu_model" else float(value) if "." in value else int(value)
        except ValueError:
            found[name] = value
    return found


def named_values(call: Call, option: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for part in call.parts(option):
        name, equals, value = part.partition("=")
        if not (name and equals):
            raise UsageError(f"{option} {part!r} is not NAME=VALUE")
        found[name] = value
    return found


def filters(call: Call) -> dict[str, Any]:
    return {"state": call.options.get("--state"), "labels": labels(call), "owner": call.options.get("--owner")}


def duration(text: str) -> float:
    """Converts a duration of a job, which can be longer than a day."""
    try:
        seconds = in_seconds(text)
    except ValueError:
        seconds = 0.0
    if seconds >= 10**9:
        raise ValueError("is longer than 31 years: for no limit, leave the option out")
    if not seconds > 0:
        raise ValueError("is not a duration such as 90, 10m, 2h or 7d")
    return seconds


def short_name(text: str) -> str:
    """Converts the name of an owner or a class. An empty one is usually an unset variable."""
    if not text.isprintable() or not 0 < len(text.encode()) <= NAME_BYTES_MAX:
        raise ValueError(f"is not a name of 1 to {NAME_BYTES_MAX} bytes of printable text")
    return text


def duration_option(name: str, text: str) -> Option:
    return Option(name, text, "DURATION", convert=duration)


def text_of(data: bytes) -> str:
    """Decodes any bytes without loss, so that `bytes_of` gives the worker the same bytes."""
    return data.decode("utf-8", "surrogateescape")


def bytes_of(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def command_line(call: Call, *words: str) -> str:
    """A `raftkv job` command for the call's queue, in backquotes for a message."""
    queue = ["--queue", call.text("--queue")] if "--queue" in call.options else []
    return f"`{shlex.join(['raftkv', 'job', *words, *queue])}`"


def run_again(call: Call, *which: str) -> str:
    """A hint for messages, with the `raftkv job retry` command line. `which` is an id, or an option and its value."""
    what = "it" if len(which) == 1 else "those without success"
    return f"{command_line(call, 'retry', *which)} runs {what} again"


def show_state(call: Call, job: Job) -> None:
    call.show(asdict(job), job.state)


def check_succeeded(job: Job) -> None:
    """Raises Failed with the outcome of a job that has finished without success."""
    if job.state != "succeeded":
        raise Failed(f"job {job.id} is {job.state}" + (f": {job.error}" if job.error else ""))


def pairs(values: Mapping[str, Any]) -> str:
    """Formats resources or labels as the options take them."""
    return ",".join(
        f"{name}={plain_number(value) if isinstance(value, float) else value}" for name, value in values.items()
    )


def own_name(call: Call) -> str:
    """Who runs this command, as `submitted_by` names people: the user of the cluster, or else the local account."""
    try:
        return call.user_name or getpass.getuser()
    except (KeyError, OSError, ImportError):  # the uid has no name, as is common in containers
        return ""


def submitted_by(job: Job) -> str:
    """The user who has submitted a job. Without users, the local account if it came from the command line."""
    return job.submitter or (str(job.history[0].get("account", "")) if job.history else "")


def somebody_else(call: Call, job: Job) -> str:
    """Who has submitted the job, or "" if that is the caller or unknown."""
    return "" if submitted_by(job) == own_name(call) else submitted_by(job)


FILTERS = (
    Option("--state", f"all jobs in this state: {', '.join(STATES)}", "STATE", convert=OneOf(*STATES)),
    LABEL,
    SWEEP,
    Option("--owner", "all jobs of this owner, which is a tenant or a user", "NAME", convert=short_name),
)
