"""Handles stop signals for a process that holds a lock or claim on behalf of a command.

The first signal must not interrupt the report or release that follows the command. That step may have to wait through
an outage, and without it the work would be done again. A second signal kills the process at once.
"""

import os
import signal
from contextlib import ExitStack, suppress
from types import FrameType
from typing import Sequence

from raftkv.client.recipes.base.reports import ENDING_SIGNALS
from raftkv_cli import exit_codes
from raftkv_cli.signals import Terminated, handled, ignore_signal

STOPPING = frozenset(getattr(signal, name) for name in ENDING_SIGNALS if hasattr(signal, name))
WARNING_SIGNALS = ("SIGUSR1", "SIGUSR2")
"""Schedulers warn of a time limit with these. Other programs use them to ask for a checkpoint, and go on."""
WARNING = frozenset(getattr(signal, name) for name in WARNING_SIGNALS if hasattr(signal, name))


def should_count(number: int, received: Sequence[int]) -> bool:
    """Whether a stop signal counts after those that were received.

    SIGHUP is never a second signal: a closed terminal causes one from the shell and one from the kernel.
    """
    return not received or number != getattr(signal, "SIGHUP", None)


class StopSignals:
    """A `with` block around a command and its report. Until `defer` is called, signals raise exceptions as usual."""

    def __init__(self, verb: str = "") -> None:
        self._verb = verb
        self._handlers = ExitStack()
        self.received: list[int] = []
        """The stop signals received, in order. While the command runs, the handlers of held_command.py add to it."""
        self._deferred = 0

    def __enter__(self) -> "StopSignals":
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._handlers.close()
        if self._deferred and kind is None:
            raise Terminated(self._deferred)

    def defer(self) -> None:
        """From now on, the first signal takes effect at the end of the block."""
        self._handlers.enter_context(handled(ENDING_SIGNALS, self._handle))
        self._handlers.enter_context(handled(WARNING_SIGNALS, ignore_signal))  # they are meant for the command

    def _handle(self, number: int, _frame: FrameType | None) -> None:
        if not should_count(number, self.received):
            return
        if not self.received:
            self.received.append(number)
            self._deferred = number
            self._say("ending as soon as the cluster has answered; a second signal ends this process at once")
            return
        self._say("ended by a second signal; what was held is free after --ttl")
        # Exit without raising an exception, because each `with` block that it unwound would wait for the cluster again.
        if number == signal.SIGINT and os.name == "posix":  # a shell stops a loop only if the signal kills the process
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        os._exit(exit_codes.SIGNALLED + number)

    def _say(self, text: str) -> None:
        with suppress(OSError):  # bypass sys.stderr, whose buffer the interrupted code may be using
            os.write(2, f"raftkv {self._verb}: {text}\n".encode())
