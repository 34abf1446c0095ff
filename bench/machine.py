"""What a reader needs to judge figures: the machine that they were made on, and the commit."""

import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from raftkv.server.member.build import BUILD, is_optimized_python


def machine() -> dict[str, Any]:
    """The processor, the interpreter, the build of raftkv and its commit."""
    cpu = next(
        (line.partition(":")[2].strip() for line in _lines("/proc/cpuinfo") if line.startswith("model name")), "?"
    )
    memory = next((int(line.split()[1]) // 1024 for line in _lines("/proc/meminfo") if line.startswith("MemTotal")), 0)
    commit = subprocess.run(
        ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"],
        capture_output=True,
        text=True,
        check=False,
    )
    return {
        "cpu": cpu,
        "cores": len(os.sched_getaffinity(0)),
        "memory_mib": memory,
        "kernel": platform.release(),
        "python": f"{platform.python_version()} ({BUILD})",
        "commit": commit.stdout.strip(),
        "load_average": os.getloadavg(),
    }


def describe(facts: dict[str, Any]) -> str:
    """The line above a table."""
    peer = f", etcd {facts['etcd']}" if "etcd" in facts else ""
    return f"{facts['cpu']}, {facts['cores']} cores, Python {facts['python']}, commit {facts['commit']}{peer}"


def peers_environment(peers_python: str) -> dict[str, str]:
    """Variables with which this interpreter finds the packages of another one, so that all clients run on the same."""
    program = "import sysconfig; print(sysconfig.get_path('purelib'))"
    return {**os.environ, "PYTHONPATH": subprocess.check_output([peers_python, "-c", program], text=True).strip()}


def use_optimized_python() -> None:
    """Start this program again with an optimized interpreter of the same version, if only this one is not optimized."""
    check = (
        "import sys; from raftkv.server.member.build import is_optimized_python; sys.exit(not is_optimized_python())"
    )
    # The standard library is that of the other interpreter.
    paths = os.pathsep.join(path for path in sys.path if not path.startswith(sys.base_prefix))
    environment = {**os.environ, "PYTHONPATH": paths}
    for folder in () if is_optimized_python() else os.get_exec_path():
        python = shutil.which(f"python{sys.version_info.major}.{sys.version_info.minor}", path=folder)
        if python and not subprocess.run([python, "-c", check], env=environment, capture_output=True).returncode:
            os.execve(python, [python, *sys.argv], environment)


def _lines(path: str) -> list[str]:
    return Path(path).read_text().splitlines()
