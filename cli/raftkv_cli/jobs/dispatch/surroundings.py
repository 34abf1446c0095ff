"""The batch job or pod in which a launch runs: where it is, how it is stopped, and what has happened to its command."""

import math
import os
import shutil
import signal
import socket
import stat
import threading
import time
from contextlib import suppress
from typing import Final

from raftkv.jobs.model.job import Job
from raftkv.jobs.model.resources import RUNS_COMMANDS, has_all
from raftkv.jobs.model.run_ends import UNSAVED_IN_PODS_MAX
from raftkv.jobs.model.verdict import Event, Stop
from raftkv.jobs.placement.dispatchers import link_to_pod
from raftkv_cli.jobs.dispatch import squeue
from raftkv_cli.jobs.dispatch.executor import ExecutorError
from raftkv_cli.jobs.dispatch.kubernetes import launch_id_for
from raftkv_cli.jobs.job_command import Run
from raftkv_cli.jobs.scripts import directives
from raftkv_cli.jobs.work.launch import torch_variables
from raftkv_cli.output import write_message
from raftkv_cli.stop_signals import StopSignals
from raftkv_cli.supervision.exit_cause import KilledByWarning, Overdue

ASK_AGAIN_S: Final = 5.0
FIRST_READ_S: Final = 900.0
"""The batch job may have waited for days, so a controller that is busy or restarts must not cost its allocation."""
REQUEUED: Final = "requeued by Slurm"
_STOP_OF: Final = {
    squeue.LOST_NODE: Stop.FATAL,
    squeue.OUT_OF_TIME: Stop.TIME_LIMIT,
    squeue.PREEMPTED: Stop.OUTSIDE,
    REQUEUED: Stop.REQUEUED,
}


def event_of(run: Run, job: Job, *, is_in_slurm: bool) -> Event:
    """Names what has happened to the command of a launch. There is no I/O here."""
    # A script may survive the warning and exit with 0, although the warning has stopped its program.
    number = run.outcome.stopped_by or (run.warning if run.marks else 0)
    if run.interruption:
        event = run.event(_STOP_OF.get(run.interruption, Stop.UNEXPLAINED), run.interruption)
    elif isinstance(run.outcome, Overdue):
        event = run.event(Stop.OUTSIDE, "its lease was not renewed in time")
    elif number:
        event = run.event(Stop.UNEXPLAINED, why := f"stopped by {signal.Signals(number).name}")
        if _is_warning(run, is_in_slurm):
            event = run.event(
                Stop.TIME_LIMIT, why if event.has_saved else f"{squeue.OUT_OF_TIME}: {why} as the warning"
            )
    else:
        event = run.event(None)
    if is_in_slurm:
        return event._replace(forbids_requeue=directives.forbids_requeue(directives.parse(job.payload)[0]))
    return event._replace(unsaved_max=UNSAVED_IN_PODS_MAX)


def _is_warning(run: Run, is_in_slurm: bool) -> bool:
    """Whether a signal counts as the time limit, which a job that stops at its warning would never reach."""
    if isinstance(run.outcome, KilledByWarning):
        # A program that has outlived its shell has handled the signal, and may have saved without saying so.
        return not run.orphan_codes or run.outcome.code in run.orphan_codes
    return is_in_slurm  # Slurm lets the batch job run on, so the signal is that of --signal.


class OwnPod:
    """The pod in which this process runs. It has no login to Kubernetes, so the dispatcher records its causes."""

    def __init__(self, scope: str) -> None:
        self.node = os.environ["RAFTKV_POD_NODE"]
        self.id = launch_id_for(scope, os.environ["RAFTKV_POD_UID"])
        self.link = link_to_pod(os.environ["RAFTKV_POD_NAME"])
        self.handle = f"{os.environ['RAFTKV_POD_NAME']}/{os.environ['RAFTKV_POD_UID']}"

    def enter(self, job: Job) -> dict[str, str]:
        """Changes to the job's directory, and returns the variables that its options give its command.

        Raises OSError.
        """
        return _enter(job.directory) | _variables_of(job)

    def stop(self) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def interruption(self, signals: StopSignals) -> str:
        return ""


class OwnBatchJob:
    """The batch job in which this process runs. It has the methods of OwnPod."""

    def __init__(self, scope: str) -> None:
        """Raises ExecutorError. Without squeue, the outcome could never be confirmed, which has to show now."""
        self._batch_id = os.environ["SLURM_JOB_ID"]
        self._run = os.environ.get("SLURM_RESTART_COUNT", "0")
        self.node = os.environ["SLURMD_NODENAME"]
        self.id = f"{scope}/{self._batch_id}/{self._run}"
        gives_up_at = time.monotonic() + (FIRST_READ_S if shutil.which("squeue") else 0)
        while True:
            try:
                self.link = self._read().log
                return
            except ExecutorError as error:
                if time.monotonic() >= gives_up_at:
                    raise
                write_message("job", f"asking Slurm again: {error}")
                time.sleep(ASK_AGAIN_S)

    def _read(self) -> squeue.BatchJob:
        for batch in squeue.batch_jobs(f"--jobs={self._batch_id}"):
            return batch
        raise ExecutorError(f"squeue does not list batch job {self._batch_id}")

    def enter(self, job: Job) -> dict[str, str]:
        own, variables = directives.parse(job.payload)[0], {}
        # Slurm opens its files to all accounts. A job that names them may be meant to be read there.
        for descriptor, option in ((1, "output"), (2, "error")):
            if not (directives.value_of(own, "output") or directives.value_of(own, option)):
                _close_to_others(descriptor)
        if job.directory:
            # As under sbatch, a script's own --chdir counts. Many scripts begin with `cd $SLURM_SUBMIT_DIR`.
            has_own = directives.value_of(own, "chdir")
            variables = {"SLURM_SUBMIT_DIR": os.path.expanduser(job.directory)} | _enter(
                "" if has_own else job.directory
            )
        variables |= _variables_of(job)
        exported = os.environ.get("SLURM_EXPORT_ENV", "ALL")
        if job.env and "ALL" not in exported.upper().split(","):  # srun would pass only these names on.
            variables["SLURM_EXPORT_ENV"] = ",".join([exported, *job.env])
        return variables

    def stop(self) -> None:
        """A SIGTERM from this process would make srun kill its step at once."""
        with suppress(ExecutorError):
            squeue.slurm("scancel", self._batch_id)

    def interruption(self, signals: StopSignals) -> str:
        while True:
            was_signalled = bool(signals.received)
            try:
                batch = self._read()
                break
            except ExecutorError as error:
                write_message("job", f"cannot ask Slurm whether it has interrupted this job: {error}")
                if was_signalled:  # SIGKILL follows soon.
                    return "stopped by Slurm"
                # A signal that has only just come may have killed squeue, as after a script's own requeue.
                time.sleep(0 if signals.received else ASK_AGAIN_S)
        if batch.cause or (
            batch.run == self._run and batch.state not in {"COMPLETING", *squeue.ENDED, *squeue.WAITING}
        ):
            return batch.cause
        if squeue.is_any_down(os.environ.get("SLURM_JOB_NODELIST", self.node)):
            return squeue.LOST_NODE
        return "cancelled in Slurm" if batch.run == self._run else REQUEUED


def _close_to_others(descriptor: int) -> None:
    with suppress(OSError):  # The file system may have no modes.
        if stat.S_ISREG(mode := os.fstat(descriptor).st_mode):
            os.fchmod(descriptor, mode & stat.S_IRWXU)


def _variables_of(job: Job) -> dict[str, str]:
    variables = _torch_defaults(job) | job.env
    if "PATH" in job.env:  # The programs of the image, or of the template's `module load`, stay within reach.
        variables["PATH"] += os.pathsep + os.environ.get("PATH", os.defpath)
    if "CUDA_VISIBLE_DEVICES" in os.environ:  # As under a worker, --env cannot choose other devices.
        variables.pop("CUDA_VISIBLE_DEVICES", None)
    return variables


def _torch_defaults(job: Job) -> dict[str, str]:
    """What `job work` would give a command. Batch scripts, and the jobs that 0.9 has launched too, run as written."""
    is_alone = all(os.environ.get(name, "1") == "1" for name in ("SLURM_JOB_NUM_NODES", "SLURM_NTASKS"))
    if not (is_alone and has_all(job.resources, RUNS_COMMANDS)) or directives.is_batch_script(job.payload):
        return {}
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    defaults = torch_variables("127.0.0.1", port, 1, 0, math.ceil(job.resources.get("gpu", 0)))
    return {name: value for name, value in defaults.items() if name not in os.environ}


def _enter(directory: str) -> dict[str, str]:
    if not directory:
        return {}
    os.chdir(path := os.path.abspath(os.path.expanduser(directory)))
    return {"PWD": path}
