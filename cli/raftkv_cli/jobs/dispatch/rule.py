"""What to do about one job and its launches. There is no I/O and no clock here.

- Nothing that happens before the claim uses an attempt, so no exit code or reason has to be understood.
- A claim is freed only when its launch has ended, or has been missing for longer than it can take to stop.
  The dispatcher also asks a missing pod, and waits again if that answers.
- A launch whose command runs is never removed. It stops by itself when its job is cancelled.
"""

from typing import Final, Literal, NamedTuple, Sequence

from raftkv.jobs.model.job import QUEUED, RUNNING, Job
from raftkv.jobs.model.run_ends import Blame

State = Literal["pending", "starting", "stuck", "running", "leaving", "missing", "ended"]
"""A pending launch has no node yet. A stuck one will probably never start. A leaving one is being stopped."""

FIRST_PAUSE_S: Final = 5.0
PAUSE_S_MAX: Final = 240.0
"""Slurm forgets a batch job after five minutes, and with it the reason for a longer pause."""
STUCK_S: Final = 300.0
REPORT_S: Final = 30.0
"""The time that a missing launch has for its report, after its grace period."""
CAUSE_S: Final = 15.0
"""How long the cause of a launch that has reported is awaited. That cause can still use the job's last attempt."""
NOT_STOPPED: Final = "its last attempt has not stopped yet"


class Launch(NamedTuple):
    id: str
    """It is never used again. The launch claims its job under the name MACHINE:ID."""
    job_id: str
    order: int
    """Tells the launch's job from a removed one with the same id."""
    state: State
    text: str
    """The launch and its state, in the executor's words."""
    cause: str = ""
    """Why the executor has stopped it, if the launch cannot find that out by itself."""
    log: str = ""
    """The path of its output, once it has ended."""
    handle: str = ""
    """What the executor needs to remove it. Empty if it cannot be removed."""
    has_failure_log: bool = False
    """It has failed and occupies no resources, and its removal would delete its log."""
    blame: Blame = "unknown"
    """Who is behind the `cause`."""
    may_get_cause: bool = False
    """The executor may be stopping it, and has not said why yet."""
    is_unreachable: bool = False
    """The executor has lost contact with its node. It may still run there."""
    link: str = ""
    """How its job refers to it, if that leads nowhere after its removal."""
    age_s: float = 0.0
    """For how long this process has seen it in this state, and with or without the claim."""


class Situation(NamedTuple):
    job: Job | None
    """None unless the job is queued or running."""
    launches: Sequence[Launch] = ()
    """The oldest comes first."""
    holder: str = ""
    """The id of the launch or other worker that has a claim, even a cancelled one."""
    obstacle: str = ""
    """Why the job is to have no pending launch."""
    failures: int = 0
    """How many launches in a row were refused, or have ended without a claim."""


class Step(NamedTuple):
    kind: Literal["start", "report", "fail", "remove"]
    text: str = ""
    launch: Launch | None = None


def launch_id_of(worker: str) -> str:
    return worker.rpartition(":")[2]


def unused_launches(job: Job | None, launches: Sequence[Launch]) -> list[Launch]:
    """The launches of a queued job that have not claimed it."""
    if job is None or job.state != QUEUED or not launches:
        return []
    used = {launch_id_of(entry["who"]) for entry in job.history if entry["state"] == RUNNING}
    return [launch for launch in launches if launch.order == job.order and launch.id not in used]


def has_run(job: Job | None, launch: Launch) -> bool:
    """Whether the launch has claimed its job. For a job that is neither queued nor running, that is a guess."""
    if job is None:
        return launch.state == "ended"
    return any(entry["state"] == RUNNING and launch_id_of(entry["who"]) == launch.id for entry in job.history)


def pause_s(failures: int) -> float:
    """The pause doubles with each failure. The exponent is limited, because a float could overflow."""
    return min(FIRST_PAUSE_S * 2.0 ** min(max(failures - 1, 0), 30), PAUSE_S_MAX)


def decide(situation: Situation, *, grace_s: float, keep_s: float) -> list[Step]:
    """`grace_s` is the executor's time between SIGTERM and SIGKILL. Failed launches are kept for `keep_s`."""
    job, launches, holder, obstacle, _ = situation
    unused = unused_launches(job, launches)
    awaited = _awaited(unused, situation)
    steps = []
    is_stopping = False
    for launch in launches:
        if launch.id == holder:
            if launch.state == "ended" or (launch.state == "missing" and launch.age_s >= grace_s + REPORT_S):
                return [Step("fail", launch.text, launch)]
        elif launch.may_get_cause and launch.age_s < CAUSE_S and has_run(job, launch):
            is_stopping = True
        elif launch is not awaited and launch.handle and launch.state in ("pending", "starting", "stuck", "ended"):
            is_kept = launch.has_failure_log and launch not in unused and launch.age_s < keep_s
            if not is_kept:
                steps.append(Step("remove", launch.text, launch))
    if job is None or job.state != QUEUED:
        return steps
    if holder:
        texts = [launch.text for launch in launches if launch.id == holder]
        return [*steps, Step("report", ": ".join([NOT_STOPPED, *texts]))]
    if awaited:
        return [*steps, Step("report", awaited.text, awaited)]
    obstacle = obstacle or (NOT_STOPPED if is_stopping else "")
    return [*steps, Step("report", obstacle) if obstacle else Step("start")]


def _awaited(unused: Sequence[Launch], situation: Situation) -> Launch | None:
    """The launch that keeps a queued job from getting another. Two dispatchers choose the same one."""
    candidates = [
        *(launch for launch in unused if launch.state in ("running", "starting")),
        *(launch for launch in unused if launch.state == "pending" and not situation.obstacle),
        *(launch for launch in unused if launch.state == "stuck" and launch.age_s < STUCK_S),
        *(launch for launch in unused[-1:] if launch.state == "ended" and launch.age_s < pause_s(situation.failures)),
    ]
    return candidates[0] if candidates else None
