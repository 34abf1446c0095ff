"""Why a command has failed, in one line, and the last lines of its output."""

import re
import signal
from typing import Final

from raftkv.jobs.model.job import Job
from raftkv_cli.jobs.work.supervisor import Ending
from raftkv_cli.output import without_colours

LINES_MAX: Final = 20
LINE_LETTERS_MAX: Final = 500
SIGNALLED: Final = 128
NOT_FOUND: Final = 127
SHELL_EXIT_CODES: Final = {126: "a command is not executable", NOT_FOUND: "a command was not found"}
MISSING_LINES: Final = 3
"""A missing file counts as the cause of a failure only in this many lines at the end of the output."""

_GPU_MEMORY: Final = re.compile(
    r"(CUDA|HIP)( error:)? out of memory|CUDA_ERROR_OUT_OF_MEMORY|CUBLAS_STATUS_ALLOC_FAILED|RESOURCE_EXHAUSTED: Out of"
)
# What launchers, data loaders and shells print when a child was killed, before they exit with a code of their own.
_CHILD_KILLED: Final = re.compile(r"SIGKILL|\bKilled\b")
_MISSING: Final = re.compile(
    r"No such file or directory|: (command )?not found|No module named|can't cd to|cannot open"
)


def cause_of(ending: Ending) -> str:
    """Returns why the command failed, in one line, or "" if it succeeded."""
    if ending.problem or not ending.code:
        return ending.problem
    number = -ending.code if ending.code < 0 else ending.code - SIGNALLED
    name = signal.Signals(number).name if number in set(signal.Signals) else ""
    how = f"killed by {name or f'signal {number}'}" if ending.code < 0 else f"exit code {ending.code}"
    if ending.had_memory_kill and (name == "SIGKILL" or _CHILD_KILLED.search(ending.tail)):
        return f"out of memory: the kernel has killed a process ({how})"
    if _GPU_MEMORY.search(ending.tail):
        return f"out of GPU memory ({how})"
    if ending.code in SHELL_EXIT_CODES:
        return f"{how} ({SHELL_EXIT_CODES[ending.code]})"
    if name == "SIGPIPE":
        return f"{how} (a program has written to a closed pipe, as before `| head`; `|| true` allows that)"
    return f"{how} (as after {name})" if name and ending.code > 0 else how


def advice_on_missing_file(ending: Ending, job: Job, machine: str, own_directory: str) -> str:
    """Returns where a job without --here ran, if it has failed for a missing file or command. Otherwise "".

    The text continues the job's error. `own_directory` is that of the worker.
    """
    is_here = bool(job.directory) and "PATH" in job.env
    lines = ending.problem or "\n".join(last_lines(ending.tail).split("\n")[-MISSING_LINES:])
    if is_here or lines.startswith("cannot enter") or not (ending.code == NOT_FOUND or _MISSING.search(lines)):
        return ""
    path = "" if "PATH" in job.env else " with the worker's PATH"
    return (
        f"; it ran in {job.directory or own_directory} on {machine}{path}: submit it with --here to use your own "
        "directory and environment"
    )


def advice_on_silent_step(ending: Ending, job: Job) -> str:
    """Explains a failure without any output, which can come from a step that was not meant to matter. Otherwise ""."""
    has_steps = re.search(r"[;|\n]", job.payload) and not re.search(r"^#!|^\[|\bexit\b", job.payload)
    if ending.tail or not (has_steps and 0 < ending.code < SIGNALLED):
        return ""
    return "; the job stops at the first step that fails: `|| true` allows that, and `set -x` shows the steps"


def last_lines(tail: str) -> str:
    """Returns the last lines of the output without colours. A progress bar is reduced to its final state."""
    lines = [line.rstrip("\r").rpartition("\r")[2] for line in without_colours(tail).rstrip().split("\n")]
    return "\n".join(line[:LINE_LETTERS_MAX] for line in lines[-LINES_MAX:])
