"""The blocking twin of jobs.py, generated from it by `make blocking-client`: do not edit."""

import builtins
from typing import (
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)

from raftkv.recipes.claims import Hold, WorkQueue
from raftkv.recipes.client_protocol import iterate, run
from raftkv.recipes.job_model import Job
from raftkv.recipes.job_options import NewJob
from raftkv.recipes.job_workers import Worker
from raftkv.recipes.jobs import (
    Action,
    AsyncJobClaim,
    AsyncJobs,
)
from raftkv.recipes.worker import work
from raftkv.units import Revision


class JobClaim(Hold):
    """A claimed job.

    Its `with` block completes the job at the end or after `sys.exit(0)`, and reports a failure after another exception.
    It gives the job back when the program is interrupted: by Ctrl-C, a signal that ends it, or a cancelled task.
    """

    _async: AsyncJobClaim

    @property
    def job(self) -> Job:
        """The job as it was when it started."""
        return self._async.job

    @property
    def rank(self) -> int:
        """The number of this worker among the job's workers, from 0."""
        return self._async.rank

    @property
    def id(self) -> str:
        """The id of the job."""
        return self._async.id

    def heartbeat(self, progress: object = "", *, link: str = "") -> Job:
        """Report the progress as text, and a link to more of it, such as the job's log.

        Raises FencingTokenStale when the claim is lost: the job was cancelled, timed out, or queued again.
        """
        return run(self._async.heartbeat(progress, link=link))

    def complete(self, result: object = "") -> Job:
        """Report success. Raises FencingTokenStale when the claim is lost: then the result is discarded.

        The result is kept as text: bytes are decoded, other values are stored as JSON. A job for several workers has
        succeeded when all have completed it. Raises InvalidRequest when the result is too large: then the job has failed.
        """
        return run(self._async.complete(result))

    def fail(self, error: object, *, retry: bool = True) -> Job:
        """Report a failure, by a text or an exception.

        The job is queued again unless this was its last attempt or `retry` is False. Raises FencingTokenStale.
        """
        return run(self._async.fail(error, retry=retry))

    def nack(self, *, delay: float = 0.0) -> Job:
        """Queue the job again, for any worker, at once or after `delay` seconds. This does not count as an attempt.

        After the third time in a row, a job waits by itself: 2, 4, 8 ... 60 seconds. Raises FencingTokenStale.
        """
        return run(self._async.nack(delay=delay))

    give_back = nack
    """The older name of `nack`."""

    def __enter__(self) -> "JobClaim":
        run(self._async.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        run(self._async.__aexit__(kind, error, trace))


class Jobs(WorkQueue):
    """A queue of jobs and their states; made by `kv.jobs(name)`.

    All claims of one object share a lease. `close`, or the end of its `with` block, revokes it.
    """

    _recipe = AsyncJobs
    _async: AsyncJobs

    def submit(
        self,
        payload: str,
        *,
        job_id: str = "",
        priority: int = 0,
        attempts: int = 3,
        run_limit: float = 0.0,
        workers: int = 1,
        labels: Mapping[str, str] | None = None,
        hold: bool = False,
        after: float = 0.0,
        every: float = 0.0,
        needs: Sequence[str] = (),
        follows: Sequence[str] = (),
        pause: float = 0.0,
        keep: float = 0.0,
        keep_failed: float = 0.0,
        retry_timed_out: bool = False,
        progress_limit: float = 0.0,
        resources: Mapping[str, object] | None = None,
    ) -> Job:
        """Submit a job. It is queued at once, unless it has to wait for something.

        Submitting the same job with the same `job_id` again returns the existing one. raftkv.NewJob describes the
        options. Raises InvalidRequest, also when another job has that id, or JobNotFound when there is no job with an id
        in `needs` or `follows`.
        """
        return run(
            self._async.submit(
                payload,
                job_id=job_id,
                priority=priority,
                attempts=attempts,
                run_limit=run_limit,
                workers=workers,
                labels=labels,
                hold=hold,
                after=after,
                every=every,
                needs=needs,
                follows=follows,
                pause=pause,
                keep=keep,
                keep_failed=keep_failed,
                retry_timed_out=retry_timed_out,
                progress_limit=progress_limit,
                resources=resources,
            )
        )

    def submit_all(self, jobs: Iterable[NewJob | str]) -> Sequence[Job]:
        """Submit several jobs, in this order, so that later ones can need earlier ones. A text is a job without options.

        Returns them. Raises what `submit` raises. When an option is wrong, nothing is submitted.
        """
        return run(self._async.submit_all(jobs))

    def release(self, job_id: str) -> Job:
        """Queue a job that is on hold, or that waits for a time or for other jobs.

        Raises JobNotFound, or JobState when it does not wait.
        """
        return run(self._async.release(job_id))

    def retry(self, job_id: str) -> Job:
        """Queue a job again that has failed, has timed out or was cancelled. It has all its attempts again.

        It waits for the jobs that it needs, unless they have succeeded. One with `every` makes new jobs again. Raises
        JobNotFound, also when a job that it still needs was removed, or JobState in any other state.
        """
        return run(self._async.retry(job_id))

    def cancel(self, job_id: str) -> Job:
        """Cancel a job.

        Its workers lose their claims: `lost` is set, and later reports are refused. Raises JobNotFound, or JobState
        when it has already ended.
        """
        return run(self._async.cancel(job_id))

    def show(self, job_id: str) -> Job:
        """The job. Raises JobNotFound."""
        return run(self._async.show(job_id))

    def explain(self, job_id: str) -> str:
        """Why the job does not run, as a sentence; "" if it runs or has succeeded. Raises JobNotFound."""
        return run(self._async.explain(job_id))

    def list(
        self, *, state: str | None = None, labels: Mapping[str, str] | None = None, limit: int = 0
    ) -> builtins.list[Job]:
        """The jobs in the order of submission, optionally only those in `state` and with all of `labels`.

        With `limit`, only so many, the first ones. Raises InvalidRequest.
        """
        return run(self._async.list(state=state, labels=labels, limit=limit))

    def scan(self, *, state: str | None = None, labels: Mapping[str, str] | None = None) -> Iterator[Job]:
        """Yield the jobs that `list` returns, page by page and in any order, for queues that do not fit into memory.

        Raises InvalidRequest.
        """
        return iterate(self._async.scan(state=state, labels=labels))

    def remove(self, job_id: str) -> None:
        """Delete a job that has ended. Raises JobNotFound, or JobState when it has not ended.

        Jobs that still wait for its success have failed.
        """
        run(self._async.remove(job_id))

    def change_all(
        self, action: Action, *, state: str | None = None, labels: Mapping[str, str] | None = None
    ) -> Sequence[str]:
        """Cancel, release, retry or remove all jobs in `state` and with all of `labels` for which that is possible.

        Returns their ids, in the order of submission. Raises InvalidRequest, also without `state` and `labels`.
        """
        return run(self._async.change_all(action, state=state, labels=labels))

    def prioritize(self, job_id: str, priority: int) -> Job:
        """Give a job another priority. For a running one it holds from its next attempt on.

        Raises JobNotFound, or JobState when it has ended.
        """
        return run(self._async.prioritize(job_id, priority))

    def pause(self) -> None:
        """Start no more jobs of this queue until `resume`. Running ones go on, and new ones can be submitted."""
        run(self._async.pause())

    def resume(self) -> None:
        """End a `pause`."""
        run(self._async.resume())

    def workers(self) -> Sequence[Worker]:
        """The workers of this queue: what they have, what they do, and which are set aside because job after job fails."""
        return run(self._async.workers())

    def reinstate(self, worker: str) -> None:
        """Let the machine of a worker that was set aside claim jobs again, as after its repair."""
        run(self._async.reinstate(worker))

    def is_paused(self) -> bool:
        """Whether the queue is paused."""
        return run(self._async.is_paused())

    def watch(self, job_id: str = "") -> Iterator[Job]:
        """Yield each job that changes from now on.

        With `job_id`, yield that job now and after each change until it ends. Raises JobNotFound.
        """
        return iterate(self._async.watch(job_id))

    def claim(self, timeout: float | None = None) -> JobClaim:
        """Claim the next job and wait until it starts, for `timeout` seconds at most (None: no limit; 0: do not wait).

        A job for several workers starts when all of them have claimed it. This also does what `reap` does, now and
        then and when there is nothing else to do. Raises NotAcquired when no job started in time.
        """
        return JobClaim(run(self._async.claim(timeout)), self._kv)

    def claims(self, timeout: float | None = None) -> Iterator[JobClaim]:
        """Claim one job after the other: `for claim in jobs.claims(): with claim: ...`.

        Ends when none has started for `timeout` seconds (None: never).
        """
        return (JobClaim(each, self._kv) for each in iterate(self._async.claims(timeout)))

    def work(
        self,
        handler: Callable[[JobClaim], object],
        *,
        concurrency: int = 1,
        timeout: float | None = None,
        grace: float = 5.0,
    ) -> None:
        """Call `handler(claim)` for one job after the other, and for up to `concurrency` jobs at the same time.

        What it returns is the result of the job, and an exception fails the attempt. SIGTERM or Ctrl-C ends this call:
        it claims no more jobs, and gives back those that have not ended after `grace` seconds. It also ends when there
        was no job for `timeout` seconds (None: never). Once it has had a job, it waits for the end of any outage.
        """
        work(self, handler, concurrency, timeout, grace)

    def reap(self) -> Sequence[str]:
        """Queue or fail the jobs whose workers have failed, and end those that exceeded their run limit.

        Also queues the jobs whose time has come. Returns the ids of the former. `claim` does this too.
        """
        return run(self._async.reap())

    def heartbeat(self, job_id: str, token: Revision, progress: object = "", *, link: str = "") -> Job:
        """Renew the lease of a claim, by job and token, and report the progress as text, and a link to more of it.

        Raises FencingTokenStale or JobNotFound.
        """
        return run(self._async.heartbeat(job_id, token, progress, link=link))

    def complete(self, job_id: str, token: Revision, result: object = "") -> Job:
        """Report success for a claim, by job and token. Raises FencingTokenStale or JobNotFound.

        Raises InvalidRequest when the result is too large: then the job has failed.
        """
        return run(self._async.complete(job_id, token, result))

    def fail(self, job_id: str, token: Revision, error: object, *, retry: bool = True) -> Job:
        """Report a failure for a claim, by job and token. Raises FencingTokenStale or JobNotFound."""
        return run(self._async.fail(job_id, token, error, retry=retry))

    def nack(self, job_id: str, token: Revision, *, delay: float = 0.0) -> Job:
        """Queue a claimed job again, by job and token, as `nack` of the claim does.

        Raises FencingTokenStale or JobNotFound.
        """
        return run(self._async.nack(job_id, token, delay=delay))
