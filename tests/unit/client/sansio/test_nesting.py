"""A transaction that is nested too deeply is refused with an error of raftkv, however deep it is."""

import pytest

from raftkv.client.sansio.txn import Put, Txn
from raftkv.errors import TooManyOperations


def new():
    return Txn(lambda command, timeout: "sent")


def nested(depth):
    txn = new().then(Put("a", "1"))
    for _ in range(depth):
        txn = new().else_(txn)
    return txn


@pytest.mark.parametrize("depth", [129, 300, 2_000])
def test_a_deeper_one_than_members_take_is_not_sent(depth):
    assert nested(128).commit() == "sent"
    with pytest.raises(TooManyOperations, match="nested at most 128"):
        nested(depth).commit()


def test_a_transaction_that_contains_itself_is_refused():
    txn = new()
    with pytest.raises(TooManyOperations):
        txn.then(txn).commit()
