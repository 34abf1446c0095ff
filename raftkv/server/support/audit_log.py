"""Writes the lines of the logger `raftkv.audit`. server/api/audit.py decides which requests get one.

Anybody who reaches the port can cause refusals. So only some of them are listed in each minute, and one more line
counts the others. Refused logins have their own allowance, so that a flood of them hides no other refusal.
"""

import asyncio
import logging
from collections import Counter
from typing import Any, Final, TypeAlias

from raftkv.common.printable import json_line

DONE: Final = "ok"
REFUSED: Final = "refused"
UNKNOWN: Final = "unknown"
LOGIN: Final = "login"

TEXT_LETTERS_MAX: Final = 256
DETAIL_LETTERS_MAX: Final = 2048
PERIOD_S: Final = 60.0
REFUSALS_MAX: Final = 100  # At most this many refused requests are logged individually per PERIOD_S.
REFUSALS_PER_SOURCE_MAX: Final = 20
SOURCES_COUNTED_MAX: Final = 1024
SOURCES_NAMED_MAX: Final = 10

Detail: TypeAlias = str | dict[str, Any]

log = logging.getLogger("raftkv.audit")
log.setLevel(logging.INFO)  # Audit lines are written regardless of the level of the other loggers.


def record(
    user: str | None, address: str, action: str, subject: str, outcome: str, *, reason: str = "", detail: Detail = ""
) -> None:
    """Write one line of the audit log. `subject` is what the action is done to.

    For a refused request, an event loop must be running, because the rate limit of such lines uses a timer.
    """
    if outcome != REFUSED or (_logins if action == LOGIN else _others).admits(address.rpartition(":")[0]):
        _write(user, address, action, subject, outcome, reason, detail)


def end_periods() -> None:
    """Log how many refused requests the rate limit has kept out of the audit log. Call it before the process exits."""
    _logins.end_period()
    _others.end_period()


def _write(
    user: str | None, address: str, action: str, subject: str, outcome: str, reason: str, detail: Detail
) -> None:
    detail_text = detail if isinstance(detail, str) else json_line(detail)
    fields = {
        "user": None if user is None else _cut(user, TEXT_LETTERS_MAX),
        "address": address,
        "action": action,
        "object": _cut(subject, TEXT_LETTERS_MAX),
        "outcome": outcome,
        "reason": reason,
        "detail": _cut(detail_text, DETAIL_LETTERS_MAX),
    }
    shown = fields | {"detail": detail} if len(detail_text) <= DETAIL_LETTERS_MAX else fields
    # Each value is JSON with `=` escaped. So a client cannot put text into a value that looks like another `name=value`
    # field, even to a plain grep.
    values = {name: json_line(value).replace("=", "\\u003d") for name, value in shown.items() if value != ""}
    text = " ".join(f"{name}={value}" for name, value in values.items())
    log.log(logging.INFO if outcome == DONE else logging.WARNING, "%s", text, extra={"audit": fields})


def _cut(text: str, letters_max: int) -> str:
    return text if len(text) <= letters_max else text[:letters_max] + "..."


class _Refusals:
    """Counts refused logins, or other refused requests, by host. The first refusal starts a period of PERIOD_S."""

    def __init__(self, action: str) -> None:
        self._action = action
        self._listed: Counter[str] = Counter()
        self._unlisted: Counter[str] = Counter()
        self._timer: asyncio.TimerHandle | None = None

    def admits(self, host: str) -> bool:
        """Count a refused request. Returns True if it should be logged individually, not only in the period's total."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PERIOD_S, self.end_period)
        if self._listed[host] < REFUSALS_PER_SOURCE_MAX and self._listed.total() < REFUSALS_MAX:
            self._listed[host] += 1
            return True
        has_room = host in self._unlisted or len(self._unlisted) < SOURCES_COUNTED_MAX
        self._unlisted[host if has_room else "others"] += 1
        return False

    def end_period(self) -> None:
        if self._unlisted:
            counts = {"count": self._unlisted.total(), "hosts": dict(self._unlisted.most_common(SOURCES_NAMED_MAX))}
            _write(None, "", self._action, "", REFUSED, "not_listed", counts)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._listed.clear()
        self._unlisted.clear()


_logins: Final = _Refusals(LOGIN)
_others: Final = _Refusals("other")
