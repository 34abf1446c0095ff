"""Elections, barriers, queues, counters and groups on three nodes. test_recipes_faults.py has them under faults."""

import threading

import pytest

from raftkv.errors import FencingTokenStale, InvalidRequest, LockLost, NotAcquired, NotANumber, NotHeld
from tests.contract.support import raftkv_, run_raftkv, wait_until

pytestmark = pytest.mark.integration

TTL_S = 3.0


# Election.


def test_an_election_from_campaign_to_succession(kv):
    first, second = kv.election("primary"), kv.election("primary")
    assert first.leader() is None
    heard: list[tuple[bytes, int]] = []

    def listen() -> None:
        for leader in kv.election("primary").observe():
            heard.append((leader.value, leader.token))
            if leader.value == b"over":
                return

    listener = threading.Thread(target=listen)
    listener.start()
    token = first.campaign("a")
    with pytest.raises(NotAcquired):
        second.campaign("b", 0)
    wait_until(lambda: (b"a", token) in heard, "the first leader to be heard of")
    first.proclaim("a2")
    wait_until(lambda: (b"a2", token) in heard, "its words to be heard of")
    mine = first.guard()
    first.resign()
    successor = second.campaign("b")
    assert successor > token
    with pytest.raises(FencingTokenStale):
        mine.put("plan", "late")
    leader = second.leader()
    assert leader is not None
    assert (leader.value, leader.token) == (b"b", successor)
    with pytest.raises(NotHeld):
        first.proclaim("ghost")
    wait_until(lambda: (b"b", successor) in heard, "the successor to be heard of")
    second.proclaim("over")
    listener.join()
    kv.lease_revoke(kv.lock("primary").queue()[0].lease)  # the election is a lock
    with pytest.raises(FencingTokenStale):
        second.proclaim("deposed")
    assert second.lost.wait(20)
    with pytest.raises(LockLost):
        second.resign()
    assert kv.leases() == []


def test_a_slow_observer_sees_each_leader_and_value(kv):
    """Also those whose time was over before it looked again, and when nobody led in between."""
    observed = kv.election("slow").observe()
    seen, expected = [], []
    with kv.lock("slow"):  # of the same name
        for value in "abcd":
            election = kv.election("slow")
            election.campaign(value)
            if value == "a":
                seen.append(next(observed).value)
            if value == "c":
                election.proclaim("c2")
            election.resign()
        expected = [b"a", b"b", b"c", b"c2", b"d"]
        while len(seen) < len(expected):
            seen.append(next(observed).value)
    assert seen == expected


def test_an_observer_goes_on_when_the_history_is_compacted(kv):
    observed, election = kv.election("compacted").observe(), kv.election("compacted")
    election.campaign("a")
    assert next(observed).value == b"a"
    election.resign()
    election.campaign("b")
    kv.compact(kv.put("x", "y").revision)
    assert next(observed).value == b"b"
    election.resign()


def test_elect_on_the_command_line(healthy, kv):
    code, out, _ = raftkv_(healthy, "elect", "cli", "me", "--", "sh", "-c", 'echo "$RAFTKV_ELECTION_TOKEN"; exit 5')
    assert (code, int(out) > 1) == (5, True)
    assert raftkv_(healthy, "elect", "cli", "--leader")[0] == 3
    election = kv.election("cli")
    election.campaign("somebody")
    assert raftkv_(healthy, "elect", "cli", "--leader")[:2] == (0, "somebody\n")
    assert raftkv_(healthy, "elect", "cli", "me", "--wait", "0.3", "--", "true")[0] == 4
    assert raftkv_(healthy, "elect", "cli", "me", "--leader")[0] == 2
    election.resign()


# Barriers.


def test_a_gate(healthy, kv):
    gate = kv.barrier("gate")
    gate.wait(0)
    assert gate.close()
    with pytest.raises(NotAcquired):
        gate.wait(0)
    assert not gate.close()
    assert gate.is_closed()
    with pytest.raises(NotAcquired):
        gate.wait(0.2)
    assert raftkv_(healthy, "barrier", "wait", "gate", "--wait", "0.2", "-E", "75")[0] == 75
    passed = threading.Event()

    def pass_through() -> None:
        kv.barrier("gate").wait(30)
        passed.set()

    waiting = threading.Thread(target=pass_through)
    waiting.start()
    assert raftkv_(healthy, "barrier", "open", "gate")[:2] == (0, "OK\n")
    assert passed.wait(20)
    waiting.join()
    assert not gate.open()
    assert raftkv_(healthy, "barrier", "wait", "gate")[0] == 0
    with kv.lease(TTL_S) as lease:
        gate.close(lease=lease.id)
    assert not gate.is_closed(), "it opens when its closer ends"


def test_a_meeting_point_is_not_held_up_by_the_dead(healthy, kv):
    with pytest.raises(NotAcquired):
        kv.double_barrier("late", 2).enter(0.3)
    assert kv.get_prefix("late/") == [], "who gives up leaves nothing behind"
    words = ("barrier", "meet", "late", "3", "--endpoints", healthy.endpoints)
    threads = [threading.Thread(target=run_raftkv, args=words) for _ in range(2)]
    for thread in threads:
        thread.start()
    with kv.double_barrier("late", 3, timeout=30):
        assert 1 <= len(kv.get_prefix("late/m/")) <= 3  # the others may have left already
    for thread in threads:
        thread.join()
    kv.put("late/ready", "")  # a round that died on its way out
    with kv.double_barrier("late", 1, timeout=10) as point, pytest.raises(InvalidRequest):
        point.enter(1)
    with pytest.raises(NotHeld):
        point.leave()
    assert kv.get_prefix("late/") == []


# Queue.


def test_a_queue_in_order_and_by_priority(healthy, kv):
    with kv.queue("q") as queue:
        for value, priority in ((b"a", 0), (b"b", 0), (b"first", 7), (b"last", -1)):
            queue.put(value, priority=priority)
        assert [item.value for item in queue.items()] == [b"first", b"a", b"b", b"last"]
        with queue.claim(0) as claim:
            assert (claim.value, claim.attempt) == (b"first", 1)
            assert [item.claimed for item in queue.items()] == [True, False, False, False]
        given = queue.claim(0)
        given.nack()
        with pytest.raises(NotHeld):
            given.ack()
        again = queue.claim(0)
        assert (again.value, again.attempt) == (b"a", 2)
        again.ack()
        with pytest.raises(NotHeld):
            again.ack()
        with pytest.raises(ZeroDivisionError), queue.claim(0):
            raise ZeroDivisionError
        assert [item.attempts for item in queue.items()] == [1, 0]
        assert [queue.claim(0).value for _ in range(2)] == [b"b", b"last"]
        with pytest.raises(NotAcquired):
            queue.claim(0.1)
    assert queue.length() == 2
    assert not any(item.claimed for item in queue.items()), "claims end with their session"
    for item in queue.items():
        assert queue.remove(item.id)
    assert not queue.remove(b"0/0")


def test_a_queue_waiter_is_woken_by_puts_and_by_lost_claims(kv):
    got: list[bytes] = []

    def work() -> None:
        with kv.queue("wake") as queue:
            for _ in range(2):
                with queue.claim(30) as claim:
                    got.append(claim.value)

    worker = threading.Thread(target=work)
    worker.start()
    with kv.queue("wake", ttl=TTL_S) as queue:
        queue.put("one")
        wait_until(lambda: got == [b"one"], "the item to be worked on")
        wait_until(lambda: queue.length() == 0, "the item to be acknowledged")
        with kv.lock("wake"):
            queue.put("two")
    worker.join()
    assert got == [b"one", b"two"]

    with kv.queue("lost") as other:
        other.put("x")
        stale = other.claim(0)
        lease = kv.get_prefix("lost/c/")[0].lease
        done: list[int] = []

        def rework() -> None:
            with kv.queue("lost") as queue, queue.claim(30) as claim:
                done.append(claim.attempt)

        worker = threading.Thread(target=rework)
        worker.start()
        kv.lease_revoke(lease)
        worker.join()
        assert done == [2]
        with pytest.raises(LockLost):
            stale.ack()
        assert other.length() == 0


def test_a_queue_on_the_command_line(healthy, kv):
    code, item, _ = raftkv_(healthy, "queue", "put", "cli", "-", "--priority", "2", stdin=b"work\xff")
    assert code == 0
    assert raftkv_(healthy, "queue", "length", "cli")[1] == "1\n"
    with kv.queue("cli") as queue, queue.claim(0) as claim:
        assert (claim.value, claim.id) == (b"work\xff", item.strip().encode())
        claim.nack()
    script = 'test "$RAFTKV_ITEM_ATTEMPT" = 2 && exit 9'
    assert raftkv_(healthy, "queue", "claim", "cli", "--", "sh", "-c", script)[0] == 9
    assert kv.queue("cli").length() == 1, "a failed command gives it back"
    assert raftkv_(healthy, "queue", "claim", "cli", "--", "true")[0] == 0
    assert kv.queue("cli").length() == 0
    assert raftkv_(healthy, "queue", "claim", "cli", "--wait", "0.2", "-E", "75")[0] == 75
    assert raftkv_(healthy, "queue", "remove", "cli", "0/1")[0] == 3


# Counter and group.


def test_a_counter_on_the_command_line(healthy, kv):
    assert raftkv_(healthy, "counter", "c")[1] == "0\n"
    assert raftkv_(healthy, "counter", "c", "5")[1] == "5\n"
    assert raftkv_(healthy, "counter", "c", "-7")[1] == "-2\n"
    assert raftkv_(healthy, "counter", "c", "--set", "40", "-o", "json")[1] == '{"value": 40}\n'
    assert raftkv_(healthy, "counter", "c", "x")[0] == 2
    kv.put("c", "text")
    assert raftkv_(healthy, "counter", "c")[0] == 1
    with pytest.raises(NotANumber):
        kv.counter("c").value()


def test_a_group_of_the_living(healthy, kv):
    seen: list[list[tuple[bytes, bytes]]] = []

    def look() -> None:
        for members in kv.group("g").changes():
            seen.append([(member.name, member.value) for member in members])
            if len(seen) > 1 and not members:
                return

    looking = threading.Thread(target=look)
    looking.start()
    wait_until(lambda: seen == [[]], "the looker to begin")
    one, two = kv.group("g", ttl=TTL_S), kv.group("g")
    assert one.join("x", member="one") == b"one"
    name = two.join("y")
    assert [member.name for member in two.members()] == [b"one", name]
    with pytest.raises(InvalidRequest):
        kv.group("g").join(member="one")
    with pytest.raises(InvalidRequest):
        one.join()
    one.update("x2")
    two.leave()
    with pytest.raises(NotHeld):
        two.leave()
    kv.lease_revoke(kv.get_prefix("g/")[0].lease)
    looking.join()
    assert seen[1:] == [
        [(b"one", b"x")],
        [(b"one", b"x"), (name, b"y")],
        [(b"one", b"x2"), (name, b"y")],
        [(b"one", b"x2")],
        [],
    ]
    assert one.lost.wait(20)
    assert kv.leases() == []
