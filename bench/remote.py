"""Clients in processes of their own, whose steps a benchmark calls one by one (drivers/steps.py).

They run the client of the same checkout as the cluster's members.
"""

import argparse
import json
import os
import select
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from etcd_cluster import EtcdKind
from processes import BenchError, Cluster, ClusterKind, cpu_seconds_of, die_with_parent
from raftkv_cluster import RaftkvKind

STEP_S_MAX = 120.0


class Remote:
    """Processes that run the module `driver` of drivers/. Leaving the context manager kills them."""

    def __init__(self, cluster: Cluster, driver: str, count: int = 1) -> None:
        kind = cluster.kind
        tree = [str(kind.source)] if isinstance(kind, RaftkvKind) and kind.source else []
        self._driver = driver
        self._processes = [
            subprocess.Popen(
                [sys.executable, "-m", f"drivers.{driver}", endpoints_of(cluster), str(number)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=cluster.directory,
                env={**os.environ, "PYTHONPATH": os.pathsep.join([*tree, *sys.path])},
                preexec_fn=die_with_parent,
                start_new_session=True,
            )
            for number in range(count)
        ]

    def __enter__(self) -> "Remote":
        return self

    def __exit__(self, *exc_info: object) -> None:
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.communicate()

    def call(self, step: str, *arguments: object) -> list[Any]:
        """Run a step in all processes at once, and return the result of each. Raises BenchError."""
        for process in self._processes:
            print(json.dumps([step, *arguments]), file=process.stdin, flush=True)
        results = []
        for process in self._processes:
            assert process.stdout is not None
            if not select.select([process.stdout], [], [], STEP_S_MAX)[0]:
                raise BenchError(f"step {step} of {self._driver} took more than {STEP_S_MAX:.0f} s")
            if not (line := process.stdout.readline()):
                raise BenchError(f"step {step} of {self._driver} failed (see above)")
            results.append(json.loads(line))
        return results

    def cpu_seconds(self) -> float:
        return sum(cpu_seconds_of(process.pid) for process in self._processes)


def endpoints_of(cluster: Cluster) -> str:
    """The argument of `raftkv.connect`. The leader comes first."""
    scheme = "etcd://" if isinstance(cluster.kind, EtcdKind) else ""
    return scheme + ",".join(member.endpoint for member in [cluster.leader(), *cluster.followers()])


def add_systems(parser: argparse.ArgumentParser, default: Sequence[str]) -> None:
    """Add the option --systems, whose value is a list of ClusterKind."""
    parser.add_argument(
        "--systems",
        nargs="+",
        type=_kind,
        default=[_kind(name) for name in default],
        metavar="SYSTEM",
        help=f"raftkv, etcd, or the folder of another checkout of raftkv (default: {' '.join(default)})",
    )


def _kind(name: str) -> ClusterKind:
    if name in ("raftkv", "etcd"):
        return RaftkvKind() if name == "raftkv" else EtcdKind()
    source = Path(name).resolve()
    if not (source / "raftkv" / "__init__.py").exists():
        raise argparse.ArgumentTypeError(f"{name!r} is not raftkv, etcd or a checkout of raftkv")
    return RaftkvKind(source.name, source=source)
