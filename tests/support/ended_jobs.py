"""Finishes jobs without a worker, at any time in the past."""

from typing import Any, NamedTuple

from raftkv.client.process.clock import time
from raftkv.jobs.model.job import Job
from raftkv.jobs.storage.table import Change

BATCH_JOBS = 10


class End(NamedTuple):
    """How the only attempt of a job finishes. `text` is the result or the error."""

    job: Job
    state: str = "failed"
    text: str = ""
    ran_s: float = 1.0
    ago_s: float = 0.0

    def ended(self) -> Job:
        begun = self.job.begun(["w"], "w")
        if self.state == "timed_out":
            ended = begun.timed_out("w")
        else:
            ended = begun.succeeded("w", self.text) if self.state == "succeeded" else begun.failed("w", self.text)
        ended.history[-1]["when"] = time() - self.ago_s
        ended.history[-2]["when"] = ended.history[-1]["when"] - self.ran_s
        return ended


async def finish(jobs: Any, *ends: End) -> None:
    """Write the ends of queued jobs in this order. `jobs` is the queue of an asyncio client, or `_async` of another."""
    for first in range(0, len(ends), BATCH_JOBS):
        written = await jobs._table.write_batch([Change(end.job, end.ended()) for end in ends[first:][:BATCH_JOBS]])
        assert all(written.jobs)
