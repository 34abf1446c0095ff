"""The blocking pool: reuse, validation, lifetimes, exhaustion, and borrowers that end without giving back what they
borrowed.
"""

import signal
import threading
import time
from typing import Any

import pytest

from raftkv.client.options import Options
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.sansio.session import ClientSession
from raftkv.client.threads.connection import BlockingConnection, Borrower, Pool
from raftkv.errors import ClientClosed, DeadlineExceeded, Unreachable
from raftkv.wire.commands import GET
from tests.support.fakeserver import FakeMember
from tests.support.waiting import wait_until

OPTIONS = Options(None, 5.0, 1.0, True, 600.0, 30.0, "test")


def new_wire(session: ClientSession | None) -> ClientProtocol:
    return ClientProtocol(cluster_name=None, session=session, client_name="test")


class Clock:
    def __init__(self) -> None:
        self.now = time.monotonic()

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def pool():
    pool = Pool(OPTIONS, new_wire, connections_max=2)
    yield pool
    pool.close()


class Loan:
    """A borrowed connection, until the end of its block."""

    def __init__(self, pool, member, session, seconds):
        self.pool = pool
        self.borrower = Borrower()
        deadline = pool._clock() + seconds
        self.place = pool.borrow(self.borrower, member.address, session, connect_timeout_s=1.0, deadline=deadline)
        self.connection, self.is_new = self.place.connection, self.place.is_new

    def __enter__(self):
        return self

    def __exit__(self, *exc_info):
        self.pool.give_back(self.place)


def borrow(pool: Pool, member: FakeMember, session: ClientSession | None = None, seconds: float = 5.0) -> Loan:
    return Loan(pool, member, session, seconds)


def test_a_returned_connection_is_used_again(pool, first):
    with borrow(pool, first) as one:
        assert one.is_new
    with borrow(pool, first) as other:
        assert not other.is_new
        assert other.connection is one.connection
    assert first.connections_seen == 1


def test_a_connection_on_which_an_answer_is_due_is_not_used_again(pool, first):
    first.script.append("hang")
    with borrow(pool, first) as loan:
        loan.connection.send([GET, 0, b"k"], 5.0, time.monotonic() + 5)
    assert loan.connection.is_open() is False
    with borrow(pool, first) as loan:
        assert loan.is_new


def test_a_connection_serves_the_session_that_it_was_greeted_with(pool, first):
    one, other = ClientSession(b"1" * 16), ClientSession(b"2" * 16)
    with borrow(pool, first, one):
        pass
    with borrow(pool, first, other) as loan:
        assert loan.is_new


def test_a_closed_connection_is_detected_before_reuse(pool, first):
    with borrow(pool, first) as loan:
        connection = loan.connection
    first.hang_up()
    deadline = time.monotonic() + 5
    while connection.is_open():
        assert time.monotonic() < deadline
    with borrow(pool, first) as loan:
        assert loan.is_new


@pytest.mark.slow
def test_an_idle_connection_is_pinged_before_reuse(fake_cluster, first):
    clock = Clock()
    pool = Pool(OPTIONS, new_wire, clock=clock)
    with borrow(pool, first) as loan:
        clock.now = loan.connection.received_at + 29.0
    with borrow(pool, first) as loan:
        assert not loan.is_new
    assert first.pings == 0
    clock.now += 2.0
    with borrow(pool, first) as loan:
        assert not loan.is_new
    assert first.pings == 1
    clock.now = loan.connection.received_at + 31.0
    first.answers_pings = False
    with borrow(pool, first) as loan:
        assert loan.is_new, "half open: replaced"
    pool.close()


def test_an_old_connection_is_replaced(first):
    clock = Clock()
    pool = Pool(OPTIONS, new_wire, clock=clock)
    with borrow(pool, first) as loan:
        assert 540.0 <= loan.connection.retire_at - clock.now <= 660.0
        clock.now = loan.connection.retire_at - 0.1
        loan.connection.received_at = clock.now
    with borrow(pool, first) as loan:
        assert not loan.is_new
    clock.now += 0.2
    with borrow(pool, first) as loan:
        assert loan.is_new
    pool.close()


def test_borrowing_waits_for_a_returned_connection(pool, first):
    one, other = borrow(pool, first), borrow(pool, first)
    got: list[Loan] = []

    def wait() -> None:
        with borrow(pool, first) as loan:
            got.append(loan)

    thread = threading.Thread(target=wait)
    thread.start()
    one.__exit__()
    thread.join(timeout=5)
    assert got[0].connection is one.connection
    other.__exit__()


def wait_for_waiters(pool: Pool, count: int) -> None:
    wait_until(lambda: len(pool._waiters) >= count, f"{count} waiters", deadline_s=10, interval_s=0.001)


def test_waiting_threads_are_served_in_order_and_before_the_one_that_gave_back(pool, first, monkeypatch):
    monkeypatch.setattr("raftkv.client.threads.connection.OVERTAKE_S", 0)
    served = []

    def wait(number: int) -> None:
        with borrow(pool, first):
            served.append(number)

    threads = [threading.Thread(target=wait, args=(number,)) for number in range(5)]
    with borrow(pool, first):
        loan = borrow(pool, first)
        for count, thread in enumerate(threads, 1):
            thread.start()
            wait_for_waiters(pool, count)
        with pool._lock:  # no waiter can run in between
            loan.__exit__()
            assert pool.take_ready(Borrower(), first.address, None) is None
            wait(5)
    for thread in threads:
        thread.join(timeout=5)
    assert served == [0, 1, 2, 3, 4, 5]
    assert pool.take_ready(Borrower(), first.address, None) is not None


def test_a_signal_handler_does_not_wait_for_the_call_that_it_interrupts(pool, first):
    def handle(*_: Any) -> None:
        loan.__exit__()
        with borrow(pool, first):
            raise InterruptedError

    def interrupt() -> None:
        wait_for_waiters(pool, 1)
        signal.pthread_kill(waiting_thread, signal.SIGUSR1)

    waiting_thread, before = threading.get_ident(), signal.signal(signal.SIGUSR1, handle)
    try:
        with borrow(pool, first):
            loan = borrow(pool, first)
            threading.Timer(0, interrupt).start()
            with pytest.raises(InterruptedError):
                borrow(pool, first)
            assert pool.take_ready(Borrower(), first.address, None) is not None
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_an_exhausted_pool_names_the_borrower(pool, first):
    one, other = borrow(pool, first), borrow(pool, first)
    with pytest.raises(DeadlineExceeded, match="all 2 connections") as raised:
        borrow(pool, first, seconds=0.05)
    assert raised.value.message.endswith(f"by the thread {threading.current_thread().name}")
    assert raised.value.may_have_happened is False
    for loan in (one, other):
        loan.__exit__()


ENDS = {
    "over": lambda loan: setattr(loan.borrower, "is_over", True),
    "forgotten": lambda loan: delattr(loan, "borrower"),
}


@pytest.mark.parametrize("end", ENDS.values(), ids=ENDS)
def test_an_unreturned_connection_is_freed_when_its_loan_ends(pool, first, end):
    for _ in range(5):
        loan = borrow(pool, first)
        first.script.append("hang")
        loan.connection.send([GET, 0, b"k"], 5.0, time.monotonic() + 5)
        end(loan)
    with borrow(pool, first), borrow(pool, first):
        pass


@pytest.mark.slow
def test_a_waiting_thread_gets_what_was_not_given_back(pool, first):
    one, other = borrow(pool, first), borrow(pool, first)
    threading.Timer(0.1, setattr, (one.borrower, "is_over", True)).start()
    with borrow(pool, first, seconds=30.0):
        other.__exit__()


def test_closing_wakes_borrowers(first):
    pool = Pool(OPTIONS, new_wire)
    loan = borrow(pool, first)
    pool.close()
    assert loan.connection.is_open() is False
    loan.__exit__()
    with pytest.raises(ClientClosed):
        borrow(pool, first)


def test_a_connection_opened_while_the_pool_closes_is_closed(first, monkeypatch):
    pool, made, real = Pool(OPTIONS, new_wire), [], BlockingConnection.open

    def open_(*arguments: Any, **options: Any) -> BlockingConnection:
        made.append(real(*arguments, **options))
        pool.close()
        return made[-1]

    monkeypatch.setattr(BlockingConnection, "open", open_)
    with pytest.raises(ClientClosed):
        borrow(pool, first)
    assert made[0].is_open() is False


def test_a_failed_connect_frees_its_place(pool, first):
    first.stop()
    for _ in range(5):
        with pytest.raises(Unreachable, match="connection refused"):
            borrow(pool, first)
