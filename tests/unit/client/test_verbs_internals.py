"""More on the subject of test_verbs.py of tests/contract: the tests that need internals."""

import raftkv
from raftkv.wire.commands import READ_TXN


async def test_a_transaction_that_only_reads_is_a_read(kv, fake_cluster):
    await kv.put("a", "1")
    result = await kv.txn().if_(raftkv.exists("a")).then(raftkv.Get("a"), raftkv.Range(prefix="x")).commit()
    assert result.succeeded and result.responses[0].kvs[0].value == b"1"
    (asked,) = [
        member.requests[-1] for member in fake_cluster.members if member.requests and member.requests[-1][0] == READ_TXN
    ]
    assert asked[1] == 0, "linearizable, and without a session"
