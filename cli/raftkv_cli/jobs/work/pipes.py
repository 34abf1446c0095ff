"""Finds the processes that read the output of others through a pipe, as `tee` does."""

import os
import stat
from contextlib import suppress
from typing import Iterable, Sequence

from raftkv.common.processes import Process, pipe_at


def readers_of(writers: Iterable[Process], among: Sequence[Process]) -> list[Process]:
    """Returns those of `among` that the stdout or stderr of a writer reaches, also through each other."""
    inputs = {each: input_pipes(each.pid) for each in among}
    readers: list[Process] = []
    while outputs := {pipe_at(f"/proc/{each.pid}/fd/{number}") for each in writers for number in (1, 2)} - {None}:
        writers = [each for each in among if each not in readers and not outputs.isdisjoint(inputs[each])]
        readers += writers
    return readers


def input_pipes(pid: int) -> set[str]:
    """Returns the pipes that the process has open for reading."""
    found = set()
    with suppress(OSError):  # it has exited, or belongs to another user
        for name in os.listdir(f"/proc/{pid}/fd"):
            path = f"/proc/{pid}/fd/{name}"
            with suppress(OSError):  # it was closed
                # The permissions of the link show the mode of the descriptor.
                if (pipe := pipe_at(path)) and os.lstat(path).st_mode & stat.S_IRUSR:
                    found.add(pipe)
    return found
