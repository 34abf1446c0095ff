"""The short comparison: single and many requests, a busy machine, gRPC clients, CPU time, and the failure of a leader.

Both clusters are up all the time, one of them idle, and each measurement follows that of the other product within
seconds. The order changes with each round.
"""

import contextlib
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

import etcd_cluster
import go_client
from drivers.worker import Spec
from etcd_cluster import EtcdKind
from failover import run_failover
from generator import Row, measure
from processes import BenchError, Cluster, die_with_parent
from raftkv_cluster import RaftkvKind
from ratios import median_text

SECONDS = 0.5
KEYS = 10_000
ETCD_KILLS = 3  # etcd's pause is a whole election timeout, and hardly varies


class Line(NamedTuple):
    """One line of the table."""

    what: str
    op: str
    in_flight: int
    is_busy: bool = False
    ours: str = "raftkv"
    theirs: str = "etcd-h2"


LINES = (
    Line("put, 1 in flight", "put", 1),
    Line("linearizable get, 1 in flight", "get", 1),
    Line("put, 1 in flight, all cores busy with other programs", "put", 1, is_busy=True),
    Line("put, 128 in flight", "put", 128),
    Line("linearizable get, 128 in flight", "get", 128),
    Line("put by grpcio, 1 in flight", "put", 1, ours="etcd-grpcio", theirs="etcd-grpcio"),
    Line("put by grpcio, 128 in flight", "put", 128, ours="etcd-grpcio", theirs="etcd-grpcio"),
)
GO_LINES = (
    Line("put by a Go client, 1 in flight", "put", 1, ours=go_client.DRIVER, theirs=go_client.DRIVER),
    Line("put by a Go client, 128 in flight", "put", 128, ours=go_client.DRIVER, theirs=go_client.DRIVER),
)
CHECK_PERF_LINE = "put by etcdctl check perf, 1,000 in flight"  # without Go
CHECK_PERF_PER_SECOND_MAX = 15_000


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    """A program on each core that never waits."""
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            program = subprocess.Popen([sys.executable, "-c", "while True: pass"], preexec_fn=die_with_parent)
            stack.callback(program.wait)
            stack.callback(program.kill)
        yield


def run_overview(rounds: int, kills: int, old: Path | None, note: Callable[[str], None]) -> Iterator[Row]:
    """All measurements. `old`: the source tree of another version, to compare the members' CPU time per put with."""
    lines = LINES
    if go_client.is_available():
        note("building the Go client")
        go_client.build()
        lines += GO_LINES
    with contextlib.ExitStack() as stack:
        ours = stack.enter_context(Cluster(RaftkvKind()))
        theirs = stack.enter_context(Cluster(EtcdKind()))
        # The control is the same cluster, measured once more: its ratio to itself is the noise of the machine.
        clusters = [(ours, "raftkv"), (theirs, "etcd"), (ours, "control")]
        if old is not None:
            clusters.append((stack.enter_context(Cluster(RaftkvKind(source=old))), "old"))
        for cluster, _ in clusters[:2]:  # so that a get finds something
            measure(cluster, Spec(driver="etcd-h2", endpoints=[], shape="count", in_flight=64, count=KEYS), 120.0)
        for number in range(rounds):
            for line in lines:
                for cluster, system in clusters[:: 1 - number % 2 * 2]:
                    if system == "old" and line.what != "put, 128 in flight":
                        continue
                    driver = line.theirs if system == "etcd" else line.ours
                    spec = Spec(driver=driver, endpoints=[], shape="closed", op=line.op, in_flight=line.in_flight)
                    spec.seconds, spec.keys = SECONDS, KEYS
                    with busy_cores() if line.is_busy else contextlib.nullcontext():
                        figures = measure(cluster, spec)
                    if figures.errors:
                        raise BenchError(f"{system}, {line.what}: {figures.errors} failed: {figures.error_example}")
                    note(f"{line.what}, {system}: {figures.ops_per_second:.0f}/s, p50 {figures.p50_ms:.2f} ms")
                    yield {"line": line.what, "system": system, "driver": driver, "round": number, **asdict(figures)}
        for cluster, system in clusters[:2] if lines == LINES else ():
            row = check_perf(cluster)
            note(f"{CHECK_PERF_LINE}, {system}: {row['ops_per_second']:.0f}/s")
            yield {**row, "line": CHECK_PERF_LINE, "system": system, "round": 0}
        for cluster, driver, count in ((ours, "raftkv", kills), (theirs, "etcd-rust", min(kills, ETCD_KILLS))):
            yield {**run_failover(cluster, driver, count, note), "line": "failover", "round": 0}


def check_perf(cluster: Cluster) -> Row:
    """etcd's own load, by its own Go client, on the leader; always 60 s.

    It runs 1,000 clients with a connection each and one put in flight, 276-byte keys, 1 KiB values, behind a token
    bucket of 15,000/s with burst 1. Far below that rate the bucket never limits: the figure is what a closed loop of
    1,000 gets out of etcd. Near it the row is marked `capped` and says only "at least this".
    """
    leader = cluster.leader()
    command = [etcd_cluster.binary("etcdctl"), f"--endpoints=http://{leader.endpoint}", "check", "perf", "--load=xl"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, preexec_fn=die_with_parent, check=False)
    output = done.stdout + done.stderr
    throughput = re.search(r"Throughput (?:is|too low:) (\d+) writes/s", output)
    if throughput is None:
        raise BenchError(f"etcdctl check perf said nothing useful: {output[-500:]}")
    per_second = float(throughput.group(1))
    return {"ops_per_second": per_second, "capped": per_second >= 0.9 * CHECK_PERF_PER_SECOND_MAX}


def render_overview(rows: list[Row]) -> str:
    """The table, as Markdown. Ratios are medians of the rounds, with their 90 % intervals."""
    lines = ["| | raftkv | etcd | ratio | raftkv again |", "|---|---|---|---|---|"]
    for line in LINES + GO_LINES:
        found = _by_system(rows, line.what)
        if len(found) >= 3:
            lines.append(
                f"| {line.what} | {_rate(found['raftkv'])} | {_rate(found['etcd'])} | "
                f"{_ratios(found['raftkv'], found['etcd'])} | "
                f"{_ratios(found['control'], found['raftkv'])} |"
            )
    found = _by_system(rows, CHECK_PERF_LINE)
    if len(found) == 2:
        rates = [found[system][0]["ops_per_second"] for system in ("raftkv", "etcd")]
        shown = [f"{rate / 1e3:.1f}k/s" for rate in rates]
        limited = " (the client's limit)" if found["raftkv"][0]["capped"] else ""
        lines.append(f"| {CHECK_PERF_LINE} | {shown[0]}{limited} | {shown[1]} | {rates[0] / rates[1]:.2f} | |")
    found = _by_system(rows, "put, 128 in flight")
    if len(found) >= 2:
        cpu = {system: statistics.median(map(_members_us, of_system)) for system, of_system in found.items()}
        lines.append(
            f"| CPU time of all members per put, 128 in flight | {cpu['raftkv']:.0f} us | {cpu['etcd']:.0f} us"
            f" | {cpu['raftkv'] / cpu['etcd']:.2f} | |"
        )
        if "old" in cpu:
            pairs = zip(found["raftkv"], found["old"], strict=False)
            ratio = statistics.median(_members_us(new) / _members_us(old) for new, old in pairs)
            lines.append(f"| the same, old version: {cpu['old']:.0f} us | | | {ratio:.2f} | |")
    found = _by_system(rows, "failover")
    if found:
        pauses = [f"{found[system][0]['worst_ms']:.0f} ms" if system in found else "" for system in ("raftkv", "etcd")]
        lines.append(f"| longest pause of writes after SIGKILL of the leader | {pauses[0]} | {pauses[1]} | | |")
    return "\n".join(lines)


def _by_system(rows: list[Row], line: str) -> dict[str, list[Row]]:
    found: dict[str, list[Row]] = {}
    for row in sorted((row for row in rows if row["line"] == line), key=lambda row: row["round"]):
        found.setdefault(row["system"], []).append(row)
    return found


def _rate(rows: list[Row]) -> str:
    rate = statistics.median(row["ops_per_second"] for row in rows)
    p50_ms = statistics.median(row["p50_ms"] for row in rows)
    return f"{rate:.0f}/s, p50 {p50_ms:.2f} ms" if rate < 1000 else f"{rate / 1e3:.2f}k/s, p50 {p50_ms:.2f} ms"


def _ratios(rows: list[Row], others: list[Row]) -> str:
    pairs = zip(rows, others, strict=False)
    ratios = [row["ops_per_second"] / other["ops_per_second"] for row, other in pairs]
    return median_text(ratios)


def _members_us(row: Row) -> float:
    cpu_us: dict[str, float] = row["cpu_us_per_op"]
    return cpu_us["leader"] + 2 * cpu_us["follower"]
