"""Runs the command of a claimed job for `job claim` and for a launch: what it is given, and what it leaves behind."""

import os
import tempfile
import time
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Callable, Mapping, NamedTuple, Sequence

from raftkv.api.blocking.job_claim import JobClaim
from raftkv.api.blocking.jobs import Jobs
from raftkv.common.exit_codes import SAVE_FILE_VARIABLE
from raftkv.errors import JobNotFound
from raftkv.jobs.model.submission import SUBMISSION_VARIABLE, Submission
from raftkv.jobs.model.verdict import Event, Stop, event_of_exit
from raftkv_cli.call import Call
from raftkv_cli.jobs.options import bytes_of, queue_of
from raftkv_cli.jobs.start import start_of
from raftkv_cli.supervision.exit_cause import Notes, Outcome
from raftkv_cli.supervision.held_command import data_variables

RESULT_BYTES_MAX = 1024 * 1024


class Run(NamedTuple):
    """What the runner has seen of the command."""

    outcome: Outcome
    interruption: str = ""
    """Why the executor has stopped the launch, or ""."""
    orphan_codes: Sequence[int] = ()
    warning: int = 0
    """The latest SIGUSR1 or SIGUSR2 that the runner has got, or else the warning that the steps of srun get, or 0."""
    marks: bytes = b""
    """What `stoppable` has written to the file of SAVE_FILE_VARIABLE."""
    seconds: float = inf
    cut_off: str = ""
    result: str = ""

    def event(self, stop: Stop | None, why: str = "") -> Event:
        event = event_of_exit(self.outcome.code, stop, why, self.orphan_codes, self.marks)
        return event._replace(run_seconds=self.seconds, cut_off=self.cut_off)


def run_job(call: Call, held: JobClaim, start: Callable[[Mapping[str, str], Notes], Outcome]) -> Run:
    """`start` runs the command with the job's variables, and fills the notes."""
    with (
        data_variables("RAFTKV_JOB", bytes_of(held.job.payload)) as payload_variables,
        tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as folder,
    ):
        result_file, save_file = Path(folder, "result"), Path(folder, "save")
        variables = {
            **payload_variables,
            "RAFTKV_JOB_ID": held.id,
            "RAFTKV_JOB_QUEUE": os.fsdecode(queue_of(call)),
            SUBMISSION_VARIABLE: str(Submission.of(held.job)),
            "RAFTKV_JOB_TOKEN": str(held.token),
            "RAFTKV_JOB_ATTEMPT": str(held.job.attempt),
            "RAFTKV_JOB_START": str(start_of(held.job)),
            "RAFTKV_JOB_RANK": str(held.rank),
            "RAFTKV_JOB_RESULT_FILE": str(result_file),
            SAVE_FILE_VARIABLE: str(save_file),
        }
        notes, began_at = Notes(), time.monotonic()
        outcome = start(variables, notes)
        seconds, marks, result = time.monotonic() - began_at, read_report(save_file), read_result(result_file)
        return Run(outcome, "", notes.orphan_codes, notes.warning, marks, seconds, notes.cut_off, result)


def read_result(path: Path) -> str:
    return read_report(path).decode(errors="replace").strip()


def read_report(path: Path) -> bytes:
    """Reads a file that the command may have written, up to one byte more than the cluster accepts as a result."""
    # The command may have made a pipe of it, which must not block its runner. Windows has neither that nor the flag.
    flags = getattr(os, "O_NONBLOCK", 0)
    with suppress(OSError), open(path, "rb", opener=lambda name, mode: os.open(name, mode | flags)) as file:
        return file.read(RESULT_BYTES_MAX + 1) or b""
    return b""


def is_completed(jobs: Jobs, held: JobClaim) -> bool:
    """Whether COMMAND has completed the job itself, with `raftkv job complete`."""
    try:
        job = jobs.show(held.id)
    except JobNotFound:
        return False
    return job.state == "succeeded" and job.attempt == held.job.attempt
