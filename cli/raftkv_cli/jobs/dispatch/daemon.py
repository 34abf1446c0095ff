"""The process of `raftkv job dispatch`: its start, and one pass after the other through any outage."""

import codecs
import os
import shutil
import time
from contextlib import contextmanager, suppress
from typing import Final, Iterator

from raftkv.client.recipes.base.outages import is_temporary
from raftkv.errors import NoSpace, RaftKVError
from raftkv_cli.call import Call
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.connection.connect import is_etcd, login
from raftkv_cli.holds.cluster_variables import given_options, variable_of
from raftkv_cli.jobs.dispatch.executor import Executor, ExecutorError, Unusable, digest
from raftkv_cli.jobs.dispatch.kubernetes import Kubernetes
from raftkv_cli.jobs.dispatch.loop import Dispatcher, Limits
from raftkv_cli.jobs.dispatch.slurm import Slurm
from raftkv_cli.jobs.options import queue_of
from raftkv_cli.output import write_message
from raftkv_cli.spec import Failed, UsageError

TTL_S: Final = 4 * 3600
INTERVAL_S: Final = 5
PENDING_MAX: Final = 20
KEEP_FAILED_S: Final = 24 * 3600
REPEAT_S: Final = 60
"""How often the same message is repeated, and how often the queue gets its upkeep."""
TEMPLATE_BYTES_MAX: Final = 1024 * 1024


class _Log:
    def __init__(self) -> None:
        self._last = ""
        self._said_at = 0.0

    def say(self, text: str) -> None:
        if text != self._last or time.monotonic() >= self._said_at + REPEAT_S:
            write_message("job dispatch", f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())} {text}")
            self._last = text
            self._said_at = time.monotonic()


def run(call: Call, name: str) -> None:
    """Returns only by an exception."""
    log = _Log()
    interval_s = call.seconds("--interval", INTERVAL_S)
    call.settings = call.settings._replace(password=login(call.settings)[1] or call.settings.password)  # prompts once
    jobs = call.client.jobs(queue_of(call))
    with _through_outage(0, log):
        jobs.is_paused()  # A wrong login is refused at once, also while the executor is unavailable.
    try:
        executor = _executor(call, name, log)
        while True:
            with _through_outage(interval_s, log):
                place = executor.connect()
                break
    except Unusable as error:
        raise Failed(f"the template {call.arguments['TEMPLATE']} cannot be used: {error}") from None
    queue = os.fsdecode(queue_of(call))
    limits = Limits(call.number("--max-pending", PENDING_MAX), call.seconds("--keep-failed", KEEP_FAILED_S), interval_s)
    dispatcher = None
    tends_at = 0.0
    while True:
        began_at = time.monotonic()
        with _through_outage(interval_s, log):
            if began_at >= tends_at or is_etcd(call.settings):  # etcd does not notice delays and time limits.
                tends_at = began_at + REPEAT_S
                with suppress(NoSpace):
                    jobs.reap()
            if dispatcher is None:
                jobs.is_paused()  # The answer tells the client the id of its cluster.
                scope = digest(call.client._kv_engine.cluster_view.cluster_id, queue, place)
                dispatcher = Dispatcher(jobs, executor, scope, limits, log.say)
                log.say(f"dispatching the jobs of queue {queue} to {name}")
            dispatcher.run_pass()
        time.sleep(max(0.0, began_at + interval_s - time.monotonic()))


@contextmanager
def _through_outage(interval_s: float, log: _Log) -> Iterator[None]:
    """Log an outage of raftkv or of the executor, and pause before the next try."""
    try:
        yield
    except (RaftKVError, ExecutorError) as error:
        if isinstance(error, RaftKVError) and not is_temporary(error):
            raise
        log.say(f"trying again: {error}")
        time.sleep(interval_s)


def _executor(call: Call, name: str, log: _Log) -> Executor:
    for option in ("--gpu-resource", "--keep-failed"):
        if name == "slurm" and option in call.options:
            raise UsageError(f"{option} is only for kubernetes")
    template = _read(call.arguments["TEMPLATE"])
    for program in ("sbatch", "squeue", "scancel", "scontrol") if name == "slurm" else ("kubectl",):
        if not shutil.which(program):
            raise Failed(f"dispatching to {name} needs {program}, which is not on the PATH")
    queue = os.fsdecode(queue_of(call))
    ttl_s = call.seconds("--ttl", TTL_S)
    if name == "kubernetes":
        return Kubernetes(template, queue, ttl_s, call.text("--gpu-resource", "nvidia.com/gpu"))
    variables = {variable_of(option): value for option, value in given_options(call).items()}
    if not os.environ.get("RAFTKV_ENDPOINTS"):
        variables.setdefault("RAFTKV_ENDPOINTS", ",".join(call.settings.endpoints))
    if call.settings.user is not None:
        variables |= {"RAFTKV_USER": call.settings.user, "RAFTKV_PASSWORD": call.settings.password or ""}
    endpoints = CommandEndpoints(call.settings, call.client._kv_engine.cluster_view)
    return Slurm(template, queue, ttl_s, variables, endpoints, log.say)


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            data = file.read(TEMPLATE_BYTES_MAX + 1)
    except OSError as error:
        raise Unusable(error.strerror) from None
    if len(data) > TEMPLATE_BYTES_MAX:
        raise Unusable(f"it has more than {TEMPLATE_BYTES_MAX} bytes")
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        return data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError:
        raise Unusable("it is not UTF-8 text") from None
