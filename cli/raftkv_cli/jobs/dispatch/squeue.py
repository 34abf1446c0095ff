"""Asks Slurm about batch jobs and nodes, for the dispatcher and for a launch."""

import os
import re
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv_cli.jobs.dispatch.executor import ExecutorError, output_of

ENDED: Final = frozenset(
    {"FAILED", "OUT_OF_MEMORY", "TIMEOUT", "NODE_FAIL", "BOOT_FAIL", "DEADLINE", "COMPLETED", "CANCELLED", "PREEMPTED"}
)
WAITING: Final = frozenset(
    {"PENDING", "REQUEUED", "REQUEUE_FED", "REQUEUE_HOLD", "SPECIAL_EXIT", "RESV_DEL_HOLD", "EXPEDITING"}
)
"""In any state that is neither here nor in ENDED, processes may be running."""
PREEMPTED: Final = "preempted"
OUT_OF_TIME: Final = "out of time"
OUT_OF_MEMORY: Final = "out of memory"
LOST_NODE: Final = "lost its node"
_NO_ARRAY_INDEX: Final = "4294967294"
_SYMBOL: Final = re.compile(r"%(\d{0,2})(.)")  # in the pattern of a file name, with the width of a number
_PADDING_MAX: Final = 10
_COLUMNS: Final = "JobID RestartCnt State Reason exit_code PreemptTime BatchHost UserName Name WorkDir StdOut Comment"
_SLUID_COLUMNS: Final = "JobID RestartCnt SLUID"
_SEPARATOR: Final = "\x1f"
"""Names, paths and comments can have any printable character."""


class BatchJob(NamedTuple):
    """The texts of _COLUMNS, and the SLUID."""

    id: str
    run: str
    state: str
    reason: str
    status: str
    preempted_at: str
    host: str
    user: str
    name: str
    folder: str
    output: str
    comment: str
    sluid: str = ""
    """Slurm's unique id of this run. It is read only if `output` contains it."""

    @property
    def has_run(self) -> bool:
        return self.host not in ("", "n/a", "(null)")

    @property
    def cause(self) -> str:
        """Why Slurm stops or has stopped the batch job, as far as this row says."""
        if self.state == "PREEMPTED" or self.preempted_at[:1].isdigit():
            return PREEMPTED
        if self.state in ("TIMEOUT", "DEADLINE") or self.reason == "TimeLimit":
            return OUT_OF_TIME
        return {"OUT_OF_MEMORY": OUT_OF_MEMORY, "NODE_FAIL": LOST_NODE}.get(self.state, "")

    @property
    def exit(self) -> str:
        """Slurm prints CODE:SIGNAL, or nothing. Before 23.02, it printed the wait status."""
        if not (found := re.fullmatch(r"(\d+)(?::(\d+))?", self.status)):
            return ""
        status = int(found[1]) << 8 | int(found[2]) if found[2] else int(found[1])
        if os.WTERMSIG(status & 0xFF):
            return f"signal {os.WTERMSIG(status & 0xFF)}"
        return f"exit code {status >> 8}" if status else ""

    @property
    def log(self) -> str:
        """The path of the output. Most versions of squeue print its pattern."""
        numbers = {"j": self.id, "J": self.id, "A": self.id, "r": self.run, "n": "0", "t": "0"}
        numbers |= {"a": _NO_ARRAY_INDEX, "b": _NO_ARRAY_INDEX[-1]}
        texts = {"%": "%", "x": self.name, "u": self.user, "N": self.host, "s": "batch", "S": self.sluid}

        def expand(found: re.Match[str]) -> str:
            if found[2] in numbers:
                return numbers[found[2]].zfill(min(int(found[1] or 0), _PADDING_MAX))
            return texts.get(found[2]) or found[0]

        pattern = "slurm-%j.out" if self.output in ("", "N/A", "(null)") else self.output
        return os.path.join(self.folder, _SYMBOL.sub(expand, pattern))


def slurm(*words: str) -> str:
    """Run a command of Slurm without the user's filters, which would hide batch jobs that still run."""
    filters = ("SQUEUE_", "SCANCEL_", "SINFO_", "SLURM_TIME_FORMAT")
    return output_of(*words, environment={n: value for n, value in os.environ.items() if not n.startswith(filters)})


def batch_jobs(selection: str) -> list[BatchJob]:
    """Those that an option of squeue selects, oldest first. Slurm lists those that have ended for MinJobAge."""
    found = [BatchJob(*row) for row in _rows(selection, _COLUMNS.split())]
    # Older versions of squeue refuse this column, and their Slurm does not expand %S.
    if any(symbol == "S" for batch in found for _, symbol in _SYMBOL.findall(batch.output)):
        with suppress(ExecutorError):
            sluids = {(batch_id, run): sluid for batch_id, run, sluid in _rows(selection, _SLUID_COLUMNS.split())}
            return [batch._replace(sluid=sluids.get((batch.id, batch.run), "")) for batch in found]
    return found


def _rows(selection: str, columns: list[str]) -> list[list[str]]:
    """The texts of these columns, which begin with JobID and RestartCnt, for each batch job. Raises ExecutorError."""
    format_ = ",".join(f"{name}:{_SEPARATOR}" for name in columns)
    output = slurm("squeue", selection, "--all", "--states=all", "--sort=i", "--noheader", f"--Format={format_}")
    found = []
    for row in output.split(f"{_SEPARATOR}\n")[:-1]:
        first, *others = row.split(_SEPARATOR, len(columns) - 1)
        if len(others) != len(columns) - 1 or not others[0].strip().isdigit():
            raise ExecutorError(f"the output of squeue has an unknown format: {row[:200]!r}")
        found.append([first.rpartition("\n")[2].strip(), *map(str.strip, others)])  # A banner may come first.
    if not found and re.search(r"^\d", output, re.MULTILINE):
        raise ExecutorError(f"the output of squeue has an unknown format: {output[:200]!r}")
    return found


def is_any_down(nodes: str) -> bool:
    """A batch job that was requeued does not say that it has lost a node."""
    with suppress(ExecutorError):
        return bool(slurm("sinfo", "--all", "--noheader", "--states=down", f"--nodes={nodes}", "--format=%N").strip())
    return False


def nodes_and_gpu_models() -> tuple[list[str], list[str]]:
    """The names of all nodes, and the types of their GRES `gpu`. Raises ExecutorError."""
    rows = slurm("scontrol", "--all", "--oneliner", "show", "nodes")
    models = re.findall(r"\bgpu:([\w.+-]+):\d", " ".join(re.findall(r" Gres=(\S+)", rows)))
    return re.findall(r"^NodeName=(\S+)", rows, re.MULTILINE), sorted({*models})


def time_limits() -> dict[str, str]:
    """The MaxTime of each partition, and under "" that of the default one. Raises ExecutorError."""
    found: dict[str, str] = {}
    rows = slurm("scontrol", "--all", "--oneliner", "show", "partitions")
    for name, is_default, time in re.findall(r"^PartitionName=(\S+).* Default=(\w+).* MaxTime=(\S+)", rows, re.M):
        found |= dict.fromkeys((name, "") if is_default == "YES" else (name,), time)
    return found
