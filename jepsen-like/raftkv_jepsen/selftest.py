"""Tests the harness itself: servers with planted bugs (testbuild/bugs.py) must be found INVALID, and a healthy one
valid.

The expected checker must find the bug; a crash or another finding does not count. Runs are short and repeated with
other seeds. The self-test fails when a bug is not found in any of them.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from raftkv_jepsen.checkers.verdict import INVALID, VALID
from raftkv_jepsen.options import Options
from raftkv_jepsen.report.page import write_report
from raftkv_jepsen.runner import Result, run

TRIES: Final = 3
HEALTHY: Final = ""


class Case(NamedTuple):
    """A bug, the faults and workloads that reveal it, and the beginning of the expected checker's name."""

    bug: str
    nemesis: tuple[str, ...]
    workloads: tuple[str, ...]
    checker_name: str
    time_s: float = 12.0
    small_log: bool = True
    rate: float = 150.0


CASES: Final = (
    Case("stale-reads", ("partition-deaf", "pause"), ("register",), "register: linearizable"),
    Case("early-acknowledgement", ("kill-all",), ("register", "sets"), "", time_s=14.0, small_log=False, rate=300.0),
    Case("retries-applied-twice", ("partition-answers",), ("counter",), "counter: "),
    Case("retries-applied-twice", ("partition-answers",), ("takes",), "takes: "),
    Case("guards-ignored", ("none",), ("locks",), "locks: fencing"),
    Case("watch-skips-events", ("kill", "pause"), ("watch",), "watch: watches"),
    Case("leases-not-renewed", ("none",), ("leases",), "leases: leases"),
    Case("pool-over-capacity", ("none",), ("pool",), "pool: capacity"),
    Case("stale-permissions", ("none",), ("auth",), "auth: "),
    Case("old-passwords-accepted", ("none",), ("auth",), "auth: "),
    Case("watch-ignores-permissions", ("none",), ("auth",), "auth: no access after", time_s=20.0, rate=300.0),
    Case("two-leaders-elected", ("none",), ("elections",), "elections: mutual exclusion"),
    Case("waits-answered-early", ("none",), ("gates",), "gates: linearizable"),
    Case("waits-answered-early", ("none",), ("rendezvous",), "rendezvous: double barriers"),
    Case("compares-always-hold", ("none",), ("transactions",), "transactions: linearizable"),
    Case("compares-always-hold", ("none",), ("queue",), "queue: queue"),
    Case("compares-always-hold", ("none",), ("jobs",), "jobs: queue"),
    Case("guards-ignored", ("none",), ("jobs",), "jobs: queue"),
    Case("increments-not-applied", ("none",), ("ranks",), "ranks: "),
    Case("lock-without-recheck", ("none",), ("locks",), "locks: mutual exclusion"),
    Case("semaphore-ignores-weights", ("none",), ("semaphore",), "semaphore: capacity"),
)


def self_test(given: argparse.Namespace) -> int:
    """The exit code: 0 when all bugs were found and the healthy cluster was valid."""
    seed = given.seed if given.seed is not None else 1
    out = (given.out or Path(tempfile.mkdtemp(prefix="raftkv-jepsen-self-"))).absolute()
    missed = []
    # A client bug stays in this process, so these cases come last, and the healthy cluster first.
    healthy = run_case(Case(HEALTHY, ("kill", "partition"), ("all",), ""), seed, out / "healthy", given)
    print(f"healthy: {healthy.word}")
    if healthy.word != VALID:
        missed.append(f"a healthy cluster was not valid, see {out / 'healthy'}")
    for case in CASES:
        found = None
        for attempt in range(TRIES):
            result = run_case(case, seed + attempt, out / f"{case.bug}-{case.workloads[0]}-{attempt}", given)
            found = failure_message(result, case)
            if found:
                break
        print(f"{case.bug}, {'+'.join(case.workloads)}: {f'INVALID, {found}' if found else 'NOT FOUND'}", flush=True)
        if not found:
            missed.append(case.bug)
    print(f"self-test: {'all found' if not missed else 'failed: ' + ', '.join(missed)}; {out}")
    return 1 if missed else 0


def run_case(case: Case, seed: int, out: Path, given: argparse.Namespace) -> Result:
    """Runs one case and writes its report."""
    options = Options(
        time_s=case.time_s,
        seed=seed,
        nemesis=case.nemesis,
        workloads=case.workloads,
        out=out,
        rate=case.rate,
        clients=24 if case.bug == HEALTHY else 8,
        machines=given.machines,
        bug=case.bug,
        small_log=case.small_log,
    )
    result = run(options)
    write_report(result, out)
    return result


def failure_message(result: Result, case: Case) -> str:
    """The finding of the expected checker; empty without one."""
    if result.word != INVALID:
        return ""
    for verdict in result.verdicts:
        is_data = ": " in verdict.checker or verdict.checker == "revisions"
        if verdict.word == INVALID and is_data and verdict.checker.startswith(case.checker_name):
            return f"{verdict.checker}: {verdict.findings[0]}"[:200]
    return ""
