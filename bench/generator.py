"""Starts load-generating processes on a cluster and turns what they report into figures.

The load is made in processes of their own, never in this one: the benchmark's bookkeeping must not slow the client
down.
"""

import contextlib
import json
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Iterator

from drivers.worker import Spec
from processes import BenchError, Cluster, die_with_parent

WORKER = Path(__file__).parent / "drivers" / "worker.py"
_ANSWER_SECONDS_MAX = 30.0


@contextlib.contextmanager
def worker(spec: Spec) -> Iterator["subprocess.Popen[str]"]:
    """A worker that has connected and waits for its line; ended on leaving."""
    process = subprocess.Popen(
        [sys.executable, str(WORKER), json.dumps(asdict(spec))],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=die_with_parent,
        start_new_session=True,
    )
    try:
        assert process.stdout is not None
        if process.stdout.readline().strip() != "ready":
            raise BenchError(f"driver {spec.driver} did not start on {', '.join(spec.endpoints)} (see above)")
        yield process
    finally:
        process.kill()
        process.communicate()


def go(process: "subprocess.Popen[str]") -> None:
    """Send a worker the line that it waits for."""
    assert process.stdin is not None
    process.stdin.write("go\n")
    process.stdin.flush()


def answer(process: "subprocess.Popen[str]", seconds_max: float) -> dict[str, Any]:
    """A worker's JSON line. Raises BenchError when it failed or takes longer than `seconds_max`."""
    try:
        output, _ = process.communicate(timeout=seconds_max)
    except subprocess.TimeoutExpired:
        raise BenchError(f"a load generator did not end within {seconds_max:.0f} s") from None
    if process.returncode != 0 or not output.strip():
        raise BenchError(f"a load generator ended with {process.returncode} (see above)")
    result: dict[str, Any] = json.loads(output)
    return result


def rate(cluster: Cluster, spec: Spec, seconds_max: float | None = None) -> float:
    """Run `spec` on the cluster's leader, and return its operations per second. Raises BenchError if one failed."""
    # The leader first: drivers that know nothing of leaders use the first endpoint.
    endpoints = [member.endpoint for member in (cluster.leader(), *cluster.followers())]
    with worker(replace(spec, endpoints=endpoints)) as process:
        go(process)
        result = answer(process, seconds_max or spec.seconds + spec.warmup_seconds + _ANSWER_SECONDS_MAX)
    if result["errors"] and spec.shape != "count":  # That shape repeats what has failed.
        raise BenchError(f"{cluster.kind.name}: {result['errors']} requests failed: {result['error_example']}")
    return float(result["operations"] / result["seconds"])
