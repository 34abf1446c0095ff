"""Detects what this machine offers to jobs: cores, memory, GPUs, and a network address."""

import os
import re
import socket
import subprocess
from contextlib import suppress
from itertools import takewhile
from typing import Final, Mapping, Sequence

from raftkv.server.host.control_group import Read, folders_of, read_memory
from raftkv.server.host.proc_files import read_text
from raftkv_cli.exit_codes import Failed, UsageError

GIB: Final = 2**30
NVIDIA_SMI_SECONDS: Final = 60.0
NO_DEVICES: Final = 6
"""The exit code of nvidia-smi on a machine without a GPU."""


def find_resources(
    given: Mapping[str, object], environment: Mapping[str, str], read: Read = read_text
) -> tuple[dict[str, object], list[str]]:
    """Returns the machine's resources and its GPU devices. Entries of `given` override the detected ones.

    Raises UsageError and Failed.
    """
    for name in ("cpu", "mem_gb", "gpu"):
        if isinstance(given.get(name), str):
            raise UsageError(f"--resources {name}={given[name]}: {name} is a number; name a model as gpu_model=a100")
    devices, model = find_devices(given.get("gpu"), environment)
    found: dict[str, object] = {"cpu": cores(read), "mem_gb": memory_gb(read)}
    if devices:
        found |= {"gpu": len(devices)} | ({"gpu_model": model} if model else {})
    return found | dict(given), devices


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


def find_devices(wanted: object, environment: Mapping[str, str]) -> tuple[list[str], str]:
    """Returns the GPUs as CUDA_VISIBLE_DEVICES names them, and their model, or "" unless all have the same model.

    `wanted` is the number of GPUs given with --resources, or None.
    """
    if wanted is not None and not (isinstance(wanted, int) and wanted >= 0):
        raise UsageError(f"--resources gpu={wanted}: a worker has a whole number of GPUs")
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    if wanted == 0 or visible == "":
        installed = None
    else:
        try:
            installed = installed_gpus(environment)
        except Failed:
            if wanted is None:  # a GPU machine with a broken driver must not pass for one without GPUs
                raise
            installed = None
    if visible is not None:
        # CUDA ignores an invalid entry such as -1, and all that follow it.
        names = takewhile(re.compile(r"\d+|(GPU|MIG)-.+").fullmatch, map(str.strip, visible.split(",")))
        devices, source = list(dict.fromkeys(names)), "CUDA_VISIBLE_DEVICES"
        if installed is not None:
            devices = list(takewhile(lambda name: not name.isdigit() or int(name) < len(installed), devices))
    else:
        devices = [str(index) for index in range((wanted or 0) if installed is None else len(installed))]
        source = "nvidia-smi"
    if wanted is not None and wanted > len(devices):
        raise UsageError(f"--resources gpu={wanted}, but {source} shows only {len(devices)} GPUs")
    models = {model_of(name) for name in installed or ()}
    return devices[:wanted], models.pop() if len(models) == 1 else ""


def real_gpus(devices: Sequence[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Maps UUID to device name for those `devices` that nvidia-smi knows.

    The UUID identifies a GPU, which can have several names. Devices that are only declared with --resources are
    omitted.
    """
    uuids: list[str] = []
    with suppress(Failed):  # `find_devices` has already decided that this failure is tolerable
        uuids = [line.strip() for line in (installed_gpus(environment, "uuid") if devices else None) or ()]
    found = {}
    for device in devices:
        for index, uuid in enumerate(uuids):
            if int(device) == index if device.isdigit() else uuid.startswith(device):
                found[uuid] = device
        if uuids and device.startswith("MIG-"):
            found[device] = device
    return found


def installed_gpus(environment: Mapping[str, str], field: str = "name") -> list[str] | None:
    """Returns a field of each GPU from nvidia-smi, or None if nvidia-smi is not installed. Raises Failed."""
    words = ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader"]
    advice = "repair it, or say how many GPUs there are, as --resources gpu=0"
    try:
        done = subprocess.run(
            words, env=environment, capture_output=True, errors="replace", timeout=NVIDIA_SMI_SECONDS, check=False
        )
    except FileNotFoundError:
        return None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(f"nvidia-smi has failed ({error}): {advice}") from None
    if done.returncode == NO_DEVICES:
        return []
    if done.returncode:
        raise Failed(f"nvidia-smi has failed ({(done.stdout + done.stderr).strip()[:200]}): {advice}")
    return [line for line in done.stdout.splitlines() if line.strip()]


def model_of(product: str) -> str:
    """`a100` for `NVIDIA A100-SXM4-80GB`: the first word with a digit."""
    found = re.search(r"[a-z]*\d[a-z\d]*", product.lower())
    return found[0] if found else ""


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
