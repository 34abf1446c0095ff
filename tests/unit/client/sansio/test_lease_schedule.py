"""When leases are renewed, and when they are at risk or lost."""

from raftkv.client.sansio.lease_schedule import LEASES_PER_REQUEST, Renewal, RenewalSchedule


class Owner:
    """A lease, and the changes that were reported."""

    def __init__(
        self, plan: RenewalSchedule, *, ttl_s: float = 10.0, sent_at: float = 0.0, draw: float = 0.5, lease: int = 7
    ):
        self.told: list[str] = []
        self.renewal = Renewal(lease, ttl_s, sent_at, lambda: draw, self._on_change)
        plan.add(self.renewal)

    def _on_change(self) -> None:
        self.told.append("lost" if self.renewal.lost else "doubt" if self.renewal.at_risk else "fine")


def test_a_renewal_is_planned_from_the_end_with_jitter():
    plan = RenewalSchedule()
    times = [Owner(plan, draw=draw, lease=number).renewal.renew_at for number, draw in enumerate((0.0, 0.5, 0.999))]
    assert all(2.8 <= renew_at <= 3.8 for renew_at in times)
    assert len(set(times)) == 3


def test_a_lease_is_valid_from_before_the_request_that_renewed_it():
    plan = RenewalSchedule()
    owner = Owner(plan)
    (due,) = plan.start_due(3.5)
    plan.on_answer([due], sent_at=3.5, now=4.9, ttls_ms=[10_000])
    assert owner.renewal.valid_until == 13.5
    assert not owner.told


def test_a_renewal_in_flight_is_not_sent_again():
    plan = RenewalSchedule()
    Owner(plan)
    assert len(plan.start_due(4.0)) == 1
    assert plan.start_due(4.0) == []
    assert plan.next_at() == 5.0, "the doubt comes all the same"


def test_a_lease_is_at_risk_half_way_and_lost_at_the_end():
    plan = RenewalSchedule()
    owner = Owner(plan)
    plan.update(4.99)
    assert owner.told == []
    plan.update(5.0)
    plan.update(9.99)
    assert owner.told == ["doubt"]
    plan.update(10.0)
    assert owner.told == ["doubt", "lost"]
    assert len(plan) == 0


def test_a_renewal_ends_the_risk():
    plan = RenewalSchedule()
    owner = Owner(plan)
    (due,) = plan.start_due(4.0)
    plan.update(6.0)
    plan.on_answer([due], sent_at=4.0, now=6.0, ttls_ms=[10_000])
    assert owner.told == ["doubt", "fine"]


def test_an_answer_after_the_end_is_too_late():
    plan = RenewalSchedule()
    owner = Owner(plan)
    (due,) = plan.start_due(9.0)
    plan.on_answer([due], sent_at=9.0, now=10.0, ttls_ms=[10_000])
    assert owner.told[-1] == "lost"
    assert owner.renewal.valid_until == 10.0


def test_an_unknown_lease_is_lost_at_once():
    plan = RenewalSchedule()
    owner = Owner(plan)
    (due,) = plan.start_due(4.0)
    plan.on_answer([due], sent_at=4.0, now=4.1, ttls_ms=[0])
    assert owner.told == ["lost"]
    assert len(plan) == 0


def test_a_failed_renewal_is_repeated_more_often_towards_the_end():
    plan = RenewalSchedule()
    owner = Owner(plan)
    pauses = []
    for now in (4.0, 8.0, 9.9):
        (due,) = plan.start_due(now)
        plan.on_failure([due], now)
        pauses.append(owner.renewal.renew_at - now)
    assert pauses == sorted(pauses, reverse=True)
    assert 0.6 >= pauses[0] > pauses[-1] >= 0.05


def test_a_request_ends_before_a_lease_changes_its_state():
    plan = RenewalSchedule()
    due = [Owner(plan, lease=1).renewal, Owner(plan, ttl_s=30.0, lease=2).renewal]
    assert plan.request_timeout_s(due, 4.0, 5.0) == 1.0
    assert plan.request_timeout_s(due, 6.0, 5.0) == 4.0
    assert plan.request_timeout_s(due[1:], 3.0, 5.0) == 2.0, "the other lease waits for the same thread"
    assert plan.request_timeout_s(due[1:], 4.9, 5.0) == 1.0, "but leaves time for a new connection"
    plan.remove(due[0])
    assert plan.request_timeout_s(due[1:], 4.0, 5.0) == 5.0


def test_a_request_renews_the_most_urgent_leases_up_to_a_limit():
    plan = RenewalSchedule()
    for number in range(LEASES_PER_REQUEST + 10):
        Owner(plan, lease=number, sent_at=number / 1e6, draw=number % 7 / 7)
    first, second = plan.start_due(4.0), plan.start_due(4.0)
    assert (len(first), len(second)) == (LEASES_PER_REQUEST, 10)
    assert {renewal.lease_id for renewal in second} == set(range(LEASES_PER_REQUEST, LEASES_PER_REQUEST + 10))


def test_a_request_includes_leases_that_are_due_soon():
    plan = RenewalSchedule()
    early, late = Owner(plan, draw=0.9, lease=1), Owner(plan, draw=0.5, lease=2)
    assert plan.start_due(early.renewal.renew_at - 0.001) == []
    assert {renewal.lease_id for renewal in plan.start_due(early.renewal.renew_at)} == {1, 2}
    assert late.renewal.in_flight


def test_leases_that_are_no_longer_renewed_are_lost():
    plan = RenewalSchedule()
    owners = [Owner(plan, lease=number) for number in range(3)]
    plan.lose_all()
    assert [owner.told for owner in owners] == [["lost"]] * 3


def test_on_a_slow_network_a_renewal_starts_earlier_and_is_not_cut_short():
    plan = RenewalSchedule()
    plan.network_s = 3.5
    assert Owner(plan, ttl_s=10.0).renewal.renew_at == 1.5, "it is over before the lease is at risk"
    short = Owner(plan, ttl_s=2.5, lease=8).renewal
    assert short.renew_at == 0.25, "renewals never follow each other without a pause"
    assert plan.request_timeout_s(plan.start_due(0.25), 0.25, 5.0) == 2.25, "only the loss of the lease ends it"
