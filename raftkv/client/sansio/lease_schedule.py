"""When leases are renewed, and when they count as at risk or lost; for both clients. SANS-IO: time is an argument.

All times are readings of the client's own clock, `lease_clock`, in seconds. A lease is certain to live for its TTL from
*before* the request that granted or renewed it was sent, because the cluster starts counting later. A renewal is
planned at about two thirds of the TTL before that end, with jitter, so that the renewals of many clients spread
(dynamo#4363). When half of the TTL has passed, the lease is at risk: a renewal is overdue. At its end it is lost,
whatever the cluster answers later, because its keys may belong to another client by then.
"""

from heapq import heappop, heappush
from itertools import count
from typing import Callable, Final, Iterable, Protocol, Sequence, TypeAlias

RENEW_BEFORE_END_MIN: Final = 0.62  # of the TTL
RENEW_BEFORE_END_MAX: Final = 0.72
AT_RISK_BEFORE_END: Final = 0.5
TOGETHER: Final = 0.05  # of the TTL: a request also renews leases that are due within this time
LEASES_PER_REQUEST: Final = 1000
READY_MAX: Final = 4 * LEASES_PER_REQUEST  # chosen at a time, so that many leases do not hold the caller's loop
RETRY_S_MIN: Final = 0.05
RETRY_S_MAX: Final = 1.0
REQUEST_S_MIN: Final = 0.05
LOOK_S: Final = 1.0
"""How often a client with leases looks at its clock: timers stand still while the machine is suspended."""
NEVER: Final = float("inf")


class SharedTimes(Protocol):
    """The times of one lease, shared with a second renewer: the lease process. No method waits."""

    def publish(self, valid_until: float) -> None:
        """This process has renewed the lease."""

    def valid_until(self) -> float | None:
        """By the other's last renewal; 0 without one. None: the cluster has told it that the lease does not exist."""

    def withdraw(self) -> None:
        """The other must neither renew nor revoke the lease any more."""


class Renewal:
    """One lease and its times. `on_change` is called when `at_risk` or `lost` changes."""

    __slots__ = (
        "_draw",
        "_was_over",
        "at_risk",
        "in_flight",
        "lease_id",
        "lost",
        "on_change",
        "released",
        "renew_at",
        "shared",
        "shared_times",
        "ttl_s",
        "valid_until",
    )

    def __init__(
        self,
        lease_id: int,
        ttl_s: float,
        sent_at: float,
        draw: Callable[[], float],
        on_change: Callable[[], None],
        shared: bool = False,
    ) -> None:
        self.lease_id = lease_id
        self.shared = shared
        """Other clients keep it alive, too, so this one must not revoke it."""
        self.released = False
        """Its block has ended: it is not renewed any more, and forgotten when something would be due for it."""
        self.in_flight = False
        self.at_risk = False
        self.lost = False
        self.on_change = on_change
        self.shared_times: SharedTimes | None = None
        self._draw = draw
        self._was_over = False
        self.ttl_s = 0.0
        self.valid_until = 0.0
        self.renew_at = 0.0
        self.renewed(sent_at, ttl_s)

    @property
    def risk_at(self) -> float:
        return self.valid_until - AT_RISK_BEFORE_END * self.ttl_s

    @property
    def ends_at(self) -> float:
        """As `valid_until`, with what the lease process has done since the last `update`. Any thread may read it."""
        times = self.shared_times
        if times is None:
            return self.valid_until
        other = times.valid_until()
        return 0.0 if other is None else max(self.valid_until, other)

    def renewed(self, sent_at: float, ttl_s: float) -> None:
        """The cluster renewed the lease, at some moment after `sent_at`."""
        if self.lost:
            return  # it was reported lost
        self.ttl_s = ttl_s
        self.valid_until = max(self.valid_until, sent_at + ttl_s)
        if (times := self.shared_times) is not None:
            times.publish(self.valid_until)
        before_end = RENEW_BEFORE_END_MIN + (RENEW_BEFORE_END_MAX - RENEW_BEFORE_END_MIN) * self._draw()
        self.renew_at = self.valid_until - before_end * ttl_s
        if self.at_risk:
            self.at_risk = False
            self.on_change()

    def failed(self, now: float) -> None:
        """A renewal failed: try again soon."""
        pause_s = min(RETRY_S_MAX, max(RETRY_S_MIN, (self.valid_until - now) / 10))
        self.renew_at = now + pause_s * (0.5 + self._draw())

    def lose(self) -> None:
        """The lease has expired, or may have."""
        if not self.lost:
            self.lost = True
            if self.shared_times is not None:
                self.stop_sharing()
            self.on_change()

    def stop_sharing(self) -> None:
        """Take the lease from the lease process, and keep the time that it has gained. Any thread may call it."""
        if (times := self.shared_times) is not None:
            times.withdraw()
            self.valid_until = self.ends_at
            self.shared_times = None

    def is_over(self, now: float) -> bool:
        """Whether the lease has expired, or may have, even if `update` has not run since.

        Once it says so, it always does.
        """
        if now >= (self.valid_until if self.shared_times is None else self.ends_at):
            self._was_over = True  # other threads ask, too, while the one that renews may take an answer for timely
        return self._was_over

    def is_at_risk(self, now: float) -> bool:
        """Whether a renewal is overdue, even if `update` has not run since."""
        return self._was_over or now >= self.ends_at - AT_RISK_BEFORE_END * self.ttl_s

    def update(self, now: float) -> None:
        """Set `at_risk` or `lost` if their time has come."""
        self.valid_until = max(self.valid_until, self.ends_at)
        if self.is_over(now):
            self.lose()
        elif self.at_risk != (now >= self.risk_at):
            self.at_risk = not self.at_risk
            self.on_change()

    @property
    def change_at(self) -> float:
        """The next time at which it is at risk or lost; NEVER once it is lost."""
        if self.lost:
            return NEVER
        return self.valid_until if self.at_risk else self.valid_until - AT_RISK_BEFORE_END * self.ttl_s

    @property
    def next_at(self) -> float:
        """The next time at which it has to be renewed or updated; NEVER once it is lost."""
        return self.change_at if self.in_flight or self.lost else min(self.renew_at, self.change_at)


class RenewalSchedule:
    """The leases that one client keeps alive.

    They are in heaps by the times at which something is due, so that the cost does not grow with their number. A heap
    entry whose time is not that of its lease any more is ignored.
    """

    __slots__ = ("_changes", "_entries", "_planned", "_ready", "_renewals")

    def __init__(self) -> None:
        self._renewals: dict[int, Renewal] = {}
        self._entries = count()  # their numbers keep the heaps from comparing leases
        self._changes: list[_Entry] = []  # by the time at which a lease is at risk or lost
        self._planned: dict[float, list[_Entry]] = {}  # by `renew_at`, one heap for each TTL
        self._ready: list[Renewal] = []  # for the next requests, the most urgent last

    def __len__(self) -> int:
        return len(self._renewals)

    def add(self, renewal: Renewal) -> None:
        self._renewals[id(renewal)] = renewal
        self._plan(renewal)

    def remove(self, renewal: Renewal) -> None:
        """Stop renewing a lease. Does nothing if it was removed before."""
        self._renewals.pop(id(renewal), None)
        if renewal.shared_times is not None:
            renewal.stop_sharing()

    def unshared_ids(self) -> list[int]:
        """The ids of the leases that are not shared."""
        return [renewal.lease_id for renewal in self._renewals.values() if not renewal.shared and not renewal.released]

    def update(self, now: float) -> list[Renewal]:
        """Report leases that are at risk or lost by now. Returns the lost ones."""
        lost = []
        while (first := self._first_change()) and first[0] <= now:
            renewal = heappop(self._changes)[2]
            renewal.update(now)
            if renewal.lost:
                self.remove(renewal)
                lost.append(renewal)
            else:
                heappush(self._changes, (renewal.change_at, next(self._entries), renewal))
        return lost

    def next_at(self) -> float:
        """The next time at which something is due; NEVER without leases."""
        firsts = [self._first_change(), *(self._first_planned(ttl_s) for ttl_s in self._planned)]
        return min((first[0] for first in firsts if first), default=NEVER)

    def start_due(self, now: float) -> list[Renewal]:
        """The leases that the next request has to renew. They count as in flight from now on."""
        if not self._ready:
            firsts = [self._first_planned(ttl_s) for ttl_s in self._planned]
            if any(first and first[0] <= now for first in firsts):
                for ttl_s, heap in self._planned.items():
                    while (
                        len(self._ready) < READY_MAX
                        and (first := self._first_planned(ttl_s))
                        and first[0] <= now + TOGETHER * ttl_s
                    ):
                        self._ready.append(heappop(heap)[2])
                self._ready.sort(key=lambda renewal: -renewal.valid_until)
        due: list[Renewal] = []
        while self._ready and len(due) < LEASES_PER_REQUEST:
            renewal = self._ready.pop()
            if self._is_kept(renewal) and not renewal.in_flight:
                renewal.in_flight = True
                due.append(renewal)
        return due

    def request_timeout_s(self, due: Iterable[Renewal], now: float, timeout_max_s: float) -> float:
        """The timeout of a request: until the first of its leases is at risk or lost.

        Other leases wait for it, so they limit it, too. They leave it LOOK_S, which a new connection may need.
        """
        changes_at = min(r.valid_until if r.at_risk or now >= r.risk_at else r.risk_at for r in due)
        if (first := self._first_change()) and first[0] > now:
            changes_at = min(changes_at, max(first[0], now + LOOK_S))
        return max(REQUEST_S_MIN, min(timeout_max_s, changes_at - now))

    def on_answer(self, due: Sequence[Renewal], sent_at: float, now: float, ttls_ms: Sequence[int]) -> None:
        """The cluster has answered with the TTL of each lease; 0: it does not exist."""
        for renewal, ttl_ms in zip(due, ttls_ms, strict=True):
            renewal.in_flight = False
            if ttl_ms:
                renewal.update(now)  # an answer after the lease's end is too late
                renewal.renewed(sent_at, ttl_ms / 1000)
            else:
                renewal.lose()
            if renewal.lost:
                self.remove(renewal)
            else:
                self._plan(renewal)

    def on_failure(self, due: Sequence[Renewal], now: float) -> None:
        """The request failed or was not answered."""
        for renewal in due:
            renewal.in_flight = False
            renewal.failed(now)
            self._plan(renewal)

    def lose_all(self) -> list[Renewal]:
        """Report all leases as lost, because they are not renewed any more. Returns those that were still in use."""
        renewals = list(self._renewals.values())
        for renewal in renewals:
            renewal.lose()
        self._renewals.clear()
        return [renewal for renewal in renewals if not renewal.released]

    def _plan(self, renewal: Renewal) -> None:
        heappush(self._changes, (renewal.change_at, next(self._entries), renewal))
        heappush(self._planned.setdefault(renewal.ttl_s, []), (renewal.renew_at, next(self._entries), renewal))

    def _is_kept(self, renewal: Renewal) -> bool:
        if renewal.released:
            self.remove(renewal)
        return id(renewal) in self._renewals

    def _first_change(self) -> "_Entry | None":
        heap = self._changes
        while heap and not (self._is_kept(heap[0][2]) and heap[0][0] == heap[0][2].change_at):
            heappop(heap)
        return heap[0] if heap else None

    def _first_planned(self, ttl_s: float) -> "_Entry | None":
        heap = self._planned[ttl_s]
        while heap and not (
            self._is_kept(heap[0][2]) and heap[0][0] == heap[0][2].renew_at and not heap[0][2].in_flight
        ):
            heappop(heap)
        return heap[0] if heap else None


_Entry: TypeAlias = tuple[float, int, Renewal]
