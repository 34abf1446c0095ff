"""The signal handlers by which `Jobs.work` and `stoppable` temporarily replace those of the program.

They can replace each other too. A forked child gets the program's own handlers, so importing this module adds hooks to
each fork.
"""

import os
import signal
import threading
from types import FrameType
from typing import Any, Callable, Final, Iterable

from raftkv.client.process.signal_actions import read_action, write_action

_REPLACEABLE: Final = tuple(getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGUSR1") if hasattr(signal, name))

_forking = threading.local()
_child_hooks: list[Callable[[], None]] = []


class StandIn:
    """A signal handler that replaces `former`, the present one. Calling it does what that would have done."""

    def __init__(self, number: int) -> None:
        former = signal.getsignal(number)
        self.former: Any = signal.SIG_DFL if former is None else former
        self._former_action = read_action(number)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if callable(self.former):
            self.former(number, frame)
        elif self.former == signal.SIG_DFL:
            self._restore(number)
            signal.raise_signal(number)

    @classmethod
    def remove(cls, numbers: Iterable[int]) -> None:
        """Undo the replacements of this class. A handler that the program has set meanwhile stays."""
        for number in numbers:
            while isinstance(handler := signal.getsignal(number), cls):
                handler._restore(number)

    def _restore(self, number: int) -> None:
        signal.signal(number, self.former)
        write_action(number, self._former_action)  # The real handler may have been one that Python does not know.


def run_in_child(hook: Callable[[], None]) -> None:
    """Call `hook` in each forked child, before a signal can reach that."""
    _child_hooks.append(hook)


def _before_fork() -> None:
    # Python drops a signal that reaches a new child while the child still has a Python handler. So block the signals
    # during the fork: a blocked signal stays pending.
    is_replaced = any(isinstance(signal.getsignal(number), StandIn) for number in _REPLACEABLE)
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _REPLACEABLE) if is_replaced else None


def _after_fork() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    for hook in _child_hooks:
        hook()
    StandIn.remove(_REPLACEABLE)
    _after_fork()


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
