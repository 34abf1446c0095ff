"""When calls and watches leave a member that reports itself as slow, and when they stay."""

import pytest

from raftkv.client.sansio.endpoints import SLOW_PROBE_PAUSE_S, ClusterView
from raftkv.client.sansio.protocol import parse_handshake
from raftkv.client.sansio.retry import LONG_READ, READ, STALE_READ, ExtendAttempt, PinnedRetry, Retry
from raftkv.client.sansio.watch_state import MemberSelector
from raftkv.errors import Unreachable
from raftkv.wire.commands import OK
from tests.unit.client.sansio.greeting import GREETING

ALL = ["n1:1", "n2:1", "n3:1"]
MEMBERS = [{"id": number, "name": f"n{number}", "address": f"n{number}:1"} for number in (1, 2, 3)]
NOTICE = [OK, MEMBERS[2]]


def greeting(member_id=1, **fields):
    return parse_handshake(GREETING | {"member_id": member_id, "members": MEMBERS, "leader": MEMBERS[2]} | fields)


def connect(endpoints, kind=LONG_READ, **fields):
    """A new client's first call meets the follower n1. Returns the view, the Retry, and where the call is sent."""
    view = ClusterView(endpoints)
    retry = Retry(view, kind, 0, 600, 1, lambda: 0)
    view.on_handshake(retry.start(0).address, greeting(**fields))
    return view, retry, retry.on_connected(0).address


@pytest.mark.parametrize("kind", [READ, STALE_READ, LONG_READ])
@pytest.mark.parametrize(
    ("endpoints", "fields", "expected"),
    [(ALL, {}, "n1:1"), (ALL, {"slow": True}, "n3:1"), (["proxy:1"], {"slow": True}, "proxy:1")],
)
def test_a_first_read_opens_a_further_connection_only_to_leave_a_slow_member(kind, endpoints, fields, expected):
    view, _, address = connect(endpoints, kind, **fields)
    assert (address, view.take_probes(1)) == (expected, [])


def test_a_notice_on_any_connection_moves_waits_and_watches():
    view, retry, address = connect(ALL)
    selector = MemberSelector(view, lambda: 0)
    assert type(retry.on_silence(1, is_alive=True)) is ExtendAttempt
    assert not selector.leaves_slow(address, 1)
    view.on_slow(1, NOTICE)
    assert retry.on_silence(2, is_alive=True).address == "n3:1"
    assert selector.leaves_slow(address, 2)
    assert selector.choose(2) == ("n3:1", 0)


def test_behind_one_address_waits_and_watches_stay():
    view, retry, address = connect(["proxy:1"])
    view.on_slow(1, NOTICE)
    for now in range(1, 60):
        view.probe_slow_members(now)
        assert type(retry.on_silence(now, is_alive=True)) is ExtendAttempt
        assert not MemberSelector(view, lambda: 0).leaves_slow(address, now)
    assert not view.take_probes(1)


def test_a_slow_member_serves_until_a_probe_has_reached_another():
    view, retry, _ = connect(ALL, slow=True)
    assert [retry.on_unreachable(0, Unreachable()).address for _ in range(2)] == ["n2:1", "n1:1"]
    assert retry.on_connected(0).address == "n1:1"
    assert type(retry.on_silence(30, is_alive=True)) is ExtendAttempt
    assert set(dict(view.take_probes(1))) == {"n2:1", "n3:1"}
    view.on_probed("n2:1", greeting(2), 0)
    assert retry.on_silence(31, is_alive=True).address == "n2:1"


def test_a_call_for_one_member_stays():
    view, _, _ = connect(ALL, slow=True)
    retry = PinnedRetry(view, "n1:1", 0, 60, 1, LONG_READ)
    retry.start(0)
    assert retry.on_connected(0).address == "n1:1"
    assert type(retry.on_silence(10, is_alive=True)) is ExtendAttempt


def test_stale_reads_return_after_a_probe_has_seen_the_recovery():
    view, _, _ = connect(ALL, slow=True)
    for now in (0, SLOW_PROBE_PAUSE_S):
        assert Retry(view, STALE_READ, now, 60, 1, lambda: 0).start(now).address == "n2:1"
    assert list(dict(view.take_probes(1))) == ["n1:1"]
    view.on_probed("n1:1", greeting(), 0)
    assert Retry(view, STALE_READ, 20, 60, 1, lambda: 0).start(20).address == "n1:1"
