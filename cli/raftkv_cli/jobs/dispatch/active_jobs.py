"""The dispatcher's copy of the queued and running jobs. A pass reads only the changes, and no finished job."""

import threading
from collections import deque
from contextlib import suppress
from typing import Callable, Iterator

from raftkv.api.blocking.jobs import Jobs
from raftkv.errors import JobNotFound
from raftkv.jobs.model.job import QUEUED, RUNNING, Job


class ActiveJobs:
    def __init__(self, jobs: Jobs, on_change: Callable[[Job], None]) -> None:
        """Another thread calls `on_change` with each change of a job, at once. Raises RaftKVError."""
        self._jobs = jobs
        self._on_change = on_change
        self._by_id: dict[str, Job] = {}
        self._changes: deque[Job | Exception] = deque()
        changes = jobs.watch()  # It starts before the reads, so that there is no gap.
        for state in (QUEUED, RUNNING):
            self._changes.extend(jobs.scan(state=state))
        threading.Thread(target=self._follow, args=[changes], daemon=True).start()

    def _follow(self, changes: Iterator[Job]) -> None:
        try:
            for job in changes:
                self._changes.append(job)
                self._on_change(job)
        except Exception as error:  # The next pass raises it. An outage does not stop the watch.
            self._changes.append(error)

    def catch_up(self) -> dict[str, Job]:
        """Apply the changes that have arrived, and return the jobs by id."""
        for _ in range(len(self._changes)):
            if isinstance(change := self._changes[0], Exception):
                raise change
            self.note(change)
            self._changes.popleft()
        return self._by_id.copy()

    def read_again(self, job_id: str) -> Job | None:
        """Read a job in any state from the cluster. The watch can lag, and can miss a job that was removed."""
        with suppress(JobNotFound):
            self.note(job := self._jobs.show(job_id))
            return job
        self._by_id.pop(job_id, None)
        return None

    def note(self, job: Job) -> None:
        if job.revision < self._by_id.get(job.id, job).revision:
            return
        if job.state in (QUEUED, RUNNING):
            self._by_id[job.id] = job
        else:
            self._by_id.pop(job.id, None)
