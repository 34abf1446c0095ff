"""How much work a call is, counted and not measured, so that a test of it gives the same result on every machine."""

import sys
from contextlib import contextmanager
from typing import Any, Callable, Iterator


@contextmanager
def counting_lines(counts: list[int]) -> Iterator[None]:
    """Appends the number of lines that are executed in the calls of the block, and in other tasks while it awaits."""
    lines = 0

    def count(frame: Any, event: str, argument: Any) -> Any:
        nonlocal lines
        lines += 1
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        yield
    finally:
        sys.settrace(before)
    counts.append(lines)


def lines_of(function: Callable[..., object], *arguments: Any) -> int:
    """The number of lines that the call executes."""
    counts: list[int] = []
    with counting_lines(counts):
        function(*arguments)
    with counting_lines(counts):
        pass  # leaving a block takes lines, too
    return counts[0] - counts[1]
