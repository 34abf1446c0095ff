"""Puts into a store with many small keys, beside puts into an empty one.

    python bench/large_store.py [--keys 10000000] [--folder .venv/bench] [--rounds 5] [--seconds 4] [--prepare]

The large store is written once, directly, and kept in the folder. Each run gives a copy to three new members, so ten
million keys need about 12 GB of disk. The puts, 128 in flight, go to 100,000 keys that lie spread among the others.
"""

import argparse
import itertools
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from drivers.worker import Spec, key_of
from generator import rate
from kept_jobs import add_groups
from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster
from raftkv_cluster import RaftkvKind
from ratios import Ratio, in_turn, note, render

import raftkv
from raftkv.common.limits import Limits
from raftkv.server.storage.data_directory import STORE_NAME
from raftkv.server.store.keyspace.keyspace import META, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX
from raftkv.server.store.meta import CLUSTER_KEY, STATE_KEY, load_state

KEYS = 10_000_000
FOLDER = Path(__file__).resolve().parents[1] / ".venv" / "bench"
PUTS = Spec(driver="raftkv", endpoints=[], shape="closed", in_flight=128)
VALUE = bytes(16)
KEYS_PER_GROUP = 10  # few revisions, because compaction begins at 1,100,000 and would distort the rounds
SETTLE_S = 1.0


def kept_store(folder: Path, keys: int) -> Path:
    """The file of a store with so many keys. It is written if no earlier run has left it."""
    complete, partial = folder / f"store-{keys}", folder / f"store-{keys}.partial"
    if not complete.exists():
        note(f"writing {keys:,} keys into {complete}")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        groups = (range(first, min(first + KEYS_PER_GROUP, keys)) for first in range(0, keys, KEYS_PER_GROUP))
        add_groups(partial / STORE_NAME, ([(key_of(n, PUTS.key_bytes), VALUE, 0) for n in group] for group in groups))
        partial.rename(complete)
    return complete / STORE_NAME


def fill(cluster: Cluster, kept: Path, keys: int) -> None:
    """Restart the members of a cluster that was never used on copies of the kept store."""
    # The first member commits its store. The others run on for a moment, so that their logs have all that is in it.
    time.sleep(SETTLE_S)
    cluster.stop(cluster.members[:1], signal.SIGTERM)
    time.sleep(SETTLE_S)
    cluster.stop(cluster.members[1:], signal.SIGTERM)
    first, *others = (member.data_dir / "store" / STORE_NAME for member in cluster.members)
    # The kept store belongs to no cluster. Its copies get this cluster's identity and its place in the log.
    with closing(LmdbKeyspace.open(str(first), Limits())) as keyspace:
        state, identity = load_state(keyspace), keyspace.get(META, CLUSTER_KEY)
    if identity is None:
        raise BenchError(f"the first member has not committed its store:\n{cluster.members[0].log_tail()}")
    _copy(kept, first)
    with closing(LmdbKeyspace.open(str(first), Limits())) as keyspace:
        state = replace(state, revision=load_state(keyspace).revision)
        keyspace.commit([TableChange(META, [(CLUSTER_KEY, identity), (STATE_KEY, state.pack())])])
    for other in others:
        _copy(first, other)
    os.sync()  # or the copies would be written to the disk during the first measurement
    for member in cluster.members:
        cluster.start(member)
    cluster.wait_ready()
    with raftkv.Client(cluster.leader().endpoint) as kv:
        if kv.get(key_of(keys - 1, PUTS.key_bytes)) is None:
            raise BenchError(f"{kept} lacks some of its {keys:,} keys: delete its folder")


def _copy(source: Path, target: Path) -> None:
    for suffix in ("", SUMS_SUFFIX):
        shutil.copyfile(f"{source}{suffix}", f"{target}{suffix}")


def run_large_store(rounds: int, seconds: float, keys: int, folder: Path) -> Iterator[Ratio]:
    kept, seeds = kept_store(folder, keys), itertools.count()

    def puts(cluster: Cluster) -> float:
        return rate(cluster, replace(PUTS, seconds=seconds, seed=next(seeds)))

    def into_empty() -> float:
        with Cluster(RaftkvKind()) as empty:
            return puts(empty)

    def into_large() -> float:
        per_second = puts(large)
        time.sleep(SETTLE_S)  # its last commit must not slow the next measurement down
        return per_second

    with Cluster(RaftkvKind(), ready_seconds_max=300.0) as large:
        note(f"copying {kept} to three members")
        fill(large, kept, keys)
        what = f"puts into a store of {keys:,} keys"
        rates = in_turn(what, rounds, {"large": into_large, "empty": into_empty, "control": into_large})
    yield Ratio(f"{what}, to an empty one", "/s", rates["large"], rates["empty"], rates["control"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=KEYS, help=f"the keys of the large store (default {KEYS:,})")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="where that store is kept (default .venv/bench)")
    parser.add_argument("--rounds", type=int, default=5, help="how often each store is measured (default 5)")
    parser.add_argument("--seconds", type=float, default=4.0, help="the length of one measurement (default 4)")
    parser.add_argument("--prepare", action="store_true", help="only write the large store")
    given = parser.parse_args()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the clusters' data is deleted
    if given.prepare:
        print(kept_store(given.folder, given.keys))
        return
    print(f"{describe(machine())}\n\n{render(run_large_store(given.rounds, given.seconds, given.keys, given.folder))}")


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
