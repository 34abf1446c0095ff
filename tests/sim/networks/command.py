"""The command line of the simulators with real clients. It lists the seeds that break a promise."""

import argparse
import logging
import secrets
import sys
import time
from collections import Counter

from tests.sim.networks.scenario import Broken, Unlucky
from tests.support.replay import replay


def main(package: str, new_scenario: type) -> int:
    parser = argparse.ArgumentParser(f"python -m {package}", description="Runs one scenario for each seed.")
    parser.add_argument("--seed", type=int, help="the first seed; by default a fresh one")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run at least (default: 1)")
    parser.add_argument("--minutes", type=float, default=0, help="how long to go on with the next seeds (default: 0)")
    parser.add_argument("--trace", action="store_true", help="print calls, connections, faults and the client's log")
    options = parser.parse_args()
    if options.trace:
        logging.basicConfig(stream=sys.stdout, format=13 * " " + "%(message)s")
        logging.getLogger("raftkv.client").setLevel(logging.DEBUG)
    else:
        logging.disable()
    first = seed = secrets.randbelow(10**9) if options.seed is None else options.seed
    ends_at, outcomes = time.monotonic() + 60 * options.minutes, Counter[str]()
    while seed < first + options.seeds or time.monotonic() < ends_at:
        scenario = new_scenario(seed, _trace if options.trace else None)
        try:
            scenario.run()
            outcomes["passed"] += 1
        except Unlucky:
            outcomes["inconclusive"] += 1
        except Broken as error:
            outcomes["failed"] += 1
            print(f"seed {seed} FAILED: {error}\n    {scenario}")
            print(replay("-m", package, "--seed", seed, "--trace"), flush=True)
        except Exception as error:
            error.add_note(f"seed {seed}: {scenario}")
            raise
        seed += 1
    print(f"seeds {first} to {seed - 1}: {dict(outcomes)}")
    return 1 if outcomes["failed"] else 0


def _trace(line: str) -> None:
    if any(words in line for words in ("the client", "the fault", " is leader", " hands over")):
        print(line)
