"""Rendezvous: all participants of a round see the same complete list of addresses, and a round that is over is not
continued.
"""

from collections import defaultdict
from typing import Final, Iterable, Mapping, Sequence

from raftkv_jepsen.checkers.linearizability import by_key
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.history import FAIL, NEVER_NS, OK, Operation

SET_ADDRESS: Final = "tell"
"""argument: the address, which begins with the rank."""
READ_ADDRESSES: Final = "gather"
"""argument: how many; result: the addresses by rank."""


def check_rendezvous(operations: Iterable[Operation]) -> Verdict:
    """Each key is one incarnation of a round: its number, a dot, and the token of the incarnation."""
    verdict = Verdict("all see all addresses")
    rounds = gathered = 0
    lives = by_key(operations)
    _check_incarnations(verdict, lives)
    for key, part in lives.items():
        rounds += 1
        told = {operation.argument: operation for operation in part if operation.function == SET_ADDRESS}
        first: Operation | None = None
        for gather in (o for o in part if o.function == READ_ADDRESSES and o.outcome == OK):
            gathered += 1
            first = first or gather
            if gather.result != first.result:
                verdict.fail(f"{key}: {gather} and {first} differ", [first, gather])
            for rank, address in enumerate(gather.result, 1):
                author = told.get(address)
                if author is None or author.outcome == FAIL or author.invoked_ns > gather.completed_ns:
                    verdict.fail(f"{key}: {address!r} was never set: {gather}", [gather])
                elif not address.startswith(f"{rank}@"):
                    verdict.fail(f"{key}: {address!r} is in the place of rank {rank}", [author, gather])
            if len(gather.result) != gather.argument:
                verdict.fail(f"{key}: {len(gather.result)} of {gather.argument} are present: {gather}", [gather])
    verdict.detail = f"{rounds} rounds, {gathered} complete lists"
    return verdict


def _check_incarnations(verdict: Verdict, lives: Mapping[str, Sequence[Operation]]) -> None:
    """Once a participant was served in a later incarnation of a round, no participant is served in an earlier one."""
    born: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    for key, part in lives.items():
        name, token = incarnation_of(key)
        served = [operation.completed_ns for operation in part if operation.outcome == OK]
        if served:
            born[name].append((token, min(served)))
    for key, part in lives.items():
        name, token = incarnation_of(key)
        over_ns = min((at_ns for other, at_ns in born[name] if other > token), default=NEVER_NS)
        late = [operation for operation in part if operation.outcome == OK and operation.invoked_ns > over_ns]
        if late:
            verdict.fail(f"{key}: it had ended, but p{late[0].process} continued in it: {late[0]}", late[:6])


def incarnation_of(key: str) -> tuple[str, int]:
    """The round, and the token of its incarnation."""
    name, _, token = key.partition(".")
    return name, int(token or 0)
