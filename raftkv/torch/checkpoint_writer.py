"""Who saves a checkpoint: which training, and which start of it. The mark of each checkpoint records that as JSON."""

import json
import os
import re
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv.jobs.model.submission import SUBMISSION_VARIABLE, Submission
from raftkv.jobs.worker.work_call import current_claim
from raftkv.torch.url import ROUND_VARIABLE

_JOB_OF_SWEEP: Final = re.compile(r"(?P<queue>.+)/(?P<id>[^/]+\.[0-9a-f]{12}(\.[0-9]+)?)")
"""The mark of a sweep's job in the folders of version 0.10. Their other marks are empty."""


class Writer(NamedTuple):
    queue: str = ""
    job: str = ""
    """The `Submission` as text, or "" outside of a job."""
    token: int = 0
    """The fencing token of the job's attempt."""
    run: str = ""
    """The id of the run under the rendezvous backend `raftkv`. Under another one, two trainings can have one id."""
    round: int = 0

    @classmethod
    def own(cls) -> "Writer":
        """The writer that the calling thread or task is."""
        round_ = _number_in(ROUND_VARIABLE)
        run = os.getenv("TORCHELASTIC_RUN_ID", "") if ROUND_VARIABLE in os.environ else ""
        if (claim := current_claim()) is not None:
            return cls(os.fsdecode(claim._queue_name), str(Submission.of(claim.job)), claim.token, run, round_)
        # The command of a job may pass only the id on to its container.
        if job := os.getenv(SUBMISSION_VARIABLE) or os.getenv("RAFTKV_JOB_ID"):
            return cls(os.getenv("RAFTKV_JOB_QUEUE", ""), job, _number_in("RAFTKV_JOB_TOKEN"), run, round_)
        return cls(run=run, round=round_)

    @classmethod
    def decode(cls, mark: bytes) -> "Writer | None":
        """Returns None if the mark names nobody. Such a checkpoint belongs to whichever training opens its folder."""
        with suppress(ValueError, TypeError, LookupError):
            fields = json.loads(mark)
            return cls(**{name: type(empty)(fields[name]) for name, empty in cls._field_defaults.items()})
        found = _JOB_OF_SWEEP.fullmatch(os.fsdecode(mark))
        return cls(found["queue"], found["id"]) if found else None

    def encode(self) -> bytes:
        return json.dumps(self._asdict()).encode()

    def is_same_training(self, other: "Writer") -> bool:
        """Outside of jobs, nothing tells a restart from another training: even the id of the run may change."""
        if not (self.job and other.job):
            return self.job == other.job
        is_same_queue = self.queue == other.queue or not (self.queue and other.queue)
        return is_same_queue and Submission.parse(self.job).matches(Submission.parse(other.job))

    def has_replaced(self, other: "Writer") -> bool:
        """Whether this is a later start of the same training. The earlier one may still run on a cut-off host."""
        if not self.is_same_training(other):
            return False
        if self.token != other.token:
            return self.token > other.token
        return bool(self.run) and self.run == other.run and self.round > other.round

    def name_for(self, reader: "Writer") -> str:
        """What an error message of `reader` calls this training."""
        if not self.job:
            return "a training that is no job"
        job_id = Submission.parse(self.job).job_id
        if self.queue and reader.queue and self.queue != reader.queue:
            return f"the job {job_id!r} of the queue {self.queue!r}"
        is_namesake = job_id == Submission.parse(reader.job).job_id and not self.is_same_training(reader)
        return f"an earlier job with the id {job_id!r}" if is_namesake else f"the job {job_id!r}"


def _number_in(variable: str) -> int:
    text = os.getenv(variable, "")
    return int(text) if text.isdecimal() else 0
