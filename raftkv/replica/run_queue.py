"""The run queue of a member: which steps have work in the next turn of its event loop.

What creates work for a step, or removes what held the step up, schedules it. Nobody is asked whether there is work. A turn
(`Replica.turn`) carries out the scheduled steps in this order:

    LEASES      propose checkpoints of leases, ask for a round to end some: before the writes, because these commands go to the
                front of their queue
    WRITES      propose what is queued as log entries
    READ_ROUNDS start a ReadIndex round, and answer the reads and requests about leases whose index is applied
    PORTIONS    go on with reads that have large answers
    WATCHES     start watches, deliver events
    then        what the core asks for: send, save, apply, answer

Applied entries let the next entry and the next round start, so a turn goes through the steps once more if they were scheduled
meanwhile. Each tick schedules all steps: this ends waits that end by time alone, like the pause after a refused proposal.
"""

from typing import Callable, Final

LEASES: Final = 1
WRITES: Final = 2
READ_ROUNDS: Final = 4
PORTIONS: Final = 8
WATCHES: Final = 16
APPLY: Final = 32  # committed entries are left for the next turn
ALL: Final = 63
REQUESTS: Final = LEASES | WRITES | READ_ROUNDS


class RunQueue:
    """`due`: the scheduled steps. `wake` asks the owner for a turn soon; it need not be called while `is_awake`."""

    __slots__ = ("due", "is_awake", "wake")

    def __init__(self) -> None:
        self.due = 0
        self.is_awake = False  # set by the owner while a turn is scheduled or runs
        self.wake: Callable[[], None] = _nobody

    def schedule(self, steps: int = ALL) -> None:
        """Without an argument all steps: a client reads its answers again, the disk has room, the role has changed."""
        if not self.is_awake:
            self.wake()
        self.due |= steps


def _nobody() -> None:
    pass


__all__ = ["ALL", "APPLY", "LEASES", "PORTIONS", "READ_ROUNDS", "REQUESTS", "WATCHES", "WRITES", "RunQueue"]
