"""Parses local times such as 23:30, including on days when daylight saving time begins or ends.

A time that the clocks skip means the moment it would have been without the change, so 02:30 becomes 03:30. A time that
occurs twice means its first occurrence that has not passed yet.
"""

from time import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from datetime import datetime


def local_time(text: str, now: float | None = None) -> float:
    """Converts HH:MM (its next occurrence) or an ISO 8601 date and time to a Unix time.

    A time zone in the text is honoured. Raises ValueError if the text is invalid or the time has passed.
    """
    from datetime import datetime, timedelta

    now = time() if now is None else now
    here = datetime.fromtimestamp(now)  # noqa: DTZ006 - what the clock on the wall shows
    try:
        if len(text) in (4, 5) and ":" in text:
            hour, minute = map(int, text.split(":"))
            today = here.replace(hour=hour, minute=minute, second=0, microsecond=0, fold=0)
            days = [today, today + timedelta(days=1)]
        else:
            days = [datetime.fromisoformat(text)]
    except ValueError:
        raise ValueError("is not a time such as 23:30 or 2030-12-31T23:30") from None
    try:
        return min(moment for day in days for moment in _moments(day, here) if moment > now)
    except ValueError:
        raise ValueError("has passed") from None


def _moments(wanted: "datetime", here: "datetime") -> list[float]:
    """Returns the Unix times at which the local clock shows `wanted`: two of them when the clocks are put back."""
    from datetime import datetime

    if wanted.tzinfo is not None:
        return [wanted.timestamp()]
    moments = [wanted.replace(fold=fold).timestamp() for fold in (0, 1)]
    shown = [moment for moment in moments if datetime.fromtimestamp(moment) == wanted]  # noqa: DTZ006
    if not shown and wanted > here:  # the time is skipped; `fold=0` interprets it with the offset before the change
        return moments[:1]
    return shown
