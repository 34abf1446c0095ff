"""Runs simulated weeks of a fleet, and stops at the first one that breaks a promise."""

import argparse
import secrets
import sys
import time
import traceback
from collections import Counter

from tests.sim.fleet.promises import PROMISES, Broken
from tests.sim.fleet.week import Week, simulate
from tests.support.replay import replay


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.sim.fleet", description=__doc__)
    parser.add_argument("--seed", type=int, help="the first seed; by default a fresh one")
    parser.add_argument("--minutes", type=float, default=0, help="how long to go on with the next seeds (default: 0)")
    parser.add_argument("--days", type=float, default=7, help="for how long jobs are submitted (default: 7)")
    parser.add_argument("--only", choices=PROMISES, help="check only this promise")
    options = parser.parse_args()
    first = seed = secrets.randbelow(10**9) if options.seed is None else options.seed
    ends_at, seen = time.monotonic() + 60 * options.minutes, Counter()
    while seed == first or time.monotonic() < ends_at:
        began = time.process_time()
        try:
            oracle = simulate(Week(seed, options.days), seed, [options.only] if options.only else PROMISES)
        except Exception as error:
            traceback.print_exception(error, limit=0 if isinstance(error, Broken) else None, file=sys.stdout)
            only = ("--only", options.only) if options.only else ()
            print(replay("-m", __package__, "--seed", seed, "--days", f"{options.days:g}", *only))
            return 1
        print(f"seed {seed}: {len(oracle.jobs)} jobs in {time.process_time() - began:.1f} s", flush=True)
        seen += oracle.seen
        seed += 1
    for what, count in sorted(seen.items()):
        print(f"{count:8}  {what}")
    print(f"{seed - first} seeds have kept the promises")
    return 0


if __name__ == "__main__":
    sys.exit(main())
