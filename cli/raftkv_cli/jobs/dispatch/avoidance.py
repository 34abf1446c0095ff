"""Which of the executor's nodes a launch stays away from: the drained ones, and those that a worker's job would avoid.

raftkv/jobs/placement/avoidance.py has the rule for failures.
"""

from collections import Counter
from typing import Final, Iterable

from raftkv.api.blocking.jobs import Jobs
from raftkv.jobs import tooling
from raftkv.jobs.model.job import Job, replaced
from raftkv.jobs.placement.avoidance import Failures, is_late, listed_machines
from raftkv_cli.jobs.dispatch.executor import Avoided, Site

ANOTHER_NODE: Final = ""
"""It stands for the nodes that an executor does not know, so that its only known node can be avoided too."""


class Avoidance:
    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self.drained: set[str] = set()
        """All drained names of the queue, including those of workers and dispatchers."""
        self._drained_nodes: list[str] = []
        self._usable_nodes: list[str] = []
        self._failures = Failures()

    def read_drains(self, site: Site) -> bool:
        """Returns whether other nodes are drained than before. Raises RaftKVError."""
        self.drained = {one.machine for one in self._jobs.drained()}
        nodes = site.nodes if site.has_all_nodes else sorted({*site.nodes, *self.drained, ANOTHER_NODE})
        before = self._drained_nodes
        self._drained_nodes = [node for node in nodes if node in self.drained]
        self._usable_nodes = [node for node in nodes if node not in self.drained]
        return self._drained_nodes != before

    def read_failures(self, due: Iterable[Job], active: Iterable[Job]) -> None:
        """`due` are the queued jobs that are to have a launch. Raises RaftKVError."""
        if not (nodes := {*self._usable_nodes}):
            return
        failed = [replaced(job, failed_on=[*nodes.intersection(job.failed_on)]) for job in due if job.failed_on]
        # A launch's own count of failures expires when it exits, so the jobs that have last failed there are counted.
        in_a_row = Counter(job.failed_on[-1] for job in active if job.failed_on)
        self._failures = tooling.examine_nodes(self._jobs, failed, in_a_row)

    def of(self, job: Job) -> Avoided:
        failing = self._failures.avoided(self._usable_nodes, 1, job.failed_on, retries=0, is_late=is_late(job))
        return Avoided(self._drained_nodes, sorted(failing))


def described(avoided: Avoided) -> str:
    """The text that continues the reason of a waiting job."""
    drained = f"; drained: {listed_machines(avoided.drained)}" if avoided.drained else ""
    failing = f"; if it can, it avoids {listed_machines(avoided.failing)}, where attempts have failed"
    return drained + (failing if avoided.failing else "")
