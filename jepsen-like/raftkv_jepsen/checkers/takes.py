"""Takes: every key that was put is returned by exactly one take, or is still there."""

from typing import Final, Sequence

from raftkv_jepsen.checkers.models import READ
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.history import FAIL, INFO, OK, Operation

PUT: Final = "put"
TAKE: Final = "take"


def check_takes(operations: Sequence[Operation]) -> Verdict:
    """The argument of a put is a number, and that of a take its limit. Takes and the final read return numbers.

    A take whose outcome is unknown may hide as many keys as its limit. One whose answer the cluster has dropped may
    not.
    """
    verdict = Verdict("takes")
    puts = {operation.argument: operation for operation in operations if operation.function == PUT}
    takes = [operation for operation in operations if operation.function == TAKE]
    reads = [operation for operation in operations if operation.function == READ and operation.outcome == OK]
    found: dict[int, Operation] = {}
    for finder in [*(take for take in takes if take.outcome == OK), *reads[-1:]]:
        for number in finder.result:
            put = puts.get(number)
            if put is None or put.outcome == FAIL or put.invoked_ns > finder.completed_ns:
                verdict.fail(f"{number} was returned, but had not been put: {finder}", [finder])
            elif number in found:
                verdict.fail(f"{number} was returned twice: {finder}", [found[number], finder])
            found[number] = finder
    unknown = [take for take in takes if take.outcome == INFO]
    dropped = [take for take in unknown if take.error.startswith("answer_dropped")]
    if dropped:
        verdict.fail(
            f"{len(dropped)} takes have removed keys, and their answers were dropped: {dropped[0]}", dropped[:5]
        )
    missing = [put for number, put in puts.items() if put.outcome == OK and number not in found]
    hidden_max = sum(take.argument for take in unknown)
    if not reads:
        verdict.mark_unknown("the keys that are left could not be read")
    elif len(missing) > hidden_max:
        text = (
            f"{len(missing)} keys were returned to nobody, "
            f"and takes with an unknown outcome explain at most {hidden_max}"
        )
        verdict.fail(f"{text}; the first: {missing[0]}", missing[:5])
    verdict.detail = f"{len(puts)} keys, {len(takes)} takes, {len(unknown)} of them with an unknown outcome"
    return verdict
