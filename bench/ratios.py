"""Measurements that take turns, and the table of their ratios.

The control is a second measurement of the subject in the same round. Its ratio to the first is the machine's noise.
"""

import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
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


def in_turn(what: str, rounds: int, measurements: Mapping[str, Callable[[], Result]]) -> dict[str, list[Result]]:
    """Run each measurement once per round. Every other round reverses the order, so that a drift favors none."""
    results: dict[str, list[Result]] = {name: [] for name in measurements}
    for number in range(rounds):
        for name in reversed(results) if number % 2 else results:
            results[name].append(result := measurements[name]())
            note(f"{what}, round {number + 1}, {name}" + (f": {result:,.0f}/s" if isinstance(result, float) else ""))
    return results


def spread(figures: Sequence[float], others: Sequence[float]) -> str:
    """The median of the rounds' ratios, with the lowest and the highest."""
    ratios = [figure / other for figure, other in zip(figures, others, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def render(rows: Iterable[Ratio]) -> str:
    """The table, as Markdown."""
    lines = ["| | raftkv | compared with | ratio | noise |", "|---|---|---|---|---|"]
    for row in rows:
        medians = (median(row.subject), median(row.reference))
        cells = [f"{figure:,.{0 if figure >= 100 else 1}f}{row.unit}" for figure in medians]
        cells += [spread(row.subject, row.reference), spread(row.control, row.subject) if row.control else ""]
        lines.append(f"| {row.what} | {' | '.join(cells)} |")
    return "\n".join(lines)
