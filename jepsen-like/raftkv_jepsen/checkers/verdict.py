"""The result of a checker: valid, INVALID with evidence, or unknown when it could not decide within its limits."""

from dataclasses import dataclass, field
from typing import Final, Iterable, Sequence

from raftkv_jepsen.history import Operation

VALID: Final = "valid"
INVALID: Final = "INVALID"
UNKNOWN: Final = "unknown"

_GRAVITY: Final = {VALID: 0, UNKNOWN: 1, INVALID: 2}


@dataclass(slots=True)
class Verdict:
    """The result of one checker.

    `findings` are sentences for people; `evidence` are the operations around the first of them.
    """

    checker: str
    word: str = VALID
    findings: list[str] = field(default_factory=list)
    evidence: list[Operation] = field(default_factory=list)
    detail: str = ""
    """What was checked, in figures."""

    def fail(self, finding: str, evidence: Sequence[Operation] = ()) -> None:
        """A promise was broken."""
        self.word = INVALID
        self.findings.append(finding)
        if not self.evidence:
            self.evidence = list(evidence)

    def mark_unknown(self, reason: str) -> None:
        """The checker cannot decide."""
        if self.word == VALID:
            self.word = UNKNOWN
        self.findings.append(reason)


def worst(verdicts: Iterable[Verdict]) -> str:
    """The worst verdict."""
    return max((verdict.word for verdict in verdicts), key=_GRAVITY.__getitem__, default=VALID)
