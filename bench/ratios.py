"""Measurements that alternate, and the table of their ratios.

The control is a second measurement of the subject in the same round. Its ratio to the first is the machine's noise.
"""

import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import comb
from statistics import median
from typing import NamedTuple, TypeVar

Result = TypeVar("Result")


class Ratio(NamedTuple):
    """One row of the table. Each sequence has one figure per round."""

    what: str
    unit: str
    subject: Sequence[float]
    reference: Sequence[float]
    control: Sequence[float] = ()


def note(text: str) -> None:
    """Progress, on stderr: stdout is for the tables."""
    print(f"[{time.strftime('%H:%M:%S')}] {text}", file=sys.stderr, flush=True)


def in_turn(
    what: str, rounds: int, measurements: Mapping[str, Callable[[], Result]], unit: str = "/s"
) -> dict[str, list[Result]]:
    """Run each measurement once per round. Every other round reverses the order, so that a drift favors none."""
    results: dict[str, list[Result]] = {name: [] for name in measurements}
    for number in range(rounds):
        for name in reversed(results) if number % 2 else results:
            results[name].append(result := measurements[name]())
            note(
                f"{what}, round {number + 1}, {name}" + (f": {result:,.0f}{unit}" if isinstance(result, float) else "")
            )
    return results


def interval(values: Sequence[float]) -> tuple[float, float] | None:
    """Two values between which the true median lies with a chance of at least 90 %. None for fewer than five values.

    Each value is below the true median with a chance of one half, whatever the distribution is (the sign test).
    """
    ordered, count = sorted(values), len(values)
    rank, outcomes = 0, 1  # of the 2**count outcomes, those with at most `rank` values below the true median
    while 20 * outcomes <= 2**count:
        rank += 1
        outcomes += comb(count, rank)
    return (ordered[rank - 1], ordered[-rank]) if rank else None


def median_text(values: Sequence[float], form: str = ".2f", unit: str = "") -> str:
    """The median, with its 90 % interval."""
    bounds = interval(values)
    return f"{median(values):{form}}{unit} " + (
        f"({bounds[0]:{form}} to {bounds[1]:{form}})" if bounds else "(few rounds)"
    )


def spread(figures: Sequence[float], others: Sequence[float]) -> str:
    """The median of the rounds' ratios, with its 90 % interval."""
    return median_text([figure / other for figure, other in zip(figures, others, strict=True)])


def render(rows: Iterable[Ratio]) -> str:
    """The table, as Markdown."""
    lines = ["| | raftkv | compared with | ratio | noise |", "|---|---|---|---|---|"]
    for row in rows:
        form = ",.0f" if median(row.subject) >= 100 else ".1f"
        cells = [median_text(figures, form, row.unit) for figures in (row.subject, row.reference)]
        cells += [spread(row.subject, row.reference), spread(row.control, row.subject) if row.control else ""]
        lines.append(f"| {row.what} | {' | '.join(cells)} |")
    return "\n".join([*lines, "", "Figures are medians of the rounds, with their 90 % intervals."])
