"""What the command line needs of a job queue beyond its public interface. Programs must not rely on this module.

The functions that send requests block, and take the queue or the claim of a blocking client.
"""

from typing import Any, Callable, Coroutine, Iterator, Mapping, Protocol, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.adapter import iterate, run
from raftkv.client.recipes.base.paging import pages
from raftkv.common.units import Revision
from raftkv.jobs.jobs import AsyncJobs
from raftkv.jobs.model.job import Job, State, as_id, replaced
from raftkv.jobs.model.verdict import Verdict
from raftkv.jobs.placement.avoidance import Failures
from raftkv.jobs.queries import explain
from raftkv.jobs.storage.bulk import Action
from raftkv.jobs.storage.keys import AT_WORK_TABLE
from raftkv.jobs.storage.measured import Measurement
from raftkv.jobs.storage.selection import before_all_jobs
from raftkv.jobs.storage.table import is_claim
from raftkv.jobs.submitting import Unfinished
from raftkv.jobs.worker import executor_reports
from raftkv.jobs.worker.claim import AsyncJobClaim
from raftkv.jobs.worker.gone import answers_request
from raftkv.jobs.worker.registry import Worker


class BlockingJobs(Protocol):
    """`Jobs` of the blocking client, which stands above the recipes and cannot be imported here."""

    _async: AsyncJobs


class BlockingClaim(Protocol):
    """`JobClaim` of the blocking client."""

    _async: AsyncJobClaim


def set_account(jobs: BlockingJobs, account: str) -> None:
    """Name a local account in the history of the jobs that `jobs` submits without a login.

    That tells people apart in a cluster without users.
    """
    jobs._async._submitter.account = account


def unfinished_submit(jobs: BlockingJobs) -> Unfinished:
    """What the latest submit that has failed or was interrupted has written."""
    return jobs._async._submitter.unfinished


def scan_by_id_prefix(jobs: BlockingJobs, id_prefix: str) -> Iterator[Job]:
    """Yield the jobs whose ids begin with `id_prefix`, without reading any other job. Raises RaftKVError."""
    table = jobs._async._table
    for documents in iterate(pages(table.kv, table.job_key(id_prefix))):
        yield from filter(None, map(table.job_of, documents))


def page_start(jobs: BlockingJobs, after_id: str) -> Job:
    """The `after` of `list` for the page that follows an id, or for the first page. Raises JobNotFound, RaftKVError."""
    return run(jobs._async._listing.find_placed(after_id)) if after_id else before_all_jobs()


def explain_briefly(jobs: BlockingJobs, active: Sequence[Job]) -> dict[str, str]:
    """Say in a few words what holds up these unfinished jobs, by id. Raises RaftKVError."""
    return run(explain.short_reasons(jobs._async._table, active))


def silent_workers(jobs: BlockingJobs, job: Job) -> list[str]:
    """The workers of a running job whose machines are known not to answer. Raises RaftKVError."""
    return run(explain.silent_workers(jobs._async._table, [job])).get(job.id, [])


def change_where(
    jobs: BlockingJobs,
    action: Action,
    is_chosen: Callable[[Job], bool],
    *,
    state: State | None = None,
    labels: Mapping[str, str] | None = None,
    owner: str | None = None,
) -> Sequence[str]:
    """Like `change_all`, but skip the jobs for which `is_chosen` is false. Raises RaftKVError."""
    return run(jobs._async._change_chosen(action, is_chosen, state, labels, owner))


def expect_worker_back(jobs: BlockingJobs, job_id: str, token: Revision) -> None:
    """Keep counting the worker of this claim for a short time after its process has exited.

    A worker that is a shell loop has no process between two jobs.
    """
    run(jobs._async._workers.expect_back(job_id, token))


def leave_to_heartbeats(claim: BlockingClaim) -> None:
    """Renew the lease of a worker's only claim a last time, and let it outlive this process. Raises RaftKVError.

    Unlike with `detach`, the worker stays registered, and the job may have several workers.
    """
    run(claim._async.heartbeat())
    claim._async._lease.kept._disown()


def announce_stop(claim: BlockingClaim) -> None:
    """Call this before a stopped worker signals its command. A failure of another worker then does not count."""
    run(claim._async._announce_stop())


def holders(jobs: BlockingJobs, job_id: str = "") -> dict[str, str]:
    """Map each job, or only this one, to a worker that has not stopped, even after a cancel. Raises RaftKVError."""
    table = jobs._async._table
    prefix = table.prefix + AT_WORK_TABLE
    found = {}
    for entries in iterate(pages(table.kv, table.at_work_prefix(job_id) if job_id else prefix)):
        for entry in entries:
            held_id = as_id(entry.key[len(prefix) :].partition(b"/")[0])
            if entry.lease and entry.key.startswith(table.at_work_prefix(held_id)):
                found[held_id] = entry.value.decode(errors="replace")
    return found


def answering_launches(jobs: BlockingJobs, workers: Sequence[str]) -> list[str]:
    """Those of these launches that answer a request, and so still run. Raises RaftKVError."""

    def answers(*asked: str) -> bool:
        return run(answers_request(jobs._async._table, *asked))

    # Each silence takes seconds, and usually all are silent.
    return [worker for worker in workers if answers(worker)] if workers and answers(*workers) else []


def finish_notifications(jobs: BlockingJobs) -> None:
    """Queue the jobs that wait for one whose worker has exited before it could notify them. Raises RaftKVError."""
    run(jobs._async._upkeep.finish_notifications())


def change(jobs: BlockingJobs, job_id: str, changed: Callable[[Job], Job]) -> Job:
    """Apply a function of model/run_ends.py or fleet/logs.py to a job, and return the job. Raises RaftKVError."""
    return run(jobs._async._table.change(job_id, changed))


def report(claim: BlockingClaim, verdict: Verdict, details: str = "") -> None:
    """`send_verdict` for the blocking client."""
    run(send_verdict(claim._async, verdict, details))


async def send_verdict(claim: AsyncJobClaim, verdict: Verdict, details: str = "") -> None:
    """Give a job back or fail it, as the verdict says. `details` follow its reason. Raises RaftKVError."""
    await claim._report(verdict, details)


def drop_link(claim: BlockingClaim) -> None:
    """Remove the link of a claimed job. The write is retried through an outage. Raises RaftKVError."""
    own = claim._async
    table = own._reporter.table

    async def write() -> Job:
        while True:
            attempt = await table.read_attempt(own.id, own.token)
            if written := await table.write(attempt.job, replaced(attempt.job, link=""), is_claim(attempt.claim)):
                return written

    run(own._reporter.send(own.id, own.token, write))


def fail_finally(jobs: BlockingJobs, queued: Job, error: str) -> Job:
    """Fail a queued job that has not changed since it was read, whatever attempts it has left. Raises RaftKVError."""
    own = jobs._async
    return run(executor_reports.fail_finally(own._table, queued.id, queued.revision, own._worker, error))


def examine_nodes(jobs: BlockingJobs, queued: Sequence[Job], in_a_row: Mapping[str, int]) -> Failures:
    """Make the nodes suspect on which these jobs fail repeatedly, and return all failures. Raises RaftKVError."""
    table = jobs._async._workers.failures
    failures = run(table.read())
    if run(table.examine(queued, failures._replace(in_a_row=in_a_row), needs_evidence=False)):
        return run(table.read())
    return failures


def note_success_on(jobs: BlockingJobs, worker: str) -> None:
    """Forget the failures of a worker's machine, which a claim by id does not do by itself. Raises RaftKVError."""
    workers = jobs._async._workers
    if run(jobs._async._table.kv.get_kv(workers.failures_key(worker))) is not None:
        run(workers.forget_failures(worker))


def claiming_workers(jobs: BlockingJobs) -> Sequence[Worker]:
    """The workers that may take another job, which a launch does not. Raises RaftKVError."""
    return run(jobs._async._workers.list(with_holders=False))


def run_with(claim: BlockingClaim, step: Callable[[AsyncJobClaim], Coroutine[Any, Any, object]]) -> None:
    """Run a function of fleet/logs.py for this claim. Raises RaftKVError."""
    run(step(claim._async))


def next_attempt_delay(claim: BlockingClaim) -> float:
    """The seconds for which the worker's lease is certainly valid. Even after a cancel, the next attempt waits then."""
    return claim._async._lease.valid_for


def note_work_finished(claim: AsyncJobClaim) -> None:
    """Record the present time as the end of the attempt, however late its report is sent."""
    claim._on_work_ended()


def note_used(claim: AsyncJobClaim, log_path: str, used: Mapping[str, Any]) -> None:
    """Have the report on this claim also store what the work, which has just finished, has used."""
    claim._own.measurement = Measurement(claim.job, log_path, used, round(claim._own.ended_at or time(), 3))
