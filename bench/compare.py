"""Compares three durable raftkv members with three durable etcd members on this machine, in turn: A B A B.

    python bench/compare.py                        speed: the table of overview.py, ten minutes
    python bench/compare.py --resources 1000000    idle CPU; memory, disk and start with so many keys (resources.py)

Prints a table and writes a JSON file with every single measurement. Requests go to the leader. Everything listens on
loopback and is ended, and its data deleted, when this ends, however that happens. Absolute figures depend on the
machine and its neighbours: trust ratios of one run, and CPU-us per operation.
"""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

import etcd_cluster
from generator import Row
from machine import machine, use_optimized_python
from overview import render_overview, run_overview
from processes import BenchError
from ratios import note
from resources import render_resources, run_resources

RESULTS = Path(__file__).parent / "results"


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15, help="of each line of the table (default 15)")
    parser.add_argument("--kills", type=int, default=8, help="of the leader (default 8)")
    parser.add_argument("--old", type=Path, help="source tree of another version, whose CPU time is compared, too")
    parser.add_argument("--resources", type=int, metavar="KEYS", help="measure resources in place of speed")
    parser.add_argument("--output", type=Path, help="the JSON file (default bench/results/TIME.json)")
    return parser.parse_args()


def main() -> int:
    chosen = arguments()
    use_optimized_python()
    # SIGTERM unwinds like Ctrl-C, so that the clusters are closed by their context managers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    facts = {**machine(), "etcd": etcd_cluster.version()}
    note(f"{facts['cpu']}, {facts['cores']} cores, Python {facts['python']}, etcd {facts['etcd']}")
    rows: list[Row] = []
    code = 0
    try:
        # Row by row, so that an interrupted run keeps what it has.
        if chosen.resources:
            rows.extend(run_resources(chosen.resources, note))
        else:
            rows.extend(run_overview(chosen.rounds, chosen.kills, chosen.old, note))
    except BenchError as error:
        note(f"stopped: {error}")
        code = 1
    except KeyboardInterrupt:
        note("interrupted; what was measured so far:")
        code = 130
    facts["load_average_after"] = os.getloadavg()
    if rows:
        show = render_resources if chosen.resources else render_overview
        print(f"{facts['cpu']}, {facts['cores']} cores, Python {facts['python']}, etcd {facts['etcd']}\n\n{show(rows)}")
        path = chosen.output or RESULTS / time.strftime("%Y%m%d-%H%M%S.json")
        path.parent.mkdir(parents=True, exist_ok=True)
        report = {"machine": facts, "arguments": sys.argv[1:], "rows": rows}
        path.write_text(json.dumps(report, indent=1) + "\n")
        note(f"written to {path}")
    return code


if __name__ == "__main__":
    sys.exit(main())
