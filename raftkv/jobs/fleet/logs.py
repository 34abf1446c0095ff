"""Maintains `Job.logs`: where the output of each attempt is stored, its last lines after a failure, and its use."""

from typing import Any, Final, Sequence

from raftkv.common.limits import KIB
from raftkv.errors import NoSpace
from raftkv.jobs.model.job import (
    NAME_BYTES_MAX,
    NOTE_BYTES_MAX,
    TEXT_BYTES_MAX,
    Job,
    replaced,
    shortened,
)
from raftkv.jobs.storage.table import is_claim
from raftkv.jobs.worker.claim import AsyncJobClaim

LOGS_MAX: Final = 32
TAILS_MAX: Final = 2
"""Only this many entries keep their last lines, because each change of the job writes all entries again."""
TAIL_BYTES_MAX: Final = 3 * KIB


async def store_log(
    claim: AsyncJobClaim,
    machine: str,
    path: str,
    *,
    last_lines: str = "",
    problem: str = "",
    leftovers: str = "",
    devices: Sequence[str] = (),
    directory: str = "",
    pod: str = "",
) -> None:
    """Add the log entry of a claim to its job, or replace the entry.

    `problem` says why output is missing from the file, and `leftovers` which processes were stopped after the
    command's exit. `devices` are the GPUs of the attempt, and `directory` is where it runs if the job names none.
    `pod` is the NAME/UID from which a dispatcher copies the output.
    The write is retried through an outage while the claim is valid.
    Raises FencingTokenStale, JobNotFound, NoSpace, and InvalidRequest if the job would become too large.
    """
    entry: dict[str, Any] = {
        "attempt": claim.job.attempt,
        "rank": claim.rank,
        "machine": shortened(machine, NAME_BYTES_MAX),
        "path": shortened(path, TEXT_BYTES_MAX),
    }
    if last_lines:
        entry["last_lines"] = _tail(last_lines)
    if problem:
        entry["problem"] = shortened(problem, NOTE_BYTES_MAX)
    if leftovers:
        entry["leftovers"] = shortened(leftovers, TEXT_BYTES_MAX)
    if devices:
        entry["devices"] = list(devices)
    if directory:
        entry["directory"] = shortened(directory, TEXT_BYTES_MAX)
    if pod:
        entry["pod"] = pod
    table = claim._reporter.table

    refusals: list[NoSpace] = []

    async def write() -> Job:
        while True:
            attempt = await table.read_attempt(claim.id, claim.token)
            job, changed = attempt.job, with_log(attempt.job, entry)
            try:  # the last lines belong to the end of the attempt, so they may use the reserve of a full cluster
                written = await table.write(job, changed, is_claim(attempt.claim), ends_claim=bool(last_lines))
            except NoSpace as refusal:
                # Raised below, without a retry: waiting for space would delay the final report, which needs no space.
                refusals.append(refusal)
                return job
            if written is not None:
                return written

    await claim._reporter.send(claim.id, claim.token, write)
    if refusals:
        raise refusals[0]


async def store_late_report(claim: AsyncJobClaim, machine: str, path: str, last_lines: str) -> Job:
    """Store the last lines and the measurement of a claim that may be lost, as after a cancel or a limit.

    The entry replaces the check of the claim: its path contains the token, so no other job with this id has that entry.
    Returns the job. Raises RaftKVError.
    """
    table, measurement = claim._reporter.table, claim._own.measurement
    if measurement is None:
        return await table.change(claim.id, lambda job: with_late_lines(job, machine, path, last_lines))
    # Attempts that end without their worker's report are often the idle ones, so the sums must not miss them.
    written = None
    while written is None:
        job = await table.get(claim.id)
        changed = measurement.noted_in(with_late_lines(job, machine, path, last_lines))
        record = measurement.record(table.prefix, job)
        if changed is not job:
            written = await table.write(job, changed, also=record)
        else:  # The higher ranks of a large job have no log entry.
            written = job
            await table.kv.txn().then(*record).commit()
    await claim._reporter.on_measurement_stored(claim._own)
    return written


def with_late_lines(job: Job, machine: str, path: str, last_lines: str) -> Job:
    """Return the job with the last lines in the log entry of this path, or the same object if it has no such entry."""
    own = shortened(machine, NAME_BYTES_MAX), shortened(path, TEXT_BYTES_MAX)
    logs = [dict(each) for each in job.logs]
    entry = next((each for each in logs if (each["machine"], each["path"]) == own), None)
    if entry is None or not last_lines:
        return job
    # When one rank fails, the others are stopped. Their lines must not push out those that show the cause.
    if job.workers > 1 and any("last_lines" in each and each["attempt"] == entry["attempt"] for each in logs):
        return job
    entry["last_lines"] = _tail(last_lines)
    return _with_logs(job, logs)


def _tail(lines: str) -> str:
    escaped = shortened(lines[-TAIL_BYTES_MAX:], 10 * TAIL_BYTES_MAX)
    return escaped.encode()[-TAIL_BYTES_MAX:].decode(errors="ignore")


def with_log(job: Job, entry: dict[str, Any]) -> Job:
    """Return the job with `entry` as its last log entry. The oldest entries are dropped if there are too many."""
    others = [old for old in job.logs if (old["machine"], old["path"]) != (entry["machine"], entry["path"])]
    return _with_logs(job, [dict(each) for each in (*others, entry)][-LOGS_MAX:])


def _with_logs(job: Job, logs: list[dict[str, Any]]) -> Job:
    for old in [each for each in logs if "last_lines" in each][:-TAILS_MAX]:
        del old["last_lines"]
    return replaced(job, logs=logs)
