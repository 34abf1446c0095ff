"""The dispatcher of docs/job-state.md, and what it records in a job."""

import re

from tests.support.replay import PROJECT

HEADER, START, SESSION, KEEP_RUNNING, *_ = re.findall(
    r"```\w+\n(.*?)```", (PROJECT / "docs/job-state.md").read_text(), re.DOTALL
)
DISPATCH = "exec raftkv job dispatch slurm header.sh --queue train --interval 1"


def batch_of(job):
    return job.owners[0].split("/")[1]


def notes(job):
    return " | ".join(entry["note"] for entry in job.history if "note" in entry and "waiting" not in entry)
