"""Sweeps on the command line: their jobs from the lines of a file, their summary, and their progress."""

import os
import sys
from collections import Counter
from dataclasses import asdict
from typing import Any, Sequence

from raftkv import JobSummary
from raftkv_cli.output import is_terminal, write_message

BAR_WIDTH = 24
LINES = 10
"""Without a terminal, the progress is reported after each such part of the jobs."""


def commands_in(text: str) -> list[str]:
    """The lines of a sweep's file, without blanks around them, and without empty lines and comments."""
    return [line for line in map(str.strip, text.split("\n")) if line and not line.startswith("#")]


def job_ids(sweep: str, payloads: Sequence[str]) -> list[str]:
    """An id for each payload that stays the same when lines are added, removed or moved."""
    from hashlib import blake2b

    seen: Counter[str] = Counter()
    ids = []
    for payload in payloads:
        seen[payload] += 1
        digest = blake2b(payload.encode(), digest_size=6).hexdigest()
        ids.append(f"{sweep}.{digest}" + (f".{seen[payload]}" if seen[payload] > 1 else ""))
    return ids


def summary_document(summary: JobSummary) -> dict[str, Any]:
    return {"total": summary.total, **asdict(summary)}


def summary_line(summary: JobSummary) -> str:
    """As `40 of 100 ended: 38 succeeded, 2 failed, 8 running, 52 queued`."""
    order = ("succeeded", "failed", "timed_out", "cancelled", "unknown", "blocked", "running", "queued", "submitted")
    counts = ", ".join(f"{count} {state}" for state in order if (count := getattr(summary, state)))
    return f"{summary.ended} of {summary.total} ended" + (f": {counts}" if counts else "")


def with_bar(summary: JobSummary) -> str:
    """The line behind a bar, which has # for successes, x for other ends, and > for running jobs."""
    total = max(summary.total, 1)
    ended = BAR_WIDTH * summary.ended // total
    # One failure among thousands of jobs still gets a place.
    bad = -(-BAR_WIDTH * (summary.ended - summary.succeeded) // total)
    running = -(-BAR_WIDTH * summary.running // total)
    bar = "#" * (ended - bad) + "x" * bad + ">" * running
    return f"[{bar[:BAR_WIDTH]:.<{BAR_WIDTH}}] {summary_line(summary)}"


class ProgressReport:
    """Shows the progress on standard error: one line that is redrawn on a terminal, and a few plain lines otherwise."""

    def __init__(self) -> None:
        self._is_redrawn = is_terminal() and os.environ.get("TERM") != "dumb"
        self._last: tuple[int, bool] | None = None

    def __enter__(self) -> "ProgressReport":
        return self

    def __exit__(self, *error: object) -> None:
        if self._is_redrawn:
            self._draw("")

    def show(self, summary: JobSummary) -> None:
        step = LINES * summary.ended // summary.total, summary.ended > summary.succeeded
        if self._is_redrawn:
            self._draw(with_bar(summary))
        elif step != self._last and summary.ended + summary.blocked < summary.total:
            write_message("job", summary_line(summary))
        self._last = step

    def _draw(self, line: str) -> None:
        try:
            # A line that is wrapped could not be redrawn.
            columns = os.get_terminal_size(sys.stderr.fileno()).columns or 80
            sys.stderr.write(f"\r{line[: columns - 1]}\x1b[K")
            sys.stderr.flush()
        except OSError:
            pass  # the terminal is gone, and the exit code still reports the result
