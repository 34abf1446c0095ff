"""Reads durations such as `1h30m` and writes plain numbers, in the same way for the command line and for HTTP."""

import re
from typing import Final

UNIT_SECONDS: Final = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_NUMBER: Final = r"([0-9]{1,15}(?:\.[0-9]+)?)"


def parse_duration(text: str) -> float | None:
    """The seconds of `90`, `1.5h` or `1h30m`, or None. Units must descend, and `1h30` is refused as ambiguous."""
    if re.fullmatch(_NUMBER, text):
        return float(text)
    found = re.fullmatch("".join(f"(?:{_NUMBER}{unit})?" for unit in UNIT_SECONDS), text)
    if found is None or not text:
        return None
    return sum(float(number) * unit for number, unit in zip(found.groups("0"), UNIT_SECONDS.values(), strict=True))


def plain_number(number: float) -> str:
    """A number for programs to read: `30`, `58.5` or `2592000`, and never with an exponent."""
    text = f"{number:.15g}"  # Further digits would show the rounding errors of sums.
    if "e" not in text:
        return text
    from decimal import Decimal

    return f"{Decimal(text):f}"
