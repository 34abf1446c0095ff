"""The state of a worker's claim on a job, from the start of the attempt until the claim is released or lost.

| state | means | the end of the claim's block then |
|---|---|---|
| claimed | the program has the claim, and has not entered a `with` block | |
| working | the block runs | reports how the block has exited: see client/recipes/base/ending.py |
| returned | the handler of `work` has returned its result | reports that result, even if the worker stops meanwhile |
| cut short | `work` has cancelled the handler, or has not run it | gives the job back |
| reporting | the report is being sent, or has failed | finishes an interrupted report, or gives the job back |
| closed | the claim was released or lost | does nothing |

Only the thread or task that works on the job changes the state. A worker that stops tells it by setting events.
"""

from dataclasses import dataclass
from typing import Awaitable, Callable, Final, Literal, Mapping, TypeAlias

from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.jobs.model.job import Job
from raftkv.jobs.storage.measured import Measurement

State: TypeAlias = Literal["claimed", "working", "returned", "cut short", "reporting", "closed"]
Report: TypeAlias = Callable[[], Awaitable[Job]]
"""Makes one try to send a report. It can be called again after any error."""

CLAIMED: Final = "claimed"
WORKING: Final = "working"
RETURNED: Final = "returned"
CUT_SHORT: Final = "cut short"
REPORTING: Final = "reporting"
CLOSED: Final = "closed"

_NEXT: Final[Mapping[State, frozenset[State]]] = {
    CLAIMED: frozenset({WORKING, REPORTING, CLOSED}),
    WORKING: frozenset({RETURNED, CUT_SHORT, REPORTING, CLOSED}),
    RETURNED: frozenset({REPORTING, CLOSED}),
    CUT_SHORT: frozenset({REPORTING, CLOSED}),  # a cancelled handler may still report by itself
    REPORTING: frozenset({REPORTING, CLOSED}),  # a program may report again after an error
    CLOSED: frozenset(),
}


@dataclass(slots=True)
class ClaimState:
    """What a worker knows about one of its claims."""

    lease: LeaseHandle
    state: State = CLAIMED
    report: Report | None = None
    """The report that is prepared or under way, in the states "returned" and "reporting"."""
    ended_at: float | None = None
    """When the work finished, in seconds since 1970. It is set only if other requests are made before the report."""
    unsent_text: str | None = None
    """The latest progress while an outage keeps it from being stored. The report that releases the claim stores it."""
    measurement: Measurement | None = None
    """What the work has used, until the report that releases the claim has stored it."""

    def become(self, state: State, report: Report | None = None) -> None:
        """Change the state if the table allows it. Otherwise the claim is past that state, and nothing changes."""
        if state in _NEXT[self.state]:
            self.state, self.report = state, report

    @property
    def is_open(self) -> bool:
        return self.state != CLOSED

    @property
    def is_unreported(self) -> bool:
        """Whether the claim is open, and the worker has not begun to report an outcome."""
        return self.state not in (REPORTING, CLOSED)

    @property
    def may_be_worked_on(self) -> bool:
        """Whether the program is in the claim's block, and has not said that the work has finished."""
        return self.state in (WORKING, RETURNED, CUT_SHORT)
