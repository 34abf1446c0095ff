"""`job claim --launch`, the command of a batch job or pod: it claims the job, runs it, and records the outcome."""

import json
import os
import signal
import threading
import time
from contextlib import contextmanager, suppress
from typing import Final, Iterator

from raftkv.api.blocking.job_claim import JobClaim
from raftkv.common.exit_codes import SAVED
from raftkv.errors import FencingTokenStale, NotAcquired
from raftkv.jobs import tooling
from raftkv.jobs.model.job import NAME_BYTES_MAX, Job
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.holds.holding import TTL_SECONDS, rules_of
from raftkv_cli.holds.waiting import wait_to_acquire
from raftkv_cli.jobs.dispatch import squeue
from raftkv_cli.jobs.dispatch.executor import Assignment, ExecutorError, last_line
from raftkv_cli.jobs.dispatch.kubernetes import launch_id_for
from raftkv_cli.jobs.job_command import is_completed, job_variables, read_result
from raftkv_cli.jobs.options import queue_of, resources
from raftkv_cli.output import write_message
from raftkv_cli.spec import UsageError
from raftkv_cli.stop_signals import StopSignals
from raftkv_cli.supervision.exit_cause import Work
from raftkv_cli.supervision.held_command import check_runnable, run_while_held
from raftkv_cli.supervision.verdict import verdict_of

POLL_S: Final = 0.2
ASK_AGAIN_S: Final = 5.0


class _Pod:
    """The pod in which this process runs. It has no login to Kubernetes, so the dispatcher records its causes."""

    def __init__(self, scope: str) -> None:
        self.node = os.environ["RAFTKV_POD_NODE"]
        self.id = launch_id_for(scope, os.environ["RAFTKV_POD_UID"])
        self.link = f"pod/{os.environ['RAFTKV_POD_NAME']}"

    def stop(self) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def interruption(self, signals: StopSignals) -> str:
        return ""


class _BatchJob:
    """The batch job in which this process runs."""

    def __init__(self, scope: str) -> None:
        self._batch_id = os.environ["SLURM_JOB_ID"]
        self._run = os.environ.get("SLURM_RESTART_COUNT", "0")
        self.node = os.environ["SLURMD_NODENAME"]
        self.id = f"{scope}/{self._batch_id}/{self._run}"
        # Without squeue, the outcome could never be confirmed. That has to show before the claim.
        self.link = self._read().log

    def _read(self) -> squeue.BatchJob:
        for batch in squeue.batch_jobs(f"--jobs={self._batch_id}"):
            return batch
        raise ExecutorError(f"squeue does not list batch job {self._batch_id}")

    def stop(self) -> None:
        """A SIGTERM from this process would make srun kill its step at once."""
        with suppress(ExecutorError):
            squeue.slurm("scancel", self._batch_id)

    def interruption(self, signals: StopSignals) -> str:
        while True:
            try:
                batch = self._read()
                break
            except ExecutorError as error:
                write_message("job", f"cannot ask Slurm whether it has interrupted this job: {error}")
                if signals.received:  # SIGKILL follows soon.
                    return "stopped by Slurm"
                time.sleep(ASK_AGAIN_S)
        if batch.cause or (
            batch.run == self._run and batch.state not in {"COMPLETING", *squeue.ENDED, *squeue.WAITING}
        ):
            return batch.cause
        if squeue.is_any_down(os.environ.get("SLURM_JOB_NODELIST", self.node)):
            return squeue.LOST_NODE
        return "cancelled in Slurm" if batch.run == self._run else "requeued by Slurm"


class _Stopper:
    """Stops the command as the executor would, at a cancel or at the time limit."""

    def __init__(self, launch: _Pod | _BatchJob, assignment: Assignment, held: JobClaim, signals: StopSignals) -> None:
        self._launch = launch
        self._assignment = assignment
        self._held = held
        self._signals = signals
        self._exited = threading.Event()
        self.must_kill = threading.Event()
        self.is_out_of_time = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        threading.Thread(target=self._watch, daemon=True).start()
        try:
            yield
        finally:
            self._exited.set()

    def _watch(self) -> None:
        is_lost = self._held.lost.wait(self._assignment.limit_s or None)
        kills_at = time.monotonic() + self._assignment.grace_s
        if not (self._exited.is_set() or self._signals.received) and tooling.delays_next_attempt(self._held):
            self.is_out_of_time = not is_lost
            self._launch.stop()
        # Once the lease may have expired, the next attempt can start, so there is no time left.
        while time.monotonic() < kills_at and tooling.delays_next_attempt(self._held):
            if self._exited.wait(POLL_S):
                return
        self.must_kill.set()


def run(call: Call) -> int:
    try:
        given = json.loads(call.text("--launch"))
        assignment = Assignment(**{name: given[name] for name in Assignment._fields if name in given})
        job_id = call.arguments["ID"]
        launch = _BatchJob(assignment.scope) if assignment.executor == "slurm" else _Pod(assignment.scope)
    except (ValueError, TypeError, KeyError):
        raise UsageError("--launch works only in a batch job or pod of `raftkv job dispatch`") from None
    except ExecutorError as error:
        write_message(call.verb, str(error))
        return exit_codes.FAILED
    if code := check_runnable(call.rest or ["bash"]):
        return code
    worker = f"{launch.node[: NAME_BYTES_MAX - len(launch.id) - 1]}:{launch.id}"
    ttl_s = call.seconds("--ttl", TTL_SECONDS)
    with (
        StopSignals(call.verb) as signals,
        call.client.jobs(queue_of(call), ttl=ttl_s, worker=worker, resources=resources(call)) as jobs,
        wait_to_acquire(call, queue_of(call), lambda wait: jobs.claim(wait, job_id=job_id), lambda: "waiting") as held,
    ):
        if held.job.order != assignment.order:
            held.nack()
            raise NotAcquired(f"this launch was made for a removed job with the id {job_id!r}")
        try:
            return _run_and_report(call, launch, assignment, held, signals)
        except FencingTokenStale:
            if is_completed(jobs, held):
                return exit_codes.OK
            raise


def _run_and_report(
    call: Call, launch: _Pod | _BatchJob, assignment: Assignment, held: JobClaim, signals: StopSignals
) -> int:
    held.heartbeat(link=launch.link)
    signals.defer()
    stopper = _Stopper(launch, assignment, held, signals)
    orphan_codes: list[int] = []
    with job_variables(call, held) as variables, stopper.watching():
        outcome = run_while_held(
            call.rest or [*_interpreter(held.job), variables["RAFTKV_JOB_FILE"]],
            variables,
            stopper.must_kill,
            rules_of(call, call.seconds("--ttl", TTL_SECONDS))._replace(is_killed_by_executor=True),
            received=signals.received,
            work=Work(is_assigned=True, requeue_code=SAVED, on_orphan_exit=orphan_codes.append, is_batch_script=True),
        )
        result = read_result(variables)
    interruption = squeue.OUT_OF_TIME if stopper.is_out_of_time else launch.interruption(signals)
    verdict = verdict_of(outcome, orphan_codes, interruption)
    if verdict.kind == "complete":
        held.complete(result)
    elif verdict.kind == "give back":
        tooling.give_back(held, f"{verdict.why}; see {launch.link}")
        write_message(call.verb, f"job {held.id} was given back: {verdict.why}")
        return SAVED
    else:
        line = last_line(launch.link)
        held.fail(f"{verdict.why}{result and ': '}{result}; see {launch.link}{line and ', which ends with: '}{line}")
        return outcome.code or exit_codes.FAILED
    return outcome.code


def _interpreter(job: Job) -> list[str]:
    """The file of the payload is not executed, because the temporary folder may forbid that."""
    named = job.payload.partition("\n")[0][2:].strip().split(maxsplit=1) if job.payload.startswith("#!") else []
    return named or ["bash", "-eo", "pipefail"]
