"""Which jobs a list has, in which order, and where its next page begins.

A submitter reserves order numbers before it stores its jobs, so a job can appear behind a reader that has passed its
number. Pages therefore follow the order in which the jobs were stored: by create revision, then by number.
A list of a state with an index follows the numbers, because jobs enter a state at any place anyway.

A list with neither `limit` nor `after` is no page, and is sorted by number, as programs expect. So one of its jobs
alone does not tell which jobs came before it. A Cursor that does is noted for each listed job.
"""

import re
import weakref
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, Iterable, Mapping, NamedTuple, TypeAlias

from raftkv.client.results import KeyValue
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest
from raftkv.jobs.model.job import SUCCEEDED, Job, find_job, is_excluded

Place: TypeAlias = tuple[float, float]
"""A create revision and an order number. Both are negated if the newest job comes first, so places always ascend."""

START: Final[Place] = (-inf, -inf)

_ORDER: Final = re.compile(rb', "order": (\d{1,20}), "owners": \[')


class Cursor(NamedTuple):
    """The jobs that earlier pages have covered: those up to the place `passed`, and those of the first page.

    The latter matters only if the first page was the beginning of a list that is sorted by number.
    It had the jobs up to the place `first_page_end` whose numbers go up to `first_page_order`.
    """

    newest_first: bool
    passed: Place = START
    first_page_end: Place = START
    first_page_order: float = -inf

    def covers(self, place: Place) -> bool:
        _, order = place
        return place <= self.passed or (place <= self.first_page_end and order <= self.first_page_order)

    @property
    def is_at_start(self) -> bool:
        return self.passed == self.first_page_end == START

    @property
    def created(self) -> Revision:
        """The create revision at which the next page begins, or 0 if it can begin anywhere."""
        return 0 if self.passed == START else int(abs(self.passed[0]))

    @property
    def order(self) -> int:
        """The number after which the next page of an index begins, or 0 if it can begin anywhere."""
        return 0 if self.passed == START else int(abs(self.passed[1]))


@dataclass(slots=True)
class _Note:
    """What a list knows about a job that it has returned."""

    job: "weakref.ref[Job]"
    """Its callback removes the note when the job is freed."""
    created: Revision
    cursor: Cursor | None = None


_notes: Final[dict[int, _Note]] = {}
"""By the `id` of the job. An attribute or a slot of Job would show in programs that compare or encode jobs."""


def _add_note(job: Job, created: Revision) -> _Note:
    # The callback runs no Python code, in which the exception of a signal handler would be lost.
    note = _notes[id(job)] = _Note(weakref.ref(job, partial(_notes.pop, id(job))), created)
    return note


class Selection(NamedTuple):
    """What a caller wants to list. `since` is the earliest time of submission, and `cursor` asks for a page."""

    state: str | None
    labels: Mapping[str, str] | None
    owner: str | None
    since: float = -inf
    newest_first: bool = False
    cursor: Cursor | None = None

    @property
    def has_index(self) -> bool:
        return self.state not in (None, SUCCEEDED)

    def after(self, job: Job) -> "Selection":
        """The selection of the page that follows a job. Raises InvalidRequest if the job's place is unknown."""
        note = _notes.get(id(job))
        if not isinstance(job, Job) or not (self.has_index or note):
            raise InvalidRequest(
                "after must be a job that list() has returned for the same state, and not an id or a copy: "
                "pass the last job of the previous page"
            )
        cursor = None if note is None else note.cursor
        if cursor is not None and cursor.is_at_start:
            cursor = Cursor(self.newest_first)
        elif cursor is None or self.has_index or cursor.newest_first != self.newest_first:
            cursor = Cursor(self.newest_first, self._place_of(job))
        return self._replace(cursor=cursor)

    def is_covered(self, document: KeyValue) -> bool:
        """Whether an earlier page has covered this document. That is cheaper to find out than to decode it."""
        return self.cursor is not None and self.cursor.covers(self._place(document.create_revision, order_of(document)))

    def matches(self, job: Job) -> bool:
        if is_excluded(job, self.state, self.labels, self.owner):
            return False
        # A history has its times rounded to milliseconds.
        if self.since != -inf and submitted_at(job) < round(self.since, 3):
            return False
        return self.cursor is None or not self.cursor.covers(self._place_of(job))

    def among(self, jobs: Iterable[Job | None]) -> list[Job]:
        return [job for job in jobs if job is not None and self.matches(job)]

    def first_of(self, jobs: Iterable[Job], limit: int) -> list[Job]:
        """The first `limit` of these jobs (0 means all), in the order of the list."""
        if self.cursor is None:
            return sorted(jobs, key=lambda job: job.order, reverse=self.newest_first)[: limit or None]
        return sorted(jobs, key=self._place_of)[: limit or None]

    def add_cursors(self, listed: list[Job]) -> None:
        """Note for each job of a finished list which jobs the list has covered up to it."""
        if self.has_index:
            return  # The order number of a job is enough.
        places = [*map(self._place_of, listed)]
        end = max(places, default=START)
        for job, place in zip(listed, places, strict=True):
            if self.cursor is None:
                cursor = Cursor(self.newest_first, first_page_end=end, first_page_order=place[1])
            else:
                cursor = self.cursor._replace(passed=place)
            if (note := _notes.get(id(job))) is not None:
                note.cursor = cursor

    def _place_of(self, job: Job) -> Place:
        note = _notes.get(id(job))
        return self._place(0 if note is None else note.created, job.order)

    def _place(self, created: Revision, order: float) -> Place:
        if self.has_index:
            created = 0
        return (-created, -order) if self.newest_first else (created, order)


def placed(job: Job | None, document: KeyValue) -> Job | None:
    """Note when a job's document was created, which a list without an index needs."""
    if job is not None:
        _add_note(job, document.create_revision)
    return job


def before_all_jobs() -> Job:
    """The `after` that stands for an empty cursor: the list is in the order of storing, even without a limit."""
    job = Job("", "")
    _add_note(job, 0).cursor = Cursor(newest_first=False)
    return job


def order_of(document: KeyValue) -> float:
    """The order number of a job, if possible without decoding its document. A key that holds no job sorts last."""
    if found := _ORDER.search(document.value):
        return int(found[1])
    job = find_job(document)
    return inf if job is None else job.order


def submitted_at(job: Job) -> float:
    """When the job was submitted. If a long history has lost that entry, the time of its oldest one."""
    return float(job.history[0]["when"]) if job.history else 0.0
