"""Where the time of a single request goes: in the client, the leader and a follower, beside etcd and other versions.

    python bench/request_steps.py [TREE ...] [--only LOAD ...] [--system-calls]

The loads are those of single_requests.py. All figures are means per request, summed over the threads of a process.
A run is one stretch on a core, after a wake-up or a preemption. `--system-calls` needs `perf` and root. It traces in a
second pass, because tracing slows the request down.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster, die_with_parent
from single_requests import LOADS, Load, clusters_of, loads_on, parse_arguments

SECONDS = 2.0
TRACE_START_S = 0.7
CALLS_SHOWN_MIN = 0.3
WAITS = ("epoll_pwait", "epoll_wait", "futex", "nanosleep", "poll")  # their time includes the pause before the load
_SUMMARY_LINE = re.compile(r"^ +(\w+) +(\d+) +\d+ +([\d.]+) ", re.MULTILINE)


def scheduled(pid: int) -> Counter[str]:
    """What the kernel's scheduler has counted for a process so far."""
    total = Counter[str]()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has exited
            cpu_ns, wait_ns, runs = map(int, (thread / "schedstat").read_text().split())
            total.update(cpu_ns=cpu_ns, wait_ns=wait_ns, runs=runs, other_runs=runs * (thread.name != str(pid)))
    return total


def system_calls(pid: int, load: Load) -> str:
    """The frequent system calls of a process, each with its number and its time per request."""
    words = ["perf", "trace", "--summary", "--pid", str(pid)]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, preexec_fn=die_with_parent) as trace:
        time.sleep(TRACE_START_S)
        requests = load(1.0)
        trace.send_signal(signal.SIGINT)
        summary = trace.communicate()[1]
    calls, took_us = Counter[str](), Counter[str]()
    for name, count, total_ms in _SUMMARY_LINE.findall(summary):
        calls[name] += int(count)
        took_us[name] += round(1000 * float(total_ms))
    if not calls:
        raise BenchError(f"perf has traced nothing: {summary.strip()}")
    return ", ".join(
        f"{count / requests:.1f} {name}" + ("" if name in WAITS else f" {took_us[name] / requests:.0f} us")
        for name, count in calls.most_common()
        if count >= CALLS_SHOWN_MIN * requests
    )


def print_steps(cluster: Cluster, load: Load, traces: bool) -> None:
    pids = {"client": os.getpid(), "leader": cluster.leader().pid, "follower": cluster.followers()[0].pid}
    before = {role: scheduled(pid) for role, pid in pids.items()}
    rate = load(SECONDS)
    for role, used in {role: scheduled(pid) - before[role] for role, pid in pids.items()}.items():
        cells = [f"{cluster.kind.name}, {1e6 / rate:.0f} us: {role}"]
        cells += [f"{used[name] / 1000 / rate / SECONDS:.0f}" for name in ("cpu_ns", "wait_ns")]
        cells += [f"{used[name] / rate / SECONDS:.1f}" for name in ("runs", "other_runs")]
        cells.append(system_calls(pids[role], load) if traces and role != "client" else "")
        print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--system-calls", action="store_true", help="also trace the members' system calls")
    given = parse_arguments(parser)
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    print(describe(machine()))
    with clusters_of(given.trees) as clusters:
        for name in given.only:
            print(f"\n| {LOADS[name][0]} | CPU us | us waiting for a core | runs | of other threads | system calls |")
            print("|---" * 6 + "|")
            with loads_on(clusters, name) as loads:
                for cluster in clusters:
                    if load := loads.get(cluster.kind.name):
                        print_steps(cluster, load, given.system_calls)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, FileNotFoundError) as error:
        sys.exit(str(error))
