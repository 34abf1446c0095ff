"""Repeats the run with another engine, to compare the figures under each kind of fault.

It runs in a process of its own, because grpcio keeps threads, and with them a network namespace, until its process
exits. Seed and load are the same, so faults are drawn in the same order, but each engine has its own leaders. `--engine
grpc --beside etcd` compares the servers through the same clients.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

from raftkv_jepsen.history import read_faults, read_operations
from raftkv_jepsen.machines.process import HARNESS_PATH
from raftkv_jepsen.options import Options
from raftkv_jepsen.report.figures import Figures

SUMMARY: Final = "result.json"


def run_beside(options: Options, engine: str) -> Figures:
    """Raises RuntimeError when the other run failed. Its verdict does not count."""
    out = options.out / f"beside-{engine}"
    words = [
        sys.executable,
        str(HARNESS_PATH),
        *("--engine", engine, "--time", str(options.time_s), "--nodes", str(options.nodes)),
        *("--seed", str(options.seed), "--rate", str(options.rate), "--clients", str(options.clients)),
        *("--nemesis", ",".join(options.nemesis), "--workload", ",".join(options.workloads), "--out", str(out)),
        *("--machines", options.machines),
    ]
    print(f"now with engine {engine}", flush=True)
    subprocess.run(words, check=False)
    return load(out)


def load(folder: Path) -> Figures:
    """The figures of an earlier run. Raises RuntimeError when it is incomplete."""
    path = folder / SUMMARY
    if not path.exists():
        raise RuntimeError(f"the run in {folder} did not come to its end")
    lines = (folder / "history.jsonl").read_text().splitlines()
    ended_ns = int(json.loads(path.read_text())["ended_ns"])
    return Figures(read_operations(lines), read_faults(lines), ended_ns)
