"""Reads single jobs and their claims. listing.py reads many jobs, and worker/choice.py reads the queue."""

from typing import Final, Sequence

from raftkv.client.recipes.base.names import printable
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import read
from raftkv.client.results import KeyValue, RangeResult, range_result
from raftkv.client.sansio.txn import Operation, Range
from raftkv.common.units import Revision
from raftkv.errors import (
    InvalidRequest,
    JobNotFound,
)
from raftkv.jobs.model.job import Job
from raftkv.jobs.storage.keys import JobKeys
from raftkv.wire.commands import Command

DOCUMENTS_READ: Final = 16
OPERATIONS_AT_ONCE: Final = 100
SCAN_S_PER_JOB: Final = 50e-6
"""Seconds per job that are added to the timeout of a read for which the member may have to scan all jobs."""


class JobReader(JobKeys):
    """Reads the jobs of one queue."""

    def __init__(self, kv: ClientOperations, prefix: bytes) -> None:
        super().__init__(prefix)
        self.kv = kv

    async def find(self, job_id: str) -> Job | None:
        """Read a job, or return None if it does not exist. Raises InvalidRequest if its key holds something else."""
        kv = await self.kv.get_kv(self.job_key(job_id))
        if kv is None:
            return None
        job = self.job_of(kv)
        if job is None:
            raise InvalidRequest(f"the key {printable(kv.key)!r} holds no job: delete it, or use another name")
        return job

    async def find_all(self, job_ids: Sequence[str], revision: Revision = 0) -> list[Job | None]:
        """Read jobs at a revision (0 means now).

        The list has None for each job that is missing or cannot be decoded.
        """
        found: list[Job | None] = []
        for first in range(0, len(job_ids), DOCUMENTS_READ):
            reads = [Range(self.job_key(each), revision=revision) for each in job_ids[first : first + DOCUMENTS_READ]]
            found += map(self.job_in, await read(self.kv, *reads))
        return found

    async def states(self, job_ids: Sequence[str]) -> dict[str, str | None]:
        """The states of these jobs; None for those that do not exist."""
        jobs = zip(job_ids, await self.find_all(job_ids), strict=True)
        return {job_id: None if job is None else job.state for job_id, job in jobs}

    async def get(self, job_id: str) -> Job:
        """Read a job. Raises JobNotFound if it does not exist."""
        job = await self.find(job_id)
        if job is None:
            raise JobNotFound(f"there is no job {job_id!r}")
        return job

    async def read_with_scan_timeout(self, command: Command, jobs: int) -> RangeResult:
        """Read a range with a longer timeout, because the member may have to scan all jobs."""
        return range_result(await self.kv._read(command, False, self.kv._timeout_s + jobs * SCAN_S_PER_JOB))

    async def read_all(self, reads: Sequence[Operation]) -> list[RangeResult]:
        """Run any number of reads, in as many transactions as they need."""
        answers: list[RangeResult] = []
        for first in range(0, len(reads), OPERATIONS_AT_ONCE):
            answers += await read(self.kv, *reads[first : first + OPERATIONS_AT_ONCE])
        return answers

    async def claims(self, job_id: str, revision: Revision = 0) -> list[KeyValue]:
        """The claims of a job, oldest first: the index in the list is the worker's rank."""
        found = await self.kv.range(prefix=self.claims_prefix(job_id), revision=revision)
        return self.claims_among(found.kvs)

    async def all_claims(self, job_id: str, first: RangeResult, revision: Revision) -> list[KeyValue]:
        """Like `claims`, given the answer to `page(claims_prefix)`.

        It reads again only if that answer was truncated.
        """
        if first.more:
            return await self.claims(job_id, revision)
        return self.claims_among(first.kvs)

    async def at_work(self, job_id: str) -> Sequence[KeyValue]:
        """The keys of the workers that have claimed a job and not stopped their work, even if their claims are lost.

        The value of each key is the worker's name, and its create revision is the token of the claim.
        """
        return (await self.kv.range(prefix=self.at_work_prefix(job_id))).kvs
