"""What `raftkv job submit` can tell about a job's `#SBATCH` lines, before a dispatcher has seen the job."""

import os
import shlex
from contextlib import suppress
from typing import Final, Iterator, Sequence

from raftkv.common.limits import KIB
from raftkv.jobs.model.job import Job
from raftkv.jobs.model.resources import user_resources
from raftkv.jobs.placement.dispatchers import SLURM, DispatcherRecord, cannot_run
from raftkv_cli.jobs.dispatch import directives
from raftkv_cli.jobs.dispatch.directives import Directive
from raftkv_cli.jobs.dispatch.executor import Unusable, check_script

HEAD_BYTES: Final = 64 * KIB
SHELLS: Final = ("bash", "sh", "zsh", "source", ".", "exec", "srun")
"""These run the script in their first argument, and take its `#SBATCH` lines for comments."""


def why_refused(job: Job, dispatchers: Sequence[DispatcherRecord]) -> str:
    """Why all these dispatchers would refuse the job's own `#SBATCH` lines, or ""."""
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


def ignored_parts(job: Job) -> Iterator[str]:
    """What the user has said, but what will have no effect in Slurm."""
    try:
        own, commands = directives.parse(job.payload)
    except Unusable:
        return
    time = directives.value_of(own, "time")
    if 60 * directives.minutes_of(time) < job.run_limit:
        yield f"its own --time={time} is shorter than its --run-limit, so Slurm stops it first"
    words = _first_words(commands)
    if words[:1] == ["sbatch"]:
        yield "the job only submits another batch job, and succeeds at once: submit the script itself, with `- < FILE`"
    elif script := next((word for word in words if word not in SHELLS), ""):
        has = {_key(each) for each in own} | job.resources.keys()
        problem = f"{script} runs as a command, so Slurm ignores its #SBATCH lines"
        try:
            found = _directives_in(os.path.join(os.path.expanduser(job.directory), script))
        except Unusable as error:
            yield f"{problem}, and {error}"
            return
        if ignored := [each for each in found if _key(each) not in has and each.name not in directives.COSMETIC]:
            options = shlex.join(word for each in ignored for word in ("--sbatch", _as_option(each)))
            yield f"{problem}: submit it with `- < {shlex.quote(script)}`, or if it needs arguments, add {options}"


def _first_words(commands: str) -> list[str]:
    with suppress(ValueError):
        return shlex.split(commands.partition("\n")[0][:HEAD_BYTES])
    return []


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
