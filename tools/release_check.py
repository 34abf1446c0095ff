"""Runs every long target of the Makefile in turn, and prints a table: `python tools/release_check.py [TARGET ...]`.

Each result is kept in .venv/release-check/VERSION with its log and the commit on which it ran. Without targets, a call
runs those that have not passed for this version, so it goes on where the last one was stopped. A result stays when the
product changes: the maintainer names the targets that a correction can affect, and only these run again. The table says
which rows ran before the last change of the product. The exit code is 1 if a target of the call has failed or has not
run.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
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
    "test-expensive": (),
    "sim": ("MINUTES=10",),
    "sim-fleet": ("MINUTES=10",),
    "jepsen": ("MINUTES=10",),
    "test-compose": (),
    "test-runbooks": (),
    "test-installs": (),
    "test-integrations": (),
    "test-compiled": (),
    # The parts of test-long, besides two above. A failure in one neither hides the others nor repeats them.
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
    commit: str = ""


def git(*words: str) -> str:
    return subprocess.run(["git", *words], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def has_uncommitted_product() -> bool:
    return bool(git("status", "--porcelain", "--", *PRODUCT))


def is_product_of(commit: str) -> bool:
    """Whether the checkout has the product of that commit. False also if git no longer knows the commit."""
    compared = subprocess.run(["git", "diff", "--quiet", commit, "--", *PRODUCT], stderr=subprocess.DEVNULL)
    return compared.returncode == 0 and not has_uncommitted_product()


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
    lines = ["| target | result | commit | minutes | |", "|---|---|---|---|---|"]
    earlier = {commit for commit in {each.commit for each in results.values()} if commit and not is_product_of(commit)}
    for target, (outcome, seconds, remark, commit) in results.items():
        ran_on = commit[:10] + (" (earlier product)" if commit in earlier else "")
        minutes = "" if outcome == NOT_RUN else f"{seconds / 60:.0f}"
        cells = target, outcome, ran_on, minutes, remark.replace("|", "\\|")
        lines.append(f"| {' | '.join(cells)} |")
    if earlier:
        lines += ["", 'To repeat the rows that a change can affect: make release-check TARGETS="TARGET ..."']
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(TARGETS)}")
    named = parser.parse_args().targets
    if unknown := [target for target in named if target not in TARGETS]:
        parser.error(f"not a target of the check: {', '.join(unknown)}; choose from {', '.join(TARGETS)}")
    if has_uncommitted_product():
        parser.error("the product has changes that are not committed, so a result would belong to no commit")
    version = tomllib.loads(Path("pyproject.toml").read_text())["project"]["version"]
    folder = FOLDER / version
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
            commit = git("rev-parse", "HEAD")
            result = run(target, log)._replace(commit=commit)
            if not is_product_of(commit):
                print(f"stopped, because the product was changed while {target} ran", file=sys.stderr)
                break
            results[target] = result
            file.write_text(json.dumps(result))
    print(f"The check of version {version}:\n\n{table(results)}")
    return int(any(results[target].outcome in (FAILED, NOT_RUN) for target in due))


if __name__ == "__main__":
    sys.exit(main())
