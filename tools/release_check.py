"""Runs every long target of the Makefile in turn, and prints a table: `python tools/release_check.py [TARGET ...]`.

A result belongs to the last commit that changed the product, and is kept in .venv/release-check with its log. So a
second call goes on where the first one was stopped: it runs what has not passed on that commit. Targets that are
named run in any case. The exit code is 1 if a target of the call has failed or has not run.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

# The short ones come first, so that most faults show early.
TARGETS: Final[dict[str, tuple[str, ...]]] = {
    "test-kubernetes": (),
    "test-upgrade": (),
    "test-released": (),
    "test-lowest": (),
    "test-etcd-clients": (),
    "test-merges": (),
    "sim": ("MINUTES=10",),
    "sim-fleet": ("MINUTES=10",),
    "jepsen": ("MINUTES=10",),
    "test-compose": (),
    "test-runbooks": (),
    "test-installs": (),
    "test-integrations": (),
    "test-compiled": (),
    # The parts of test-long, besides test-merges. A failure in one neither hides the others nor repeats them.
    "test-newest": (),
    "test-long-torch": (),
    "test-long-crowds": (),
    "test-long-processes": (),
    "test-long-units": (),
    "test-damage": (),
}
PRODUCT: Final = ("raftkv", "cli", "deploy", "Dockerfile", "docker-compose.yml", "pyproject.toml", "setup.py")
FOLDER: Final = Path(".venv/release-check")
PASSED, FAILED, SKIPPED, NOT_RUN = "passed", "failed", "skipped", "not run"
FAILURES_SHOWN: Final = 3

_TOTALS: Final = re.compile(r"^(?:=+ )?(\d+ [a-z]+(?:, \d+ [a-z]+)*) in \d+\.\d+s", re.MULTILINE)
_SKIP: Final = re.compile(r"^SKIPPED \[\d+\] \S+ (.*)", re.MULTILINE)
_FAILURE: Final = re.compile(r"^(?:FAILED|ERROR) (tests/\S+)", re.MULTILINE)


class Result(NamedTuple):
    """One row of the table."""

    outcome: str = NOT_RUN
    seconds: float = 0.0
    remark: str = ""


def git(*words: str) -> str:
    return subprocess.run(["git", *words], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def judge(exit_code: int, output: str, seconds: float) -> Result:
    """pytest also exits with 0 if it has skipped every test, so the exit code alone does not say "passed"."""
    counts = Counter[str]()
    for totals in _TOTALS.findall(output):
        for number, kind in map(str.split, totals.split(", ")):
            counts[kind] += int(number)
    remarks = [", ".join(f"{counts[kind]:,} {kind}" for kind in (PASSED, FAILED, SKIPPED) if counts[kind])]
    if exit_code:
        outcome = FAILED
        remarks += _FAILURE.findall(output)[:FAILURES_SHOWN] or output.strip().splitlines()[-1:]
    else:
        outcome = SKIPPED if counts[SKIPPED] and not counts[PASSED] else PASSED
        remarks += dict.fromkeys(_SKIP.findall(output))
    return Result(outcome, seconds, "; ".join(filter(None, remarks)))


def run(target: str, log: Path) -> Result:
    """Run one target. At KeyboardInterrupt, its tests get Ctrl-C, and the time to end their clusters."""
    began = time.monotonic()
    words = ["make", target, *TARGETS[target]]
    with log.open("wb") as output:
        make = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0)
    try:
        make.wait()
    except KeyboardInterrupt:
        with suppress(ProcessLookupError):
            os.killpg(make.pid, signal.SIGINT)
        make.wait()
        raise
    return judge(make.returncode, log.read_text(errors="replace"), time.monotonic() - began)


def load(file: Path) -> Result:
    try:
        return Result(*json.loads(file.read_text()))
    except (FileNotFoundError, json.JSONDecodeError):  # an earlier call may have been killed while it wrote
        return Result()


def table(results: dict[str, Result]) -> str:
    lines = ["| target | result | minutes | |", "|---|---|---|---|"]
    for target, (outcome, seconds, remark) in results.items():
        cells = target, outcome, "" if outcome == NOT_RUN else f"{seconds / 60:.0f}", remark.replace("|", "\\|")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(TARGETS)}")
    named = parser.parse_args().targets
    if unknown := [target for target in named if target not in TARGETS]:
        parser.error(f"not a target of the check: {', '.join(unknown)}; choose from {', '.join(TARGETS)}")

    def product_commit() -> str | None:
        return None if git("status", "--porcelain", "--", *PRODUCT) else git("log", "-1", "--format=%H", "--", *PRODUCT)

    if (commit := product_commit()) is None:
        parser.error("the product has changes that are not committed, so a result would belong to no commit")
    folder = FOLDER / commit[:10]
    folder.mkdir(parents=True, exist_ok=True)
    results = {target: load(folder / f"{target}.json") for target in TARGETS}
    # SIGINT, too: a shell that runs this in the background has it ignored, and the tests would inherit that.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    due = named or [target for target in TARGETS if results[target].outcome != PASSED]
    for target in due:
        results[target] = Result()
    with suppress(KeyboardInterrupt):
        for target in due:
            file, log = folder / f"{target}.json", folder / f"{target}.log"
            print(f"{time.strftime('%H:%M')} {target}, with its output in {log}", file=sys.stderr, flush=True)
            file.unlink(missing_ok=True)
            result = run(target, log)
            if product_commit() != commit:
                print(f"stopped, because the product was changed while {target} ran", file=sys.stderr)
                break
            results[target] = result
            file.write_text(json.dumps(result))
    print(f"The product of commit {commit[:10]}:\n\n{table(results)}")
    return int(any(results[target].outcome in (FAILED, NOT_RUN) for target in due))


if __name__ == "__main__":
    sys.exit(main())
