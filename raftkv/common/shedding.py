"""When a queued write is given up. Both clients and the leader use the same rule for their queues.

Under overload, strict FIFO order serves no write in time. Each reaches the front with almost no time left, and is
applied after its caller has gone. A write that is given up was certainly not done, and later ones gain its time.
"""

from typing import Final

ADVICE: Final = "nothing was changed; send fewer writes at once, or give them a longer timeout"


def must_shed(waited: float, left: float, needed: float, backlog: float) -> bool:
    """Whether to give up a write. All times have the same unit.

    `left` is the time until its deadline, `needed` the time for its answer with a margin, and `backlog` an optimistic
    estimate of the time to serve the whole queue.
    """
    # A short timeout alone is no reason. Neither is a long wait if all can still be served, as at the end of a burst.
    if left > waited or left >= backlog:
        return False
    # If more has arrived during the wait than could be served in it, some writes must fail anyway. A margin of a
    # quarter of the timeout then costs nothing, and covers delays that no estimate has seen.
    return left <= needed or (backlog > waited and 3 * left <= waited)
