"""Queues: each item is acknowledged once, by one worker; no unknown items appear; no two workers have one item at the
same time.

After an item was acknowledged or cancelled, nobody claims it, and no write under one of its claims succeeds.
"""

from typing import Final, Iterable

from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.history import FAIL, INFO, OK, Operation

PUT, CLAIM, ACKNOWLEDGE = "put", "claim", "acknowledge"
CANCEL, WRITE = "cancel", "guarded write"
DRAINED: Final = "drained"
ENDED: Final = {ACKNOWLEDGE: "acknowledged", CANCEL: "cancelled"}


def check_queue(operations: Iterable[Operation]) -> Verdict:
    """Every value is put once. Lost items are reported only if the queue was emptied at the end.

    The result of an acknowledgement names the attempt that has finished the item. Without a result, it has left the
    item to its other workers. Several workers of one attempt can learn that it has finished, if they had to repeat
    their requests.
    """
    verdict = Verdict("queue")
    puts: dict[str, Operation] = {}
    claims: dict[str, list[Operation]] = {}
    done: dict[str, list[Operation]] = {}
    cancelled: dict[str, Operation] = {}
    written: dict[str, list[Operation]] = {}
    is_drained = False
    for operation in operations:
        if operation.function == PUT:
            puts[operation.argument] = operation
        elif operation.function == CLAIM and operation.outcome == OK:
            claims.setdefault(operation.result[0], []).append(operation)
        elif operation.function == ACKNOWLEDGE and (operation.outcome == INFO or operation.result is not None):
            done.setdefault(operation.argument, []).append(operation)
        elif operation.function == CANCEL and operation.outcome != FAIL:
            cancelled[operation.argument] = operation
        elif operation.function == WRITE and operation.outcome == OK:
            written.setdefault(operation.argument, []).append(operation)
        is_drained = is_drained or operation.function == DRAINED
    for value, taken in claims.items():
        put = puts.get(value)
        if put is None or put.outcome == FAIL:
            verdict.fail(f"{value} was claimed but never put: {taken[0]}", taken[:3])
        tokens = [claim.result[1] for claim in taken]
        if len(set(tokens)) != len(tokens):
            verdict.fail(f"{value} was claimed twice under one token: {tokens}", taken)
    for value, ends in done.items():
        sure = [end for end in ends if end.outcome == OK]
        if len({end.result for end in sure}) > 1 or len({end.process for end in sure}) < len(sure):
            verdict.fail(f"{value} was acknowledged {len(sure)} times", [*claims.get(value, []), *sure])
        for end in sure:
            check_after_end(verdict, value, end, claims, written)
    for value, end in cancelled.items():
        if end.outcome == OK:
            check_after_end(verdict, value, end, claims, written)
            for other in done.get(value, []):
                if other.outcome == OK:
                    verdict.fail(f"{value} was cancelled and acknowledged", [end, other])
    if is_drained:
        lost = [put for value, put in puts.items() if put.outcome == OK and value not in done | cancelled]
        if lost:
            verdict.fail(f"{len(lost)} items were put but never acknowledged", lost[:8])
    unknown = sum(put.outcome == INFO for put in puts.values())
    verdict.detail = (
        f"{len(puts)} items ({unknown} unknown), {sum(map(len, claims.values()))} claims, {len(done)} acknowledged"
    )
    return verdict


def check_after_end(
    verdict: Verdict,
    value: str,
    end: Operation,
    claims: dict[str, list[Operation]],
    written: dict[str, list[Operation]],
) -> None:
    """What may not happen after an item was acknowledged or cancelled."""
    for what, operations in (("claimed", claims), ("written under a claim", written)):
        later = [operation for operation in operations.get(value, []) if operation.invoked_ns > end.completed_ns]
        if later:
            verdict.fail(f"{value} was {what} after it was {ENDED[end.function]}", [end, *later])
