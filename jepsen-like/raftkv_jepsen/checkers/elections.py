"""Elections: terms follow each other, no leader acts after its term, and observers see every leader in order.

The token of a term is the revision at which its leader's key was created, so terms are ordered by their tokens. Once
any client knows of a term, no operation that begins later may belong to an earlier one. The checker of locks (HOLD)
makes sure that there is one leader at a time.
"""

from typing import Final, Iterable, NamedTuple, Sequence

from raftkv_jepsen.checkers.linearizability import by_key
from raftkv_jepsen.checkers.locks import HOLD
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.history import FAIL, OK, Operation

CAMPAIGN, PROCLAIM, LEADER = "campaign", "proclaim", "leader"
OBSERVED: Final = "observed"
"""argument: the session of the observer; result [token, value, revision]."""


class _TermEvidence(NamedTuple):
    """An operation which shows that the term with this token had begun."""

    token: int
    operation: Operation


def _evidence_of(operation: Operation) -> _TermEvidence | None:
    if operation.outcome != OK:
        return None
    if operation.function == CAMPAIGN:
        return _TermEvidence(operation.result, operation)
    if operation.function == PROCLAIM:
        return _TermEvidence(operation.argument[0], operation)
    if operation.function == HOLD:
        return _TermEvidence(operation.argument, operation)
    if operation.function in (LEADER, OBSERVED) and operation.result is not None:
        return _TermEvidence(operation.result[0], operation)
    return None


def check_elections(operations: Iterable[Operation]) -> Verdict:
    """Each key is an election. Every value is used once."""
    verdict = Verdict("terms and observers")
    terms = values_count = 0
    for key, part in by_key(operations).items():
        evidence = [item for item in map(_evidence_of, part) if item is not None]
        terms += len({item.token for item in evidence})
        values_count += sum(operation.function == OBSERVED for operation in part)
        _check_tokens(verdict, key, part)
        _check_order(verdict, key, evidence)
        _check_observers(verdict, key, part)
        _check_values(verdict, key, part)
    verdict.detail = f"{terms} terms, {values_count} observed values"
    return verdict


def _check_tokens(verdict: Verdict, key: str, part: Sequence[Operation]) -> None:
    elected: dict[int, Operation] = {}
    for campaign in (o for o in part if o.function == CAMPAIGN and o.outcome == OK):
        other = elected.setdefault(campaign.result, campaign)
        if other is not campaign:
            verdict.fail(f"{key}: token {campaign.result} was given twice", [other, campaign])


def _check_order(verdict: Verdict, key: str, evidence: Sequence[_TermEvidence]) -> None:
    """An observer may see old values, so they prove that a term had begun, but not that it was still current."""
    known = sorted(evidence, key=lambda item: item.operation.completed_ns)
    claims = (item for item in evidence if item.operation.function != OBSERVED)
    position, newest = 0, None
    for claim in sorted(claims, key=lambda item: item.operation.invoked_ns):
        while position < len(known) and known[position].operation.completed_ns < claim.operation.invoked_ns:
            if newest is None or known[position].token > newest.token:
                newest = known[position]
            position += 1
        if newest is not None and claim.token < newest.token:
            verdict.fail(
                f"{key}: {claim.operation} is of term {claim.token}, when term {newest.token} was known to have begun",
                [newest.operation, claim.operation],
            )


def _check_observers(verdict: Verdict, key: str, part: Sequence[Operation]) -> None:
    last: dict[int, Operation] = {}
    for observed in (o for o in part if o.function == OBSERVED):
        before = last.get(observed.process)
        last[observed.process] = observed
        if before is None:
            continue
        # A leader's first value is written when it joins the queue, usually before the last value of the term before.
        previous, current = (before.result[0], before.result[2]), (observed.result[0], observed.result[2])
        if current < previous:
            verdict.fail(f"{key}: p{observed.process} saw {observed.result} after {before.result}", [before, observed])
        elif current == previous and before.argument == observed.argument:
            verdict.fail(f"{key}: p{observed.process} saw {observed.result} twice", [before, observed])


def _check_values(verdict: Verdict, key: str, part: Sequence[Operation]) -> None:
    """Each observed value was written by its leader in that term, and all observers see it at the same revision."""
    authors: dict[str, Operation] = {}
    for current in part:
        if current.function == CAMPAIGN:
            authors[current.argument] = current
        elif current.function == PROCLAIM:
            authors[current.argument[1]] = current
    agreed: dict[int, Operation] = {}
    for observed in part:
        if observed.function not in (OBSERVED, LEADER) or observed.outcome != OK or observed.result is None:
            continue
        token, value, revision = observed.result
        author = authors.get(value)
        if author is None:
            verdict.fail(f"{key}: {value!r} was observed but never written: {observed}", [observed])
            continue
        if author.function == PROCLAIM and author.outcome == FAIL:
            verdict.fail(f"{key}: a refused value was observed: {author}", [author, observed])
        term = author.argument[0] if author.function == PROCLAIM else author.result
        # A candidate whose session was lost while it waited joins the queue again. It may have led for a moment without
        # knowing.
        again = author.function == CAMPAIGN and author.outcome == OK and token < term
        if author.outcome == OK and term != token and not again:
            verdict.fail(f"{key}: {value!r} is of term {term}, but was observed in term {token}", [author, observed])
        other = agreed.setdefault(revision, observed)
        if other.result != observed.result:
            verdict.fail(f"{key}: revision {revision} is both {other.result} and {observed.result}", [other, observed])
