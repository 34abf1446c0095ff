"""Decides when leases are renewed, and when they are at risk or lost. Both clients use it. Time is an argument; no I/O.

All times are readings of the client's own clock, `lease_clock`, in seconds. A lease is certain to live for its TTL
from *before* the request that granted or renewed it was sent, because the cluster starts counting later. A renewal is
planned when about two thirds of the TTL are left, with jitter to spread the renewals of many clients (dynamo#4363).
When half of the TTL has passed, the renewal is overdue and the lease is at risk. When all of it has passed, the lease
is lost, whatever the cluster answers later, because its keys may belong to another client by then.
"""

from heapq import heappop, heappush
from itertools import count
from typing import Callable, Final, Protocol, Sequence, TypeAlias

from raftkv.errors import RaftKVError

# The next three are the shares of the TTL that are left when a lease is renewed, and when it becomes at risk.
RENEW_BEFORE_END_MIN: Final = 0.62
RENEW_BEFORE_END_MAX: Final = 0.72
AT_RISK_BEFORE_END: Final = 0.5
EARLIEST_RENEWAL_BEFORE_END: Final = 0.9
"""On a slow network a renewal starts early enough to finish before the lease is at risk, but not before this."""
RENEW_EARLY_TTL_SHARE: Final = 0.05
"""To batch renewals, a request also renews the leases that are due within this share of their TTL."""
LEASES_PER_REQUEST: Final = 1000
READY_MAX: Final = 4 * LEASES_PER_REQUEST
"""At most this many leases are selected for renewal at a time, so that selecting does not block the caller's loop."""
RETRY_S_MIN: Final = 0.05
RETRY_S_MAX: Final = 1.0
REQUEST_S_MIN: Final = 0.05
CLOCK_POLL_S: Final = 1.0
"""How often a client with leases polls its clock. It has to, because timers stop while the machine is suspended."""
NEVER: Final = float("inf")


class SharedTimes(Protocol):
    """The expiry times of one lease, shared with the lease process, which is a second renewer. No method blocks."""

    def publish(self, valid_until: float) -> None:
        """Tell the lease process that this process has renewed the lease."""

    def valid_until(self) -> float | None:
        """The expiry according to the last renewal by the lease process, or 0 if it has made none.

        None means that the cluster has told the lease process that the lease does not exist.
        """

    def withdraw(self) -> None:
        """Tell the lease process to neither renew nor revoke the lease any more."""


class Renewal:
    """One lease and its times. `on_change` is called when `at_risk` or `lost` changes."""

    __slots__ = (
        "_draw",
        "_was_over",
        "at_risk",
        "error",
        "has_lease_process",
        "in_flight",
        "is_loss_harmless",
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
        """Whether other clients also keep the lease alive, so that this client must not revoke it."""
        self.is_loss_harmless = False
        """Whether nothing relies on the lease, so that no warning explains its expiry."""
        self.released = False
        """Whether the lease's block has ended. The schedule then stops renewing it, and removes it lazily."""
        self.in_flight = False
        self.at_risk = False
        self.lost = False
        self.error: RaftKVError | None = None
        """Why the renewals since the last successful one have failed."""
        self.on_change = on_change
        self.has_lease_process = False
        """Whether the lease was handed to the lease process. Unlike `shared_times`, this outlasts the lease."""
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
        """Like `valid_until`, but including renewals by the lease process since the last `update`. Thread-safe."""
        times = self.shared_times
        if times is None:
            return self.valid_until
        other = times.valid_until()
        return 0.0 if other is None else max(self.valid_until, other)

    def renewed(self, sent_at: float, ttl_s: float) -> None:
        """The cluster renewed the lease, at some moment after `sent_at`."""
        if self.lost:
            # The holder was told that the lease is lost, and that is final.
            return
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
        """Withdraw the lease from the lease process, but keep the time that its renewals have gained. Thread-safe."""
        if (times := self.shared_times) is not None:
            times.withdraw()
            self.valid_until = self.ends_at
            self.shared_times = None

    def is_over(self, now: float) -> bool:
        """Whether the lease has expired or may have, even if `update` has not run since. Once True, it stays True."""
        if now >= (self.valid_until if self.shared_times is None else self.ends_at):
            # Remember the result: another thread may see the expiry just as the renewing thread accepts an answer.
            self._was_over = True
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
        """The time at which the lease next becomes at risk or lost. NEVER once it is lost."""
        if self.lost:
            return NEVER
        return self.valid_until if self.at_risk else self.valid_until - AT_RISK_BEFORE_END * self.ttl_s

    @property
    def next_at(self) -> float:
        """The time at which the lease next has to be renewed or updated. NEVER once it is lost."""
        return self.change_at if self.in_flight or self.lost else min(self.renew_at, self.change_at)


class RenewalSchedule:
    """The leases that one client keeps alive.

    They are kept in heaps, ordered by due time, so that no step has to scan all leases. Heap entries are not removed
    when a lease's time changes; an entry whose time no longer matches its lease is skipped.
    """

    __slots__ = ("_changes", "_entries", "_planned", "_ready", "_renewals", "network_s")

    def __init__(self) -> None:
        self.network_s = 0.0
        """The time that the network needs for a renewal. The owner keeps it current."""
        self._renewals: dict[int, Renewal] = {}
        # A tie-breaker in heap entries, so that Renewal objects are never compared.
        self._entries = count()
        self._changes: list[_Entry] = []  # by the time at which a lease is at risk or lost
        self._planned: dict[float, list[_Entry]] = {}  # by `renew_at`, one heap for each TTL
        self._ready: list[Renewal] = []  # for the next requests, the most urgent last

    def __len__(self) -> int:
        return len(self._renewals)

    def __contains__(self, renewal: Renewal) -> bool:
        return id(renewal) in self._renewals

    def add(self, renewal: Renewal) -> None:
        self._renewals[id(renewal)] = renewal
        self._plan_renewed(renewal)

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

    def next_change_at(self) -> float:
        """The next time at which a lease becomes at risk or lost; NEVER without leases."""
        first = self._first_change()
        return first[0] if first else NEVER

    def first_end_at(self) -> float:
        """The time at which the first lease is lost unless it is renewed. This scans all leases."""
        return min((each.valid_until for each in self._renewals.values() if not each.released), default=NEVER)

    def start_due(self, now: float) -> list[Renewal]:
        """The leases that the next request has to renew. They count as in flight from now on."""
        if not self._ready:
            firsts = [self._first_planned(ttl_s) for ttl_s in self._planned]
            if any(first and first[0] <= now for first in firsts):
                for ttl_s, heap in self._planned.items():
                    while (
                        len(self._ready) < READY_MAX
                        and (first := self._first_planned(ttl_s))
                        and first[0] <= now + RENEW_EARLY_TTL_SHARE * ttl_s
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

    def request_timeout_s(self, due: Sequence[Renewal], now: float, timeout_max_s: float) -> float:
        """The timeout for a renewal request, which expires when the first of its leases becomes at risk or lost.

        Other leases have to wait for this request, so their times limit it as well, but not to less than CLOCK_POLL_S,
        which a new connection may need. A request that the network could not finish would only be begun again, so it
        has that time, too, unless one of its leases is lost before.
        """
        changes_at = min(r.valid_until if r.at_risk or now >= r.risk_at else r.risk_at for r in due)
        if (first := self._first_change()) and first[0] > now:
            changes_at = min(changes_at, max(first[0], now + CLOCK_POLL_S))
        needed_s = min(self.network_s, min(renewal.valid_until for renewal in due) - now)
        return max(REQUEST_S_MIN, needed_s, min(timeout_max_s, changes_at - now))

    def on_answer(self, due: Sequence[Renewal], sent_at: float, now: float, ttls_ms: Sequence[int]) -> None:
        """Record the answer to a renewal request: the TTL of each lease, or 0 for a lease that does not exist."""
        for renewal, ttl_ms in zip(due, ttls_ms, strict=True):
            renewal.in_flight, renewal.error = False, None
            if ttl_ms:
                renewal.update(now)  # an answer after the lease's expiry is too late
                renewal.renewed(sent_at, ttl_ms / 1000)
            else:
                renewal.lose()
            if renewal.lost:
                self.remove(renewal)
            else:
                self._plan_renewed(renewal)

    def on_failure(self, due: Sequence[Renewal], now: float, error: RaftKVError | None = None) -> None:
        """The request failed or was not answered."""
        for renewal in due:
            renewal.in_flight = False
            # The last attempts have so little time that they may time out. That must not hide an earlier refusal.
            if renewal.error is None or renewal.error.retryable:
                renewal.error = error
            renewal.failed(now)
            self._plan(renewal)

    def lose_all(self) -> list[Renewal]:
        """Report all leases as lost, because they are not renewed any more. Returns those that were still in use."""
        renewals = list(self._renewals.values())
        for renewal in renewals:
            renewal.lose()
        self._renewals.clear()
        return [renewal for renewal in renewals if not renewal.released]

    def _plan_renewed(self, renewal: Renewal) -> None:
        earliest = renewal.valid_until - EARLIEST_RENEWAL_BEFORE_END * renewal.ttl_s
        renewal.renew_at = min(renewal.renew_at, max(earliest, renewal.risk_at - self.network_s))
        self._plan(renewal)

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
