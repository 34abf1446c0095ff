"""A transaction is always true, and a forgotten `commit` in a condition is logged."""

from raftkv.client.sansio.txn import Put, Txn, Value


def transaction():
    return Txn(lambda command, timeout: command).if_(Value("k") == b"1").then(Put("k", "2"))


def test_a_forgotten_commit_is_logged(caplog):
    is_true = bool(transaction())
    assert is_true and "txn.commit()" in caplog.text


def test_a_test_for_none_is_silent(caplog):
    before, nested, after = transaction(), transaction(), transaction()
    after.commit()
    if before and nested and after:
        before.then(nested).commit()
    del before, nested, after
    assert caplog.text == ""
