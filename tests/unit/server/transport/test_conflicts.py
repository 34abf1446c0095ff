"""A second cluster with the same name, and a member that runs twice, as the peer port sees them."""

from raftkv.server.transport.conflicts import FOREIGN_SECONDS, Conflicts, Origin
from raftkv.server.transport.frames import Hello

HELLO = Hello(1, 7, "prod", 2, "n2", 102, "0.1.0", "n2:2380")
FIRST, SECOND = Origin("10.0.0.2", "n2:2380"), Origin("10.0.0.9", "n2:2380")


class Port:
    """One member's connection, which a newer one displaces."""

    def __init__(self) -> None:
        self.now = 0.0
        self.conflicts = Conflicts(lambda: self.now)
        self.connected: Origin | None = None

    def connect(self, origin: Origin) -> str | None:
        reason = self.conflicts.check_copy(HELLO, origin, self.connected)
        if reason is None:
            self.connected = origin
        return reason


def test_a_member_that_reconnects_or_moves_is_accepted() -> None:
    port = Port()
    for origin in (FIRST, FIRST, SECOND, SECOND):
        assert port.connect(origin) is None
    assert port.conflicts.copies() == []


def test_a_member_with_two_addresses_that_loses_connections_is_accepted() -> None:
    """The older connection is broken, but still open here."""
    port = Port()
    for origin in (FIRST, SECOND) * 5:
        assert port.connect(origin) is None
        port.now += 3.0
    assert port.conflicts.copies() == []


def test_two_processes_that_displace_each_other_are_named_and_the_second_is_refused() -> None:
    port = Port()
    for origin in (FIRST, SECOND, FIRST):
        assert port.connect(origin) is None
    reason = port.connect(SECOND)
    assert reason is not None and "10.0.0.2" in reason and "10.0.0.9" in reason
    assert port.conflicts.copies() == [reason]
    assert port.connect(FIRST) is None


def test_two_processes_at_one_address_are_named() -> None:
    port = Port()
    for _ in range(6):
        assert port.connect(FIRST) is None
        port.now += 0.7
    (reason,) = port.conflicts.copies()
    assert "runs twice at 10.0.0.2" in reason
    port.now += FOREIGN_SECONDS
    assert port.conflicts.copies() == []
    for _ in range(6):  # a network that breaks now and then
        assert port.connect(FIRST) is None
        port.now += 10.0
    assert port.conflicts.copies() == []


def test_the_second_process_is_accepted_once_the_first_has_ended() -> None:
    port = Port()
    for origin in (FIRST, SECOND, FIRST):
        port.connect(origin)
    port.connected = None
    assert port.connect(SECOND) is None
    assert port.conflicts.copies() == []


def test_members_of_another_cluster_are_forgotten_once_they_stay_away() -> None:
    now = 100.0
    conflicts = Conflicts(lambda: now)
    conflicts.note_foreign(HELLO)
    conflicts.note_foreign(HELLO)
    assert conflicts.foreign_members() == [HELLO]
    now += FOREIGN_SECONDS + 1
    assert conflicts.foreign_members() == []


def test_a_refused_process_that_stays_away_is_no_problem_any_more() -> None:
    """The original keeps its connection, so nothing else would say that the copy was stopped."""
    port = Port()
    for origin in (FIRST, SECOND, FIRST, SECOND):
        port.connect(origin)
    port.now += FOREIGN_SECONDS + 1
    assert port.conflicts.copies() == []
    assert port.connect(SECOND) is not None, "it is still refused"
    assert len(port.conflicts.copies()) == 1
