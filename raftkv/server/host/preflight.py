"""Pre-flight checks: resources that containers often limit too much, checked before the member starts.

`measure` collects the facts of this machine and `check` evaluates them, so that tests can pass any facts. Every finding
is one log line: name, figure and advice. A finding is fatal only if the member would certainly fail later.
"""

import contextlib
import logging
import mmap
import os
import resource
import statistics
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Callable, Final, Sequence

from raftkv.common.limits import GIB, MIB, Limits
from raftkv.errors import ConfigError
from raftkv.server.host.control_group import read_memory
from raftkv.server.host.descriptors import RESERVED, soft_limit
from raftkv.server.host.proc_files import mounts_in, read_text
from raftkv.server.support import system_calls
from raftkv.server.support.repairs import with_repair
from raftkv.server.wal.disk import RealDisk, RealFile
from raftkv.server.wal.preallocation import is_full

log = logging.getLogger("raftkv.preflight")

# The address space needed besides LMDB's memory map: for the interpreter, libraries, thread stacks and buffers.
_ADDRESS_SPACE_RESERVED_BYTES: Final = 2 * GIB
_DISK_FREE_BYTES_MIN: Final = 2 * GIB
_MEMORY_BYTES_MIN: Final = 512 * MIB
# With a cgroup memory limit below this value, the member would permanently report a memory shortage.
_GROUP_BYTES_MIN: Final = 64 * MIB
_START_BYTES: Final = 36 * MIB  # The memory needed at startup, besides what is read from the log.
_STACKS_BYTES: Final = 80 * MIB  # The thread stacks. ulimit -d counts them in full, although they are hardly used.
_PRIVATE_BYTES_MIN: Final = _STACKS_BYTES + 64 * MIB  # With a lower `ulimit -d`, the member cannot even start.
# A member needs one thread each for the log, store commits and logins, three for snapshots (one of them inside LMDB),
# and four for DNS lookups. The rest are spare.
THREADS: Final = 12
_FSYNC_MS_MAX: Final = 10.0
_FSYNC_WRITES: Final = 9
_FSYNC_WRITE_BYTES: Final = 4096
_FSYNC_BUDGET_S: Final = 2.0

_FORGETFUL: Final = frozenset({"tmpfs", "ramfs"})
_NETWORK: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "ceph", "glusterfs", "afs", "lustre", "beegfs", "virtiofs"}
)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. It has failed if there is `advice`."""

    name: str
    figure: str
    advice: str = ""
    fatal: bool = False

    @property
    def ok(self) -> bool:
        return not self.advice

    def line(self) -> str:
        """The text for the log."""
        return f"{self.name}: {self.figure}" + ("" if self.ok else f"; {self.advice}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The measured resources and limits of this machine. A field is None if it is unlimited or unknown."""

    open_files: int | None
    address_space_bytes: int | None
    can_map: bool
    disk_free_bytes: int
    fsync_ms: Sequence[float]
    file_system: str | None
    memory_bytes: int | None
    swap_bytes: int | None
    private_bytes: int | None = None
    startable_threads: int = THREADS
    log_bytes: int = 0  # The size of the log's files, which are read into memory at startup.


def run_preflight(data_path: str | os.PathLike[str], limits: Limits, facts: Facts | None = None) -> list[Finding]:
    """Check this machine, or `facts`, and log one line per finding. Raises ConfigError with the first fatal finding."""
    findings = check(facts or measure(data_path, limits), limits)
    for finding in findings:
        log.log(logging.INFO if finding.ok else logging.WARNING, "%s", finding.line())
    for finding in findings:
        if finding.fatal:
            raise ConfigError(finding.line())
    return findings


def check(facts: Facts, limits: Limits) -> list[Finding]:
    """Run every pre-flight check on the measured `facts`, and return the results."""
    return [
        check_open_files(facts.open_files, limits),
        check_address_space(facts.address_space_bytes, facts.can_map, limits),
        check_disk_free(facts.disk_free_bytes, limits),
        check_fsync(facts.fsync_ms),
        check_file_system(facts.file_system),
        check_memory(facts.memory_bytes, facts.swap_bytes, limits, facts.log_bytes),
        check_private_memory(facts.private_bytes),
        check_threads(facts.startable_threads),
    ]


def check_open_files(open_files: int | None, limits: Limits) -> Finding:
    name = "open files"
    if open_files is None:
        return Finding(name, "no limit")
    needed = limits.client_connections_max + RESERVED
    if open_files >= needed:
        return Finding(name, str(open_files))
    fitting = max(0, open_files - RESERVED)
    if not system_calls.IS_LINUX and open_files == system_calls.OPEN_MAX:
        # On macOS, a member does not raise its limit any further, so a higher hard limit would not help.
        return Finding(name, f"{open_files}, enough for {fitting} clients")
    advice = (
        f"enough for {fitting} clients, more are refused: raise the hard limit to {needed} (ulimit -Hn, LimitNOFILE=, "
        "docker --ulimit nofile=)"
    )
    return Finding(name, str(open_files), advice, fatal=fitting == 0)


def check_address_space(address_space_bytes: int | None, can_map: bool, limits: Limits) -> Finding:
    name = "address space"
    needed = limits.map_bytes + _ADDRESS_SPACE_RESERVED_BYTES
    advice = (
        f"the store reserves {_size(limits.map_bytes)} of address space: allow {_size(needed)} (ulimit -v unlimited, "
        "LimitAS=infinity)"
    )
    if address_space_bytes is not None and address_space_bytes < needed:
        return Finding(name, _size(address_space_bytes), advice, fatal=True)
    if not can_map:
        return Finding(name, f"{_size(limits.map_bytes)} cannot be mapped", advice, fatal=True)
    return Finding(name, "no limit" if address_space_bytes is None else _size(address_space_bytes))


def check_disk_free(free_bytes: int, limits: Limits) -> Finding:
    name = "free disk"
    if free_bytes >= max(_DISK_FREE_BYTES_MIN, 2 * limits.wal_segment_bytes):
        return Finding(name, _size(free_bytes))
    # Never fatal: a member with a full disk still serves reads and transfers leadership.
    advice = (
        f"writes are refused when it is full; the store may grow to {_size(limits.quota_bytes)}, "
        "and the log needs additional space"
    )
    return Finding(name, _size(free_bytes), advice)


def check_fsync(fsync_ms: Sequence[float]) -> Finding:
    if not fsync_ms:
        return Finding("fdatasync", "not measured", "the disk has no room for it")
    median_ms = statistics.median(fsync_ms)
    figure = f"median {median_ms:.2f} ms, worst {max(fsync_ms):.2f} ms of {len(fsync_ms)}"
    if median_ms <= _FSYNC_MS_MAX:
        return Finding("fdatasync", figure)
    advice = (
        f"every write waits for it; above {_FSYNC_MS_MAX:.0f} ms the cluster is slow: "
        "use a local SSD for the data directory"
    )
    return Finding("fdatasync", figure, advice)


def check_file_system(file_system: str | None) -> Finding:
    name = "file system"
    if file_system is None:
        return Finding(name, "not known")
    advice = ""
    if file_system in _FORGETFUL:
        advice = (
            "its content is lost at a restart, "
            "and a member that loses its data can lose acknowledged writes of the cluster: use a disk"
        )
    elif file_system == "overlay":
        advice = (
            "this is the container's own layer, which is deleted with the container: "
            "mount a volume for the data directory"
        )
    elif file_system in _NETWORK or file_system.startswith("fuse"):
        advice = "file locks, fsync and memory maps are unreliable over a network or FUSE: use a local disk"
    return Finding(name, file_system, advice)


def check_memory(memory_bytes: int | None, swap_bytes: int | None, limits: Limits, log_bytes: int = 0) -> Finding:
    name = "memory limit"
    if memory_bytes is None:
        return Finding(name, "none")
    swapless = swap_bytes == 0
    figure = _size(memory_bytes) + (", no swap" if swapless else "")
    start_bytes = _START_BYTES + log_bytes
    if memory_bytes >= max(_MEMORY_BYTES_MIN, start_bytes):
        return Finding(name, figure)
    consequence = "is killed at the limit" if swapless else "starts to swap at the limit and misses heartbeats"
    if memory_bytes < start_bytes:
        consequence += f", perhaps now, while it reads {_size(log_bytes)} of log"
    advice = f"the member {consequence}: allow {_size(max(_MEMORY_BYTES_MIN, start_bytes))} or more"
    # At startup, the first log segment is read into memory in full. If it does not fit and there is no swap, the kernel
    # would kill the member at every start.
    certain_bytes = _START_BYTES + limits.wal_segment_bytes if swapless else 0
    return Finding(name, figure, advice, fatal=memory_bytes < max(_GROUP_BYTES_MIN, certain_bytes))


def check_private_memory(private_bytes: int | None) -> Finding:
    name = "private memory"
    if private_bytes is None:
        return Finding(name, "no limit")
    if private_bytes >= _STACKS_BYTES + _MEMORY_BYTES_MIN:
        return Finding(name, _size(private_bytes))
    advice = f"allow {_size(_STACKS_BYTES + _MEMORY_BYTES_MIN)} or more (ulimit -d unlimited, LimitDATA=infinity)"
    return Finding(name, _size(private_bytes), advice, fatal=private_bytes < _PRIVATE_BYTES_MIN)


def check_threads(startable: int) -> Finding:
    name = "threads"
    if startable >= THREADS:
        return Finding(name, f"{THREADS} can be started")
    advice = f"the member needs {THREADS}: allow more processes (ulimit -u, TasksMax=, docker --pids-limit)"
    return Finding(name, f"only {startable} can be started", advice, fatal=True)


def measure(data_path: str | os.PathLike[str], limits: Limits) -> Facts:
    """Collect the facts of this machine.

    Writes a small temporary file in `data_path`, which must exist. Raises ConfigError if that fails.
    """
    path = Path(data_path)
    try:
        fsync_ms = time_fsyncs(path, time.perf_counter)
        free_bytes = RealDisk().free_bytes(str(path))
    except OSError as error:
        raise ConfigError(f"the data directory {path} cannot be written: {with_repair(error)}") from error
    memory = read_memory()
    return Facts(
        open_files=soft_limit(resource.RLIMIT_NOFILE),
        address_space_bytes=soft_limit(resource.RLIMIT_AS),
        can_map=can_map(limits.map_bytes),
        disk_free_bytes=free_bytes,
        fsync_ms=fsync_ms,
        file_system=file_system_of(os.path.realpath(path), read_text("/proc/self/mountinfo") or ""),
        memory_bytes=None if memory is None else memory.limit_bytes,
        swap_bytes=None if memory is None else memory.swap_bytes,
        private_bytes=soft_limit(resource.RLIMIT_DATA),
        startable_threads=count_startable_threads(THREADS),
        log_bytes=measure_log(path),
    )


def measure_log(path: Path) -> int:
    """The size of the log's files in this data directory. A running member may delete some of them meanwhile."""
    size_bytes = 0
    for segment in path.glob("wal/*.wal"):
        with contextlib.suppress(FileNotFoundError):
            size_bytes += segment.stat().st_size
    return size_bytes


def time_fsyncs(directory: Path, clock_s: Callable[[], float]) -> list[float]:
    """Durations in ms of a few small durable writes; fewer on a very slow disk, none on a full one. Raises OSError."""
    try:
        # The file has no name, so the directory does not change.
        with tempfile.TemporaryFile(dir=directory, prefix="preflight", suffix=".tmp") as probe:
            file = RealFile(os.dup(probe.fileno()))
    except OSError as error:
        if is_full(error):
            return []
        raise
    try:
        file.preallocate(_FSYNC_WRITES * _FSYNC_WRITE_BYTES)
        file.fdatasync()
        data = os.urandom(_FSYNC_WRITE_BYTES)
        durations_ms: list[float] = []
        for number in range(_FSYNC_WRITES):
            begin_s = clock_s()
            file.pwritev((data,), number * _FSYNC_WRITE_BYTES)
            file.fdatasync()
            durations_ms.append((clock_s() - begin_s) * 1000)
            if sum(durations_ms) > _FSYNC_BUDGET_S * 1000:
                break
        return durations_ms
    except OSError as error:
        if is_full(error):
            return []
        raise
    finally:
        file.close()


def can_map(size_bytes: int) -> bool:
    """Whether that much contiguous address space is available. Uses no memory."""
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ).close()
    except (OSError, OverflowError, ValueError, MemoryError):
        return False
    return True


def count_startable_threads(wanted: int) -> int:
    """Try to start `wanted` short-lived threads, and return how many could be started."""
    stop = threading.Event()
    started: list[threading.Thread] = []
    try:
        for _ in range(wanted):
            thread = threading.Thread(target=stop.wait, daemon=True)
            thread.start()
            started.append(thread)
    except (RuntimeError, MemoryError):  # "can't start new thread"
        pass
    finally:
        stop.set()
        for thread in started:
            thread.join()
    return len(started)


def file_system_of(path: str, mountinfo: str) -> str | None:
    """The type of the file system that holds `path`, from /proc/self/mountinfo (proc(5)); None if it is not listed."""
    best_length, best_type = -1, None
    for mount in mounts_in(mountinfo):
        inside = path == mount.point or path.startswith(mount.point.rstrip("/") + "/")
        # If two file systems are mounted at the same point, the later one is visible.
        if inside and len(mount.point) >= best_length:
            best_length, best_type = len(mount.point), mount.type
    return best_type


def _size(size_bytes: int) -> str:
    return f"{size_bytes / GIB:.1f} GiB" if size_bytes >= GIB else f"{size_bytes / MIB:.0f} MiB"
