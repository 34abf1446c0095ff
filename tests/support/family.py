"""Finds the processes that a scheduler would signal together."""

from contextlib import suppress
from pathlib import Path


def family(pid):
    """The names of a process and of its descendants by pid, children before their parents."""
    children, names = {}, {}
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has exited.
            head, _, tail = (path / "stat").read_text(errors="replace").rpartition(")")
            names[int(path.name)] = head.partition("(")[2]
            children.setdefault(int(tail.split()[1]), []).append(int(path.name))
    found = [pid]
    for one in found:
        found += children.get(one, [])
    return {one: names[one] for one in reversed(found)}
