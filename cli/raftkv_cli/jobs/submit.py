"""`raftkv job submit`."""

import os
import shlex
from dataclasses import asdict
from time import time
from typing import Any

from raftkv import NewJob
from raftkv.errors import InvalidRequest, RaftKVError
from raftkv_cli.call import Call
from raftkv_cli.input import read_text
from raftkv_cli.jobs import sweep
from raftkv_cli.jobs.options import (
    jobs_of,
    labels,
    labels_in,
    resources,
    run_again,
    text_of,
)
from raftkv_cli.output import (
    shortened,
    write_json,
    write_line,
    write_message,
)
from raftkv_cli.parse import without_conflict
from raftkv_cli.spec import (
    Failed,
    UsageError,
)

DURATIONS = ("--run-limit", "--progress-limit", "--every", "--keep", "--keep-failed")
PATH_BYTES_MAX = 4096


def variable(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise ValueError("is not NAME=VALUE")
    return name, value


def directory(text: str) -> str:
    """Converts --directory. A relative path is resolved here, and ~ is left for the worker to expand."""
    if not text.isprintable() or not 0 < len(text.encode()) <= PATH_BYTES_MAX:
        raise ValueError(f"is not a path of 1 to {PATH_BYTES_MAX} bytes of printable text")
    return text if text.startswith("~") else os.path.abspath(text)


def payloads_of(call: Call) -> list[str]:
    """The payloads to submit: PAYLOAD, the words after -- quoted as one shell line, or the lines of the input.

    Raises UsageError, or Failed for a sweep without jobs.
    """
    words = [call.arguments["PAYLOAD"], *call.rest] if "PAYLOAD" in call.arguments else [*call.rest]
    if "--sweep" in call.options:
        if call.rest:
            raise UsageError("--sweep reads the payloads from a file or from standard input, and takes no COMMAND")
        if not (commands := sweep.commands_in(read_text(words[0] if words else "-"))):
            raise Failed("the sweep has no job: all lines are empty or begin with #")
        return commands
    if call.flag("--lines"):
        if words not in ([], ["-"]):
            raise UsageError("--lines reads the payloads from standard input, and takes no PAYLOAD")
        return [line.rstrip("\r") for line in read_text().split("\n") if line.strip()]
    if not words or (call.rest and len(words) > len(call.rest)):
        raise UsageError("submit needs either PAYLOAD or -- COMMAND")
    if words == ["-"]:
        return [read_text().rstrip()]
    return [text_of(os.fsencode(words[0] if len(words) == 1 else shlex.join(words)))]


def submit(call: Call) -> None:
    delay_option = call.at_most_one("--delay", "--after", "--at")
    retry_delay_option = call.at_most_one("--retry-delay", "--pause")
    call.at_most_one("--sweep", "--id")
    call.at_most_one("--sweep", "--lines")
    payloads, job_id, name = payloads_of(call), call.text("--id"), call.text("--sweep")
    options: dict[str, Any] = {
        "priority": call.number("--priority"),
        "attempts": call.number("--attempts", 3),
        "workers": call.number("--workers", 1),
        "labels": labels(call),
        "resources": resources(call),
        "tenant": call.text("--tenant"),
        "priority_class": call.text("--class"),
        "directory": call.text("--directory"),
        "env": without_conflict("--env", call.options.get("--env", ())),
        "hold": call.flag("--hold"),
        "retry_timed_out": call.flag("--retry-timed-out"),
        **{name: call.text(f"--{name}") for name in ("cron", "zone", "missed")},
        "needs": call.parts("--needs"),
        "follows": call.parts("--follows"),
        "needs_labels": labels_in(call, "--needs-label"),
        "follows_labels": labels_in(call, "--follows-label"),
        "max_failures": call.number("--max-failures"),
        "delay": max(call.seconds("--at") - time(), 0.0) if delay_option == "--at" else call.seconds(delay_option),
        "retry_delay": call.seconds(retry_delay_option),
        **{name.strip("-").replace("-", "_"): call.seconds(name) for name in DURATIONS},
    }
    numbered = [f"{job_id}.{n}" if job_id and call.flag("--lines") else job_id for n in range(1, len(payloads) + 1)]
    ids = sweep.job_ids(name, payloads) if name else numbered
    new = [NewJob(payload, job_id=each, **options) for payload, each in zip(payloads, ids, strict=True)]
    try:
        found = jobs_of(call).submit_all(new)
    except RaftKVError as error:
        if call.output != "json":  # a script has to know which lines need not be submitted again
            for submitted in error.details.get("submitted", ()):
                write_line(submitted)
        if name and (existing := error.details.get("existing")):
            raise InvalidRequest(
                f"the line {shortened(payloads[ids.index(existing)])!r} is in the sweep with other options, as job "
                f"{existing}: use the same options or another name for the sweep, or cancel and remove its jobs first"
            ) from None
        if error.may_have_happened and not (job_id or name) and len(new) > 1:
            write_message("job", "further lines may have been submitted; with --id, a repetition doubles none")
        raise
    if name and (ended := [job.state for job in found if job.has_ended]):
        again = "" if {*ended} == {"succeeded"} else f"; {run_again(call, '--sweep', name)}"
        write_message("job", f"{len(ended)} of the {len(found)} jobs have already ended, and stay so{again}")
    for job in found:
        if job.has_ended and not name:
            again = "" if job.state == "succeeded" else f"; {run_again(call, job.id)}"
            write_message("job", f"job {job.id} has already ended ({job.state}): nothing was submitted{again}")
        if call.output != "json":
            write_line(job.id)
    if call.output == "json":
        write_json([asdict(job) for job in found] if call.flag("--lines") or name else asdict(found[0]))
