"""Converters from the text of an option or argument to its value.

A converter raises ValueError with the end of a sentence that starts with "--option VALUE". Verbs import converters
from spec.py, together with the classes that describe their options.
"""

import re
from typing import Callable, Mapping, TypeVar

from raftkv.common.durations import UNIT_SECONDS, parse_duration
from raftkv_cli.exit_codes import UsageError

T = TypeVar("T")


def converted(name: str, text: str, convert: Callable[[str], T]) -> T:
    """Converts the text of an option or argument. Raises UsageError."""
    try:
        return convert(text)
    except ValueError as error:
        raise UsageError(f"{name} {text!r} {error}") from None


def integer_at_least(minimum: int, maximum: int = 2**63 - 1) -> Callable[[str], int]:
    """Returns a converter for whole numbers from `minimum` to `maximum`."""

    def convert(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError("is not a whole number") from None
        if not minimum <= value <= maximum:
            raise ValueError(f"is not between {minimum} and {maximum}")
        return value

    return convert


SIZE_UNITS = {"": 1, "B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}


def in_bytes(text: str) -> int:
    """Converts a number of bytes, or a whole number with one of SIZE_UNITS."""
    found = re.fullmatch(r"([0-9]{1,19}) ?([A-Za-z]*)", text)
    if found is None or found[2] not in SIZE_UNITS:
        raise ValueError("is not a number of bytes, such as 1048576, 64KiB, 500MiB or 1GiB")
    return int(found[1]) * SIZE_UNITS[found[2]]


def split_list(text: str, separator: str = ",") -> list[str]:
    """Splits a list, and strips the spaces around each item: `a, b` is the same as `a,b`."""
    return [part.strip() for part in text.split(separator)]


def fencing_token(text: str) -> int:
    if not text.isdecimal():
        raise ValueError("is not a whole number")
    return int(text)


def parse_lease(text: str) -> int:
    """Converts the id of a lease, which is hexadecimal as in etcdctl."""
    try:
        lease_id = int(text, 16)
    except ValueError:
        raise ValueError("is not a lease id in hexadecimal") from None
    if not lease_id or not -(2**63) <= lease_id < 2**63:
        raise ValueError("is not a lease id: it must have at most 16 hexadecimal digits and must not be 0")
    return lease_id


def in_seconds(text: str) -> float:
    """Converts seconds, a number with a unit as `sleep` and `timeout` take it, or a sum such as 1h30m."""
    number, unit = (text[:-1], UNIT_SECONDS[text[-1]]) if text[-1:] in UNIT_SECONDS else (text, 1)
    try:
        return float(number) * unit
    except ValueError:
        if (seconds := parse_duration(text)) is None:
            raise ValueError("is not a number of seconds, or a duration such as 90s, 10m or 2h") from None
        return seconds


def positive_seconds(text: str) -> float:
    """Converts a duration: above 0 and at most one day."""
    value = in_seconds(text)
    if not 0 < value <= 86_400:
        raise ValueError("is not a number of seconds above 0 and up to 86400, a day")
    return value


def age(text: str) -> float:
    """Converts a duration above 0."""
    value = in_seconds(text)
    if not 0 < value < float("inf"):
        raise ValueError("is not a duration above 0, such as 12h or 7d")
    return value


def waiting_seconds(text: str) -> float:
    """Converts the maximum time to wait: 0 means not at all."""
    return 0.0 if in_seconds(text) == 0 else positive_seconds(text)


class OneOf:
    """A converter that accepts only `choices`. The shell offers them after Tab."""

    def __init__(self, *choices: str, habits: Mapping[str, str] | None = None) -> None:
        self.choices = choices
        self._habits = habits or {}
        """Maps the names that other tools use to the `choices` that they mean."""

    def __call__(self, text: str) -> str:
        text = self._habits.get(text, text)
        if text not in self.choices:
            raise ValueError(f"is not one of {', '.join(self.choices)}")
        return text
