"""The command line of the harness: `python jepsen-like --time 60 --nemesis all`. The last line is the verdict.

Exit codes: 0 valid, 1 INVALID, 2 usage, 3 unknown (the checkers could not decide, or Ctrl-C), 4 the harness itself
failed.
"""

import argparse
import json
import signal
import sys
import traceback
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NoReturn, Sequence

from raftkv_jepsen.checkers.verdict import INVALID, UNKNOWN, VALID
from raftkv_jepsen.compare_engine import SUMMARY
from raftkv_jepsen.options import COMPOSE, ENGINE_ALIASES, ENGINES, MACHINES, NAMESPACES, NATIVE, PROXIES, Options
from raftkv_jepsen.report.page import write_report
from raftkv_jepsen.runner import Result, run

EXITS: Final = {VALID: 0, INVALID: 1, UNKNOWN: 3}
USAGE: Final = 2
BROKEN: Final = 4
INTERRUPTED: Final = 130


def engine_of(name: str) -> str:
    """The engine with this name or alias."""
    return ENGINE_ALIASES.get(name, name)


def parser() -> argparse.ArgumentParser:
    """Each option has a help text, which is its only description."""
    known = argparse.ArgumentParser(prog="python jepsen-like", description="Try to break a raftkv cluster.")
    known.add_argument("--time", type=float, default=60.0, metavar="S", help="seconds of load and faults")
    known.add_argument("--nemesis", default="all", help="faults or groups of them, separated by commas; all, none")
    known.add_argument("--workload", default="all", help="workloads, separated by commas; all")
    known.add_argument("--nodes", type=int, default=3, choices=(3, 5), help="number of members")
    known.add_argument(
        "--seed",
        type=int,
        default=None,
        help=(
            "seed of faults and clients, random and printed by default: the same faults in the same order, "
            "but not at the same times"
        ),
    )
    known.add_argument(
        "--out", type=Path, default=None, help="folder for history, report and logs; default: a new one in jepsen-runs/"
    )
    known.add_argument("--rate", type=float, default=150.0, help="operations per second, of all clients")
    known.add_argument("--clients", type=int, default=30, help="number of clients")
    known.add_argument(
        "--engine",
        type=engine_of,
        choices=ENGINES,
        default=NATIVE,
        help=(
            "native: raftkv with its own client library; door or grpc: raftkv with etcd's clients (grpcio); etcd: "
            "a real etcd 3.5.1 with the same clients"
        ),
    )
    known.add_argument(
        "--beside",
        "--compare",
        type=engine_of,
        choices=ENGINES,
        help="repeat the run with another engine; the report compares unavailability and latency under each fault",
    )
    known.add_argument(
        "--machines",
        choices=MACHINES,
        default=NAMESPACES,
        help=(
            "where the nodes run: network namespaces (proxies where they are not available), TCP proxies on loopback, "
            "the containers of docker-compose.yml, or network namespaces behind haproxy"
        ),
    )
    known.add_argument("--loopback", dest="machines", action="store_const", const=PROXIES, help="--machines proxies")
    known.add_argument("--list", action="store_true", help="list all faults and workloads")
    known.add_argument(
        "--check", "--recheck", type=Path, metavar="FOLDER", help="check the history of an earlier run again"
    )
    known.add_argument(
        "--self-test", action="store_true", help="run servers with planted bugs, which must be found INVALID"
    )
    return known


def options_of(given: argparse.Namespace) -> Options:
    """Raises ValueError."""
    seed = given.seed if given.seed is not None else int(datetime.now(UTC).timestamp()) % 1_000_000
    out = given.out or Path("jepsen-runs") / datetime.now(UTC).strftime("%Y%m%d-%H%M%S")
    if given.time <= 0 or given.rate <= 0 or given.clients < 2:
        raise ValueError("--time and --rate are above 0, --clients at least 2")
    return Options(
        time_s=given.time,
        nodes=given.nodes,
        seed=seed,
        nemesis=tuple(given.nemesis.split(",")),
        workloads=tuple(given.workload.split(",")),
        out=out.absolute(),
        rate=given.rate,
        clients=given.clients,
        machines=given.machines,
        recovery_s=60.0 if given.machines == COMPOSE else 30.0,  # Docker needs time to start a container
        engine=given.engine,
    )


def main(arguments: Sequence[str]) -> int:
    """The exit code."""
    given = parser().parse_args(arguments)
    if given.list:
        return _list()
    if given.check is not None:
        from raftkv_jepsen.recheck import check_again

        try:
            return EXITS[check_again(given.check)]
        except (OSError, ValueError, KeyError) as error:
            print(f"python jepsen-like: there is no history in {given.check}: {error}", file=sys.stderr)
            return USAGE
    if given.self_test:
        from raftkv_jepsen.selftest import self_test

        return self_test(given)
    try:
        options = options_of(given)
        options.out.mkdir(parents=True, exist_ok=True)
    except (ValueError, OSError) as error:
        print(f"python jepsen-like: {error}", file=sys.stderr)
        return USAGE
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        result = run(options)
    except ValueError as error:
        print(f"python jepsen-like: {error}", file=sys.stderr)
        return USAGE
    except KeyboardInterrupt:  # a second Ctrl-C, during the clean-up
        print(f"interrupted: partial results are in {options.out}")
        return INTERRUPTED
    except Exception:
        traceback.print_exc()
        print("the harness failed: this says nothing about the cluster")
        return BROKEN
    if given.beside is not None and result.is_whole:
        from raftkv_jepsen.compare_engine import run_beside

        result.beside = {given.beside: run_beside(options, given.beside)}
    tell(result)
    return EXITS[result.word]


def tell(result: Result) -> None:
    """Writes the report, and prints the findings with the verdict as the last line."""
    write_report(result, result.options.out)
    (result.options.out / SUMMARY).write_text(json.dumps(result.summary(), indent=1) + "\n")
    for name, reason in [*result.skipped_workloads.items(), *result.skipped.items()]:
        print(f"skipped {name}: {reason}")
    for verdict in result.verdicts:
        print(f"{verdict.word:8} {verdict.checker}  {verdict.detail}".rstrip())
        for fault in verdict.findings[:5]:
            print(f"         {fault}")
    print(f"seed {result.options.seed}; {result.options.out}/report.html")
    print(result.line())


def _list() -> int:
    from raftkv_jepsen.nemesis.catalogue import KINDS
    from raftkv_jepsen.workloads.catalogue import ALIASES, WORKLOADS

    for name, workload in WORKLOADS.items():
        names = ", ".join([name, *(alias for alias, meant in ALIASES.items() if meant == name)])
        print(f"{'workload':12} {names:27} {first_paragraph(sys.modules[workload.__module__])}")
    for kind in KINDS:
        print(f"{kind.group:12} {kind.name:27} {first_paragraph(kind.inject)}".rstrip())
    return 0


def first_paragraph(described: object) -> str:
    """Returns the first paragraph of a docstring in one line, or an empty text."""
    return " ".join((described.__doc__ or "").partition("\n\n")[0].split())


def entry() -> NoReturn:
    """For __main__.py."""
    sys.exit(main(sys.argv[1:]))
