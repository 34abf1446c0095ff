"""The worker process: cleans up after a previous worker, then runs the jobs that its `Machine` is assigned."""

import asyncio
import logging
import os
import queue
import shutil
import signal
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Callable, Final, Iterator, Mapping

import raftkv
from raftkv.client.recipes.base.names import prefix_of
from raftkv.client.recipes.base.outages import through_outages
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.common.printable import printable
from raftkv.errors import ClusterMismatch, LeaseNotFound, PermissionDenied, RaftKVError
from raftkv.jobs.fleet.log_transfer import LogServer
from raftkv.jobs.fleet.loops import side_by_side
from raftkv.jobs.fleet.machine import Machine, Started
from raftkv.jobs.model.job import NAME_BYTES_MAX, quoted_queues
from raftkv.jobs.model.resources import KNOWS_SIGTERM, RUNS_COMMANDS
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.client_log import without_library_advice
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.connection.connect import client_arguments, is_etcd
from raftkv_cli.connection.settings import Settings
from raftkv_cli.exit_codes import Failed, UsageError
from raftkv_cli.jobs.work import guards, hardware, launch, state
from raftkv_cli.jobs.work.attempt import Attempt, Setup, can_supervise
from raftkv_cli.jobs.work.gpu_meter import GpuMeter
from raftkv_cli.jobs.work.gpus import Gpus
from raftkv_cli.stop_signals import STOPPING, should_count
from raftkv_cli.supervision.adoption import prctl

TTL_SECONDS: Final = 300.0
GRACE_SECONDS: Final = 30.0
NOTICE_AGE_SECONDS_MAX: Final = 60.0
NOTICE_READ_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 2.0
PAUSED: Final = "paused, because it cannot start a job's supervisor; restart the worker if raftkv was upgraded"
MESSAGES_MAX: Final = 1000
PR_SET_DUMPABLE: Final = 4


def work(call: Call, queues: list[str], given: Mapping[str, object]) -> None:
    """Runs the worker. `given` has the resources from --resources. Raises UsageError, Failed and RaftKVError."""
    if not queues or not all(queues):
        raise UsageError("--queue is empty")
    if not call.text("--logs"):
        raise UsageError("work needs --logs DIR, the directory for the output of jobs")
    if not shutil.which("bash"):  # Otherwise this machine would use up the attempts of all jobs.
        raise Failed("work runs the jobs with bash, which is not on the PATH: install it")
    name = call.text(call.at_most_one("--name", "--worker")) or socket.gethostname()
    worker = f"{name}:{os.getpid()}"
    if not name.isprintable() or len(name.encode()) > NAME_BYTES_MAX - 10:
        raise UsageError(f"--name must be printable, and have at most {NAME_BYTES_MAX - 10} bytes")
    ttl, grace = call.seconds("--ttl", TTL_SECONDS), call.seconds("--grace", GRACE_SECONDS)
    resources, gpus = hardware.find_resources(given, os.environ)
    arguments = client_arguments(call.settings)
    if arguments["password"]:
        # Jobs run as the same user, and could otherwise read the password in /proc/PID/environ.
        prctl(PR_SET_DUMPABLE, 0)
    if is_etcd(call.settings):
        os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")  # as in connect.py
    options = {
        "name": worker,
        "resources": {**resources, **RUNS_COMMANDS, **KNOWS_SIGTERM},
        "devices": gpus.devices,
        "address": call.text("--address") or hardware.own_address(call.settings.endpoints),
        "pool": call.text("--pool"),
        "ttl": ttl,
    }
    directory = state_directory(call.text("--state-dir"), name)
    with state.locked(directory), messages() as say, ExitStack() as opened:
        setup = Setup(
            machine=name,
            worker=worker,
            logs=log_directory(call.text("--logs")),
            state=directory,
            variables=launch.shared_variables(os.environ, call.settings, arguments["password"]),
            grace_seconds=grace,
            memory_events_path=hardware.memory_events_path(),
            stopping=asyncio.Event(),
            say=say,
            directory=os.getcwd(),
        )
        has = ",".join(f"{each}={amount}" for each, amount in resources.items())
        say(f"worker {worker} has {has}, and serves {quoted_queues(queues)}")
        if gpus.problem:
            say(gpus.problem)
        idle_timeout = call.options.get("--idle-timeout")
        asyncio.run(serve(setup, gpus, call.settings, arguments, queues, options, idle_timeout, opened))


def state_directory(given: str, name: str) -> Path:
    """Returns the state directory. The default is not below --logs, whose disk may be full, missing or shared."""
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(given or Path(home, "raftkv", "workers", launch.file_name(name))).absolute()


def log_directory(given: str) -> str:
    """Creates the log directory, and returns its absolute path.

    Raises Failed if it is not writable, because a misspelled path would lose the output of every job.
    """
    try:
        os.makedirs(given, exist_ok=True)
    except OSError as error:
        raise Failed(f"cannot make --logs {given}: {error.strerror}") from None
    if not os.access(given, os.W_OK | os.X_OK):
        raise Failed(f"cannot write to --logs {given}: give this user the right, or name another directory")
    return os.path.abspath(given)


async def serve(
    setup: Setup,
    gpus: Gpus,
    settings: Settings,
    arguments: dict[str, Any],
    queues: list[str],
    options: dict[str, Any],
    idle_timeout: float | None,
    opened: ExitStack,
) -> None:
    # Stop the old jobs first, because that works without the cluster. The grace period is at most half the TTL, because
    # the lease of a killed worker lasts for only about two thirds of it.
    records = await end_old_jobs(setup, min(setup.grace_seconds, options["ttl"] / 2))
    async with raftkv.AsyncClient(**arguments, lease_process=False) as kv:
        await through_outages(kv, Deadline(None), "the jobs of the last worker", lambda: free_old_jobs(kv, records))
        members = await through_outages(kv, Deadline(None), "the members", kv.members)
        setup = setup._replace(guards=await guards.take(guards.guards_of(members, setup.machine, gpus.uuids), opened))
        setup = setup._replace(endpoints=CommandEndpoints(settings, kv._kv_engine.cluster_view).variables)
        machine = Machine(kv, queues, **options)
        received: list[int] = []
        mismatches: list[ClusterMismatch] = []

        def on_replaced(error: ClusterMismatch) -> None:
            if not setup.stopping.is_set():
                mismatches.append(error)
                setup.say("stopping the jobs, because another cluster answers, as after a restore")
                setup.stopping.set()
                machine.stop()

        async def serve_logs(name: str) -> None:
            try:
                await server.serve(prefix_of(name), launch.log_directory(setup.logs, name))
            except ClusterMismatch as error:
                on_replaced(error)
                await asyncio.Future()  # returning would cancel the jobs within their grace period

        def stop(number: int) -> None:
            if not should_count(number, received):
                return
            if received:
                os._exit(exit_codes.SIGNALLED + number)  # the supervisors stop the jobs
            received.append(number)
            setup.say("stopping the jobs to give them back; a second signal ends this process at once")
            setup.stopping.set()
            machine.stop()

        for number in STOPPING:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, stop, number)
        written: set[str] = set()
        server = LogServer(kv, setup.machine, written)
        notice = PoolNotice(kv, options["pool"])
        running = run_jobs(setup, machine, gpus, notice, idle_timeout, written, on_replaced)
        await side_by_side(running, *map(serve_logs, queues))
        if mismatches:
            raise Failed(f"{mismatches[0].code}: {mismatches[0].message}; start this worker again")
        if not received:
            setup.say("ending, because no job has run within --idle-timeout")


class PoolNotice:
    """The `notice` of the worker's pool. It is read when a job starts, at most once in NOTICE_AGE_SECONDS_MAX."""

    def __init__(self, kv: raftkv.AsyncClient, pool: str) -> None:
        self._pool = kv.pool(pool) if pool else None
        self._seconds = 0.0
        self._outdated = Deadline(0)

    async def seconds(self) -> float:
        if self._pool is not None and self._outdated.has_passed:
            with suppress(RaftKVError, TimeoutError):  # the last value will do, and the job must not be delayed
                self._seconds = (await asyncio.wait_for(self._pool.info(), NOTICE_READ_SECONDS)).settings["grace"]
                self._outdated = Deadline(NOTICE_AGE_SECONDS_MAX)
        return self._seconds


async def run_jobs(
    setup: Setup,
    machine: Machine,
    gpus: Gpus,
    notice: PoolNotice,
    idle_timeout: float | None,
    written: set[str],
    on_replaced: Callable[[ClusterMismatch], None],
) -> None:
    """Runs the machine, and tells it which of its GPUs are lost. Keeps the logs of its running jobs in `written`."""
    paused = asyncio.Event()
    meter = GpuMeter(gpus.uuids, os.environ)

    def pause() -> None:
        machine.set_paused(PAUSED)
        paused.set()

    async def keep_resuming() -> None:
        while True:
            await paused.wait()
            setup.say(f"this worker is {PAUSED}")
            await asyncio.sleep(PAUSE_SECONDS)
            while not await can_supervise(setup):
                await asyncio.sleep(PAUSE_SECONDS)
            paused.clear()
            machine.set_paused("")
            setup.say("this worker takes jobs again")

    def on_change() -> None:
        setup.say(gpus.problem or "all GPUs are usable again")
        machine.set_lost_devices(gpus.lost, gpus.problem)

    async def run_job(started: Started) -> None:
        with_notice = setup._replace(notice_seconds=await notice.seconds(), pause=pause)
        with meter.sampling(started.devices) as samples:
            attempt = Attempt(with_notice, replace(started, devices=gpus.names_for_job(started.devices)), samples)
            written.add(attempt.log_path)
            try:
                await attempt.run()
            finally:
                written.discard(attempt.log_path)
        # The job holds its devices until this function returns, so no other job gets one that has just been lost.
        if started.devices and not attempt.has_succeeded and not setup.stopping.is_set():
            await side_by_side(gpus.check(on_change), setup.stopping.wait())

    machine.set_lost_devices(gpus.lost, gpus.problem)
    loops = gpus.keep_checking(on_change), meter.keep_sampling(), keep_resuming()
    await side_by_side(machine.run(run_job, idle_timeout, on_replaced), *loops)


async def end_old_jobs(setup: Setup, grace_seconds: float) -> list[state.Record]:
    """Stops the processes of the jobs that a previous worker has left, and returns the records of those jobs."""
    records = state.records_in(setup.state)
    if records:
        left = "1 job: waiting until its" if len(records) == 1 else f"{len(records)} jobs: waiting until their"
        setup.say(f"the previous worker on this machine has left {left} processes have ended")
    for record in records:
        while record.is_supervised():
            await asyncio.sleep(0.05)
    await asyncio.gather(*(asyncio.to_thread(each.end_processes, grace_seconds) for each in records))
    return records


async def free_old_jobs(kv: raftkv.AsyncClient, records: list[state.Record]) -> None:
    """Revokes the leases of a previous worker's jobs, and removes their records. Raises RaftKVError.

    The jobs can then run again without waiting for --ttl.
    """
    found = [held for record in records if (held := record.held()) is not None]
    leases: set[int] = set()
    for name in {held.queue for held in found}:
        with suppress(PermissionDenied):  # this worker may log in as another user than the previous one
            # Revoke only if the cluster knows the old worker. A cluster that was created again may have given the same
            # ids to unrelated leases.
            known = {worker.name for worker in await kv.jobs(name).workers()}
            leases.update(*(held.leases for held in found if held.queue == name and held.worker in known))
    for lease in leases:
        with suppress(LeaseNotFound, PermissionDenied):
            await kv.lease_revoke(lease)
    for record in records:
        record.remove()


@contextmanager
def messages() -> Iterator[Callable[[str], None]]:
    """Yields a function that writes a line to standard error, where the client's warnings go, too.

    A thread does the writing, and lines are dropped when its queue is full. A blocked stderr must not stop the event
    loop from renewing leases.
    """
    lines: queue.Queue[str] = queue.Queue(MESSAGES_MAX)

    def say(text: str) -> None:
        with suppress(queue.Full):
            lines.put_nowait(f"raftkv job: {printable(text)}\n")

    def write() -> None:
        while line := lines.get():
            with suppress(OSError):
                os.write(2, line.encode())

    class Warnings(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            say(without_library_advice(record.getMessage()))

    writer, warnings = threading.Thread(target=write, daemon=True), Warnings(logging.WARNING)
    writer.start()
    logging.getLogger("raftkv.client").addHandler(warnings)
    try:
        yield say
    finally:
        logging.getLogger("raftkv.client").removeHandler(warnings)
        with suppress(queue.Full):
            lines.put_nowait("")
        writer.join(1.0)
