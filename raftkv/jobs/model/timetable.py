"""Computes the times of a cron expression in a time zone. upkeep/cron.py creates the runs.

The parser is cronsim, from the extra `cron`. It is imported at its first use, because most clients do not need it.
It gets only readings of a clock, without a zone: its own search through some clock changes never terminates.
"""

import math
import re
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from importlib.util import find_spec
from typing import Final

from raftkv.errors import InvalidRequest

EXPRESSION_LETTERS_MAX: Final = 500
ZONE_LETTERS_MAX: Final = 100
SEARCHED_YEARS: Final = 50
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
        self._is_fixed = not (fields[0].startswith("*") or fields[1].startswith("*"))
        if (found := _find_zone(zone)) is None:
            raise InvalidRequest(f"zone {zone!r} is not known: use a name such as Europe/Berlin or UTC")
        self._zone = found

    def after(self, moment: float) -> float:
        """The first scheduled time after `moment`. Raises InvalidRequest."""
        from cronsim import CronSim, CronSimError

        earliest = math.inf
        try:
            now = datetime.fromtimestamp(moment, self._zone)
            # If the clock is about to be set back, the readings before its present one come again.
            repeated = timedelta(seconds=now.replace(fold=1).timestamp() - now.timestamp())
            for reading in CronSim(self._expression, now.replace(tzinfo=None) - repeated):
                if reading.year > now.year + SEARCHED_YEARS:
                    break
                times = self._times_of(reading)
                earliest = min([earliest, *(each for each in times if each > moment)])
                if times and times[0] > moment:  # all times of later readings come after this one
                    break
        except (CronSimError, ValueError, OverflowError, OSError) as error:
            raise InvalidRequest(f"cron {self._cron!r} is not valid ({str(error).lower()}): {_FORM}") from None
        if earliest == math.inf:
            raise InvalidRequest(f"cron {self._cron!r} names no day of the next {SEARCHED_YEARS} years")
        return earliest

    def _times_of(self, reading: datetime) -> list[float]:
        """The scheduled times, in order, for a reading of the clock that matches the expression.

        These are Debian's rules. A job with `*` in its minute or hour runs whenever the clock shows the reading. Any
        other job runs once: when the clock first shows the reading, or has jumped over it.
        """
        if not self._is_fixed:
            return self._shown_at(reading)
        while not (times := self._shown_at(reading)):  # no clock has jumped by more than a day
            reading += timedelta(minutes=1)
        return times[:1]

    def _shown_at(self, reading: datetime) -> list[float]:
        """The times at which the clock shows a reading: none if it is skipped, and two if it is repeated."""
        first, second = (reading.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
        return [first] if first == second else [first, second] if first < second else []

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
    found = _find_zone(zone)
    return f"{datetime.fromtimestamp(moment, found or UTC):%a %Y-%m-%d %H:%M} {zone if found else 'UTC'}"


def _find_zone(name: str) -> tzinfo | None:
    """The zone with this name, or None if this machine has none."""
    from zoneinfo import ZoneInfo

    try:
        # Some systems have the file `localtime`, but it means a different zone on each machine. The length is limited
        # because zoneinfo tries to import a package for each part of an unknown name.
        return ZoneInfo(name) if name != "localtime" and len(name) <= ZONE_LETTERS_MAX else None
    except (LookupError, ValueError, TypeError, OSError):
        return None
