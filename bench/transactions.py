"""The CPU time that three members spend on one operation of a transaction, without network and log.

    python bench/transactions.py [--rounds 5] [TREE ...]

A TREE is a checkout or an installed build (default: this checkout). Several alternate in each round, and each is
compared with the first. The time is that of the leader's validation and encoding, and three times that of apply and
commit on LMDB. The transactions have a session, and nested ones of four operations each, as those of the job queue.
"""

import argparse
import gc
import json
import os
import subprocess
import sys
import tempfile
from hashlib import sha256
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any, Callable

from raftkv.wire import commands as wire
from raftkv.wire.validate import validate

try:
    from raftkv.common.limits import Limits
    from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
    from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
    from raftkv.server.store.store import Store
except ModuleNotFoundError:  # a TREE of version 0.3.0
    from raftkv.limits import Limits
    from raftkv.raft.messages import ENTRY_COMMANDS, Entry
    from raftkv.store.lmdb_keyspace import LmdbKeyspace
    from raftkv.store.store import Store

LIMITS = Limits()
KEYS = [b"jobs/j/" + sha256(b"%d" % number).hexdigest()[:16].encode() for number in range(4_096)]
DOCUMENT = b"x" * 500
PER_TRANSACTION = 64
PER_NESTED = 4
SUBMITS = 500
PASSES = 7


class Member:
    """A store with one client session."""

    def __init__(self, path: str) -> None:
        self.store = Store.open(LmdbKeyspace.open(path, Limits()), Limits())
        self.sequence = 0

    def cpu_seconds(self, transactions: list[list[Any]]) -> float:
        """Carry out each transaction in an entry of its own, and commit."""
        store, leader_s, apply_s = self.store, 0.0, 0.0
        for command in transactions:
            command[1] = self.sequence = self.sequence + 1
            began = process_time()
            validate(command, LIMITS)
            wire.command_bytes(command)
            data = wire.encode_batch(0, [[b"s" * 16, True, self.sequence, None, 0, [command]]])
            proposed = process_time()
            ((answer,),) = store.apply(Entry(index=store.applied_index + 1, term=1, kind=ENTRY_COMMANDS, data=data))
            leader_s += proposed - began
            apply_s += process_time() - proposed
            assert answer[0] == wire.OK and answer[2], answer
        began = process_time()
        job = store.start_commit()
        assert job is not None
        job.run()
        store.finish_commit(job)
        while not store.release_committed(1_024):
            pass
        return leader_s + 3 * (apply_s + process_time() - began)


def batches(operation: Callable[[bytes], list[Any]], *, are_compares: bool = False) -> list[list[Any]]:
    """Transactions with one operation for each key."""
    nested = []
    for start in range(0, len(KEYS), PER_NESTED):
        operations = [operation(key) for key in KEYS[start : start + PER_NESTED]]
        nested.append([wire.TXN, 0, operations, [], []] if are_compares else [wire.TXN, 0, [], operations, []])
    count = PER_TRANSACTION // PER_NESTED
    return [[wire.TXN, 0, [], nested[start : start + count], []] for start in range(0, len(nested), count)]


def submit(key: bytes) -> list[Any]:
    """The transaction of one submitted job."""
    puts = {key: DOCUMENT, b"jobs/q/" + key: b"", b"jobs/n": b"1", b"jobs/bell": b"ring"}
    compares = [[wire.EQUAL, wire.COMPARE_VERSION, key, 0, b""], [wire.LESS, wire.COMPARE_MOD, b"jobs/n", 2**40, b""]]
    return [wire.TXN, 0, compares, [[wire.PUT, 0, name, value, 0, 0] for name, value in puts.items()], []]


def measure() -> dict[str, float]:
    """Microseconds by row of the table: the median of several passes, each on a new store.

    One pass takes only tens of milliseconds per row, and the first one mostly measures how the process gets its memory.
    """
    passes = [one_pass() for _ in range(PASSES)]
    return {name: median(each[name] for each in passes) for name in passes[0]}


def one_pass() -> dict[str, float]:
    steps = {
        "put of a new key": batches(lambda key: [wire.PUT, 0, key, DOCUMENT, 0, 0]),
        "put over a key": batches(lambda key: [wire.PUT, 0, key, DOCUMENT, 0, 0]),
        "get": batches(lambda key: [wire.RANGE, 0, key, b"", 0, 0, 0, 0, 0, 0, 0, 0]),
        "compare": batches(lambda key: [wire.GREATER, wire.COMPARE_MOD, key, 1, b""], are_compares=True),
        "compare of an empty prefix": batches(
            lambda key: [wire.EQUAL, wire.COMPARE_CREATE, key + b"/", 0, key + b"0"], are_compares=True
        ),
        "delete": batches(lambda key: [wire.DELETE_RANGE, 0, key, b"", 0]),
    }
    submits = [submit(key) for key in KEYS[:SUBMITS]]
    gc.disable()  # a member's collector runs rarely
    with tempfile.TemporaryDirectory() as directory:
        member = Member(f"{directory}/store.lmdb")
        figures = {name: member.cpu_seconds(step) / len(KEYS) * 1e6 for name, step in steps.items()}
        figures["a whole submit of one job"] = member.cpu_seconds(submits) / SUBMITS * 1e6
        member.store.close()
    return figures


def measure_in(tree: Path) -> dict[str, float]:
    words = [sys.executable, __file__, "--measure"]
    figures: dict[str, float] = json.loads(subprocess.check_output(words, env={**os.environ, "PYTHONPATH": str(tree)}))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trees", nargs="*", type=Path, default=[Path(__file__).resolve().parent.parent], metavar="TREE")
    parser.add_argument("--rounds", type=int, default=5, help="how often each tree is measured (default 5)")
    parser.add_argument("--measure", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.measure:
        print(json.dumps(measure()))
        return
    for tree in given.trees:
        if not (tree / "raftkv").is_dir():
            parser.error(f"{tree} has no folder raftkv")
    rounds = [[measure_in(tree) for tree in given.trees] for _ in range(given.rounds)]
    print(f"| µs of three members | {' | '.join(map(str, given.trees))} |\n|---|{'---|' * len(given.trees)}")
    for name in rounds[0][0]:
        cells = [f"{median(each[number][name] for each in rounds):.1f}" for number in range(len(given.trees))]
        for number in range(1, len(cells)):
            cells[number] += f" ({median(each[number][name] / each[0][name] for each in rounds):.2f})"
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
