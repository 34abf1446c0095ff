"""What the attempts of `job work` have really used. Each machine of a job stores its own part.

A measurement is stored twice: as `used` in the attempt's entry of `Job.logs`, and as a record that outlives the job.
The records and their sums have the form of those in usage.py, with the two amounts `measured RESOURCE` and `unused
RESOURCE`. They have a table of their own, because clients up to version 0.9.0 would show these names as resources.
"""

from typing import Any, Final, Mapping, NamedTuple, Sequence

from raftkv.client.sansio.txn import Operation, Put
from raftkv.jobs.model.job import RUNNING, TEXT_BYTES_MAX, Job, entries_from, replaced, shortened
from raftkv.jobs.storage import usage
from raftkv.jobs.storage.keys import MEASURED_TABLES

RESOURCES: Final = ("gpu", "cpu", "mem_gb")
"""The resources that can be measured."""
MEASURED: Final = "measured "
UNUSED: Final = "unused "


class Measurement(NamedTuple):
    """What one machine's part in an attempt has used."""

    started: Job
    """The job as it was when the attempt began."""
    log_path: str
    """The path identifies both the attempt and the machine, because it contains the token of the claim."""
    used: Mapping[str, Any]
    """The fields that `Job.logs` describes. What is unknown is left out."""
    ended_at: float
    """When the last process exited, in seconds since 1970."""

    @property
    def is_fold_due(self) -> bool:
        return usage.hash_of(self.log_path).startswith(b"0")

    def noted_in(self, job: Job) -> Job:
        """The job with the measurement in its log entry, or the same object if it has no such entry."""
        path = shortened(self.log_path, TEXT_BYTES_MAX)
        logs = [{**each, "used": dict(self.used)} if each["path"] == path else each for each in job.logs]
        return job if logs == job.logs else replaced(job, logs=logs)

    def record(self, prefix: bytes, job: Job) -> Sequence[Operation]:
        """The operations that add the measurement to the sums. `job` is the job as it is now."""
        begin = self.started.history[-1]
        asked = begin.get("amounts", {})
        amounts: dict[str, float] = {}
        for name, amount in amounts_used(self.used, asked).items():
            if asked.get(name):
                # A job that uses more than it has asked for does not offset the waste of another job.
                amounts |= {MEASURED + name: asked[name], UNUSED + name: max(asked[name] - amount, 0)}
        # Usage counts a cancelled attempt only until the cancel, although its processes may save for longer.
        ends = (line["when"] for line in entries_from(job.history, begin) if line["state"] != RUNNING)
        value = usage.packed_record(self.started, begin["when"], min(self.ended_at, next(ends, self.ended_at)), amounts)
        return [Put(prefix + MEASURED_TABLES.records + usage.hash_of(self.log_path), value)] if value else []


def amounts_used(used: Mapping[str, Any], asked: Mapping[str, float]) -> dict[str, float]:
    """The amount of each resource that is known. GPUs and cores count with their average, and memory with its peak."""
    found = {}
    if "gpu_busy" in used:
        found["gpu"] = asked.get("gpu", 0) * used["gpu_busy"]
    if "cpu_seconds" in used and used["seconds"]:
        found["cpu"] = used["cpu_seconds"] / used["seconds"]
    if "mem_gb" in used:
        found["mem_gb"] = used["mem_gb"]
    return found
