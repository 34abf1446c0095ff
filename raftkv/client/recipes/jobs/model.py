"""A job's document, its states, and the order of the queue: pure functions for the recipe in jobs.py.

docs/recipes.md has the table of all state changes. The document is JSON, so that other programs can read it. Its times
are wall-clock times of the clients that wrote them, for display only: no decision depends on them.

Clients of version 0.1 refuse a document with fields that they do not know. So the fields in LATER_FIELDS are stored,
where a job uses them, as JSON in labels, which those clients keep as they are. A client that knows a label drops the
fields in it that it does not know, so each later release needs a label of its own for its new fields.
"""

import json
import re
from copy import copy
from dataclasses import MISSING, dataclass, field, fields, make_dataclass, replace
from operator import attrgetter
from typing import Any, Final, Literal, Mapping, Sequence, TypeAlias

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.entry_choice import PRIORITY_MAX
from raftkv.client.recipes.base.reports import as_text
from raftkv.client.recipes.jobs.resources import DEMAND, demand
from raftkv.client.results import KeyValue
from raftkv.common.limits import DEFAULT_LIMITS, KIB
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest, JobState

State: TypeAlias = Literal["submitted", "queued", "running", "succeeded", "failed", "cancelled", "timed_out"]

SUBMITTED: Final = "submitted"
QUEUED: Final = "queued"
RUNNING: Final = "running"
SUCCEEDED: Final = "succeeded"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
TIMED_OUT: Final = "timed_out"
STATES: Final = (SUBMITTED, QUEUED, RUNNING, SUCCEEDED, FAILED, CANCELLED, TIMED_OUT)
ENDED: Final = frozenset({SUCCEEDED, FAILED, CANCELLED, TIMED_OUT})
RETRIED: Final = frozenset({FAILED, CANCELLED, TIMED_OUT})
NO_WORKER: Final = "-"
"""Stands in the history for changes that no client has asked for."""
NEEDS_MAX: Final = 1_000
COUNTS_FAILURES: Final = "raftkv_0.3.2_or_later"
"""A resource in the document of a job with `max_failures`. Older workers would not count its failure, and lack this."""
PAUSE_MAX_S: Final = 3600.0
RETURNS_AT_ONCE: Final = 3
"""A job that was given back more often in a row waits before it is queued again."""
RETURN_PAUSE_MAX_S: Final = 60.0

DOCUMENT_BYTES_MAX: Final = DEFAULT_LIMITS.value_bytes_max
RESERVED_BYTES: Final = 16 * KIB
"""Left free when a job is submitted, for its history and its result."""
ERROR_BYTES_MAX: Final = 8 * KIB
TEXT_BYTES_MAX: Final = 1 * KIB
NOTE_BYTES_MAX: Final = 200
NAME_BYTES_MAX: Final = 100
HISTORY_MAX: Final = 100
SHORT_HISTORY: Final = 4
OWNERS_LISTED_MAX: Final = 100
MACHINES_MAX: Final = 20
KEYS_PER_JOB_MAX: Final = 16
REMARKS_MAX: Final = 20
_NEVER_S: Final = 1e12
"""The stored `every` of a job with `cron`. Clients of version 0.3 then refuse to release it, and cannot retry it
because no lease lasts so long. Either would run the job itself."""

TEXTS: Final = ("progress", "result", "error")
ARGUMENTS: Final = (
    *("payload", "attempts_max", "run_limit", "workers", "pause", "keep", "needs", "every"),
    *("follows", "retry_timed_out", "progress_limit", "keep_failed", "resources"),
    "max_failures",
    *("tenant", "priority_class"),
    *("directory", "env"),
    *("cron", "zone", "missed"),
)
"""What a job is submitted with, but for its priority, which can change, and its labels."""
TRACE: Final = frozenset({"traceparent", "tracestate"})
"""Labels with the trace of the submitter (W3C Trace Context). They differ when the same job is submitted again."""

LATER_FIELDS: Final[Mapping[str, Sequence[str]]] = {
    "raftkv": ("pause", "keep", "needs", "waits_for", "starts", "every", "runs", "link"),
    "raftkv+": (
        *("returns", "unmet", "follows", "retry_timed_out", "progress_limit", "keep_failed", "priority_before"),
        *("resources", "failed_on"),
    ),
    "raftkv++": (
        *("cron", "zone", "missed", "next_run", "scheduled", "skipped", "gap"),
        "max_failures",
        "tenant",
        "priority_class",
        *("directory", "env", "logs"),
    ),
}

_QUEUE_NAME: Final = re.compile(rb"\d{10}/\d{20}/.", re.DOTALL)
_DELAY_NAME: Final = re.compile(rb"\d{15}/.", re.DOTALL)
_NEXT: Final[Mapping[str, frozenset[str]]] = {
    SUBMITTED: frozenset({QUEUED, FAILED, CANCELLED}),
    QUEUED: frozenset({RUNNING, CANCELLED}),
    RUNNING: frozenset({SUBMITTED, QUEUED, SUCCEEDED, FAILED, CANCELLED, TIMED_OUT}),
}


@dataclass(frozen=True, slots=True)
class Job:
    """A job.

    `workers`: how many must work on it at once. `revision`: that of its last change. `dead`: it failed in its last
    attempt. `waits_for`: the jobs of `needs` that have not succeeded yet. `starts`: the time at which it will be
    queued, about, in seconds since 1970; 0 if it waits for no time. `runs`: how many jobs were made of one with
    `every`. `link`: where its worker says that more can be seen. `returns`: how often it was given back since its last
    attempt that counts. `unmet`: the jobs that it still waited for when it ended. `priority_before`: that with which it
    was submitted, if it was changed. `failed_on`: the machines of its failed attempts, by `machine_of`.
    `tenant`, `priority_class`: as it was submitted. `owner` says whose job it is; `owners` are its present workers.

    `logs`: where `raftkv job work` has written the output of the latest attempts. Each entry has `attempt`, `rank`,
    `machine` and `path`, after a failure `last_lines`, and `problem` if output is missing in the file.

    Of a job with `cron`: `next_run` is its next time, and `scheduled` its last one. `skipped` says why that one had no
    run. `gap` has the start and the end of the last span in which it has missed times. Of one of its runs, `scheduled`
    is the time that the run stands for.
    """

    id: str
    payload: str
    state: State = SUBMITTED
    priority: int = 0
    attempt: int = 0
    attempts_max: int = 3
    run_limit: float = 0.0
    workers: int = 1
    labels: dict[str, str] = field(default_factory=dict)
    progress: str = ""
    result: str = ""
    error: str = ""
    dead: bool = False
    owners: list[str] = field(default_factory=list)
    history: list[dict[str, Any]] = field(default_factory=list)
    order: int = 0
    revision: Revision = 0
    pause: float = 0.0
    keep: float = 0.0
    needs: list[str] = field(default_factory=list)
    waits_for: list[str] = field(default_factory=list)
    starts: float = 0.0
    every: float = 0.0
    runs: int = 0
    link: str = ""
    returns: int = 0
    unmet: list[str] = field(default_factory=list)
    follows: list[str] = field(default_factory=list)
    retry_timed_out: bool = False
    progress_limit: float = 0.0
    keep_failed: float = 0.0
    priority_before: int | None = None
    resources: dict[str, Any] = field(default_factory=dict)
    failed_on: list[str] = field(default_factory=list)
    max_failures: int = 0
    tenant: str = ""
    priority_class: str = ""
    directory: str = ""
    env: dict[str, str] = field(default_factory=dict)
    logs: list[dict[str, Any]] = field(default_factory=list)
    cron: str = ""
    zone: str = ""
    missed: str = ""
    next_run: float = 0.0
    scheduled: float = 0.0
    skipped: str = ""
    gap: list[float] = field(default_factory=list)

    def json(self) -> Any:
        """The payload, parsed as JSON, such as the dict that was submitted. Raises ValueError if it is not JSON."""
        return json.loads(self.payload)

    @property
    def retry_delay(self) -> float:
        """The seconds between the first failed attempt and the next attempt. `pause` is the older name."""
        return self.pause

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED

    @property
    def owner(self) -> str:
        """Whom the job belongs to: its `tenant`, or else the user who has submitted it. Empty if it has neither."""
        return self.tenant or self.submitter

    @property
    def submitter(self) -> str:
        """The user who has submitted it, or the recurring job that it was made of. Empty without users."""
        return str(self.history[0].get("user", "")) if self.history and _is_submission(self.history[0]) else ""

    @property
    def is_recurring(self) -> bool:
        """It does not run itself, but other jobs are made of it: it has `every` or `cron`."""
        return bool(self.every or self.cron)

    @property
    def follows_cron(self) -> bool:
        """It has `cron`, and was not cancelled."""
        return bool(self.cron) and self.state == SUBMITTED

    @property
    def has_run(self) -> bool:
        """Whether an attempt has begun at any time, also one that does not count."""
        return RUNNING in [line.get("state") for line in self.history]

    @property
    def kept_s(self) -> float:
        """How long the job is kept in its state, in seconds. 0: no limit."""
        if self.cron:  # the limits are for its runs, and a cancelled one stays so that `retry` can begin it again
            return 0.0
        if self.state in (SUCCEEDED, CANCELLED):
            return self.keep
        return self.keep_failed if self.has_ended else 0.0

    @property
    def is_on_hold(self) -> bool:
        """It waits for `release`, not for a time or for other jobs."""
        return self.state == SUBMITTED and not self.starts and not self.waits_for and not self.cron

    @property
    def index_workers(self) -> int:
        """The number of workers as it is stored, with what they must have (resources.py)."""
        is_new = self.retry_timed_out or self.progress_limit > 0
        return self.workers + DEMAND * demand(self._stored_resources, needs_new_worker=is_new)

    @property
    def _stored_resources(self) -> dict[str, Any]:
        return {**self.resources, COUNTS_FAILURES: 1} if self.max_failures else self.resources

    def pack(self) -> bytes:
        """The document. If it is too large to be stored, it has a shorter history and error, and no logs."""
        data = self._encode()
        if len(data) <= DOCUMENT_BYTES_MAX:
            return data
        return replace(
            self, history=cut_history(self.history, SHORT_HISTORY), error=shortened(self.error, TEXT_BYTES_MAX), logs=[]
        )._encode()

    def _encode(self) -> bytes:
        if self.cron and not self.every:
            return _replace(self, every=_NEVER_S)._encode()
        document = dict(zip(_FIRST_FIELDS, _first_values(self), strict=True))
        labels = document["labels"] = dict(self.labels)
        for label, (values, defaults) in _LATER_VALUES.items():
            if values(self) != defaults or (self.max_failures and "resources" in LATER_FIELDS[label]):
                names = LATER_FIELDS[label]
                later = {name: value for name in names if (value := getattr(self, name)) != _DEFAULTS[name]}
                if self.max_failures and "resources" in names:
                    later["resources"] = self._stored_resources
                labels[label] = json.dumps(later, sort_keys=True)
        document["workers"] = self.index_workers
        # Bytes that are not UTF-8 are lone surrogates in Python's text; this makes them the \uXXXX of JSON.
        return _as_json(document).encode("utf-8", "backslashreplace")

    def at_revision(self, revision: Revision) -> "Job":
        """The job after it was written at this revision."""
        return _replace(self, revision=revision)

    def is_same(self, other: "Job") -> bool:
        """Whether both were submitted with the same arguments."""
        return self._arguments() == other._arguments()

    def _arguments(self) -> Sequence[Any]:
        priority = self.priority if self.priority_before is None else self.priority_before
        labels = {label: text for label, text in self.labels.items() if label not in TRACE}
        return [priority, labels, *(getattr(self, name) for name in ARGUMENTS)]

    def moved(self, state: State, who: str, note: str = "", **changes: Any) -> "Job":
        """The job in another state, with a new entry in its history.

        Raises JobState when that transition is not allowed.
        """
        if state not in _NEXT.get(self.state, frozenset()):
            raise JobState(f"job {self.id!r} is {self.state} and cannot become {state}", details={"state": self.state})
        return self._noted(state, who, note, changes)

    def _noted(self, state: State, who: str, note: str, changes: Mapping[str, Any]) -> "Job":
        line = {"state": state, "who": who, "when": round(time(), 3), "attempt": changes.get("attempt", self.attempt)}
        if note:
            line["note"] = shortened(note, NOTE_BYTES_MAX)
        draft = _Draft(*_all_values(self))
        draft.state, draft.history = state, [*self.history, line]
        if len(draft.history) > HISTORY_MAX:
            draft.history = cut_history(draft.history, HISTORY_MAX)
        return _frozen(draft, changes)

    def signed(self, user: str, old: "Job | None") -> "Job":
        """The job with `user` in the entries of its history that `old` does not have.

        The user is left out where no client has asked for the change, and if the job would become too large with it.
        """
        if not user:
            return self
        known = [] if old is None else old.history
        first = len(self.history)
        while first and self.history[first - 1] not in known:
            first -= 1
        name = shortened(user, NAME_BYTES_MAX)
        added = [line if line["who"] == NO_WORKER else {**line, "user": name} for line in self.history[first:]]
        signed = _replace(self, history=[*self.history[:first], *added])
        return signed if not added or len(signed.pack()) <= DOCUMENT_BYTES_MAX else self

    def has_entry(self, entry: Mapping[str, Any]) -> bool:
        """Whether the history has this entry, with or without a user."""
        return any({**line, "user": ""} == {**entry, "user": ""} for line in self.history)

    def submitted(self, who: str) -> "Job":
        """The new job with the first entry of its history."""
        return self._noted(self.state, who, "", {})

    def remarked(self, note: str) -> "Job":
        """A recurring job with a note in its history, which is kept short because each check reads it."""
        return replace(self, history=cut_history(self._noted(self.state, NO_WORKER, note, {}).history, REMARKS_MAX))

    def released(self, who: str) -> "Job":
        """The job, queued whatever it waited for.

        Raises JobState in any other state: only its workers may queue a running job.
        """
        if self.state != SUBMITTED:
            raise JobState(
                f"job {self.id!r} cannot be unblocked: it is {self.state}, not on hold", details={"state": self.state}
            )
        if self.is_recurring:
            raise JobState(
                f"job {self.id!r} cannot be unblocked: it only creates other jobs", details={"state": self.state}
            )
        return self.moved(QUEUED, who, starts=0.0, waits_for=[])

    def without_wait(self, who: str, note: str, **changes: Any) -> "Job":
        """The job after one of the things that it waited for; queued if that was the last one."""
        changed = replace(self, **changes)
        return changed.moved(QUEUED, who, note) if changed.is_on_hold else changed

    def cancelled(self, who: str, note: str = "") -> "Job":
        """The job after `cancel`. Raises JobState when it has ended."""
        return self.moved(CANCELLED, who, note, owners=[], starts=0.0, waits_for=[], unmet=self.waits_for)

    def without_need(self, needed: str, who: str) -> "Job":
        """The job after one that it needs was removed, so that it could never start."""
        note = f"job {needed}, which it needs, was removed and had not succeeded"
        return self.moved(FAILED, who, note, error=note, starts=0.0, waits_for=[], unmet=self.waits_for)

    def retried(self, who: str, waits_for: Sequence[str] = ()) -> "Job":
        """The job after its end, with all its attempts again, and waiting for these others.

        Raises JobState unless it ended without success.
        """
        if self.state not in RETRIED:
            raise JobState(
                f"job {self.id!r} is {self.state}: only failed, timed_out and cancelled jobs can be retried",
                details={"state": self.state},
            )
        starts = time_in(self.every) if self.every else 0.0
        changes: dict[str, Any] = {
            "attempt": 0,
            "dead": False,
            "error": "",
            "returns": 0,
            "unmet": [],
            "failed_on": [],
            "starts": starts,
            "next_run": 0.0,
        }
        state: State = SUBMITTED if starts or waits_for or self.cron else QUEUED
        return self._noted(state, who, "retried", {**changes, "waits_for": list(waits_for)})

    def prioritized(self, priority: int) -> "Job":
        """The job with another priority, from its next attempt on. Raises JobState when it has ended."""
        if self.has_ended:
            raise JobState(f"job {self.id!r} has ended: it is {self.state}", details={"state": self.state})
        before = self.priority if self.priority_before is None else self.priority_before
        return replace(self, priority=priority, priority_before=None if before == priority else before)

    def begun(self, owners: list[str], who: str) -> "Job":
        """The job, running with these workers."""
        owners = owners[:OWNERS_LISTED_MAX]
        return self.moved(RUNNING, who, attempt=self.attempt + 1, owners=owners, progress="", error="", link="")

    def given_back(self, who: str, delay: float = 0.0) -> "Job":
        """The job after an attempt that does not count, queued again at once or after `delay` seconds.

        One that is given back again and again waits by itself, so that it does not hold up the jobs behind it.
        """
        returns = self.returns + 1
        if not delay and returns > RETURNS_AT_ONCE:
            delay = min(2.0 ** min(returns - RETURNS_AT_ONCE, 30), RETURN_PAUSE_MAX_S)
        changes: dict[str, Any] = {"error": "", "owners": [], "attempt": self.attempt - 1, "returns": returns}
        if not delay:
            return self.moved(QUEUED, who, "given back", **changes)
        return self.moved(SUBMITTED, who, f"given back for {delay:g} s", starts=time_in(delay), **changes)

    def given_up(self, who: str, note: str) -> "Job":
        """The job after an attempt without success: queued again, or failed and `dead` if that was its last attempt."""
        error = shortened(note, ERROR_BYTES_MAX)
        changes: dict[str, Any] = {"owners": [], "returns": 0, "failed_on": self._failed_on()}
        if self.attempt >= self.attempts_max:
            text = f"{error} (attempt {self.attempt} of {self.attempts_max})"
            return self.moved(FAILED, who, note, error=text, dead=True, **changes)
        if not self.pause:
            return self.moved(QUEUED, who, note, error=error, **changes)
        pause = min(self.pause * 2.0 ** min(self.attempt - 1, 30), max(self.pause, PAUSE_MAX_S))
        return self.moved(SUBMITTED, who, note, error=error, starts=time_in(pause), **changes)

    def _failed_on(self) -> list[str]:
        """Of several workers, nobody knows which one was the cause."""
        if len(self.owners) != 1:
            return self.failed_on
        machine = machine_of(self.owners[0])
        return [*(other for other in self.failed_on if other != machine), machine][-MACHINES_MAX:]

    def timed_out(self, who: str) -> "Job":
        """The job after an attempt that exceeded the run limit."""
        note = f"ran for longer than {self.run_limit:g} s"
        if self.retry_timed_out and self.attempt < self.attempts_max:
            return self.given_up(who, note)
        return self.moved(TIMED_OUT, who, note, owners=[])

    def stalled(self, who: str) -> "Job":
        """The job after an attempt that exceeded the progress limit."""
        return self.given_up(who, f"reported no progress for {self.progress_limit:g} s")

    def failed(self, who: str, note: str) -> "Job":
        """The job after a failure that another attempt would not mend."""
        return self.moved(FAILED, who, note, error=shortened(note, ERROR_BYTES_MAX), owners=[])

    def succeeded(self, who: str, result: str) -> "Job":
        """The job after its last worker has completed it. Raises InvalidRequest as `partly_completed` does."""
        return self.moved(SUCCEEDED, who, owners=[]).partly_completed(result)

    def partly_completed(self, result: str) -> "Job":
        """The job after one of its workers has completed it. An empty `result` leaves that of an earlier one.

        Raises InvalidRequest when the result is too large to be stored.
        """
        if not result:
            return self
        done = _replace(self, result=result)
        if len(done.pack()) > DOCUMENT_BYTES_MAX:
            raise InvalidRequest(
                f"the result of job {self.id!r} is too large: it has {len(result)} characters, and the job with its "
                f"payload at most {DOCUMENT_BYTES_MAX} bytes; store the result under a key of its own"
            )
        return done


_DEFAULTS: Final[Mapping[str, Any]] = {
    each.name: each.default if each.default_factory is MISSING else each.default_factory() for each in fields(Job)
}
# Each change of a job encodes it, so all that is the same for every job is prepared here.
_FIRST_FIELDS: Final = sorted(_DEFAULTS.keys() - {"revision"}.union(*LATER_FIELDS.values()))
_first_values: Final = attrgetter(*_FIRST_FIELDS)
_LATER_VALUES: Final = {
    label: (attrgetter(*names), attrgetter(*names)(Job("", ""))) for label, names in LATER_FIELDS.items()
}
_as_json: Final = json.JSONEncoder(ensure_ascii=False, sort_keys=True, check_circular=False).encode
_all_values: Final = attrgetter(*_DEFAULTS)
# A frozen class sets each field by a call, and a worker makes five objects for each job. So they begin as objects of
# this class, which has the same slots and is not frozen.
_Draft: Final[Any] = make_dataclass(
    "Job",
    [(each.name, each.type, copy(each)) for each in fields(Job)],
    slots=True,
    eq=False,
    repr=False,
)


def _frozen(draft: Any, changes: Mapping[str, Any]) -> Job:
    for name, value in changes.items():
        setattr(draft, name, value)
    draft.__class__ = Job
    job: Job = draft
    return job


def _replace(job: Job, **changes: Any) -> Job:
    """As `dataclasses.replace`, without its loop over all fields."""
    return _frozen(_Draft(*_all_values(job)), changes)


def _is_submission(line: Mapping[str, Any]) -> bool:
    """Whether a history begins with this entry. Clients up to version 0.3.1 cut it off, and leave that of a worker."""
    return line.get("state") == SUBMITTED and not line.get("attempt") and "note" not in line


def cut_history(history: list[dict[str, Any]], entries_max: int) -> list[dict[str, Any]]:
    """The last entries of a history. The first one stays if it names the user that the job belongs to."""
    if len(history) > entries_max and "user" in history[0] and _is_submission(history[0]):
        return [history[0], *history[-max(entries_max - 1, 1) :]]
    return history[-entries_max:]


def backdate(job: Job, ended_at: float) -> None:
    """Give the entry that a change has just added to the history the time at which the work has ended."""
    job.history[-1]["when"] = round(ended_at, 3)


def new_queued(job_id: str, payload: str, history: list[dict[str, Any]], order: int, revision: Revision) -> Job:
    """A queued job without options, in a third of the time that `Job(...)` takes."""
    return _frozen(_Draft(job_id, payload, QUEUED, history=history, order=order, revision=revision), {})


def size_bytes_max(job: Job) -> int:
    """A bound for the size of the document and its index entries that is quicker than `pack`."""
    texts = [job.payload, job.progress, job.result, job.error, job.link, *job.labels, *job.labels.values()]
    texts += job.tenant, job.priority_class
    names = [*job.needs, *job.follows, *job.waits_for, *job.unmet, *job.owners, *job.failed_on]
    letters = sum(map(len, (*texts, *names))) + len(str(job.resources)) + KEYS_PER_JOB_MAX * len(job.id)
    if job.directory or job.env or job.logs:
        letters += len(job.directory) + len(str(job.env)) + len(str(job.logs))
    # JSON takes up to six bytes for a letter, and a label that holds JSON is escaped twice.
    return 7 * letters + 16 * (len(texts) + len(names)) + KIB * (len(job.history) + 2)


def time_in(seconds: float) -> float:
    """The time in so many seconds, as `starts` has it."""
    return round(time() + seconds, 3)


def machine_of(worker: str) -> str:
    """The machine of a worker by its name, which is HOST:PID by default.

    A name without a number is that of a machine.
    """
    host, colon, number = worker.rpartition(":")
    return host if colon and number.isdigit() else worker


def shortened(text: str, bytes_max: int) -> str:
    """The text without control characters but line ends and tabs, and of at most so many bytes."""
    data = "".join(map(_printable, text[:bytes_max])).encode()
    if len(data) <= bytes_max and len(text) <= bytes_max:
        return data.decode()
    return data[: bytes_max - 3].decode(errors="ignore") + "..."


def _printable(letter: str) -> str:
    if letter.isprintable() or letter in "\n\t":
        return letter
    # A byte that is not UTF-8 is a lone surrogate in Python's text.
    return f"\\x{ord(letter) - 0xDC00:02x}" if "\udc80" <= letter <= "\udcff" else repr(letter)[1:-1]


def unpack_job(kv: KeyValue) -> Job:
    document = json.loads(kv.value)
    later: dict[str, Any] = {}
    for label, names in LATER_FIELDS.items():
        if label in document["labels"]:
            found = json.loads(document["labels"].pop(label))
            later.update((name, found[name]) for name in names if name in found)
            if "cron" in found:
                later["every"] = 0.0
    if "max_failures" in later:
        later["resources"].pop(COUNTS_FAILURES, None)
    if not isinstance(document["labels"], dict):
        raise TypeError("the labels of a job are a JSON object")
    for name in TEXTS:  # earlier versions stored what a program had passed, such as a number
        if type(document[name]) is not str:
            document[name] = as_text(document[name])
    document.update(labels=as_labels(document["labels"]), workers=document["workers"] % DEMAND)
    if document["state"] != SUBMITTED:  # a client of version 0.1 has released it
        later.update(starts=0.0, waits_for=[])
    return _frozen(_Draft(**document, **later, revision=kv.mod_revision), {})


def find_job(kv: KeyValue) -> Job | None:
    """The job in a document, or None if the key holds something else."""
    try:
        return unpack_job(kv)
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        return None


def as_labels(labels: Mapping[str, object] | None) -> dict[str, str]:
    """Labels with values such as numbers as text, as the command line compares them."""
    return {as_text(name): as_text(value) for name, value in (labels or {}).items()}


def check_id(job_id: str) -> None:
    """Raises InvalidRequest."""
    if not isinstance(job_id, str):
        raise InvalidRequest(f"the id of a job must be text, not {job_id!r}")
    if not job_id or "/" in job_id:
        raise InvalidRequest("the id of a job must not be empty or contain /")
    try:
        job_id.encode()
    except UnicodeEncodeError:
        raise InvalidRequest("the id of a job must be UTF-8") from None


def as_id(name: bytes) -> str:
    """The id of a job that a part of a key stands for; "" if no job can have it."""
    try:
        return "" if b"/" in name else name.decode()
    except UnicodeDecodeError:
        return ""


def run_id(job: Job) -> str:
    """The id of the last job that was made of a recurring one."""
    return f"{job.id}.{job.runs}"


def run_of(job: Job, who: str) -> Job:
    """The next job that is made of a recurring one. It has all fields of that one, but for those of the recurrence."""
    if job.cron:
        job = replace(job, cron="", zone="", missed="", next_run=0.0, scheduled=0.0, skipped="", gap=[])
    made = replace(
        job, id=run_id(replace(job, runs=job.runs + 1)), every=0.0, runs=0, starts=0.0, history=[], revision=0
    )
    made = made.submitted(who)
    if job.submitter:  # the run belongs to the same user, although the leader makes it
        made.history[0]["user"] = job.submitter
    return made.without_wait(who, "")


def pack_needs(workers: int, run_limit: float) -> bytes:
    """The value of a job's key in the index of running jobs: how many workers it still needs, and whether it has a run
    limit.
    """
    return b"%d %d" % (workers, bool(run_limit))


def unpack_needs(kv: KeyValue) -> tuple[int, bool]:
    """Nothing is needed for a key that holds something else."""
    workers, _, limited = kv.value.partition(b" ")
    return int(workers) if workers.isdigit() else 0, limited == b"1"


def queue_name(job: Job) -> bytes:
    """Its name in the index of queued jobs, which sorts by priority, then by submission."""
    return b"%010d/%020d/%s" % (PRIORITY_MAX - job.priority, job.order, job.id.encode())


def queue_name_behind(name: bytes, jobs: int) -> bytes:
    """A place in that index: so many submitted jobs behind another one of the same priority."""
    priority, order, _ = name.split(b"/", 2)
    return b"%s/%020d" % (priority, int(order) + jobs)


def is_queue_name(name: bytes) -> bool:
    """Whether it is one of that index. A semaphore of the same name has keys of the same prefix."""
    return _QUEUE_NAME.match(name) is not None


def id_of_queue_name(name: bytes) -> str:
    return name.split(b"/", 2)[2].decode()


def workers_of(entry: KeyValue) -> int:
    """How many workers a queued job needs, by its entry in the index. 1 also for a job that a client of version 0.1 has
    submitted for several.
    """
    return int(entry.value or 1) % DEMAND


def demand_of(entry: KeyValue) -> int:
    """The `demand` of a queued job, by its entry in the index."""
    return int(entry.value or 1) // DEMAND


def delay_name(job: Job) -> bytes:
    """Its name in the index of jobs that wait for a time, which sorts by about that time."""
    return b"%015d/%s" % (round(job.starts * 1000), job.id.encode())


def id_of_delay_name(name: bytes) -> str:
    """The id of the job that a name in that index stands for; "" if it is not such a name."""
    return as_id(name.partition(b"/")[2]) if _DELAY_NAME.match(name) else ""


def is_filtered(job: Job, state: str | None, labels: Mapping[str, str] | None, owner: str | None = None) -> bool:
    """Whether the filter excludes the job."""
    if (state is not None and job.state != state) or (owner is not None and job.owner != owner):
        return True
    return any(job.labels.get(name) != value for name, value in as_labels(labels).items())
