"""What can be told about a job's `#SBATCH` lines without Slurm. Each function returns a problem in words, or ""."""

import os
import re
import shlex
from contextlib import suppress
from typing import Final, Sequence

from raftkv.common.limits import KIB
from raftkv.jobs.model.job import Job
from raftkv.jobs.model.resources import user_resources
from raftkv.jobs.placement.dispatchers import SLURM, DispatcherRecord, cannot_run
from raftkv_cli.jobs.scripts import directives, shell_lines
from raftkv_cli.jobs.scripts.directives import Directive
from raftkv_cli.jobs.scripts.unusable import Unusable, check_script

HEAD_BYTES: Final = 64 * KIB
SHELLS: Final = ("bash", "sh", "zsh", "source", ".", "exec", "srun")
"""These run the script in their first argument, and take its `#SBATCH` lines for comments."""
_PLAIN_START: Final = re.compile(r"([\w./-]+) ")


def why_refused(job: Job, dispatchers: Sequence[DispatcherRecord]) -> str:
    """Why all these dispatchers would refuse the job's own `#SBATCH` lines."""
    refusal = ""
    for one in dispatchers:
        if one.executor != SLURM:
            return ""
        try:
            check_script(job.payload)
            own = directives.on_cluster(directives.parse(job.payload)[0], one.cluster)
            directives.combine([], own, user_resources(job.resources))
            return ""
        except Unusable as error:
            refusal = cannot_run(error)
    return refusal


def why_stopped_early(job: Job) -> str:
    with suppress(Unusable):
        time = directives.value_of(directives.parse(job.payload)[0], "time")
        if 60 * directives.minutes_of(time) < job.run_limit:
            return f"its own --time={time} is shorter than its --run-limit, so Slurm stops it first"
    return ""


def why_only_for_slurm(job: Job) -> str:
    """Which `#SBATCH` line of the payload a worker or a pod would ignore."""
    if "#SBATCH" not in job.payload:
        return ""
    advice = "use a queue of `raftkv job dispatch slurm`, or replace such lines by --resources and --run-limit"
    try:
        ignored = _not_repeated(directives.parse(job.payload)[0], [], job)
    except Unusable as error:
        return f"{error}; only Slurm reads #SBATCH lines"
    ignored = [each for each in ignored if not _holds_anyway(each, job)]
    return f"only Slurm would obey `{ignored[0]}`: {advice}" if ignored else ""


def _holds_anyway(directive: Directive, job: Job) -> bool:
    if directive.name in ("nodes", "ntasks", "ntasks-per-node"):
        return directive.value == "1"
    return {"time": job.run_limit > 0, "requeue": True, "no-requeue": job.attempts_max == 1}.get(directive.name, False)


def why_misplaced(job: Job) -> str:
    """Which `#SBATCH` line of the payload even Slurm would ignore."""
    with suppress(Unusable):
        commands = directives.parse(job.payload)[1] if "\n#SBATCH" in job.payload else ""
        # A script that writes another batch script has such lines in a here-document or a string.
        if (late := re.search(r"^#SBATCH.*", commands, re.MULTILINE)) and not re.search(r"<<|\bsbatch\b", commands):
            return f"sbatch would ignore `{late[0]}`, because it follows the first command: move it up, or remove it"
    return ""


def why_submission_only(job: Job) -> str:
    if not shell_lines.only_calls_sbatch(job.payload):
        return ""
    return (
        "the job would only submit another batch job, and succeed before that has run: submit the script itself, "
        "with `- < FILE`, or add --wait to sbatch"
    )


def why_script_is_misread(job: Job, *, is_in_slurm: bool) -> str:
    """Which `#SBATCH` lines would be ignored in the script that the job's first command runs.

    People run their batch scripts on other machines on purpose. There, only a missing GPU or array changes the work.
    """
    try:
        own, rest = directives.parse(job.payload)
    except Unusable:
        return ""
    if not (script := _first_program(rest)):
        return ""
    problem = f"{script} would run as a command, so its #SBATCH lines would be ignored"
    try:
        found = _directives_in(os.path.join(os.path.expanduser(job.directory), script))
    except Unusable as error:
        return f"{problem}, and {error}"
    ignored = _not_repeated(found, own, job)
    if not is_in_slurm:
        needs_gpu = any(each.resource == "gpu" for each in ignored)
        return f"{problem}: ask for its GPUs with --resources gpu=NUMBER, or gpu=0 for none" if needs_gpu else ""
    if not ignored:
        return ""
    options = shlex.join(word for each in ignored for word in ("--sbatch", _as_option(each)))
    return f"{problem}: submit it with `- < {shlex.quote(script)}`, or if it needs arguments, add {options}"


def _first_program(commands: str) -> str:
    """The program or script that the first command after any settings runs, or ""."""
    # Parsing each line in full would be a third of the time that it takes to submit a large sweep.
    plain = _PLAIN_START.match(commands)
    if plain and plain[1] not in SHELLS and not shell_lines.MAY_BE_NO_JOB.match(commands):
        return plain[1]
    first = next((words for words in shell_lines.commands_of(commands) if not shell_lines.is_setting(words)), [])
    return next((word for word in first if word not in SHELLS), "")


def _not_repeated(found: Sequence[Directive], obeyed: Sequence[Directive], job: Job) -> list[Directive]:
    """Those of `found` that matter to the work, and that neither `obeyed` nor the job's resources replace."""
    has = {_key(each) for each in obeyed} | job.resources.keys()
    return [each for each in found if _key(each) not in has and each.name not in directives.COSMETIC]


def _key(directive: Directive) -> str:
    return directive.resource or (directive.name[:2] if directive.name.startswith("-") else directive.name)


def _as_option(directive: Directive) -> str:
    """The value of --sbatch for a directive."""
    if directive.name.startswith("-"):  # a letter whose long name is not known here
        return "".join(directive.words)
    return directive.name + (directive.value and f"={directive.value}")


def _directives_in(path: str) -> list[Directive]:
    """The directives of a script. Raises Unusable."""
    with suppress(OSError, ValueError):
        if os.path.isfile(path):
            with open(path, "rb") as file:
                return directives.parse(file.read(HEAD_BYTES).decode("utf-8-sig", "replace"))[0]
    return []
