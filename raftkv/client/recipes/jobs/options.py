"""What a job is submitted with, and which of that is allowed."""

import json
import os
from dataclasses import KW_ONLY, InitVar, dataclass, fields, replace
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Mapping, Sequence, TypeAlias

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.entry_choice import checked_priority
from raftkv.client.recipes.base.waiting import check_duration
from raftkv.client.recipes.jobs import model as job_model
from raftkv.client.recipes.jobs.label_waits import entry_for, is_label_entry
from raftkv.client.recipes.jobs.model import Job
from raftkv.client.recipes.jobs.resources import DEMAND, checked_resources
from raftkv.client.recipes.jobs.timetable import Timetable
from raftkv.client.sansio.requests import as_integer
from raftkv.errors import InvalidRequest

Payload: TypeAlias = str | Mapping[str, Any] | list[Any] | tuple[Any, ...] | float
CRON_NEEDS_MAX: Final = 32
"""A run and all its entries are written in one transaction."""

RUNS_COMMANDS: Final = {"raftkv.runs": "commands"}
"""The resource of the workers that use the directory and the variables of a job."""


@dataclass(frozen=True, init=False)
class NewJob:
    """A job to submit. All times are in seconds, and 0 is none.

    `payload`: text, or a JSON value, of which the attribute has the JSON text. Raises InvalidRequest for any other.
    `job_id`: submitting the same job with the same id again returns the existing one. `priority`: jobs with a larger
    one are claimed first. `attempts`: the most that it can have. `workers`: how many work on it at once. `labels`: to
    find it by.

    Whose it is. `tenant`: its owner, for lists, for the usage, and for the quotas of a pool. With users it must be the
    user, which is the default, or one of its roles. `priority_class`: its class in the pool of its worker.

    When it starts. `hold`: it waits for `release`. `after`: it waits for so long. `needs`: it waits until the jobs with
    these ids have succeeded. `follows`: it waits until these have ended, also without success. `every`: it does not run
    itself, but so often a new job is made of it, unless the last one has not ended yet. `resources`: what its worker
    must have, such as `{"gpu": "a100", "mem_gb": 40}`: the same text, or at least the number.

    `cron`: as `every`, but at the times of an expression such as "0 6 * * mon-fri", in the time `zone` (default "UTC").
    It needs the extra `cron`. `missed`: after times that were missed, as in an outage, one run is made ("once", the
    default) or none ("skip"). Its `needs` are other jobs with `cron`: each of its runs needs their latest runs.

    Sweeps. `needs_labels`, `follows_labels`: as `needs` and `follows`, for all jobs that have these labels when this
    one is submitted. `max_failures`: when so many jobs with this option and the same labels have failed or timed out,
    those that wait are cancelled.

    When it ends. `run_limit`: the longest time of an attempt. `retry_timed_out`: another attempt follows one that took
    longer, if one is left. `progress_limit`: an attempt has failed when its worker reports no progress for so long.
    `pause`: the time between a failed attempt and the next one, doubled each time. `keep`: it is removed so long after
    it has succeeded or was cancelled, `keep_failed`: after it has failed or timed out.

    For `raftkv job work`, whose payload is a line for the shell or a list of words. `directory`: where the command
    runs. `env`: its further variables, which all who can read the job see. Other workers would ignore these two, so a
    job with one of them also asks for the resource `raftkv.runs`, which that worker has.
    """

    payload: str
    _: KW_ONLY
    job_id: str = ""
    priority: int = 0
    attempts: int = 3
    run_limit: float = 0.0
    workers: int = 1
    labels: Mapping[str, str] | None = None
    hold: bool = False
    after: float = 0.0
    every: float = 0.0
    cron: str = ""
    zone: str = ""
    missed: str = ""
    needs: Sequence[str] = ()
    follows: Sequence[str] = ()
    needs_labels: Mapping[str, str] | None = None
    follows_labels: Mapping[str, str] | None = None
    max_failures: int = 0
    pause: float = 0.0
    keep: float = 0.0
    keep_failed: float = 0.0
    retry_timed_out: bool = False
    progress_limit: float = 0.0
    resources: Mapping[str, object] | None = None
    tenant: str = ""
    priority_class: str = ""
    directory: str | os.PathLike[str] = ""
    env: Mapping[str, object] | None = None

    if not TYPE_CHECKING:
        # `dataclasses.replace` reads each field and InitVar from the old object and passes it to the constructor. So
        # this one tells the constructor which values were copied, and which ones the caller has given.
        _original: InitVar[object] = property(lambda self: self)

    def __init__(
        self,
        payload: Payload,
        *,
        job_id: str = "",
        priority: int = 0,
        attempts: int = 3,
        run_limit: float = 0.0,
        workers: int = 1,
        labels: Mapping[str, str] | None = None,
        hold: bool = False,
        delay: float | None = None,
        every: float = 0.0,
        cron: str = "",
        zone: str = "",
        missed: str = "",
        needs: Sequence[str] = (),
        follows: Sequence[str] = (),
        needs_labels: Mapping[str, str] | None = None,
        follows_labels: Mapping[str, str] | None = None,
        max_failures: int = 0,
        retry_delay: float | None = None,
        keep: float = 0.0,
        keep_failed: float = 0.0,
        retry_timed_out: bool = False,
        progress_limit: float = 0.0,
        resources: Mapping[str, object] | None = None,
        tenant: str = "",
        priority_class: str = "",
        directory: str | os.PathLike[str] = "",
        env: Mapping[str, object] | None = None,
        after: float = 0.0,
        pause: float = 0.0,
        _original: "NewJob | None" = None,
    ) -> None:
        # The fields keep the older names, which pickles and the results of `dataclasses.asdict` have.
        if delay is not None:
            after = _under_new_name("delay", delay, "after", after, _original)
        if retry_delay is not None:
            pause = _under_new_name("retry_delay", retry_delay, "pause", pause, _original)
        arguments = locals()
        vars(self).update({name: arguments[name] for name in _FIELD_NAMES})  # the class is frozen
        self.__post_init__()

    def __post_init__(self, *_: object) -> None:
        object.__setattr__(self, "payload", _payload_text(self.payload))

    @property
    def delay(self) -> float:
        """The seconds for which the job waits before it is queued. `after` is the older name."""
        return self.after

    @property
    def retry_delay(self) -> float:
        """The seconds between the first failed attempt and the next attempt. `pause` is the older name."""
        return self.pause

    def made(self, job_id: str) -> Job:
        """The job with this id, which nobody has submitted yet. Raises InvalidRequest."""
        job_model.check_id(job_id)
        self._check()
        starts_in = self.delay or self.every
        needs, follows = {*self.needs, *entry_for(self.needs_labels)}, {*self.follows, *entry_for(self.follows_labels)}
        job = Job(
            job_id,
            self.payload,
            priority=checked_priority(self.priority),
            attempts_max=as_integer(self.attempts, "attempts"),
            run_limit=float(self.run_limit),
            workers=as_integer(self.workers, "workers"),
            labels=job_model.as_labels(self.labels),
            pause=float(self.retry_delay),
            keep=float(self.keep),
            needs=sorted(needs),
            waits_for=sorted(needs | follows),
            starts=job_model.time_in(starts_in) if starts_in else 0.0,
            every=float(self.every),
            follows=sorted(follows),
            max_failures=as_integer(self.max_failures, "max_failures"),
            keep_failed=float(self.keep_failed),
            retry_timed_out=bool(self.retry_timed_out),
            progress_limit=float(self.progress_limit),
            tenant=_checked_name(self.tenant, "tenant"),
            priority_class=_checked_name(self.priority_class, "priority_class"),
            resources=checked_resources(self.resources) | (RUNS_COMMANDS if self.directory or self.env else {}),
            directory=_checked_directory(self.directory),
            env=_checked_variables(self.env),
        )
        if self.cron != "":
            job = self._with_cron(job)
        elif self.zone or self.missed:
            raise InvalidRequest("zone and missed need a cron")
        if self.hold and not job.is_on_hold:
            raise InvalidRequest("hold cannot be combined with delay (or after), every, cron, needs or follows")
        if job.is_recurring and (self.needs_labels or self.follows_labels):
            raise InvalidRequest("a recurring job cannot have needs_labels or follows_labels")
        return _checked_size(job)

    def _with_cron(self, job: Job) -> Job:
        if self.delay or self.every or self.follows:
            raise InvalidRequest("cron cannot be combined with delay (or after), every or follows")
        if len(job.needs) > CRON_NEEDS_MAX:
            raise InvalidRequest(f"a job with cron can need at most {CRON_NEEDS_MAX} others, not {len(job.needs)}")
        zone, missed = self.zone or "UTC", self.missed or "once"
        if missed not in ("once", "skip"):
            raise InvalidRequest(f"missed must be 'once' or 'skip', not {missed!r}")
        next_run = Timetable(self.cron, zone).after(time())
        return replace(job, cron=" ".join(self.cron.split()), zone=zone, missed=missed, next_run=next_run, waits_for=[])

    def _check(self) -> None:
        attempts, workers = as_integer(self.attempts, "attempts"), as_integer(self.workers, "workers")
        if workers >= DEMAND:
            raise InvalidRequest(f"a job can have fewer than {DEMAND} workers, not {workers}")
        if attempts < 1 or workers < 1:
            raise InvalidRequest(f"a job needs at least 1 attempt and 1 worker, not {attempts} and {workers}")
        for name in ("run_limit", "after", "every", "pause", "keep", "keep_failed", "progress_limit"):
            check_duration(getattr(self, name), name)
        for what, ids in (("needs", self.needs), ("follows", self.follows)):
            if isinstance(ids, str) or len(ids) > job_model.NEEDS_MAX:
                raise InvalidRequest(f"{what} must be a list of at most {job_model.NEEDS_MAX} ids of jobs")
            if self.every and ids:
                raise InvalidRequest(f"every and {what} cannot be combined: a chain of recurring jobs needs cron")
        self._check_sweep()
        if self.retry_timed_out and not self.run_limit:
            raise InvalidRequest("retry_timed_out needs a run_limit")
        if reserved := job_model.LATER_FIELDS.keys() & (self.labels or {}).keys():
            raise InvalidRequest(f"the label {min(reserved)!r} is reserved")

    def _check_sweep(self) -> None:
        for what in ("needs", "follows"):
            labels = getattr(self, f"{what}_labels")
            if labels is not None and not (isinstance(labels, Mapping) and labels):
                raise InvalidRequest(f"{what}_labels must be a dict with at least one label, not {labels!r}")
            if any(is_label_entry(str(other)) for other in getattr(self, what)):
                raise InvalidRequest(f"{what} takes the ids of jobs: pass labels as {what}_labels")
        if as_integer(self.max_failures, "max_failures") < 0:
            raise InvalidRequest(f"max_failures must be 0 (no limit) or more, not {self.max_failures}")
        if self.max_failures and (self.every or self.cron):
            raise InvalidRequest(
                "max_failures cannot be combined with every or cron, because the failures of all runs would add up: "
                "let the recurring job submit a sweep with a new name each time"
            )
        if self.max_failures and not (self.labels or {}).keys() - job_model.TRACE:
            raise InvalidRequest("max_failures needs labels: it counts the failures of the jobs with the same labels")


_FIELD_NAMES: Final = tuple(each.name for each in fields(NewJob))
_options_of: Final = attrgetter(*(option.name for option in fields(NewJob) if option.kw_only))
_DEFAULT_OPTIONS: Final = tuple(option.default for option in fields(NewJob) if option.kw_only)
_DEFAULT_TYPES: Final = tuple(map(type, _DEFAULT_OPTIONS))


def plain_job(job_id: str, payload: Payload) -> Job:
    """As `NewJob(payload).made(job_id)` with a valid id, without the time for checking the default options."""
    return _checked_size(Job(job_id, _payload_text(payload)))


def _under_new_name(name: str, seconds: float, old_name: str, old_seconds: float, original: NewJob | None) -> float:
    """Check a duration that was given under its new name, and return it.

    `original` is the job that `dataclasses.replace` is copying, if any. Raises InvalidRequest if the caller has also
    given another value under the older name.
    """
    check_duration(seconds, name)
    not_given = 0.0 if original is None else getattr(original, old_name)
    if old_seconds not in (not_given, seconds):
        raise InvalidRequest(f"{old_name} is the older name of {name}: give only one of them")
    return seconds


def _checked_name(name: object, what: str) -> str:
    """Raises InvalidRequest."""
    if not isinstance(name, str) or not name.isprintable() or len(name.encode()) > job_model.NAME_BYTES_MAX:
        raise InvalidRequest(f"{what} must be printable text of at most {job_model.NAME_BYTES_MAX} bytes, not {name!r}")
    if name == "*":
        raise InvalidRequest(f"{what} cannot be '*', which stands for all others in the settings of a pool")
    return name


def _checked_directory(directory: object) -> str:
    path = os.fspath(directory) if isinstance(directory, os.PathLike) else directory
    if not isinstance(path, str) or "\0" in path:
        raise InvalidRequest(f"the directory of a job must be a path, not {directory!r}")
    return path


def _checked_variables(env: object) -> dict[str, str]:
    if env is None:
        return {}
    if not isinstance(env, Mapping):
        raise InvalidRequest(f"env must be a dict of names and values, not a {type(env).__name__}")
    for name, value in env.items():
        if not isinstance(name, str) or not name or "=" in name or "\0" in name:
            raise InvalidRequest(f"{name!r} cannot be the name of a variable")
        if name == "CUDA_VISIBLE_DEVICES" or name.startswith("RAFTKV_JOB_"):
            raise InvalidRequest(f"the worker sets {name}: leave it out, and ask for GPUs by the resource gpu")
        if not isinstance(value, (str, int, float, os.PathLike)) or "\0" in str(value):
            raise InvalidRequest(f"the variable {name} must be a number, or a text without a zero byte")
    return {name: str(value) for name, value in env.items()}


def _checked_size(job: Job) -> Job:
    limit = job_model.DOCUMENT_BYTES_MAX - job_model.RESERVED_BYTES
    if job_model.size_bytes_max(job) > limit and (size := len(job.pack())) > limit:
        raise InvalidRequest(
            f"the job has {size} bytes, and the limit is {limit}: store its data under a key of its own, "
            "and submit the name of the key"
        )
    return job


def text_without_options(given: NewJob | Payload) -> str | None:
    """The payload as text; None if the job has an option or an id. Raises InvalidRequest."""
    if not isinstance(given, NewJob):
        return _payload_text(given)
    options = _options_of(given)
    # A value of another type can equal the default and still be refused.
    return given.payload if tuple(map(type, options)) == _DEFAULT_TYPES and options == _DEFAULT_OPTIONS else None


def _payload_text(payload: object) -> str:
    """Documents have only text as their payload, so that workers of all versions can read it. Raises InvalidRequest."""
    if isinstance(payload, str):
        return payload
    if payload is None:
        raise InvalidRequest('the payload of a job cannot be None: pass "" for a job that needs none')
    try:
        # With sorted keys, an equal dict is the same job when it is submitted again.
        value = dict(payload) if isinstance(payload, Mapping) else payload
        return json.dumps(value, ensure_ascii=False, sort_keys=True, allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"the payload of a job must be text or a JSON value: {error}") from None
