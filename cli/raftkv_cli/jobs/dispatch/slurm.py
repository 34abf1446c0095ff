"""Launches as batch jobs. Each run of a batch job that Slurm requeues is a launch of its own.

The comment of a batch job proves whose it is, because a payload may choose the name.
"""

import os
import re
import shlex
import shutil
import sys
from typing import Callable, Final, Hashable, Mapping, Sequence
from urllib.parse import quote, unquote

from raftkv.jobs.model.job import Job, machine_of
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.jobs.dispatch import directives, squeue
from raftkv_cli.jobs.dispatch.directives import Directive, directive, value_of
from raftkv_cli.jobs.dispatch.executor import (
    Assignment,
    ExecutorError,
    Unusable,
    check_script,
    claim_words,
    digest,
    output_of,
)
from raftkv_cli.jobs.dispatch.rule import Launch, State, launch_id_of
from raftkv_cli.jobs.dispatch.squeue import BatchJob, slurm

NAME_CHARACTERS_MAX: Final = 100
"""A job's name can become a part of the name of its log."""
_SETTINGS: Final = ("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT")
_IS_FULL: Final = b"sleeping and retrying"
"""sbatch says this at MaxJobCount, and would then block the dispatcher for minutes."""


class Slurm:
    def __init__(
        self,
        template: str,
        queue: str,
        ttl_s: float,
        variables: Mapping[str, str],
        endpoints: CommandEndpoints,
        say: Callable[[str], None],
    ) -> None:
        """With `variables`, a launch reaches raftkv until its members move. Raises Unusable."""
        self._endpoints = endpoints
        self.grace_s = 0.0
        self._queue = queue
        self._ttl_s = ttl_s
        self._say = say
        self._version = digest(template)
        self._directives, self._commands = directives.parse(template)
        self._first_line = template.partition("\n")[0] if template.startswith("#!") else "#!/bin/bash"
        if not re.search(r"\b(ba|da|k|z)?sh\b", self._first_line):
            raise Unusable(f"it must be a script for sh or bash, and begins with `{self._first_line}`")
        if re.search(r"^#SBATCH", self._commands, re.MULTILINE):
            raise Unusable("sbatch would ignore an #SBATCH line after the first command: move it up")
        if re.search(r"^[^#\n]*raftkv job claim|^apiVersion:", self._commands, re.MULTILINE):
            raise Unusable("it must have only #SBATCH lines and commands that prepare a job; the claim is added")
        for name in {"SBATCH_ARRAY_INX", "SBATCH_WAIT", "SBATCH_CLUSTERS"} & os.environ.keys():
            raise Unusable(f"sbatch would add {name} to it: unset that variable")
        # The dispatcher may run in a batch job, whose allocation must not reach the `srun` of another.
        of_allocation = "SLURM_" if "SLURM_JOB_ID" in os.environ else "SLURM_MEM_PER_"
        kept = [name for name in os.environ if name.startswith(_SETTINGS) or not name.startswith(of_allocation)]
        self._environment = {**{name: os.environ[name] for name in kept}, **variables}

    def connect(self) -> str:
        try:
            output_of("bash", "-n", given=self._commands)
        except ExecutorError as error:
            raise Unusable(str(error)) from None
        settings = dict(re.findall(r"^(\w+) *= *(\S+)", slurm("scontrol", "show", "config"), re.MULTILINE))
        self.grace_s = float(settings.get("KillWait", 30))
        try:
            self._sbatch(directives.combine(self._directives, [], {}), "true", "--test-only")
        except ExecutorError as error:
            if re.search(r"invalid|unrecognized|ambiguous|requires an argument|exclusive", str(error), re.IGNORECASE):
                raise Unusable(str(error)) from None
            # The partition may be drained, or the site may require something that each job adds.
            self._say(f"Slurm would not run the template alone just now: {error}")
        return f"{settings.get('ClusterName')} {os.getuid()}"

    def demand(self, job: Job) -> Hashable:
        check_script(job.payload)
        return frozenset(each.words for each in self._directives_of(job) if each.name not in directives.COSMETIC)

    def _directives_of(self, job: Job) -> list[Directive]:
        return directives.combine(self._directives, directives.parse(job.payload)[0], job.resources)

    def launches(self, scope: str, holders: Mapping[str, str]) -> list[Launch]:
        # A claim proves the ownership too, even if somebody has changed the comment.
        claimed = {launch_id_of(worker).rpartition("/")[0]: job_id for job_id, worker in holders.items()}
        members = set(map(_tag, self._endpoints.view.member_addresses()))
        found = []
        for batch in squeue.batch_jobs("--me"):
            launch_id = f"{scope}/{batch.id}/{batch.run}"
            if job_id := claimed.get(f"{scope}/{batch.id}"):
                found.append(_holding(batch, job_id, holders[job_id]))
                if found[-1].id == launch_id:
                    continue
            mark = re.match(rf"raftkv:{scope}:(\w+):(\d+):(\S+)", batch.comment)
            # Slurm keeps a record of some refusals, which lacks the words of sbatch.
            if mark and (batch.has_run or batch.state != "FAILED"):
                launch = _launch(batch, launch_id, unquote(mark[3]), int(mark[2]))
                version, *tags = mark[1].split("_")  # A batch job of 0.9.0 has no tags.
                if launch.state == "pending" and version != self._version:
                    launch = launch._replace(state="stuck", text=f"{launch.text}, and has an older template")
                elif launch.state == "pending" and tags and members and members.isdisjoint(tags):
                    # Its variables were fixed by sbatch, so it would get its nodes and never reach the cluster.
                    launch = launch._replace(state="stuck", text=f"{launch.text}, and has only outdated endpoints")
                found.append(launch)
        return found

    def start(self, job: Job, scope: str) -> None:
        own = self._directives_of(job)
        defaults = [directive("job-name", quote(job.id)[:NAME_CHARACTERS_MAX]), directive("open-mode", "append")]
        version = "_".join([self._version, *map(_tag, self._endpoints.addresses())])
        mark = f"raftkv:{scope}:{version}:{job.order}:{quote(job.id)}"
        options = [f"--comment={mark} {value_of(own, 'comment')}".rstrip()]
        exported = self._environment.get("SBATCH_EXPORT", value_of(own, "export", "ALL")).split(",")
        if "ALL" not in map(str.upper, exported):
            names = [name for name in self._environment if name.startswith("RAFTKV_")]
            options.append("--export=" + ",".join(names + [n for n in exported if n.upper() not in ("NONE", "NIL")]))
        claim = claim_words(job, self._queue, self._ttl_s, Assignment("slurm", scope, job.order, self.grace_s))
        # With --export=NONE, the batch job lacks the dispatcher's PATH.
        own_folder = shlex.quote(os.path.dirname(os.path.abspath(shutil.which("raftkv") or sys.argv[0])))
        command = f'command -v raftkv >/dev/null || PATH="$PATH":{own_folder}\nexec {shlex.join(claim)}'
        self._sbatch([*defaults, *own], command, *options)

    def _sbatch(self, lines: Sequence[Directive], command: str, *options: str) -> None:
        # `set -a` hands the template's variables and functions, such as `conda`, to the payload.
        script = "\n".join([self._first_line, *map(str, lines), "set -a", self._commands, command, ""])
        environment = self._environment | self._endpoints.moved_variables()
        output_of("sbatch", *options, given=script, environment=environment, hopeless=_IS_FULL)

    def remove(self, handle: str) -> None:
        slurm("scancel", "--state=PENDING", handle)


def _tag(endpoint: str) -> str:
    """A short name of an endpoint, for the comment of a batch job."""
    return digest(endpoint)[:4]


def _launch(batch: BatchJob, launch_id: str, job_id: str, order: int) -> Launch:
    # A cancelled batch job keeps the reason for which it was pending.
    reason = "" if batch.reason == "None" or batch.state == "CANCELLED" else batch.reason
    if batch.state not in squeue.ENDED:
        text = f"Slurm job {batch.id} is {batch.state}" + (reason and f" ({reason})")
        if batch.state not in squeue.WAITING:
            return Launch(launch_id, job_id, order, "running", text)
        # Slurm holds a batch job for ever after a node has failed to start it.
        state: State = "stuck" if re.search("requeued.held|MaxRequeue", reason) else "pending"
        return Launch(launch_id, job_id, order, state, text, handle=batch.id)
    details = ", ".join(filter(None, (reason, batch.exit)))
    log = batch.log if batch.has_run else ""
    text = f"Slurm job {batch.id} ended as {batch.state}" + (details and f" ({details})") + (log and f"; see {log}")
    cause = batch.cause if batch.cause == squeue.OUT_OF_MEMORY else ""
    return Launch(launch_id, job_id, order, "ended", ": ".join(filter(None, (batch.cause, text))), cause, log)


def _holding(batch: BatchJob, job_id: str, worker: str) -> Launch:
    """The run of a batch job that has claimed its job."""
    launch_id = launch_id_of(worker)
    is_requeued = batch.state in squeue.WAITING or not launch_id.endswith(f"/{batch.run}")
    if not is_requeued or batch.state == "COMPLETING":  # A requeued batch job completes first, and may still save.
        return _launch(batch, launch_id, job_id, 0)
    cause = squeue.LOST_NODE if squeue.is_any_down(machine_of(worker)) else batch.cause
    text = f"Slurm job {batch.id} was killed and requeued; see {batch.log}"
    return Launch(launch_id, job_id, 0, "ended", ": ".join(filter(None, (cause, text))), log=batch.log)
