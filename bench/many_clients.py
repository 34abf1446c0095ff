"""2,000 clients with a lease and a watch each, through SIGKILL of the leader.

    python bench/many_clients.py
    python bench/many_clients.py --clients 500 --systems raftkv etcd ../other-checkout

They are asyncio clients with default settings. The watched key is written before the kill, as soon as
possible after it, and then every few seconds until a lease that nobody renews would have expired. The exit code is 1 if
a client did not connect, a lease or an event was lost, or an event was repeated.
"""

import argparse
import signal
import sys
import time
from collections import Counter

from drivers.lease_holders import ALIVE_PREFIX, WATCHED_KEY
from machine import describe, machine
from processes import BenchError, Cluster, raise_open_files
from ratios import note
from remote import Remote, add_systems, endpoints_of

import raftkv

CONTROL_CLIENTS = 20
CONNECT_S_MAX = 60.0
EVENT_S_MAX = 30.0
REST_S = 5.0
WRITE_PAUSE_S = 3.0


def connect_all(holders: Remote, clients: int, ttl_s: float) -> dict[str, str]:
    began = time.monotonic()
    counts, errors_by_process = zip(*holders.call("join", ttl_s, CONNECT_S_MAX), strict=True)
    took_s, errors = time.monotonic() - began, sum(map(Counter, errors_by_process), Counter())
    summary = f"{sum(counts):,} of {clients:,} clients connected in {took_s:.1f} s; failed calls: {dict(errors)}"
    if sum(counts) < clients:
        raise BenchError(summary)
    note(summary)
    return {"all are connected after": f"{took_s:.1f} s", "calls that failed until then": f"{errors.total():,}"}


def rest(cluster: Cluster, holders: Remote) -> dict[str, str]:
    def used_s() -> tuple[float, float]:
        return sum(member.cpu_seconds() for member in cluster.members), holders.cpu_seconds()

    time.sleep(REST_S)  # The first renewal of each client opens another connection.
    before = used_s()
    time.sleep(REST_S)
    cores = [f"{(end - start) / REST_S:.2f}" for start, end in zip(before, used_s(), strict=True)]
    return {"cores in use at rest: members; clients": "; ".join(cores)}


def faults_of(group: Remote, written: int) -> dict[str, int]:
    received = events_of(group, written)
    distinct = sum(len(dict(events)) for events in received)
    return {
        "leases reported as lost": sum(group.call("lost_leases")),
        "lost events": written * len(received) - distinct,
        "repeated events": sum(map(len, received)) - distinct,
    }


def events_of(group: Remote, version: int) -> list[list[tuple[int, float]]]:
    return [events for process in group.call("events", version, EVENT_S_MAX) for events in process]


def last_arrival(group: Remote, version: int) -> float:
    return max(dict(events).get(version, float("inf")) for events in events_of(group, version))


def measure(cluster: Cluster, clients: int, processes: int, at_once: int, ttl_s: float) -> tuple[dict[str, str], bool]:
    """The cells by row, and whether nothing was lost or repeated."""
    with (
        Remote(cluster, "lease_holders", processes) as holders,
        Remote(cluster, "lease_holders") as control,
        raftkv.Client(endpoints_of(cluster), timeout=EVENT_S_MAX) as kv,
    ):

        def announce(version: int, since: float) -> str:
            kv.put(WATCHED_KEY, "")
            return f"{last_arrival(holders, version) - since:.2f} s ({last_arrival(control, version) - since:.2f} s)"

        control.call("create", CONTROL_CLIENTS, CONTROL_CLIENTS)
        connect_all(control, CONTROL_CLIENTS, ttl_s)
        holders.call("create", clients // processes, max(1, at_once // processes))
        cells = connect_all(holders, clients, ttl_s) | rest(cluster, holders)
        cells["all have an event after"] = announce(1, time.monotonic())
        cells["leases reported as lost before the kill"] = f"{sum(holders.call('lost_leases')):,}"
        leader, killed_at = cluster.leader(), time.monotonic()
        cluster.stop([leader], signal.SIGKILL)
        cells["from the kill until all have the next event"] = announce(2, killed_at)
        written, ends_at = 2, time.monotonic() + 1.5 * ttl_s
        while time.monotonic() < ends_at:
            time.sleep(WRITE_PAUSE_S)
            kv.put(WATCHED_KEY, "")
            written += 1
        faults, control_faults = faults_of(holders, written), faults_of(control, written)
        expired = clients + CONTROL_CLIENTS - kv.count(ALIVE_PREFIX)
    cells["leases that expired"] = f"{expired:,}"
    cells |= {row: f"{count:,} ({control_faults[row]})" for row, count in faults.items()}
    return cells, not any([expired, *faults.values(), *control_faults.values()])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_systems(parser, ["raftkv"])
    parser.add_argument("--clients", type=int, default=2000, help="the number of clients (default 2000)")
    parser.add_argument("--processes", type=int, default=4, help="the processes that run them (default 4)")
    parser.add_argument("--at-once", type=int, default=200, help="how many connect at the same time (default 200)")
    parser.add_argument("--ttl", type=float, default=10.0, help="the TTL of each lease, in seconds (default 10)")
    chosen = parser.parse_args()
    if not 0 < chosen.processes <= chosen.clients or chosen.clients % chosen.processes:
        parser.error("--clients must be a positive multiple of --processes")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    raise_open_files()
    columns: list[tuple[str, dict[str, str]]] = []
    is_intact = True
    for kind in chosen.systems:
        try:
            with Cluster(kind) as cluster:
                cells, has_passed = measure(cluster, chosen.clients, chosen.processes, chosen.at_once, chosen.ttl)
        except (BenchError, raftkv.RaftKVError) as error:
            cells, has_passed = {"not measured": str(error).splitlines()[0]}, False
        columns.append((kind.name, cells))
        is_intact &= has_passed
    print(f"{describe(machine())}\n\n| {chosen.clients:,} clients | {' | '.join(name for name, _ in columns)} |")
    print("|---" * (len(columns) + 1) + "|")
    for row in dict.fromkeys(row for _, cells in columns for row in cells):
        print(f"| {row} | {' | '.join(cells.get(row, '') for _, cells in columns)} |")
    print(f"\nFigures in parentheses are those of {CONTROL_CLIENTS} further clients in a process of their own.")
    return 0 if is_intact else 1


if __name__ == "__main__":
    sys.exit(main())
