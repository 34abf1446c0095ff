"""Builds what a job is started with: its command line, its environment variables, and the path of its log file."""

import json
import os
import shutil
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, Mapping
from urllib.parse import quote, unquote

from raftkv.jobs.model.submission import SUBMISSION_VARIABLE, Submission
from raftkv_cli.connection.settings import Settings
from raftkv_cli.jobs.start import start_of
from raftkv_cli.jobs.work.gpus import CUDA_VARIABLE, HIP_VARIABLE
from raftkv_cli.supervision.held_command import ENVIRONMENT_BYTES_MAX
from raftkv_cli.supervision.supervisor import MARK_VARIABLE

if TYPE_CHECKING:
    from raftkv.jobs.fleet.machine import Started
    from raftkv.jobs.model.job import Job

NAME_LETTERS_MAX: Final = 150
OWN_PREFIXES: Final = ("RAFTKV_", "ETCDCTL_")
"""Jobs do not inherit variables with these prefixes, which may hold the worker's credentials or a path to them."""
SYSTEMD_VARIABLES: Final = ("CREDENTIALS_DIRECTORY", "NOTIFY_SOCKET", "STATE_DIRECTORY", "JOURNAL_STREAM")
"""Variables that systemd sets for the worker's own service. Jobs do not inherit them."""


def interpreter_of(payload: str) -> list[str]:
    """The program that runs a text under every runner. No file is executed, because its folder may forbid that."""
    named = payload.partition("\n")[0][2:].strip().split(maxsplit=1) if payload.startswith("#!") else []
    # The job's own PATH may lack bash. Below sshd, bash would read ~/.bashrc.
    return named or [shutil.which("bash") or "bash", "--norc", "-eo", "pipefail"]


def command_of(payload: str, script: str = "") -> list[str]:
    """Converts a job's payload to a command. Text is a script, and a JSON list is the argument vector.

    `script` is the file to which the caller writes a payload with a #! line. Raises ValueError for any other payload.
    """
    try:
        value = json.loads(payload)
    except (ValueError, RecursionError):
        value = payload
    if isinstance(value, list) and value and all(type(word) in (str, int, float) for word in value):
        words = [str(word) for word in value]
    elif isinstance(value, (str, bool)) and payload.strip():  # `true` is JSON, but also a command
        words = [*interpreter_of(payload), *([script] if payload.startswith("#!") else ["-c", payload])]
    else:
        raise ValueError("the payload is not a command: submit a line for the shell, or a list of words")
    if any("\0" in word or len(os.fsencode(word)) > ENVIRONMENT_BYTES_MAX for word in words):
        raise ValueError(
            f"the command has a zero byte, or a word or line of more than {ENVIRONMENT_BYTES_MAX} bytes: "
            "put it into a script"
        )
    return words


def shared_variables(environment: Mapping[str, str], settings: Settings, password: str) -> dict[str, str]:
    """Returns the environment that all jobs inherit. It has none of the worker's credentials, and no endpoints."""

    def has_password(value: str) -> bool:
        logins = (password, f"{settings.user}:{password}")
        return bool(password) and (value in logins or any(f":{password}@" in url for url in (value, unquote(value))))

    found = {
        name: value
        for name, value in environment.items()
        if name == MARK_VARIABLE
        or not (name.startswith(OWN_PREFIXES) or name in SYSTEMD_VARIABLES or has_password(value))
    }
    found.pop(HIP_VARIABLE, None)
    if settings.cluster_name:
        found["RAFTKV_CLUSTER_NAME"] = settings.cluster_name
    if settings.tls is not None and settings.tls.ca_file:
        found["RAFTKV_CACERT"] = os.path.abspath(settings.tls.ca_file)
    if settings.tls is not None and not settings.tls.verify:
        found["RAFTKV_INSECURE_SKIP_TLS_VERIFY"] = "true"
    # Without PYTHONUNBUFFERED, a Python program that is killed loses its last lines of output.
    return {"PYTHONUNBUFFERED": "1", **found}


def torch_variables(address: str, port: int, machines: int, rank: int, gpus: int) -> dict[str, str]:
    """Returns the defaults for torchrun, and for a program that calls `init_process_group` without it."""
    master = {"MASTER_ADDR": address, "MASTER_PORT": str(port)}
    return {
        **master,
        **{f"PET_{name}": value for name, value in master.items()},
        "PET_NNODES": str(machines),
        "PET_NODE_RANK": str(rank),
        "PET_NPROC_PER_NODE": str(gpus or 1),
    }


def job_variables(started: "Started") -> dict[str, str]:
    claim, job = started.claim, started.claim.job
    # A single-machine job gets its own port too, or two such jobs on one machine would both bind torch's default port.
    address = started.addresses[0] if job.workers > 1 else "127.0.0.1"
    found = {
        **torch_variables(address, started.port, job.workers, claim.rank, len(started.devices)),
        **{name: value for name, value in job.env.items() if name != HIP_VARIABLE},
        CUDA_VARIABLE: ",".join(started.devices),
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",  # the order of nvidia-smi; by default CUDA puts the fastest GPU first
        "RAFTKV_JOB_ID": job.id,
        "RAFTKV_JOB_QUEUE": started.queue,
        SUBMISSION_VARIABLE: Submission.of(job),
        "RAFTKV_JOB_ATTEMPT": job.attempt,
        "RAFTKV_JOB_START": start_of(job),
        "RAFTKV_JOB_TOKEN": claim.token,
        "RAFTKV_JOB_RANK": claim.rank,
        "RAFTKV_JOB_WORKERS": job.workers,
        "RAFTKV_JOB_ADDRESSES": ",".join(started.addresses),
    }
    return {name: str(value) for name, value in found.items()}


def log_path(logs: str, started: "Started") -> str:
    """Returns the path of an attempt's log. It includes the token, because attempt numbers repeat after a retry."""
    claim = started.claim
    return os.path.join(log_directory(logs, started.queue), log_name(claim.job, claim.rank, claim.token))


def log_name(job: "Job", rank: int, token: int) -> str:
    of_rank = f".rank{rank}" if job.workers > 1 else ""
    return f"{file_name(job.id)}.{job.attempt}{of_rank}.{token}.log"


def log_directory(logs: str, queue: str) -> str:
    """Returns the directory with the logs of one queue. The readers of that queue get no file from any other."""
    return os.path.join(logs, file_name(queue))


def file_name(text: str) -> str:
    """Converts any text to a file name that is unique to it, is not hidden, and does not look like an option."""
    data = text.encode(errors="surrogateescape")
    name = quote(data, safe="")
    if name.startswith((".", "-", "~")):
        name = f"%{ord(name[0]):02X}{name[1:]}"
    return name if len(name) <= NAME_LETTERS_MAX else f"{name[:100]}+{blake2b(data, digest_size=8).hexdigest()}"
