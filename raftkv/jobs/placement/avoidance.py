"""Which machines a job stays away from because of failures. The placer and all other workers use this one rule.

A broken machine is free most of the time, and would use up the attempts of every job. So a job prefers the machines
with the least against them, and waits for those. From the strongest to the weakest:
1. The machine is set aside (worker/failing_machines.py).
2. The job has failed on the machine.
3. The machine has failed as many attempts in a row, of any jobs, as the job has left. This does not hold up a first
   attempt, because only a success there can show that the machine works.
The jobs themselves may be faulty, so 2 and 3 hold for one minute. They hold longer only for a *suspect* machine: a job
that has failed there has succeeded elsewhere, or `is_evidence` has found that its sweep runs well elsewhere.
"""

import re
from types import MappingProxyType
from typing import Collection, Final, Mapping, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.jobs.model.job import QUEUED, RUNNING, TRACE, Job, machine_of

ELSEWHERE_S: Final = 60.0
"""How long a failure keeps a job from a machine that is not suspect."""
OUTLAST_FACTOR: Final = 2.0
OUTLAST_S: Final = 10.0
"""A job runs well once it has run OUTLAST_FACTOR times as long as an attempt that has failed, and this much longer."""
TOGETHER_S: Final = 1.0
"""Jobs of equal resources that one client submits within this time are submitted together."""
NAMES_LISTED: Final = 10

_NUMBER: Final = re.compile(r"-?\d[\d.]*(?:e[-+]?\d+)?")


class Failures(NamedTuple):
    """What a queue knows of the failures on its machines."""

    set_aside: Collection[str] = ()
    in_a_row: Mapping[str, int] = MappingProxyType({})
    """How many attempts in a row have failed on each machine."""
    suspects: Collection[str] = ()

    def avoided(
        self, machines: Sequence[str], workers: int, failed_on: Collection[str], retries: int, is_late: bool = False
    ) -> set[str]:
        """The machines that a job does not use. At least `workers` elements of `machines` are left.

        `machines` has the machine of each worker that could run the job. See `retries_of` and `is_late` for the rest.
        """
        failing = {machine: count for machine, count in self.in_a_row.items() if count >= retries} if retries else {}
        if is_late:
            failed_on = [machine for machine in failed_on if machine in self.suspects]
            failing = {machine: count for machine, count in failing.items() if machine in self.suspects}
        doubtful = {*self.set_aside, *failed_on, *failing}
        if not doubtful or len(machines) <= workers:
            return set()
        ranked = sorted(
            ((machine in self.set_aside, machine in failed_on, failing.get(machine, 0)), machine)
            for machine in machines
            if machine in doubtful
        )
        needed = workers - (len(machines) - len(ranked))
        return {machine for against, machine in ranked if needed <= 0 or against > ranked[needed - 1][0]}

    def holds_back(self, job: Job) -> bool:
        """Whether a queued job has outlasted its minute, and has failed on a machine that is suspect."""
        return job.state == QUEUED and is_late(job) and any(machine in self.suspects for machine in job.failed_on)

    def explain(self, job: Job, avoided: Collection[str]) -> str:
        """The sentences that say why a job does not use these machines, each with a space before it."""
        aside = {machine for machine in avoided if machine in self.set_aside}
        suspects = {machine for machine in avoided if machine in self.suspects} - aside
        others = {*avoided} - aside - suspects
        reasons = {
            "For up to a minute it does not go back to {}, where it has failed.": others.intersection(job.failed_on),
            "For up to a minute it avoids {}, where the latest jobs have failed.": others.difference(job.failed_on),
            "It avoids {}, where jobs fail that run well elsewhere, until a job succeeds there or you run "
            "`raftkv job reinstate`.": suspects,
            "Set aside, because jobs have failed there and then succeeded elsewhere: {}.": aside,
        }
        return "".join(" " + text.format(listed_machines(sorted(names))) for text, names in reasons.items() if names)


def listed_machines(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_LISTED} more" if len(names) > NAMES_LISTED else ""
    return ", ".join(names[:NAMES_LISTED]) + more


def failed_attempts(job: Job) -> str:
    """Name the failed attempts of a waiting job, which must have some."""
    where = f" on {listed_machines(sorted(job.failed_on))}" if job.failed_on else ""
    return f"{job.attempt} of {job.attempts_max} attempts failed{where}"


def retries_of(job: Job) -> int:
    """How many attempts a waiting job has left if one has failed already, and otherwise 0."""
    return job.attempts_max - job.attempt if job.attempt else 0


def queued_at(job: Job) -> float:
    """The wall-clock time at which a queued job was last queued."""
    return float(job.history[-1]["when"]) if job.history else 0.0


def is_minute_over(since: float) -> bool:
    """Whether a minute has passed since a time of another client's clock. A wrong clock makes it two at most."""
    return abs(time() - since) >= ELSEWHERE_S


def is_late(job: Job) -> bool:
    """Whether a job has been queued for more than a minute since an attempt failed."""
    return job.attempt > 0 and is_minute_over(queued_at(job))


def fails_repeatedly(in_a_row: int, own_failures: int) -> bool:
    """Whether a machine has failed often enough for `is_evidence`. One failure is chance, also in a good sweep.

    `own_failures` counts the job's attempts there, because not every failure is reported by a worker that lives on.
    """
    return own_failures > 1 or (own_failures == 1 and in_a_row > 1)


def is_evidence(other: Job, job: Job, failed_after_s: float) -> bool:
    """Whether `other` shows that the machine is at fault on which an attempt of `job` has failed after this time.

    In a sweep of long jobs it takes hours until a job that has failed can succeed elsewhere, and by then the broken
    machine would have failed all the others. The jobs of the sweep that got a good machine are the only sign.
    """
    if other.state != RUNNING or not other.history or any(machine_of(one) in job.failed_on for one in other.owners):
        return False
    began = other.history[-1]["when"]
    return time() - began >= OUTLAST_FACTOR * failed_after_s + OUTLAST_S and _are_of_one_sweep(job, other, began)


def _are_of_one_sweep(job: Job, other: Job, began: float) -> bool:
    """Whether two jobs run the same program, as far as the queue can tell. `other` has started at `began`."""
    labels, others = ({name: text for name, text in one.labels.items() if name not in TRACE} for one in (job, other))
    if job.owner != other.owner or labels.keys() != others.keys():
        return False
    values = sorted({*labels.values(), *others.values()} - {""}, reverse=True)  # "bert-large" comes before "bert"
    if (labels and labels == others) or _program_of(job, values) == _program_of(other, values):
        return True
    first, second = job.history[0], other.history[0]
    if first["who"] != second["who"] or first["when"] >= began:
        return False
    # The jobs of one call have one time. Separate calls of a script may submit a training and then a faulty sweep.
    apart_s = abs(first["when"] - second["when"])
    return bool(apart_s == 0 or (apart_s < TOGETHER_S and job.resources == other.resources))


def _program_of(job: Job, label_values: Sequence[str]) -> str:
    """A job's payload without its parameters, which are numbers and the values of labels as whole words."""
    text = job.payload
    for value in label_values:
        text = re.sub(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", "0", text)
    return _NUMBER.sub("0", text)
