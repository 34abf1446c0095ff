"""The main ratios in one run and one table: jobs beside pgqueuer, and locks, puts and gets beside etcd.

    python bench/summary.py --peers-python PATH [--short] [--only PART ...] [--output FILE]

`make bench` compiles raftkv, installs the peers and runs this. A figure is the median of the rounds, and a ratio
the median of the rounds' ratios, each with its 90 % interval. "Noise" is the ratio of a second measurement of
raftkv to the first. A part that fails is reported, and the other parts still run.
"""

import argparse
import json
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import etcd_cluster
from drivers.worker import Spec
from etcd_cluster import EtcdKind
from generator import rate
from jobs import run_jobs
from locks import run_locks
from machine import describe, machine, use_optimized_python
from processes import Cluster
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn, note, render
from single_requests import KEYS, run_single_requests

DEFAULTS = {"rounds": 15, "seconds": 0.5, "jobs": 2_500}
SHORT = {"rounds": 1, "seconds": 0.5, "jobs": 300}


def jobs(given: argparse.Namespace) -> Iterator[Ratio]:
    return run_jobs(given.rounds, given.jobs, given.peers_python)


def single_requests(given: argparse.Namespace) -> Iterator[Ratio]:
    # These rounds start no process, so more and shorter ones take the same time.
    return run_single_requests(5 * given.rounds, given.seconds / 5, ("put", "busy"), ())


def locks(given: argparse.Namespace) -> Iterator[Ratio]:
    return run_locks(given.rounds, given.seconds)


def puts(given: argparse.Namespace) -> Iterator[Ratio]:
    with Cluster(RaftkvKind()) as cluster, Cluster(EtcdKind()) as etcd:
        for each in (cluster, etcd):  # so that each get finds its key
            rate(each, Spec(driver="etcd-h2", endpoints=[], shape="count", in_flight=64, count=KEYS))
        for op in ("put", "get"):
            spec = partial(Spec, endpoints=[], shape="closed", op=op, in_flight=128, seconds=given.seconds)
            ours = partial(rate, cluster, spec(driver="raftkv", keys=KEYS))
            theirs = partial(rate, etcd, spec(driver="etcd-h2", keys=KEYS))
            what = f"{op}, 128 in flight"
            rates = in_turn(what, given.rounds, {"raftkv": ours, "etcd": theirs})
            yield Ratio(f"{what}, to etcd", "/s", *rates.values())


PARTS: dict[str, Callable[[argparse.Namespace], Iterator[Ratio]]] = {
    "jobs": jobs,
    "locks": locks,
    "single-requests": single_requests,
    "puts": puts,
}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers-python", default=sys.executable, help="a Python of this version with pgqueuer")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="these parts (default all)")
    parser.add_argument("--short", action="store_true", help="a trial of about a minute, too short for figures")
    for name, text in {
        "rounds": "how often each product is measured",
        "seconds": "the length of one measurement of locks or puts",
        "jobs": "the jobs of one measurement",
    }.items():
        text += f" (default {DEFAULTS[name]:,}; short: {SHORT[name]:,})"
        parser.add_argument(f"--{name}", type=type(DEFAULTS[name]), help=text)
    parser.add_argument("--output", type=Path, help="a file for the figures of all rounds, as JSON")
    parser.set_defaults(**(SHORT if parser.parse_args().short else DEFAULTS))
    given = parser.parse_args()
    if min(given.rounds, given.seconds, given.jobs) <= 0:
        parser.error("--rounds, --seconds and --jobs must be above 0")
    return given


def main() -> int:
    given = arguments()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    facts = machine() | {"etcd": etcd_cluster.version()}
    note(describe(facts))
    rows: list[Ratio] = []
    failed = []
    for name in given.only:
        began = time.monotonic()
        try:
            rows.extend(PARTS[name](given))
        except KeyboardInterrupt:
            failed.append(f"{name} (interrupted)")
            break
        except Exception:
            traceback.print_exc()
            failed.append(name)
        note(f"{name} took {time.monotonic() - began:.0f} s")
    print(f"{describe(facts)}\n\n{render(rows)}", flush=True)
    if given.output:
        given.output.parent.mkdir(parents=True, exist_ok=True)
        report = {"machine": facts, "arguments": sys.argv[1:], "rows": [row._asdict() for row in rows]}
        given.output.write_text(json.dumps(report, indent=1) + "\n")
    if failed:
        note(f"failed: {', '.join(failed)}; see the errors above, and repeat a part with --only")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
