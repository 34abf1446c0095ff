"""The main ratios in one run and one table: transactions, jobs, locks, puts, etcdctl check perf, and a large store.

    python bench/summary.py --peers-python PATH [--old TREE] [--short] [--only PART ...] [--output FILE]

`make bench-all` compiles raftkv, installs the peers and runs this. A figure is the median of the rounds, and a ratio
the median of the rounds' ratios, each with its 90 % interval. "Noise" is the ratio of a second measurement of
raftkv to the first. A part that fails is reported, and the other parts still run.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import large_store
import overview
from drivers.worker import Spec
from etcd_cluster import EtcdKind
from generator import rate
from jobs import FULL, Product, jobs_done
from locks import run_locks
from machine import describe, machine, peers_environment, use_optimized_python
from postgresql_cluster import postgresql
from processes import Cluster, ClusterKind, raise_open_files
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn, note, render
from single_requests import run_single_requests

import raftkv

TRANSACTIONS = Path(__file__).with_name("transactions.py")
DEFAULTS = {"rounds": 21, "seconds": 0.5, "check_perf_rounds": 2, "jobs": FULL["jobs"], "keys": large_store.KEYS}
SHORT = {"rounds": 1, "seconds": 0.5, "check_perf_rounds": 0, "jobs": 300, "keys": 100_000}


def transactions(given: argparse.Namespace) -> Iterator[Ratio]:
    if given.old is None:
        note("transactions: left out, because --old names no version to compare with")
        return

    def cpu_us(tree: Path) -> dict[str, float]:
        # The rest of the path stays, because an optimized interpreter finds the dependencies there.
        path = os.pathsep.join(filter(None, [str(tree), os.environ.get("PYTHONPATH")]))
        words = [sys.executable, str(TRANSACTIONS), "--measure"]
        figures: dict[str, float] = json.loads(subprocess.check_output(words, env={**os.environ, "PYTHONPATH": path}))
        return figures

    ours = partial(cpu_us, Path(raftkv.__file__).parents[1])
    found = in_turn("transactions", given.rounds, {"raftkv": ours, "old": partial(cpu_us, given.old), "control": ours})
    for name in found["raftkv"][0]:
        columns = ([figures[name] for figures in rounds] for rounds in found.values())
        yield Ratio(f"members' CPU time in a transaction, to {given.old.name}: {name}", " us", *columns)


def jobs(given: argparse.Namespace) -> Iterator[Ratio]:
    def done(product: Product) -> dict[str, float]:
        (submitted,) = product.run("in_one_call", given.jobs)
        return {"jobs done": jobs_done(product, given.jobs), "many submits in one call": submitted}

    with postgresql() as address, Cluster(RaftkvKind()) as cluster:
        ours = partial(done, Product("raftkv", sys.executable, cluster.leader().endpoint))
        theirs = partial(done, Product("pgqueuer", sys.executable, address, peers_environment(given.peers_python)))
        found = in_turn("jobs", given.rounds, {"raftkv": ours, "pgqueuer": theirs})
    for name in found["raftkv"][0]:
        yield Ratio(f"{name}, to pgqueuer", "/s", *([rates[name] for rates in rounds] for rounds in found.values()))


def single_requests(given: argparse.Namespace) -> Iterator[Ratio]:
    # These rounds start no process, so more and shorter ones take the same time.
    return run_single_requests(5 * given.rounds, given.seconds / 5, ("put", "busy"), ())


def locks(given: argparse.Namespace) -> Iterator[Ratio]:
    return run_locks(given.rounds, given.seconds, given.peers_python)


def puts(given: argparse.Namespace) -> Iterator[Ratio]:
    with Cluster(RaftkvKind()) as cluster, Cluster(EtcdKind()) as etcd:
        for each in (cluster, etcd):  # so that each get finds its key
            rate(each, Spec(driver="etcd-h2", endpoints=[], shape="count", in_flight=64, count=overview.KEYS))
        for op in ("put", "get"):
            spec = partial(Spec, endpoints=[], shape="closed", op=op, in_flight=128, seconds=given.seconds)
            ours = partial(rate, cluster, spec(driver="raftkv", keys=overview.KEYS))
            theirs = partial(rate, etcd, spec(driver="etcd-h2", keys=overview.KEYS))
            what = f"{op}, 128 in flight"
            rates = in_turn(what, given.rounds, {"raftkv": ours, "etcd": theirs})
            yield Ratio(f"{what}, to etcd", "/s", *rates.values())


def check_perf(given: argparse.Namespace) -> Iterator[Ratio]:
    if not given.check_perf_rounds:
        note("check-perf: left out, because --check-perf-rounds is 0")
        return
    capped = []

    def on_new_cluster(kind: ClusterKind) -> float:
        # Each measurement leaves about a gigabyte of history, which would slow the next one down.
        with Cluster(kind) as cluster:
            row = overview.check_perf(cluster)
        os.sync()
        capped.append(row["capped"])
        return float(row["ops_per_second"])

    measurements = {kind.name: partial(on_new_cluster, kind) for kind in (RaftkvKind(), EtcdKind())}
    rates = in_turn("check perf", given.check_perf_rounds, measurements)
    limited = " (at the limit of etcdctl's own rate)" if any(capped) else ""
    yield Ratio(f"`etcdctl check perf` with 1,000 in flight, to etcd{limited}", "/s", *rates.values())


def large(given: argparse.Namespace) -> Iterator[Ratio]:
    # These are longer, because a large store is slow in its commits, and a measurement has to contain several.
    return large_store.run_large_store(given.rounds, 8 * given.seconds, given.keys, given.folder)


PARTS: dict[str, Callable[[argparse.Namespace], Iterator[Ratio]]] = {
    "transactions": transactions,
    "jobs": jobs,
    "locks": locks,
    "single-requests": single_requests,
    "puts": puts,
    "check-perf": check_perf,
    "large-store": large,
}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers-python", default=sys.executable, help="a Python of this version with pgqueuer, kazoo")
    parser.add_argument("--old", type=Path, metavar="TREE", help="another version, built as this one, for the CPU time")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="these parts (default all)")
    parser.add_argument("--short", action="store_true", help="a trial of about a minute, too short for figures")
    for name, text in {
        "rounds": "how often each product is measured",
        "seconds": "the length of one measurement of locks or puts",
        "check_perf_rounds": "the rounds of etcdctl check perf, which take over two minutes each",
        "jobs": "the jobs of one measurement",
        "keys": "the keys of the large store",
    }.items():
        text += f" (default {DEFAULTS[name]:,}; short: {SHORT[name]:,})"
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(DEFAULTS[name]), help=text)
    parser.add_argument(
        "--folder", type=Path, default=large_store.FOLDER, help="keeps that store (default .venv/bench)"
    )
    parser.add_argument("--output", type=Path, help="a file for the figures of all rounds, as JSON")
    parser.set_defaults(**(SHORT if parser.parse_args().short else DEFAULTS))
    given = parser.parse_args()
    if given.old is not None and not (given.old / "raftkv").is_dir():
        parser.error(f"{given.old} has no folder raftkv")
    if min(given.rounds, given.seconds, given.jobs, given.keys) <= 0 or given.check_perf_rounds < 0:
        parser.error("--rounds, --seconds, --jobs and --keys must be above 0, and --check-perf-rounds at least 0")
    return given


def main() -> int:
    given = arguments()
    use_optimized_python()
    raise_open_files()  # etcdctl opens 1,000 connections
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    facts = machine()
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
