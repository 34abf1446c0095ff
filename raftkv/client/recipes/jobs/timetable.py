"""Computes the times of a cron expression in a time zone. cron.py creates the runs.

The parser is cronsim, from the extra `cron`. It is imported at its first use, because most clients do not need it.
"""

import re
from functools import cache
from importlib.util import find_spec
from typing import Final

from raftkv.errors import InvalidRequest

EXPRESSION_LETTERS_MAX: Final = 500
INSTALL: Final = "pip install cronsim tzdata"
_FORM: Final = "it has the five fields minute, hour, day, month and weekday, as in '0 6 * * mon-fri'"
_NAMED: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_RANGE_TO_SUNDAY: Final = re.compile(r"\b([1-7]|mon|tue|wed|thu|fri|sat)-(?:sun|0)\b", re.IGNORECASE)


@cache
def has_parser() -> bool:
    return find_spec("cronsim") is not None


class Timetable:
    """The times of one cron expression, in seconds since 1970.

    Raises InvalidRequest if the expression is not valid, or if this process lacks the parser or the time zone.
    """

    def __init__(self, cron: str, zone: str) -> None:
        from zoneinfo import ZoneInfo

        fields = _NAMED.get(cron.strip().lower(), cron).split() if isinstance(cron, str) else []
        if len(fields) == 1 and fields[0].startswith("@"):
            raise InvalidRequest(f"cron {cron!r} is not valid: the names are {', '.join(_NAMED)}")
        if len(fields) != 5 or len(cron) > EXPRESSION_LETTERS_MAX:
            raise InvalidRequest(f"cron {cron!r} is not valid: {_FORM}, and at most {EXPRESSION_LETTERS_MAX} letters")
        if not has_parser():
            raise InvalidRequest(f"cron needs the package cronsim: {INSTALL}")
        self._cron = cron
        # For cronsim, `sun` is 0 and a range must not descend. So a range that ends on Sunday is rewritten to end at 7.
        self._expression = " ".join([*fields[:4], _RANGE_TO_SUNDAY.sub(r"\1-7", fields[4])])
        try:
            if zone == "localtime":  # some systems have this zone file, but it means a different zone on each machine
                raise LookupError(zone)
            self._zone = ZoneInfo(zone)
        except (LookupError, ValueError, TypeError, OSError):
            raise InvalidRequest(f"zone {zone!r} is not known: use a name such as Europe/Berlin or UTC") from None

    def after(self, moment: float) -> float:
        """The first scheduled time after `moment`. Raises InvalidRequest."""
        from datetime import datetime

        from cronsim import CronSim, CronSimError

        try:
            # When the end of daylight saving repeats an hour, cronsim begins with times of the first pass. Skip them.
            for found in CronSim(self._expression, datetime.fromtimestamp(moment, self._zone)):
                if found.timestamp() > moment:
                    return found.timestamp()
        except (CronSimError, ValueError, OverflowError) as error:
            raise InvalidRequest(f"cron {self._cron!r} is not valid ({str(error).lower()}): {_FORM}") from None
        raise InvalidRequest(f"cron {self._cron!r} names no day of the next 50 years")

    def latest(self, first: float, moment: float) -> float:
        """The last scheduled time up to `moment`, given an earlier scheduled time `first`.

        It bisects, because a year has 500,000 minutes.
        """
        while (following := self.after(first)) <= moment:
            middle = (following + moment) / 2
            if (later := self.after(middle)) <= moment:
                first = later
            else:
                first, moment = following, middle
        return first


def in_zone(moment: float, zone: str) -> str:
    """Format a time as "Mon 2031-03-31 06:00 Europe/Berlin". It uses UTC if this machine lacks the zone."""
    from datetime import UTC, datetime
    from zoneinfo import ZoneInfo

    try:
        local = datetime.fromtimestamp(moment, ZoneInfo(zone))
    except (LookupError, ValueError, OSError):
        local, zone = datetime.fromtimestamp(moment, UTC), "UTC"
    return f"{local:%a %Y-%m-%d %H:%M} {zone}"
