"""The times in torch's rendezvous state, by the clock of this host.

torch writes heartbeats and the end of the last call with the clock of one host, and judges them with that of another. A
host whose clock is half a minute behind would count as lost, and train alone. So a time counts from the moment at which
this agent first sees it. It is written back as it was, because other agents recognize a new heartbeat by its value.
"""

import time
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

_DEADLINE: Final = "deadline"


class _Seen(NamedTuple):
    raw: datetime
    at_s: float  # monotonic
    shown: datetime


class LocalTimes:
    """Translates the times of one state, which is read and written again and again."""

    def __init__(self) -> None:
        self._seen: dict[Any, _Seen] = {}

    def restart(self) -> None:
        """Let all times count from now: nobody could renew a heartbeat during an outage of the cluster."""
        now = time.monotonic()
        self._seen = {what: seen._replace(at_s=now) for what, seen in self._seen.items()}

    def show(self, state: Any, last_call: timedelta) -> None:
        """Put the times of this host into a state that was read or written."""
        before, self._seen = self._seen, {}
        state.last_heartbeats = {
            node: self._arrived(node, beat, before) for node, beat in state.last_heartbeats.items()
        }
        if state.deadline is not None:
            state.deadline = self._arrived(_DEADLINE, state.deadline, before, last_call)

    def hide(self, state: Any) -> None:
        """Put back what other agents have written, before the state is written."""
        state.last_heartbeats = {node: self._raw(node, beat) for node, beat in state.last_heartbeats.items()}
        state.deadline = self._raw(_DEADLINE, state.deadline)

    def _arrived(
        self, what: Any, raw: datetime, before: dict[Any, _Seen], further: timedelta = timedelta(0)
    ) -> datetime:
        now_s, last = time.monotonic(), before.get(what)
        at_s = last.at_s if last is not None and last.raw == raw else now_s
        shown = datetime.now(UTC) - timedelta(seconds=now_s - at_s) + further
        self._seen[what] = _Seen(raw, at_s, shown)
        return shown

    def _raw(self, what: Any, shown: datetime | None) -> datetime | None:
        seen = self._seen.get(what)
        return seen.raw if seen is not None and seen.shown == shown else shown
