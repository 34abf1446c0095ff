"""Overload and noisy neighbours: what a flood achieves, and what it costs a quiet program, on raftkv and etcd.

    python bench/overload.py                                       all rows, in four minutes for each system
    python bench/overload.py --only 'puts-2x-*' large --systems raftkv ../other-checkout

Each row has a fresh cluster. The members get half of the cores and the clients the rest, so that making the flood does
not lower the capacity. README.md explains the columns.
"""

import argparse
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatch
from typing import Any, NamedTuple

from machine import describe, machine
from processes import BenchError, Cluster, ClusterKind, raise_open_files
from ratios import note
from remote import Remote, add_systems

CORES = sorted(os.sched_getaffinity(0))
MEMBER_CORES, CLIENT_CORES = CORES[: max(1, len(CORES) // 2)], CORES[len(CORES) // 2 :]
MANY_CLIENTS = 64
CAPACITY_SHARE = 0.5  # The capacity is measured for this part of a flood's length, so that it includes commits.
CAPACITY_IN_FLIGHT = {"puts": 2048, "transactions": 256, "scans": 2}
QUIET_S = 0.7
NOISE_S = 3.0
BUSY_CORES_MIN = 0.08  # This is added to what the idle members use, which depends on the machine.
IDLE_WINDOW_S, BUSY_S_MAX = 0.4, 5.0
THROTTLE_RUN_S, THROTTLE_STOP_S = 0.01, 0.04
THROTTLED_TIMES = 3  # The flood and its timeout are this much longer, because each answer takes longer.
GENERATOR_CORES_MAX = 0.9

OVERLOAD_COLUMNS = ("capacity", "offered", "goodput", "ok", "not done", "unknown", "failed, but applied", "busy after")
NEIGHBOUR_COLUMNS = ("neighbour's put, ms", "lock hand-over, ms", "failed calls", "held lock", "the flood itself")
LEGEND = """The neighbour's times are the median before the flood, the median during it, and the slowest.
¹ The members run for 10 of every 50 ms, so that one process can offer that much.
² The flooding process was short of CPU time, so the row also measures the client."""


class Row(NamedTuple):
    """A flood at `factor` times the capacity, or else the step of drivers/flood.py that has the row's name."""

    title: str
    work: str = "puts"
    factor: int = 0
    clients: int = 1
    preparation: str | None = None

    @property
    def is_throttled(self) -> bool:
        return self.work == "puts" and self.factor > 0


ROWS = {
    f"{work}-{factor}x-{name}": Row(f"{title}, {factor}x, {who}", work, factor, clients)
    for work, title in (("puts", "puts"), ("transactions", "transactions of 50 puts"))
    for factor in (2, 10)
    for name, who, clients in (("one", "1 client", 1), ("many", f"{MANY_CLIENTS} clients", MANY_CLIENTS))
} | {
    "scans": Row("sorted scans of 50,000 keys, 2x", "scans", 2, preparation="fill"),
    "gather": Row("a `gather` of 50,000 puts"),
    "lists": Row("a loop lists 50,000 keys", preparation="fill"),
    "watches": Row("1,000 watchers, 100 puts/s", preparation="open_watches"),
    "large": Row("values of 1 MB, 16 in flight"),
    "jobs": Row("`submit_all` of 10,000 jobs"),
}


@contextmanager
def throttled(cluster: Cluster) -> Iterator[None]:
    """Stop and continue all members together, as the CPU limit of a container does."""
    done = threading.Event()

    def alternate() -> None:
        while not done.is_set():
            for number, seconds in ((signal.SIGSTOP, THROTTLE_STOP_S), (signal.SIGCONT, THROTTLE_RUN_S)):
                for member in cluster.running():
                    os.kill(member.pid, number)
                time.sleep(seconds)

    thread = threading.Thread(target=alternate)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def cores_used(cluster: Cluster) -> float:
    before_s = sum(member.cpu_seconds() for member in cluster.members)
    time.sleep(IDLE_WINDOW_S)
    return (sum(member.cpu_seconds() for member in cluster.members) - before_s) / IDLE_WINDOW_S


def wait_until_idle(cluster: Cluster, idle_cores: float) -> str:
    """How long the members stayed busy."""
    began = time.monotonic()
    while (busy_s := time.monotonic() - began) < BUSY_S_MAX:
        if cores_used(cluster) < idle_cores + BUSY_CORES_MIN:
            return f"{busy_s:.1f} s"
    return f"over {BUSY_S_MAX:.0f} s"


def measure(kind: ClusterKind, name: str, seconds: float, timeout_s: float) -> tuple[list[str], list[str]]:
    """The cells of both tables. Raises BenchError."""
    row = ROWS[name]
    with ExitStack() as stack:
        os.sched_setaffinity(0, MEMBER_CORES)  # Child processes inherit it.
        cluster = stack.enter_context(Cluster(kind))
        os.sched_setaffinity(0, CLIENT_CORES)
        flood, neighbour = (stack.enter_context(Remote(cluster, driver)) for driver in ("flood", "neighbour"))

        def beside_neighbour(step: str, *arguments: float) -> tuple[Any, float]:
            time.sleep(QUIET_S)
            began = time.monotonic()
            [result] = flood.call(step, *arguments)
            neighbour.call("stop")
            return result, began

        flood.call("connect", row.work, row.clients)
        if row.is_throttled:
            stack.enter_context(throttled(cluster))
            seconds, timeout_s = THROTTLED_TIMES * seconds, THROTTLED_TIMES * timeout_s
        idle_cores = min(cores_used(cluster) for _ in range(3))
        if row.preparation:
            flood.call(row.preparation)
            wait_until_idle(cluster, idle_cores)
        if not row.factor:
            neighbour.call("start")
            achieved, began = beside_neighbour(name, NOISE_S)
            return [], [*neighbour.call("cells", began)[0], achieved]
        with Remote(cluster, "neighbour") as first_neighbour:  # Its share is not available to the flood either.
            first_neighbour.call("start")
            [capacity] = flood.call("capacity", CAPACITY_IN_FLIGHT[row.work], CAPACITY_SHARE * seconds)
        if not capacity:
            raise BenchError("no call succeeded before the flood")
        [applied_before] = flood.call("applied")
        neighbour.call("start")
        result, began = beside_neighbour("offer", row.factor * capacity, seconds, timeout_s)
        busy = wait_until_idle(cluster, idle_cores)
        if row.work == "scans":  # A read changes nothing, even if it was sent.
            result |= {"not done": result["not done"] + result["unknown"], "unknown": 0}
        offered = result["offered"] / capacity
        is_generator_short = result["cores"] > GENERATOR_CORES_MAX or offered < 0.9 * row.factor
        cells = [
            f"{capacity:,.{0 if capacity >= 100 else 1}f}/s" + " ¹" * row.is_throttled,
            f"{offered:.1f}x" + " ²" * is_generator_short,
            f"{100 * result['goodput'] / capacity:.0f} %",
            *(f"{result[outcome]:,}" for outcome in ("ok", "not done", "unknown")),
            "" if row.work == "scans" else f"{flood.call('applied')[0] - applied_before - result['ok']:,}",
            busy,
        ]
        return cells, [*neighbour.call("cells", began)[0], ""]


def table(columns: tuple[str, ...], rows: list[list[str]]) -> str:
    head = ["flood", "system", *columns]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *rows])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_systems(parser, ["raftkv", "etcd"])
    parser.add_argument("--only", nargs="+", default=["*"], metavar="ROW", help=f"names or patterns: {' '.join(ROWS)}")
    parser.add_argument("--seconds", type=float, default=5.0, help="the length of a flood at a fixed rate (default 5)")
    parser.add_argument("--timeout", type=float, default=1.0, help="the timeout of its calls, in seconds (default 1)")
    chosen = parser.parse_args()
    for pattern in chosen.only:
        if not any(fnmatch(name, pattern) for name in ROWS):
            parser.error(f"no row matches {pattern!r}: the rows are {', '.join(ROWS)}")
    if not 0 < 2 * chosen.timeout <= chosen.seconds:
        parser.error("--seconds must be at least twice a positive --timeout, or the queues do not fill")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    raise_open_files()
    facts, overloads, neighbours, exit_code = machine(), [], [], 0
    for name in (name for name in ROWS if any(fnmatch(name, pattern) for pattern in chosen.only)):
        for kind in chosen.systems:
            try:
                overload, neighbour = measure(kind, name, chosen.seconds, chosen.timeout)
                note(f"{name}, {kind.name}: {' | '.join(overload + neighbour)}")
            except BenchError as error:
                note(f"{name}, {kind.name}: {error}")
                overload, neighbour, exit_code = ["not measured"], ["not measured"], 1
            if ROWS[name].factor:
                overloads.append([ROWS[name].title, kind.name, *overload])
            neighbours.append([ROWS[name].title, kind.name, *neighbour])
    tables = [table(*each) for each in ((OVERLOAD_COLUMNS, overloads), (NEIGHBOUR_COLUMNS, neighbours)) if each[1]]
    print(describe(facts), *tables, LEGEND, sep="\n\n")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
