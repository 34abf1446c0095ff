"""`python -m tests.differential.protocols KIND`: random stories at a real etcd and a real raftkv.

Exits with 1 on a difference.

KIND is grpc, gateway, either, streams, auth or all. Prints progress. A failing story is shrunk.
"""

import argparse
import random
import sys
import time
from typing import Callable

from tests.differential.compare import LENGTH, Difference
from tests.differential.protocols.auth_stories import run_auth_seed
from tests.differential.protocols.clients import GatewayClient, GrpcClient
from tests.differential.protocols.compare import PROTOCOLS, run_protocol_seed
from tests.differential.protocols.pair import both_servers
from tests.differential.protocols.streams import run_stream_seed
from tests.support.replay import replay

SEEDS_PER_PROCESS_MAX = 500
"""Then both servers are restarted with empty data, because etcd's file keeps growing."""

Run = Callable[[str, str, int, int], None]


def _streams(real: str, ours: str, seed: int, _length: int) -> None:
    clients = GrpcClient(real), GrpcClient(ours)
    try:
        run_stream_seed(*clients, seed)
    finally:
        for client in clients:
            client.close()


def _auth(real: str, ours: str, seed: int, _length: int) -> None:
    kind = GatewayClient if seed % 2 else GrpcClient
    clients = kind(real), kind(ours)
    try:
        run_auth_seed(*clients, seed)
    finally:
        for client in clients:
            client.close()


def _protocol_stories(protocol: str) -> Run:
    return lambda real, ours, seed, length: run_protocol_seed(real, ours, protocol, seed, length)


KINDS: dict[str, Run] = {
    **{protocol: _protocol_stories(protocol) for protocol in PROTOCOLS},
    "streams": _streams,
    "auth": _auth,
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.differential.protocols", description=__doc__)
    parser.add_argument("kind", choices=[*KINDS, "all"])
    parser.add_argument(
        "--seeds", type=int, default=None, metavar="N", help="how many seeds to run (default 1, or as many as fit)"
    )
    parser.add_argument("--minutes", type=float, default=None, metavar="M", help="stop each kind after so long")
    parser.add_argument("--seed", type=int, default=None, metavar="S", help="the first seed (default: drawn)")
    parser.add_argument("--length", type=int, default=LENGTH, metavar="N", help=f"steps of a story (default {LENGTH})")
    arguments = parser.parse_args()
    first = random.SystemRandom().randrange(1_000_000_000) if arguments.seed is None else arguments.seed
    seeds = arguments.seeds if arguments.seeds is not None else (1 << 40 if arguments.minutes else 1)
    differences = 0
    for kind in KINDS if arguments.kind == "all" else [arguments.kind]:
        done, found = run(kind, range(first, first + seeds), arguments.length, arguments.minutes)
        print(f"{kind}: {done} seeds, {found} differences", flush=True)
        differences += found
    return 1 if differences else 0


def run(kind: str, seeds: range, length: int, minutes: float | None) -> tuple[int, int]:
    """The number of seeds that were run, and the number of differences."""
    began = said = time.monotonic()
    ends_at = began + minutes * 60 if minutes else float("inf")
    done = differences = 0
    while done < len(seeds) and (not done or time.monotonic() < ends_at):
        with both_servers() as (real, ours):
            for seed in seeds[done : done + SEEDS_PER_PROCESS_MAX]:
                if done and time.monotonic() >= ends_at:
                    break
                done += 1
                try:
                    KINDS[kind](real.endpoints, ours.endpoints, seed, length)
                except Difference as error:
                    differences += 1
                    print(f"seed {seed}: {error}", flush=True)
                    if kind not in PROTOCOLS:  # the others print their replay line themselves
                        print(replay("-m", "tests.differential.protocols", kind, "--seed", seed), flush=True)
                if time.monotonic() - said > 10:
                    said = time.monotonic()
                    print(
                        f"  {kind}: {done} seeds, {done / (said - began):.1f}/s, {differences} differences", flush=True
                    )
    return done, differences


if __name__ == "__main__":
    sys.exit(main())
