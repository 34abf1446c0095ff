"""Tells a job from an earlier one with the same id, so that its work can recognize the files that it has written."""

from typing import Final, NamedTuple

from raftkv.jobs.model.job import Job, recurring_id, submission_stamp

SUBMISSION_VARIABLE: Final = "RAFTKV_JOB_SUBMISSION"


class Submission(NamedTuple):
    """One submission to a queue. It is the same in all attempts of a job, and in all runs of a recurring job.

    It is made of what the job's document has, so it survives a retry, a restore, and an export. The order alone would
    repeat in a new cluster, or after a restore. A field is empty if it is unknown.
    """

    job_id: str = ""
    """The id of the job or, for a run, of its recurring job."""
    order: str = ""
    when: str = ""

    @classmethod
    def of(cls, job: Job) -> "Submission":
        if recurring := recurring_id(job):
            return cls.parse(f"{recurring}/{job.history[0].get('run_of', '')}")
        return cls.parse(f"{job.id}/{submission_stamp(job)}")

    @classmethod
    def parse(cls, text: str) -> "Submission":
        """The reverse of `str`. An id contains no slash."""
        return cls(*text.split("/", 2))

    def __str__(self) -> str:
        return "/".join(self)

    def matches(self, other: "Submission") -> bool:
        """Whether the two agree in all fields that both know."""
        return all(own == theirs for own, theirs in zip(self, other, strict=True) if own and theirs)
