"""Each checker on a valid history, and on one for each promise that is broken."""

from typing import Any

import pytest

from raftkv_jepsen.checkers.capacity import check_capacity
from raftkv_jepsen.checkers.counters import check_counters
from raftkv_jepsen.checkers.double_barriers import check_double_barriers
from raftkv_jepsen.checkers.leases import ATTACH, GRANT, RENEW, REVOKE, check_leases
from raftkv_jepsen.checkers.locks import ACQUIRE, GUARDED, HOLD, STEAL, check_exclusion, check_fencing
from raftkv_jepsen.checkers.members import check_agreement, check_crashes, check_logs
from raftkv_jepsen.checkers.queues import ACKNOWLEDGE, CANCEL, CLAIM, PUT, WRITE, check_queue
from raftkv_jepsen.checkers.revisions import check_revisions
from raftkv_jepsen.checkers.sets import ADD, check_sets
from raftkv_jepsen.checkers.takes import check_takes
from raftkv_jepsen.checkers.verdict import INVALID, UNKNOWN, VALID
from raftkv_jepsen.checkers.watches import RECEIVE, check_watches
from raftkv_jepsen.history import FAIL, INFO, NEVER_NS, OK, Operation

S = 1_000_000_000


def op(
    function: str, key: str, argument: Any, result: Any, at: tuple[float, float], outcome: str = OK, process: int = 0
) -> Operation:
    """Times in seconds."""
    completed_ns = NEVER_NS if outcome == INFO else int(at[1] * S)
    return Operation(process, function, key, argument, outcome, result, int(at[0] * S), completed_ns)


# Takes.


def take(limit, result, outcome=OK, error=""):
    operation = op("take", "t", limit, result, (2, 3), outcome)
    operation.error = error
    return operation


@pytest.mark.parametrize(
    ("takes", "left", "word"),
    [
        ([take(2, [1, 2])], [3], VALID),
        ([take(9, [1, 2, 3, 4])], [], VALID),
        ([take(2, None, INFO, "deadline_exceeded")], [3], VALID),
        ([take(1, None, INFO, "deadline_exceeded")], [3], INVALID),
        ([take(2, None, FAIL)], [3], INVALID),
        ([take(2, None, INFO, "answer_dropped")], [3], INVALID),
        ([take(2, [1, 2]), take(2, [2, 3])], [], INVALID),
        ([take(2, [1, 2])], [2, 3], INVALID),
        ([take(9, [1, 2, 3, 5])], [], INVALID),
        ([take(9, [1, 2, 3, 6])], [], INVALID),
        ([take(2, [1, 2])], None, UNKNOWN),
    ],
)
def test_each_key_is_taken_once_or_is_left(takes, left, word):
    outcomes = {1: OK, 2: OK, 3: OK, 4: INFO, 5: FAIL}
    puts = [op("put", "t", number, None, (0, 1), outcome) for number, outcome in outcomes.items()]
    read = op("read", "t", None, left, (4, 5), FAIL if left is None else OK)
    assert check_takes([*puts, *takes, read]).word == word


# Counters.

STEPS = [
    op("increment", "c", 1, 1, (0, 1)),
    op("increment", "c", 1, 2, (2, 3)),
    op("increment", "c", 1, None, (4, 5), INFO),
]


@pytest.mark.parametrize(("value", "word"), [(None, INVALID), (1, INVALID), (2, VALID), (3, VALID), (4, INVALID)])
def test_a_counter_lies_between_acknowledged_and_begun_increments(value, word):
    assert check_counters([*STEPS, op("read", "c", None, value, (6, 7))]).word == word


def test_two_increments_never_return_the_same():
    assert check_counters([STEPS[0], op("increment", "c", 1, 1, (2, 3))]).word == INVALID


# Sets.

ADDS = [op(ADD, "s", 1, 10, (0, 1)), op(ADD, "s", 2, None, (0, 1), FAIL), op(ADD, "s", 3, None, (0, 1), INFO)]


@pytest.mark.parametrize(
    ("held", "word", "why"),
    [
        ([1], VALID, ""),
        ([1, 3], VALID, "what stayed unknown may be there"),
        ([], INVALID, "missing"),
        ([1, 2], INVALID, "refused"),
        ([1, 9], INVALID, "never added"),
        ([1, 1], INVALID, "twice"),
    ],
)
def test_a_set_has_the_added_elements(held, word, why):
    verdict = check_sets([*ADDS, op("read", "s", None, held, (2, 3))])
    assert verdict.word == word
    assert word == VALID or why in verdict.findings[0]


def test_later_reads_see_what_earlier_ones_saw():
    reads = [op("read", "s", None, [1, 3], (2, 3)), op("read", "s", None, [1], (4, 5))]
    assert check_sets([*ADDS, *reads]).word == INVALID
    overlapping = [op("read", "s", None, [1, 3], (2, 5)), op("read", "s", None, [1], (4, 6))]
    assert check_sets([*ADDS, *overlapping]).word == VALID


# Watches.

WRITES = [
    op("write", "watch/a", "1", 2, (0, 1)),
    op("txn", "watch/all", {"watch/a": "2", "watch/b": "3"}, 3, (2, 3)),
    op("write", "watch/b", "4", None, (4, 5), INFO),
    op("write", "watch/b", "5", None, (4, 5), FAIL),
    op("write", "watch/b", "6", 5, (6, 7)),
]
FIRST = [2, [["put", "watch/a", "1", None]]]
BOTH = [3, [["put", "watch/a", "2", "1"], ["put", "watch/b", "3", None]]]
MAYBE = [4, [["put", "watch/b", "4", "3"]]]
LAST = [5, [["put", "watch/b", "6", "4"]]]


def hear(*batches: list[Any], by: str = "watch/by-1") -> list[Operation]:
    return [op(RECEIVE, by, None, batch, (8 + number, 8 + number)) for number, batch in enumerate(batches)]


@pytest.mark.parametrize(
    ("batches", "word", "why"),
    [
        ([FIRST, BOTH, MAYBE, LAST], VALID, ""),
        ([FIRST, BOTH, [4, []], [5, [["put", "watch/b", "6", "3"]]]], VALID, "the unknown write never happened"),
        ([FIRST, BOTH], VALID, "it is behind"),
        ([FIRST, BOTH, [5, []]], INVALID, "never received"),
        ([BOTH, FIRST], INVALID, "revision 2 after 3"),
        ([FIRST, FIRST], INVALID, "revision 2 after 2"),
        ([FIRST, MAYBE, LAST], INVALID, "never received"),
        ([FIRST, [3, [["put", "watch/a", "2", "1"]]]], INVALID, "in part"),
        ([FIRST, [3, []], BOTH], INVALID, "after a bookmark"),
        ([FIRST, BOTH, [4, [["put", "watch/b", "5", "3"]]]], INVALID, "refused"),
        ([FIRST, BOTH, [4, [["put", "watch/b", "7", "3"]]]], INVALID, "never written"),
        ([FIRST, BOTH, [4, [["put", "watch/b", "4", "1"]]]], INVALID, "was 3, not 1"),
        ([FIRST, BOTH, [4, [["put", "watch/b", "6", "3"]]]], INVALID, "acknowledged at 5"),
    ],
)
def test_each_promise_of_a_watch(batches, word, why):
    verdict = check_watches([*WRITES, *hear(*batches)])
    assert verdict.word == word, verdict.findings
    assert word == VALID or any(why in fault for fault in verdict.findings), verdict.findings


def test_a_watcher_that_starts_later_is_checked_from_there():
    def late(first: int, *batches: list[Any]) -> list[Operation]:
        return [op(RECEIVE, "watch/by-1.2", first, batch, (8, 8)) for batch in batches]

    assert check_watches([*WRITES, *late(3, BOTH, MAYBE, LAST)]).word == VALID
    verdict = check_watches([*WRITES, *late(2, BOTH, LAST)])
    assert any("never received" in fault for fault in verdict.findings)
    verdict = check_watches([*WRITES, *late(3, LAST)])
    assert any("never received" in fault for fault in verdict.findings)


def test_two_watchers_get_the_same_events_of_a_revision():
    other = [4, [["put", "watch/b", "6", "3"]]]
    verdict = check_watches([*WRITES, *hear(FIRST, BOTH, MAYBE), *hear(FIRST, BOTH, other, by="watch/by-2")])
    assert any("another watcher" in fault for fault in verdict.findings)


# Leases.

LEASE = [
    op(GRANT, "l", 2, 2, (0, 0.1)),
    op(ATTACH, "l", 2, 7, (0.2, 0.3)),
    op(RENEW, "l", 2, 2, (1.0, 1.1)),
]


@pytest.mark.parametrize(
    ("read_at", "is_there", "word"),
    [
        ((0.5, 0.6), True, VALID),
        ((0.5, 0.6), False, INVALID),
        ((2.5, 2.6), False, INVALID),  # 3.0 is promised: the renewal began at 1.0
        ((2.5, 3.1), False, VALID),
        ((3.5, 3.6), False, VALID),
        ((3.5, 3.6), True, VALID),  # later than promised is allowed, for a while
    ],
)
def test_a_lease_is_never_early(read_at, is_there, word):
    assert check_leases([*LEASE, op("read", "l", None, is_there, read_at)]).word == word


def test_a_lease_that_may_have_been_revoked_may_be_gone():
    revoked = op(REVOKE, "l", None, None, (1.5, 1.6), INFO)
    assert check_leases([*LEASE, revoked, op("read", "l", None, False, (2.0, 2.1))]).word == VALID


def test_a_renewal_that_was_not_answered_promises_nothing():
    unanswered = op(RENEW, "l", 2, None, (2.0, 2.1), INFO)
    assert check_leases([*LEASE, unanswered, op("read", "l", None, False, (3.2, 3.3))]).word == VALID


def test_leases_expire():
    assert check_leases([*LEASE, op("final-read", "leases/all", None, ["l"], (60, 61))]).word == INVALID
    assert check_leases([*LEASE, op("final-read", "leases/all", None, [], (60, 61))]).word == VALID


# Locks.


@pytest.mark.parametrize(("second_at", "word"), [((2, 3), VALID), ((0.9, 3), INVALID), ((0.2, 0.4), INVALID)])
def test_no_two_owners_rely_on_a_lock_at_once(second_at, word):
    holds = [op(HOLD, "k", None, None, (0, 1)), op(HOLD, "k", None, None, second_at, process=1)]
    assert check_exclusion(holds).word == word


@pytest.mark.parametrize(("revisions", "word"), [((11, 12, 20), VALID), ((11, 21, 20), INVALID)])
def test_an_earlier_owner_writes_nothing_after_a_later_one(revisions, word):
    writes = [
        op(GUARDED, "k", 5, revisions[0], (0, 1)),
        op(GUARDED, "k", 5, revisions[1], (2, 3)),
        op(GUARDED, "k", 8, revisions[2], (2, 3), process=1),
        op(GUARDED, "k", 5, None, (4, 5), FAIL),
    ]
    assert check_fencing(writes).word == word


@pytest.mark.parametrize(("write_at", "word"), [((1, 4), VALID), ((3, 4), INVALID)])
def test_an_owner_writes_nothing_after_its_lease_was_revoked(write_at, word):
    assert check_fencing([op(STEAL, "k", 5, None, (0, 2)), op(GUARDED, "k", 5, 11, write_at)]).word == word


def test_a_token_is_given_once():
    acquired = [op(ACQUIRE, "k", None, 5, (0, 1)), op(ACQUIRE, "k", None, 5, (2, 3), process=1)]
    assert check_fencing(acquired).word == INVALID


# Shares, queues, double barriers.


@pytest.mark.parametrize(("third_at", "word"), [((2, 3), VALID), ((0.5, 2), INVALID), ((1, 2), VALID)])
def test_shares_do_not_exceed_the_capacity(third_at, word):
    holds = [op(HOLD, "p", 2, None, (0, 1)), op(HOLD, "p", 1, None, (0.2, 0.6), process=1)]
    assert check_capacity([*holds, op(HOLD, "p", 1, None, third_at, process=2)], 3).word == word


ITEM = [op(PUT, "q", "1", None, (0, 1)), op(CLAIM, "q", None, ["1", 7], (2, 3)), op(ACKNOWLEDGE, "q", "1", 7, (4, 5))]
DRAINED = op("drained", "q", None, None, (60, 60))


@pytest.mark.parametrize(
    ("more", "word", "why"),
    [
        ([DRAINED], VALID, ""),
        ([op(PUT, "q", "2", None, (6, 7)), DRAINED], INVALID, "never acknowledged"),
        ([op(PUT, "q", "2", None, (6, 7))], VALID, "it may still be in the queue"),
        ([op(PUT, "q", "2", None, (6, 7), INFO), DRAINED], VALID, "nobody knows whether it was put"),
        ([op(CLAIM, "q", None, ["3", 8], (6, 7))], INVALID, "never put"),
        ([op(CLAIM, "q", None, ["1", 8], (6, 7))], INVALID, "after it was acknowledged"),
        ([op(CLAIM, "q", None, ["1", 7], (2, 3), process=1)], INVALID, "under one token"),
        ([op(ACKNOWLEDGE, "q", "1", 9, (4, 5), process=1)], INVALID, "2 times"),
        ([op(ACKNOWLEDGE, "q", "1", None, (4, 5), FAIL, process=1)], VALID, "it was told that it was too late"),
        ([op(ACKNOWLEDGE, "q", "1", None, (3, 4), process=1)], VALID, "it was not the last of several workers"),
        ([op(WRITE, "q", "1", 7, (3, 6))], VALID, "it may have come before"),
        ([op(WRITE, "q", "1", 7, (6, 7))], INVALID, "written under a claim after it was acknowledged"),
        ([op(CANCEL, "q", "1", None, (3, 6))], INVALID, "cancelled and acknowledged"),
        ([op(CANCEL, "q", "1", None, (3, 6), FAIL)], VALID, "it was too late"),
        ([op(PUT, "q", "2", None, (1, 2)), op(CANCEL, "q", "2", None, (3, 4)), DRAINED], VALID, "it is not lost"),
    ],
)
def test_each_promise_of_a_queue(more, word, why):
    verdict = check_queue([*ITEM, *more])
    assert verdict.word == word, verdict.findings
    assert word == VALID or any(why in fault for fault in verdict.findings), verdict.findings


def test_a_double_barrier_waits_for_all_on_both_sides():
    first, second = op("enter", "r", 2, None, (0, 3)), op("enter", "r", 2, None, (2, 3), process=1)
    assert check_double_barriers([first, second]).word == VALID
    late = op("enter", "r", 2, None, (4, 5), process=1)
    assert check_double_barriers([first, late]).word == INVALID
    left, stayed = op("leave", "r", 2, None, (6, 7)), op("leave", "r", 2, None, (6.5, 7), process=1)
    assert check_double_barriers([first, second, left, stayed]).word == VALID
    assert check_double_barriers([first, second, left]).word == INVALID


# Revisions, members, logs.


@pytest.mark.parametrize(
    ("second", "at", "word"), [(8, (2, 3), VALID), (6, (2, 3), INVALID), (7, (2, 3), INVALID), (6, (0.5, 3), VALID)]
)
def test_revisions_are_unique_and_follow_real_time(second, at, word):
    assert check_revisions([op("write", "a", 1, 7, (0, 1)), op("add", "b", 2, second, at)]).word == word


def test_differing_members_are_named():
    equal: dict[str, list[Any]] = {"n1": [[b"k", 1]], "n2": [[b"k", 1]]}
    assert check_agreement(equal, {"n1": (5, 77), "n2": (5, 77)}).word == VALID
    assert check_agreement(equal, {"n1": (5, 77), "n2": (5, 78)}).word == INVALID
    verdict = check_agreement({**equal, "n3": [[b"k", 2]]}, {})
    assert "n3 and n1 differ in 1 keys" in verdict.findings[0]
    assert check_agreement({}, {}).word == UNKNOWN


def test_unexplained_log_lines_are_found():
    line = "2026-01-31T12:00:00.123Z error n1 raftkv.storage: the store cannot commit: no space left"
    assert check_logs({"n1": line}, []).word == INVALID
    assert check_logs({"n1": line}, ["cannot commit"]).word == VALID
    assert check_logs({"n1": "Traceback (most recent call last):"}, ["cannot commit"]).word == INVALID
    assert check_logs({"n1": line.replace(" error ", " info ")}, []).word == VALID
    assert check_crashes(["n1 ended with exit code 1"]).word == INVALID
