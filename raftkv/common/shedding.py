"""When a queued write is given up. Both clients and the leader use the same rule for their queues.

Under overload, strict FIFO order serves no write in time. Each reaches the front with almost no time left, and is
applied after its caller has gone. A write that is given up was certainly not done, and later ones gain its time.
docs/contributing/decisions/0009-overload.md explains how this works together with the other rules of overload.
"""

from typing import Final

ADVICE: Final = "nothing was changed; send fewer writes at once, or give them a longer timeout"
BURST_MARGIN_SHARE: Final = 0.1
"""A write of a burst is given up only in this last share of its timeout.

The writes of a burst have about the same deadline, so none gains from the failure of another. The rest of the burst may
also be cheaper than any estimate says. So each write keeps its chance for almost its whole timeout.
"""
FLOOD_MARGIN_SHARE: Final = 0.25
"""In a flood, a write is given up once it has only this share of its timeout left.

More writes arrive than can be served, so some fail anyway, and failing them early costs no goodput. The writes that
are served then have this margin for delays that no estimate has seen. Deadlines that differ by no more than this share
count as those of one burst.
"""
ANSWER_MARGIN: Final = 2
"""A client may give up a queued write once it has no more than this many times the usual time of an answer left.

An answer can take longer than usual, and a write that times out after it was sent has an unknown outcome. A larger
margin would give up more writes that could have succeeded.
"""


def must_shed(waited: float, left: float, needed: float, backlog: float, newest_left: float) -> bool:
    """Whether to give up a write. All times have the same unit.

    `left` is the time until its deadline, and `newest_left` that of the newest write in the queue. `needed` is the time
    for its answer with a margin, and `backlog` an estimate of the time to serve the whole queue.
    """
    # A short timeout alone is no reason. Neither is a long wait if all can still be served, as at the end of a burst.
    if left > waited or left >= backlog:
        return False
    timeout = waited + left
    # If even the newest write has about the same deadline, none gains from this one's failure.
    if newest_left - left <= FLOOD_MARGIN_SHARE * timeout and left > BURST_MARGIN_SHARE * timeout:
        return False
    # With a backlog above `waited`, more has arrived during the wait than could be served in it.
    return left <= needed or (backlog > waited and left <= FLOOD_MARGIN_SHARE * timeout)
