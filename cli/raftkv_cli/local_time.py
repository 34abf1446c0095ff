"""Local times that people type, such as 23:30, on days on which the clocks change, too.

If the clocks skip a time, the same moment as without the change is meant: 02:30 is 03:30 then. If they show a time
twice, it is the first one that has not passed.
"""

from time import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from datetime import datetime


def local_time(text: str, now: float | None = None) -> float:
    """Converts HH:MM, which is the next such time, or a date and time as in ISO 8601, to seconds since 1970.

    A time zone in the text counts. Raises ValueError.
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
    """When the clocks show this time: twice if they are put back."""
    from datetime import datetime

    if wanted.tzinfo is not None:
        return [wanted.timestamp()]
    moments = [wanted.replace(fold=fold).timestamp() for fold in (0, 1)]
    shown = [moment for moment in moments if datetime.fromtimestamp(moment) == wanted]  # noqa: DTZ006
    if not shown and wanted > here:  # in a skipped hour, `fold=0` goes on counting without the change
        return moments[:1]
    return shown
