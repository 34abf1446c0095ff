"""The leader refuses a transaction whose puts with IGNORE_VALUE copy too much, before it reaches the log."""

import pytest

from raftkv.server.replica import large_rewrites
from raftkv.server.store import answer_size
from raftkv.wire.builders import put, txn
from raftkv.wire.commands import GUARDED, IGNORE_VALUE, PUT, RESERVED
from raftkv.wire.identity import ANONYMOUS
from raftkv.wire.versions import SINCE
from tests.unit.server.replica.teams import Teams

LARGE = [[PUT, 0, b"large/%d" % number, b"", 0, IGNORE_VALUE] for number in range(11)]
SMALL = [[PUT, 0, b"small/%d" % number, b"", 0, IGNORE_VALUE] for number in range(128)]
TOO_LARGE = {
    "flat": txn([], LARGE),
    "failure branch": txn([], [], LARGE),
    "nested": txn([], [txn([], [one]) for one in LARGE]),
    "guarded": [GUARDED, 0, [[b"none", 0]], txn([], LARGE)],
    "reserved": [RESERVED, 0, txn([], LARGE)],
}
ALLOWED = {
    "at the limit": txn([], LARGE[:10]),
    "the same keys in both branches": txn([], LARGE[:10], LARGE[:10]),
    "many small values": txn([], SMALL),
    "new values": txn([], [put(key, b"new") for _, _, key, *_ in LARGE]),
}


@pytest.fixture(params=["in memory", "committed"])
def members(request, monkeypatch):
    monkeypatch.setitem(SINCE, RESERVED, (0, 0, 0))
    monkeypatch.setattr(answer_size, "ANSWER_BYTES_MAX", 100_000)
    monkeypatch.setattr(large_rewrites, "VALUE_BYTES_MIN", 200)
    limits = dict.fromkeys(("value_bytes_max", "request_bytes_max", "range_reply_bytes_max"), 25_000)
    members = Teams(has_users=False, size=3, **limits)
    for rewrites, value in (LARGE, b"v" * 10_000), (SMALL, b"v"):
        members.write(ANONYMOUS, *[put(key, value) for _, _, key, *_ in rewrites])
    if request.param == "committed":
        members.leader.storage.commit()
    return members


@pytest.mark.parametrize("name", TOO_LARGE)
def test_large_rewrites_are_refused_through_every_member_and_not_logged(members, name):
    index = members.store.applied_index
    for member in (members.leader, *members.cluster.followers()):
        assert members.write(ANONYMOUS, TOO_LARGE[name], member=member).codes == ["request_too_large"]
    assert members.store.applied_index == index


@pytest.mark.parametrize("name", ALLOWED)
def test_other_transactions_are_applied(members, name):
    revision = members.store.revision
    assert members.write(ANONYMOUS, ALLOWED[name]).codes == ["ok"]
    assert members.store.revision == revision + 1


def test_a_transaction_that_the_batch_has_no_time_to_check_can_be_retried(members):
    large = ALLOWED["at the limit"]
    assert members.write(ANONYMOUS, large, large, large, put(b"k", b"")).codes == ["ok", "ok", "overloaded", "ok"]
    assert members.write(ANONYMOUS, large).codes == ["ok"]
