"""What the exit of a launch's command means for its job. There is no I/O here."""

import signal
from typing import Literal, NamedTuple, Sequence

from raftkv.common.exit_codes import SAVED
from raftkv_cli import exit_codes
from raftkv_cli.jobs.dispatch.squeue import LOST_NODE, OUT_OF_TIME
from raftkv_cli.supervision.exit_cause import KilledByWarning, Outcome


class Verdict(NamedTuple):
    kind: Literal["complete", "give back", "fail"]
    why: str = ""


def verdict_of(outcome: Outcome, orphan_codes: Sequence[int], interruption: str) -> Verdict:
    """`interruption` is why the executor has stopped the launch, or "".

    A signal kills a shell at once, while its program still saves. That program's exit code is in `orphan_codes`.
    """
    has_saved = SAVED in (outcome.code, *orphan_codes)
    if interruption == LOST_NODE:
        return Verdict("fail", interruption)
    if interruption == OUT_OF_TIME and not has_saved:
        return Verdict("fail", f"{interruption}, and the program has not exited with {SAVED}")
    if interruption:  # Slurm can signal only the steps of srun, so even exit code 0 proves nothing.
        return Verdict("give back", interruption)
    if outcome.stopped_by:
        name = signal.Signals(outcome.stopped_by).name
        was_killed = isinstance(outcome, KilledByWarning) and (not orphan_codes or outcome.code in orphan_codes)
        if was_killed and not has_saved:  # It would never reach the limit itself.
            return Verdict("fail", f"{OUT_OF_TIME}: the warning signal has killed the program")
        return Verdict("give back", f"stopped by {name}")
    if outcome.code == exit_codes.OK:
        return Verdict("complete")
    return Verdict("give back" if outcome.code == SAVED else "fail", f"exit code {outcome.code}")
