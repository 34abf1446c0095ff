"""The leader refuses a write transaction that scans the same keys again and again, before it reaches the log."""

import pytest

from raftkv.server.replica import repeated_scans
from raftkv.wire.builders import put, range_, txn
from raftkv.wire.commands import (
    COMPARE_VERSION,
    COUNT_ONLY,
    EQUAL,
    GREATER,
    GUARDED,
    RANGE,
    RESERVED,
    SORT_ASCEND,
    SORT_CREATE,
    SORT_DESCEND,
    SORT_MOD,
    walk,
)
from raftkv.wire.identity import ANONYMOUS
from raftkv.wire.versions import SINCE
from tests.support.cases import first_quick
from tests.unit.server.replica.teams import Teams

KEYS = 200
REFUSED = "request_too_large"
WRITE = put(b"z", b"1")


def key(number):
    return b"s/%03d" % number


def exist(start=b"s/", end=b"s0"):
    return [GREATER, COMPARE_VERSION, start, 0, end]


def newest(start=b"s/", end=b"s0", target=SORT_MOD):
    return range_(start, end, limit=1, sort_order=SORT_DESCEND, sort_target=target)


def reading(ranges):
    return txn([], [*ranges, WRITE])


def comparing(compares):
    return txn(compares, [WRITE])


@pytest.fixture
def members(monkeypatch):
    monkeypatch.setitem(SINCE, RESERVED, (0, 0, 0))
    monkeypatch.setattr(repeated_scans, "KEY_READS_MAX", 1_000)
    monkeypatch.setattr(repeated_scans, "PAGE_KEYS", 16)
    members = Teams(has_users=False, size=3)
    members.write(ANONYMOUS, *[put(key(number), b"v") for number in range(KEYS)])
    return members


TOO_MANY = {
    "compares": comparing([exist()] * 9),
    "sorted": reading([newest()] * 127),
    "last key": reading([range_(b"s/", b"s0", limit=1, sort_order=SORT_DESCEND)] * 9),
    "filtered": reading([range_(b"s/", b"s0", limit=1, max_create=1)] * 9),
    "counted in the past": reading([range_(b"s/", b"s0", limit=1, revision=150)] * 9),
    "shifted": comparing([exist(key(number), b"\0") for number in range(20)]),
    "indexes that evict each other": reading([newest(key(n % 2), target=SORT_CREATE) for n in range(10)]),
    "failure branch": txn([], [WRITE], [newest()] * 9),
    "nested": reading([txn([exist()], [txn([], [newest()])])] * 5),
    "guarded": [GUARDED, 0, [[b"none", 0]], comparing([exist()] * 9)],
    "reserved": [RESERVED, 0, comparing([exist()] * 9)],
    "one key over the limit": comparing([exist(end=key(101))] * 10),
}
ALLOWED = {
    "a few scans": txn([exist()] * 4, [*[newest()] * 4, WRITE]),
    "at the limit": comparing([exist(end=key(100))] * 10),
    "disjoint": comparing([exist(key(number), key(number + 10)) for number in range(0, KEYS, 10)] * 6),
    "small": comparing([exist(end=key(5))] * 128),
    "empty": reading([newest(b"t/", b"t0"), newest(b"s0", b"s/")] * 60),
    "single keys": txn([exist(key(0), b"")] * 128, [*[newest(key(0), b"")] * 127, WRITE]),
    "stopped by the limit": reading([range_(b"s/", b"s0", limit=1, sort_order=SORT_ASCEND)] * 127),
    "sorted after the limit": reading([range_(b"s/", b"s0", limit=1, sort_target=SORT_MOD)] * 127),
    "counts": reading([[RANGE, COUNT_ONLY, *range_(b"s/", b"s0")[2:]]] * 127),
    "holder of a lock": reading([newest(target=SORT_CREATE)] * 127),
    "is empty": txn([[EQUAL, COMPARE_VERSION, b"s/", 0, b"s0"]] * 128, [], [WRITE]),
}


@pytest.mark.parametrize("name", first_quick(TOO_MANY, 3))
def test_repeated_scans_are_refused_through_every_member_and_not_logged(members, name):
    index = members.store.applied_index
    for member in (members.leader, *members.cluster.followers()):
        assert members.write(ANONYMOUS, TOO_MANY[name], member=member).codes == [REFUSED]
    assert members.store.applied_index == index


@pytest.mark.parametrize("name", first_quick(ALLOWED, 3))
def test_other_transactions_are_applied(members, name):
    revision = members.store.revision
    assert members.write(ANONYMOUS, ALLOWED[name]).codes == ["ok"]
    assert members.store.revision == revision + 1


def test_the_other_writes_of_the_batch_are_applied(members):
    for member in (members.leader, members.cluster.followers()[0]):
        answers = members.write(ANONYMOUS, WRITE, TOO_MANY["sorted"], ALLOWED["small"], member=member)
        assert answers.codes == ["ok", REFUSED, "ok"]


def test_the_retry_of_an_applied_write_gets_its_answer_although_the_range_has_grown(members):
    command = comparing([exist(b"t/", b"t0")] * 128)
    command[1] = 1
    first = members.write(ANONYMOUS, command, session=b"s" * 16, register=True)
    members.write(ANONYMOUS, *[put(b"t/%d" % number, b"") for number in range(20)])
    assert first.codes == ["ok"]
    assert members.write(ANONYMOUS, command, session=b"s" * 16) == first
    assert members.write(ANONYMOUS, command, session=b"t" * 16, register=True).codes == [REFUSED]


def test_the_check_lists_few_keys(members, monkeypatch):
    def check(commands):
        before = members.store.keys_scanned
        refusals = repeated_scans.refusals_of_scans(members.store, list(map(walk, commands)))
        return len(refusals), members.store.keys_scanned - before

    assert check([ALLOWED["a few scans"], ALLOWED["disjoint"], ALLOWED["holder of a lock"], WRITE]) == (0, 0)
    assert check([TOO_MANY["sorted"]] * 50) == (50, 16)
    monkeypatch.setattr(repeated_scans, "LISTED_KEYS_MAX", 64)
    assert check([comparing([exist(key(number))] * 9) for number in range(50)]) == (0, 64)
