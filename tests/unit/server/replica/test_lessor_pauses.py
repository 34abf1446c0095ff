"""The lessor applies pauses of the leader to each lease only when it needs that lease's deadline."""

from types import SimpleNamespace

import pytest

from raftkv.server.replica import lessor as module
from raftkv.server.store.leases.leases import Leases

pytestmark = pytest.mark.plain_build  # Compiled code accepts neither fakes nor patches.


@pytest.fixture
def lessor():
    leases = Leases()
    for lease in (1, 2, 3):
        leases.grant(lease, 60_000)
    parts = SimpleNamespace(store=SimpleNamespace(leases=leases), schedule=lambda work: None)
    made = module.Lessor(parts, print, parts, parts)  # type: ignore[arg-type]
    made.become_leader(1, 0)
    return made


def test_a_pause_does_not_visit_the_leases(lessor, monkeypatch):
    """With many leases, that would cause the next pause."""
    monkeypatch.delattr(Leases, "__iter__")
    lessor.on_pause(600, 10_000)
    assert lessor.remaining_ms(1, 10_000) == 60_000


@pytest.mark.parametrize("pauses_max", [1, 2, 100])
def test_a_deadline_does_not_depend_on_when_it_is_read(lessor, monkeypatch, pauses_max):
    monkeypatch.setattr(module, "PAUSES_MAX", pauses_max)
    for pause_ms, now_ms in ((600, 10_000), (3_000, 20_000), (600, 30_000)):
        lessor.on_pause(pause_ms, now_ms)
        lessor.remaining_ms(1, now_ms)
    lessor.renew(3, 35_000)
    assert [lessor.remaining_ms(lease, 40_000) for lease in (1, 2, 3)] == [33_000, 33_000, 55_000]
