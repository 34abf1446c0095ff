"""The id of a run whose command names none. Trainings that shared a default id would join each other."""

import errno
import os
import re
import socket
import sys
from hashlib import blake2b
from typing import Final, Mapping

from raftkv.errors import ConfigError

NO_RUN_ID: Final = "none"  # torchrun's default
JOB_ID_CHARS_MAX: Final = 64  # torch names a folder after the run


def id_of_job(environment: Mapping[str, str]) -> str:
    """An id that all machines of this start of a raftkv job share, or "" outside a job.

    It begins with `QUEUE_`, which a team's rights for training cover. It ends with the time of the start, so that
    neither a retry nor a job with the id of a removed one finds the nodes of an earlier start.
    """
    queue, job, start = (environment.get(f"RAFTKV_JOB_{name}") for name in ("QUEUE", "ID", "START"))
    if not (queue and job and start):
        return ""
    name = re.sub(r"[^\w.-]", "_", job, flags=re.ASCII)[:JOB_ID_CHARS_MAX]
    return f"{queue.replace('/', '_')}_{name}-{start}"


def guard_id_of_job(run_id: str, environment: Mapping[str, str]) -> socket.socket | None:
    """Keep other trainings of this worker of a job from its id, until the returned socket is closed.

    Two that ran at once would mix their nodes. Raises ConfigError for the second. The socket's name is in Linux's
    abstract namespace, so it needs no folder, and disappears with the process.
    """
    if sys.platform != "linux" or "RAFTKV_JOB_RANK" not in environment:
        return None
    owner = [run_id, environment["RAFTKV_JOB_RANK"], environment.get("SLURM_PROCID")]
    guard = socket.socket(socket.AF_UNIX)
    try:
        guard.bind(f"\0raftkv-run-{blake2b(ascii(owner).encode(), digest_size=16).hexdigest()}")
    except OSError as error:
        guard.close()
        if error.errno != errno.EADDRINUSE:
            raise
        raise ConfigError(
            "another training of this job runs on this machine without an id, and their nodes would mix: give each "
            "training an --rdzv-id of its own"
        ) from None
    return guard


def default_id(environment: Mapping[str, str], *, is_alone: bool) -> str:
    """The id for a participant that names none, or "" if it has to name one. `is_alone` says that it meets nobody."""
    of_job = id_of_job(environment)
    # A job can run several trainings side by side, so one that needs no shared id gets its own there, too.
    return f"{of_job or 'run'}-{os.urandom(6).hex()}" if is_alone else of_job
