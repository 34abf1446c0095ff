"""Histories in which many operations have the same answer."""

import pytest

from raftkv_jepsen.checkers.linearizability import analyse
from raftkv_jepsen.checkers.models import COUNTER, INCREMENT, READ
from raftkv_jepsen.checkers.queues import ACKNOWLEDGE, check_queue
from raftkv_jepsen.checkers.verdict import VALID
from raftkv_jepsen.history import OK, Operation


def answered(process, function, argument, result):
    """All of these are concurrent."""
    operation = Operation(process, function, "k", argument)
    operation.outcome, operation.result, operation.invoked_ns, operation.completed_ns = OK, result, process, 1000
    return operation


@pytest.mark.parametrize(("last_read", "is_linearizable"), [(1, True), (2, False)])
def test_concurrent_reads_do_not_multiply_the_configurations(last_read, is_linearizable):
    reads = [answered(process, READ, None, 0) for process in range(1, 60)]
    history = [answered(0, INCREMENT, 1, 1), *reads, answered(60, READ, None, last_read)]
    assert analyse(history, COUNTER, configurations_max=200).linearizable is is_linearizable


@pytest.mark.parametrize(("process", "attempt", "is_valid"), [(2, 7, True), (2, 8, False), (1, 7, False)])
def test_only_other_workers_of_the_same_attempt_may_acknowledge_an_item_too(process, attempt, is_valid):
    history = [answered(1, ACKNOWLEDGE, "item", 7), answered(process, ACKNOWLEDGE, "item", attempt)]
    assert (check_queue(history).word == VALID) is is_valid
