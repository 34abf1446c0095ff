"""Starts load-generating processes on a cluster and turns what they report into figures.

The load is made in processes of their own, never in this one: the benchmark's bookkeeping must not slow the client
down.
"""

import array
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Iterator

import go_client
from drivers.worker import Spec
from processes import BenchError, Cluster, die_with_parent

Row = dict[str, Any]
"""One measurement, as the JSON file has it."""

WORKER = Path(__file__).parent / "drivers" / "worker.py"
_ANSWER_SECONDS_MAX = 30.0


@dataclass(slots=True)
class Figures:
    """One measurement. Times in ms; CPU in microseconds per operation."""

    ops_per_second: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float
    operations: int
    errors: int
    cpu_us_per_op: dict[str, float] = field(default_factory=dict)
    error_example: str = ""


def percentile(ordered: list[float], fraction: float) -> float:
    """The value below which `fraction` of the ordered values lie (nearest rank); 0 for none."""
    assert 0 <= fraction <= 1, "a fraction"
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))] if ordered else 0.0


@contextlib.contextmanager
def worker(spec: Spec) -> Iterator["subprocess.Popen[str]"]:
    """A worker that has connected and waits for its line; ended on leaving."""
    program = [str(go_client.PROGRAM)] if spec.driver == go_client.DRIVER else [sys.executable, str(WORKER)]
    process = subprocess.Popen(
        [*program, json.dumps(asdict(spec))],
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


def measure(cluster: Cluster, spec: Spec, seconds_max: float | None = None) -> Figures:
    """Run `spec` on the cluster's leader."""
    # The leader first: drivers that know nothing of leaders use the first endpoint.
    leader = cluster.leader()
    members = [leader, *(member for member in cluster.running() if member is not leader)]
    limit = seconds_max if seconds_max is not None else spec.seconds + spec.warmup_seconds + _ANSWER_SECONDS_MAX
    with tempfile.NamedTemporaryFile(prefix="bench-latencies-") as file:
        endpoints, pids = [member.endpoint for member in members], [member.pid for member in members]
        with worker(replace(spec, endpoints=endpoints, watch_pids=pids, latencies_path=file.name)) as process:
            go(process)
            result = answer(process, limit)
        ordered = sorted(array.array("d", file.read()))
    operations = spec.count if spec.shape == "count" else len(ordered)
    if operations == 0:
        raise BenchError(f"{spec.driver}: no {spec.op} succeeded, {result['errors']} failed: {result['error_example']}")
    cpu = {}
    if seconds := result["cpu_seconds"]:
        of_leader, *of_followers = seconds["watched"]
        used = {"client": seconds["client"], "leader": of_leader, "follower": statistics.mean(of_followers)}
        cpu = {who: 1e6 * each / operations for who, each in used.items()}
    return Figures(
        ops_per_second=operations / result["seconds"],
        p50_ms=1e3 * percentile(ordered, 0.5),
        p99_ms=1e3 * percentile(ordered, 0.99),
        p999_ms=1e3 * percentile(ordered, 0.999),
        max_ms=1e3 * percentile(ordered, 1.0),
        operations=operations,
        errors=result["errors"],
        cpu_us_per_op=cpu,
        error_example=result["error_example"],
    )


def rate(cluster: Cluster, spec: Spec) -> float:
    """Operations per second. Raises BenchError if any of them failed."""
    figures = measure(cluster, spec)
    if figures.errors:
        raise BenchError(f"{cluster.kind.name}: {figures.errors} requests failed: {figures.error_example}")
    return figures.ops_per_second
