"""Sweeps on the command line: a job for each line of a file, the summary of these jobs, and their progress."""

import os
import re
import shlex
import shutil
import sys
import threading
from collections import Counter
from dataclasses import asdict
from typing import Any, Callable, Mapping, Sequence

from raftkv import JobSummary
from raftkv.api.blocking.jobs import Jobs
from raftkv.errors import RaftKVError
from raftkv_cli.jobs.scripts import shell_lines
from raftkv_cli.output import is_terminal, shortened, write_message
from raftkv_cli.spec import Failed

BAR_WIDTH = 24
COLUMNS_MAX = 8
"""The advice for a table shows this many of its columns."""
LINES = 10
"""Without a terminal, a line is printed each time another 1/LINES of the jobs has finished."""
IDLE_S = 5.0
"""When no job has run for this long, the reason is printed."""


def commands_in(text: str) -> list[str]:
    """The lines of a sweep's file, without blanks around them, and without empty lines and comments.

    Raises Failed for an `#SBATCH` line, and for a line that a shell would continue in the next one.
    """
    commands = []
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if line.startswith("#SBATCH"):
            raise Failed(f"line {number} would be skipped as a comment: remove it, and use --sbatch OPTION")
        if not line or line.startswith("#"):
            continue
        if (len(line) - len(line.rstrip("\\"))) % 2:
            raise Failed(f"line {number} ends with a backslash, but each line is a job: write the command in one line")
        if line.endswith((" &&", " ||", " |")):
            raise Failed(f"line {number} continues in the next one, but each line is a job: join the two")
        commands.append(line)
    return commands


def refuse_script(lines: Sequence[str]) -> None:
    """Raises Failed for a line that only changes its shell, or is part of a loop. The other lines would lack it."""
    doubtful, has_work = "", False
    for line in lines:
        commands = shell_lines.commands_of(line) if shell_lines.MAY_BE_NO_JOB.match(line) else []
        commands = shell_lines.without_companions(commands)
        if commands and commands[0][:1] in shell_lines.BLOCK_WORDS:
            raise Failed(
                f"{shortened(line)!r} is part of a loop or condition, but each line is a job: let the script print "
                "its commands with echo, and pipe that into submit"
            )
        if not (commands and all(map(shell_lines.may_be_setting, commands))):
            has_work = True
        else:
            doubtful = doubtful or line
            has_work |= any(map(shell_lines.is_setting, commands))
        if doubtful and has_work:
            raise Failed(
                f"{shortened(doubtful)!r} only changes its own shell, because each line is a job: use --env or "
                "--directory, or begin each command with that line and &&"
            )


def refuse_table(path: str, lines: Sequence[str]) -> None:
    """Raises Failed if the lines of a .csv or .tsv file begin with a header, which would become a job."""
    if not path.lower().endswith((".csv", ".tsv")):
        return
    if re.fullmatch("sep=.?", lines[0]) and len(lines) > 1:  # a line for Excel, before the header
        lines, skipped = lines[1:], 2
    else:
        skipped = 1
    separator = max(",;\t", key=lines[0].count)
    names = [cell.strip(' "') for cell in lines[0].split(separator)]
    word = lines[0].split(" ")[0]
    # Commands that were saved as such a file have paths or options, or begin with the same program.
    is_command = (
        not all(re.fullmatch(r"([^\W\d][\w ()\[\]/%.-]*)?", name) and " -" not in name for name in names)
        or any(line.split(" ")[0] == word for line in lines[1:])
        or (len(names) == 1 and (" " in names[0] or "/" in word or shutil.which(word)))
    )
    if is_command:
        return
    columns = [(re.sub(r"\W+", "-", name), number) for number, name in enumerate(names, 1) if name]
    options = " ".join(f'"{" " * bool(place)}--{name} " ${n}' for place, (name, n) in enumerate(columns[:COLUMNS_MAX]))
    field = "\\t" if separator == "\t" else separator
    raise Failed(
        f"{path} is a table with a header, but each line of a sweep is a command. Make commands of it, as with: "
        f"awk -F'{field}' 'NR > {skipped} {{print \"python train.py \" {options}}}' {shlex.quote(path)} "
        "| raftkv job submit --sweep NAME"
    )


def job_ids(sweep: str, payloads: Sequence[str]) -> list[str]:
    """Derives each id from the payload's hash, so that it stays the same when lines are added, removed or moved."""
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
    """Formats a summary, such as `40 of 100 ended: 38 succeeded, 2 failed, 8 running, 52 queued`."""
    order = ("succeeded", "failed", "timed_out", "cancelled", "unknown", "blocked", "running", "queued", "submitted")
    counts = ", ".join(f"{count} {state}" for state in order if (count := getattr(summary, state)))
    return f"{summary.ended} of {summary.total} ended" + (f": {counts}" if counts else "")


def with_bar(summary: JobSummary) -> str:
    """The summary line after a progress bar with # for successes, x for other outcomes, and > for running jobs."""
    total = max(summary.total, 1)
    ended = BAR_WIDTH * summary.ended // total
    # Round up, so that one failure among thousands of jobs still shows in the bar.
    bad = -(-BAR_WIDTH * (summary.ended - summary.succeeded) // total)
    running = -(-BAR_WIDTH * summary.running // total)
    bar = "#" * (ended - bad) + "x" * bad + ">" * running
    return f"[{bar[:BAR_WIDTH]:.<{BAR_WIDTH}}] {summary_line(summary)}"


def why_none_runs(jobs: Jobs, labels: Mapping[str, str]) -> str:
    """Why the first waiting job with these labels does not run; "" if there is none."""
    waiting = jobs.list(state="queued", labels=labels, limit=1) or jobs.scan(state="submitted", labels=labels)
    first = min((job for job in waiting if not job.is_recurring), key=lambda job: job.order, default=None)
    why = jobs.explain(first.id) if first else ""
    return f"no job runs, and {first.id} waits: {why}" if first and why else ""


class ProgressReport:
    """Shows the progress on standard error: one line that is redrawn on a terminal, and a few plain lines otherwise.

    `why` returns the reason that no job runs. A background thread calls it, because `show` is called only when a job
    changes.
    """

    def __init__(self, why: Callable[[], str] = str) -> None:
        self._why = why
        self._summary = JobSummary()
        self._has_run = False
        """Whether a job has run since the last check."""
        self._writing = threading.Lock()
        self._is_over = threading.Event()
        self._is_redrawn = is_terminal() and os.environ.get("TERM") != "dumb"
        self._last: tuple[int, bool] | None = None

    def __enter__(self) -> "ProgressReport":
        threading.Thread(target=self._explain_once, daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        with self._writing:
            self._is_over.set()
            if self._is_redrawn:
                self._draw("")

    def show(self, summary: JobSummary) -> None:
        with self._writing:
            self._has_run |= bool(
                self._summary.total and (self._summary.running or summary.ended > self._summary.ended)
            )
            self._summary = summary
            self._show(summary)

    def _explain_once(self) -> None:
        """Runs in the background thread: prints the reason the first time that no job has run for IDLE_S seconds."""
        while not self._is_over.wait(IDLE_S):
            with self._writing:
                is_idle = self._summary.total and not (self._has_run or self._summary.running)
                self._has_run = False
            try:
                why = self._why() if is_idle else ""
            except RaftKVError:
                continue  # the wait itself reports an outage
            with self._writing:
                if why and not (self._is_over.is_set() or self._has_run or self._summary.running):
                    if self._is_redrawn:
                        self._draw("")
                    write_message("job", why)
                    self._show(self._summary)
                    return

    def _show(self, summary: JobSummary) -> None:
        # A plain line is printed at each new step, and when the first job has finished without success.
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
