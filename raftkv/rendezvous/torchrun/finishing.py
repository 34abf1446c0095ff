"""How long a node waits after its workers have succeeded, and how that wait ends. `Agent.finish` does the I/O.

Workers may also exit with 0 because a node is preempted. So a node exits with 0 before its run is over only if the
cluster shows that the round is intact. It stays beyond torch's exit barrier while workers are connected to its
listener, or while the others have restarts left but would be too few without it; spares do not count. After a signal,
it keeps a listener that is in use for as long as workers would have to stop.
"""

from enum import Enum, auto
from math import inf
from typing import Final, NamedTuple

from raftkv.rendezvous.torchrun.records import EXPIRY_S

CHECK_EVERY_S: Final = 5.0


class Phase(Enum):
    """What a finished node does. The last five are final."""

    WAITING = auto()
    """It waits for the other nodes until `leave_at`."""
    SERVING = auto()
    """It stays, because workers of other nodes are connected to its listener."""
    CHECKING = auto()
    """It asks the cluster whether it may leave."""
    STAYING = auto()
    """It stays until the next check, because the others could not restart without it."""
    UNSURE = auto()
    """It is due to leave, but does not know that the round is intact."""
    RUN_OVER = auto()
    """It exits with the outcome of the run."""
    RELEASED = auto()
    """It exits with 0 before the run is over."""
    REJOINING = auto()
    """It starts its workers again with the others."""
    UNCONFIRMED = auto()
    """It exits with an error, because it was unsure for too long."""
    PREEMPTED = auto()
    """It exits with the error of its signal, so that a supervisor replaces it."""


FINAL: Final = frozenset({Phase.RUN_OVER, Phase.RELEASED, Phase.REJOINING, Phase.UNCONFIRMED, Phase.PREEMPTED})


class Verdict(Enum):
    """The result of a check."""

    FREE = auto()
    NEEDED = auto()
    UNKNOWN = auto()


class Facts(NamedTuple):
    """What the node knows without a request."""

    is_run_over: bool = False
    has_later_round: bool = False
    has_round_stopped: bool = False
    """Whether the round has stopped, although the cluster has this node's success."""
    is_listener_used: bool = False
    is_out_of_touch: bool = False
    is_refused: bool = False
    """Whether the cluster refuses this node in a way that does not pass by itself."""


class Finishing(NamedTuple):
    """The wait of one finished node. Its methods return the next state, and times are those of the monotonic clock."""

    finished_at: float
    barrier_s: float
    """The timeout of torch's exit barrier."""
    settle_s: float
    """The time after which the loss of any node of the round has been noticed."""
    join_s: float
    leave_at: float
    stay_until: float
    """When the node stops staying for the sake of the others."""
    must_confirm: bool = True
    phase: Phase = Phase.WAITING
    check_at: float = -inf
    rejoin_at: float = inf
    preempted_at: float | None = None

    def step(self, now: float, facts: Facts) -> "Finishing":
        """Decide what the node does now."""
        state = self
        if facts.has_round_stopped:  # the other nodes may still finish before they notice
            state = state._replace(rejoin_at=min(self.rejoin_at, now + EXPIRY_S))
        if facts.is_out_of_touch:  # no lease expires in an outage, so a node that has left still has its key afterwards
            state = state._replace(check_at=now + self.settle_s)
        phase = state._phase(now, facts)
        if phase == Phase.SERVING:
            # Workers disconnect shortly before they exit, so a preempted node uses its whole time to see them succeed.
            state = state._replace(leave_at=now if self.preempted_at is None else self.stay_until)
        return state._replace(phase=phase)

    def _phase(self, now: float, facts: Facts) -> Phase:
        if facts.is_run_over:
            return Phase.RUN_OVER
        if not self.must_confirm and now >= self.leave_at:
            return Phase.RELEASED
        if facts.has_later_round or now > self.rejoin_at:
            return Phase.REJOINING if self.preempted_at is None else Phase.PREEMPTED
        if now < self.leave_at:
            return Phase.STAYING if self.phase == Phase.STAYING else Phase.WAITING
        if facts.is_listener_used and now < self.stay_until:
            return Phase.SERVING
        if self.preempted_at is not None:
            may_check = self._has_settled(self.preempted_at) and now >= self.check_at and not facts.is_listener_used
            return Phase.CHECKING if may_check else Phase.PREEMPTED
        if now >= self.check_at:
            return Phase.CHECKING
        patience_s = 0 if facts.is_refused else max(self.join_s, 2 * self.settle_s)
        return Phase.UNSURE if now < self.leave_at + patience_s else Phase.UNCONFIRMED

    def heeds_restarts(self, now: float) -> bool:
        """Whether a check asks if a restart would need this node, or its replacement."""
        return now < self.stay_until or self.preempted_at is not None

    def on_verdict(self, now: float, verdict: Verdict) -> "Finishing":
        if verdict == Verdict.FREE:
            return self._replace(phase=Phase.RELEASED)
        if self.preempted_at is not None:
            return self._replace(phase=Phase.PREEMPTED)
        state = self._replace(check_at=now + CHECK_EVERY_S)
        if verdict == Verdict.NEEDED:
            return state._replace(phase=Phase.STAYING, leave_at=min(now + self.barrier_s, self.stay_until))
        return state._replace(phase=Phase.UNSURE)

    def on_leaving_nodes(self, now: float) -> "Finishing":
        """Wait longer, because the exit of a leaving node begins a new round."""
        return self._replace(leave_at=now + self.barrier_s) if self.preempted_at is None else self

    def on_preemption(self, now: float, stop_s: float) -> "Finishing":
        """Shorten the wait. The listener stays open for up to `stop_s`, the time that workers would have to stop."""
        return self._replace(
            phase=Phase.WAITING,
            preempted_at=now,
            must_confirm=True,
            # If the whole job is being stopped, the other nodes report their signals before this one checks.
            leave_at=now + EXPIRY_S if self._has_settled(now) else now,
            stay_until=min(self.stay_until, now + stop_s),
        )

    def _has_settled(self, now: float) -> bool:
        """Whether a preemption that made the workers exit with 0, of this node or another, would be known by now."""
        return now >= self.finished_at + self.settle_s
