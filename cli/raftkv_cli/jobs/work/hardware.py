"""Detects what this machine offers to jobs: cores, memory, GPUs, and a network address."""

import os
import socket
from contextlib import suppress
from typing import Final, Mapping, Sequence

from raftkv.server.host.control_group import Read, folders_of, read_memory
from raftkv.server.host.proc_files import read_text
from raftkv_cli.exit_codes import UsageError
from raftkv_cli.jobs.work.gpus import Gpus, find_gpus

GIB: Final = 2**30


def find_resources(
    given: Mapping[str, object], environment: Mapping[str, str], read: Read = read_text
) -> tuple[dict[str, object], Gpus]:
    """Returns the machine's resources and its GPUs. Entries of `given` override the detected ones.

    Raises UsageError and Failed.
    """
    for name in ("cpu", "mem_gb", "gpu"):
        if isinstance(given.get(name), str):
            raise UsageError(f"--resources {name}={given[name]}: {name} is a number; name a model as gpu_model=a100")
    gpus = find_gpus(given.get("gpu"), environment)
    found: dict[str, object] = {"cpu": cores(read), "mem_gb": memory_gb(read)}
    if gpus.devices:
        found |= {"gpu": len(gpus.devices)} | ({"gpu_model": gpus.model} if gpus.model else {})
    return found | dict(given), gpus


def cores(read: Read) -> float:
    """Returns the number of cores that this process may use, limited by the CPU quota of its control groups.

    The result is at least 1, which is what a job without stated resources needs.
    """
    limits: list[float] = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for folder in folders_of("cpu", read):
        version_1 = f"{read(f'{folder}/cpu.cfs_quota_us')} {read(f'{folder}/cpu.cfs_period_us')}"
        match (read(f"{folder}/cpu.max") or version_1).split():
            case [quota, period] if quota.isdigit() and period.isdigit():
                limits.append(round(int(quota) / int(period), 2))
    return max(1, min(limits))


def memory_gb(read: Read) -> float:
    total_bytes, group = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), read_memory(read)
    return min(total_bytes, group.limit_bytes if group else total_bytes) * 10 // GIB / 10


def memory_events_path(read: Read = read_text) -> str:
    """Returns the file that counts OOM kills in the innermost control group, or else in the whole machine."""
    names = ("memory.events", "memory.oom_control")
    paths = (f"{folder}/{name}" for folder in reversed(folders_of("memory", read)) for name in names)
    return next((path for path in paths if "oom_kill " in (read(path) or "")), "/proc/vmstat")


def own_address(endpoints: Sequence[str]) -> str:
    """Returns the local address from which this machine reaches the cluster.

    If there is only a loopback address or none, returns the host name, which other machines may be unable to resolve.
    """
    for endpoint in endpoints:
        host, _, port = endpoint.rpartition("://")[2].rpartition(":")
        with suppress(OSError, ValueError):
            family, kind, _, _, target = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(target)  # this only chooses a route, and sends nothing
                address: str = probe.getsockname()[0]
            if not address.startswith("127.") and address != "::1":
                return address
    return socket.gethostname()
