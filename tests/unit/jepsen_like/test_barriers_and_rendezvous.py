"""The checkers of barriers and of the rendezvous."""

import pytest

from raftkv_jepsen.checkers.double_barriers import ENTER
from raftkv_jepsen.checkers.models import CLOSE, INCREMENT, OPEN, READ, WAIT
from raftkv_jepsen.checkers.rendezvous import READ_ADDRESSES, SET_ADDRESS
from raftkv_jepsen.checkers.verdict import INVALID, VALID
from raftkv_jepsen.history import Operation
from raftkv_jepsen.workloads.barriers import Barriers
from raftkv_jepsen.workloads.rendezvous import Rendezvous
from tests.unit.jepsen_like.histories import operation, refused


def barrier(*operations: Operation) -> str:
    (verdict,) = Barriers.check(operations)
    return verdict.word


def close(begin: int, end: int | None, *, was_open: bool = True) -> Operation:
    return operation(CLOSE, None, was_open, at=(begin, end))


def opened(begin: int, end: int | None, *, was_closed: bool = True) -> Operation:
    return operation(OPEN, None, was_closed, at=(begin, end))


def wait(begin: int, end: int | None) -> Operation:
    return operation(WAIT, at=(begin, end))


def test_no_wait_succeeds_at_a_closed_barrier():
    assert barrier(close(0, 10), wait(20, 30)) == INVALID
    assert barrier(close(0, 10), wait(5, 30)) == VALID, "it came through before"
    assert barrier(close(0, 10), opened(15, 25), wait(12, 30)) == VALID
    assert barrier(close(0, 10), opened(35, 45), wait(12, 30)) == INVALID


def test_unknown_outcomes_of_a_barrier():
    assert barrier(close(0, None), wait(20, 30)) == VALID
    assert barrier(close(0, 10), opened(15, None), wait(20, 30)) == VALID
    assert barrier(close(0, 10), refused(opened(15, 18)), wait(20, 30)) == INVALID
    assert barrier(close(0, 10), refused(wait(20, 30))) == VALID, "who gave up proves nothing"


def test_closing_and_opening_return_the_previous_state():
    assert barrier(close(0, 10), close(20, 30)) == INVALID
    assert barrier(close(0, 10), close(20, 30, was_open=False)) == VALID
    assert barrier(opened(0, 10)) == INVALID
    assert barrier(close(0, 10), operation(READ, None, False, at=(20, 30))) == INVALID


def tell(address: str, begin: int, end: int | None) -> Operation:
    return operation(SET_ADDRESS, address, at=(begin, end))


def gather(addresses: list[str], begin: int, end: int) -> Operation:
    return operation(READ_ADDRESSES, 2, addresses, at=(begin, end))


def ranks(*operations: Operation) -> list[str]:
    begin = [operation(INCREMENT, 1, 1, at=(0, 1)), operation(INCREMENT, 1, 2, at=(2, 3), process=1)]
    return [verdict.word for verdict in Rendezvous.check([*begin, *operations])]


def test_a_round_in_which_all_see_all_addresses():
    told = [tell("1@a", 10, 20), tell("2@b", 10, 20)]
    heard = [gather(["1@a", "2@b"], 15, 30), gather(["1@a", "2@b"], 25, 40)]
    met = [operation(ENTER, 2, at=(40, 50)), operation(ENTER, 2, at=(45, 50), process=1)]
    assert ranks(*told, *heard, *met) == [VALID] * 3


@pytest.mark.parametrize(
    "heard",
    [
        gather(["1@a", "2@x"], 15, 30),  # never set
        gather(["2@b", "1@a"], 15, 30),  # swapped
        gather(["1@a"], 15, 30),  # incomplete
        gather(["1@a", "2@b"], 0, 5),  # read before it was set
    ],
)
def test_addresses_are_those_that_were_set(heard):
    assert ranks(tell("1@a", 10, 20), tell("2@b", 10, 20), heard)[1] == INVALID


def test_two_participants_see_the_same_list():
    told = [tell("1@a", 10, 20), tell("1@c", 10, 20), tell("2@b", 10, 20)]
    assert ranks(*told, gather(["1@a", "2@b"], 25, 30), gather(["1@c", "2@b"], 25, 30))[1] == INVALID


def test_duplicate_ranks_and_an_early_barrier_are_found():
    assert ranks(operation(INCREMENT, 1, 2, at=(5, 6)))[0] == INVALID
    assert ranks(operation(ENTER, 2, at=(40, 50)))[2] == INVALID


def test_no_participant_continues_in_an_ended_incarnation():
    first = [
        operation(INCREMENT, 1, 1, at=(0, 1), key="ranks/7.5"),
        operation(INCREMENT, 1, 2, at=(2, 3), key="ranks/7.5"),
    ]
    second = operation(INCREMENT, 1, 1, at=(20, 30), key="ranks/7.90", process=2)
    assert [verdict.word for verdict in Rendezvous.check([*first, second])] == [VALID] * 3, "a life of its own"
    under_way = operation(SET_ADDRESS, "1@a", at=(25, 40), key="ranks/7.5")
    assert Rendezvous.check([*first, second, under_way])[1].word == VALID, "it may have been served before"
    late = operation(SET_ADDRESS, "1@a", at=(35, 40), key="ranks/7.5")
    assert Rendezvous.check([*first, second, late])[1].word == INVALID
    assert Rendezvous.check([*first, second, refused(late)])[1].word == VALID
    mixed = operation(INCREMENT, 1, 1, at=(20, 30), key="ranks/7.5", process=2)
    assert Rendezvous.check([*first, mixed])[0].word == INVALID
    alone = operation(ENTER, 2, at=(40, 50), key="ranks/7.90", process=2)
    there = operation(ENTER, 2, at=(10, 50), key="ranks/7.5")
    assert Rendezvous.check([*first, second, there, alone])[2].word == INVALID, "who came in another life has not come"
