"""The whole answer to a request has a limit. Large answers below it arrive whole."""

import pytest

from raftkv import Delete, Get, Put, Range
from raftkv.errors import AnswerDropped, RequestTooLarge

VALUE = b"v" * 2**20


@pytest.fixture(autouse=True)
async def large(kv):
    await kv.put("large", VALUE)


async def test_large_answers_arrive(kv):
    reads = [Get("large")] * 36
    assert [found.kvs[0].value for found in (await kv.txn().then(*reads).commit()).responses] == [VALUE] * 36
    assert (await kv.txn().then(*reads, Delete("large")).commit()).responses[35].kvs[0].value == VALUE


async def test_a_read_is_refused(kv):
    nested = kv.txn().then(*[Range(prefix="large")] * 21)
    with pytest.raises(RequestTooLarge, match=r"answer.*40MiB") as raised:
        await kv.txn().then(nested, nested).commit()
    assert not raised.value.may_have_happened


async def test_a_write_is_applied_once(kv):
    with pytest.raises(AnswerDropped, match="was applied"):
        await kv.txn().then(*[Get("large")] * 127, Put("last", "")).commit()
    assert (await kv.get_kv("last")).version == 1


async def test_a_wait_has_room_for_all_that_a_client_reads(kv):
    assert len((await kv.wait_for(["large"] * 63)).kvs) == 63
    with pytest.raises(RequestTooLarge, match="fewer keys"):
        await kv.wait_for(["large"] * 65)
