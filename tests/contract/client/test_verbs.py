"""Every method of both clients, against a cluster in order."""

import threading

import pytest

import raftkv
from raftkv.client.results import DeleteResult, KeyValue, Member, PutResult, RangeResult, TxnResult
from raftkv.errors import InvalidRequest, NoSpace, NotANumber, Unreachable


async def test_put_and_get_take_text_and_bytes(kv):
    assert await kv.put("job/1", "größe") == PutResult(2, None)
    assert await kv.get(b"job/1") == "größe".encode()
    assert await kv.get("nothing") is None
    assert await kv.get("nothing", b"else") == b"else"
    assert await kv.put("job/1", b"\xff", prev_kv=True) == PutResult(
        3, KeyValue(b"job/1", 2, 2, 1, 0, "größe".encode())
    )
    assert await kv.get_kv("job/1") == KeyValue(b"job/1", 2, 3, 2, 0, b"\xff")
    assert await kv.get_kv("nothing") is None


async def test_a_timeout_of_zero_says_what_to_write(kv):
    with pytest.raises(raftkv.RaftKVError, match="such as timeout=1"):
        await kv.get("k", timeout=0)


async def test_an_empty_value_is_not_a_missing_key(kv):
    await kv.put("empty", b"")
    assert await kv.get("empty", b"else") == b""


async def test_neither_text_nor_bytes_is_a_type_error(kv):
    with pytest.raises(TypeError, match=r"str.*bytes.*\bint\b"):
        await kv.put("k", 5)


async def test_range_prefix_count_and_order(kv):
    for name in ("a", "b/1", "b/2", "b/3", "c"):
        await kv.put(name, name.upper())
    result = await kv.range("b/1", "b/3")
    assert isinstance(result, RangeResult)
    assert [item.key for item in result.kvs] == [b"b/1", b"b/2"]
    assert (result.more, result.count, result.revision) == (False, 2, 6)
    assert [item.value for item in await kv.get_prefix("b/")] == [b"B/1", b"B/2", b"B/3"]
    limited = await kv.range(prefix="", limit=2)
    assert ([item.key for item in limited.kvs], limited.more, limited.count) == ([b"a", b"b/1"], True, 5)
    backwards = await kv.range(prefix="b/", descending=True, keys_only=True)
    assert [(item.key, item.value) for item in backwards.kvs] == [(b"b/3", b""), (b"b/2", b""), (b"b/1", b"")]
    assert (await kv.range(prefix="b/", count_only=True)).count == 3
    assert await kv.count("b/") == 3
    assert await kv.count() == 5
    assert [item.key for item in (await kv.range("a")).kvs] == [b"a"]


async def test_a_range_of_several_answers_is_read_at_one_revision(kv, fake_cluster):
    names = [f"k{number:02}".encode() for number in range(10)]
    for name in names:
        await kv.put(name, b"")
    fake_cluster.store.page_keys = 3
    assert [item.key for item in await kv.get_prefix("k")] == names
    result = await kv.range(prefix="k", limit=7)
    assert [item.key for item in result.kvs] == names[:7]
    assert (result.more, result.count) == (True, 10)
    assert {command[5] for command in fake_cluster.members[0].requests[-3:]} == {0, 11}, "later pages name the revision"


async def test_a_scan_does_not_see_what_happens_during_it(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints) as kv:
        for number in range(7):
            await kv.put(f"k{number}", b"old")
        seen = []
        async for item in kv.scan("k", page_keys=2):
            seen.append((item.key, item.value))
            await kv.put("k6", b"new")
    assert seen == [(f"k{number}".encode(), b"old") for number in range(7)]


async def test_scan_reads_everything_in_pages(kv, fake_cluster):
    for number in range(5):
        await kv.put(f"k{number}", b"")
    assert [item.key async for item in kv.scan("k", page_keys=2)] == [f"k{n}".encode() for n in range(5)]
    assert [item.key async for item in kv.scan()] == [f"k{n}".encode() for n in range(5)]


async def test_deleting(kv):
    for name in ("a", "b/1", "b/2", "b/3"):
        await kv.put(name, name)
    assert await kv.delete("a") == 1
    assert await kv.delete("a") == 0
    result = await kv.delete_range("b/1", "b/2", prev_kv=True)
    assert isinstance(result, DeleteResult)
    assert (result.deleted, [item.key for item in result.prev_kvs]) == (1, [b"b/1"])
    assert await kv.delete_prefix("b/") == 2
    assert await kv.count() == 0


async def test_conditions(kv):
    assert await kv.put_if_absent("k", "1") is True
    assert await kv.put_if_absent("k", "2") is False
    assert await kv.compare_and_set("k", "1", "3") is True
    assert await kv.compare_and_set("k", "1", "4") is False
    assert await kv.compare_and_set("k", None, "4") is False
    assert await kv.get("k") == b"3"


async def test_transactions(kv):
    await kv.put("job", "queued")
    claim = (
        kv.txn()
        .if_(raftkv.Value("job") == b"queued", raftkv.missing("lock"))
        .then(raftkv.Put("job", "running", prev_kv=True), raftkv.Put("lock", "me"), raftkv.Get("job"))
        .else_(raftkv.Get("job"), raftkv.Range(prefix="lo"), raftkv.Delete("nothing"))
    )
    first = await claim.commit()
    assert isinstance(first, TxnResult)
    assert first.succeeded
    put, _, read = first.responses
    assert put.prev_kv.value == b"queued"
    assert [item.value for item in read.kvs] == [b"running"]
    second = await claim.commit()
    assert not second.succeeded
    assert [type(response) for response in second.responses] == [RangeResult, RangeResult, DeleteResult]
    assert second.responses[0].kvs[0].value == b"running"


async def test_a_transaction_refuses_parts_of_the_wrong_type_at_once(kv):
    put = raftkv.Put("a", "1")
    for wrong in (True, "a", [raftkv.exists("a")], put):
        with pytest.raises(TypeError, match=r"if_\(\).*comparisons"):
            kv.txn().if_(wrong)
    for wrong in ("a", [put], raftkv.exists("a")):
        with pytest.raises(TypeError, match=r"then\(\).*operations"):
            kv.txn().then(wrong)
        with pytest.raises(TypeError, match=r"else_\(\).*operations"):
            kv.txn().else_(wrong)


async def test_a_transaction_within_a_transaction(kv):
    inner = kv.txn().if_(raftkv.missing("a")).then(raftkv.Put("b", "2"))
    result = await kv.txn().then(raftkv.Put("a", "1"), inner).commit()
    assert isinstance(result.responses[1], TxnResult)
    assert await kv.get("b") == b"2"


async def test_numbers_and_appends(kv):
    await kv.lease_grant(10, lease_id=7)
    assert await kv.increment("n") == 1
    assert await kv.increment("n", 41) == 42
    assert await kv.increment("n", delta=-2) == 40
    assert await kv.append("log", "abc") == 3
    assert await kv.append("log", b"de") == 5
    assert await kv.increment("hung", lease=7) == 1
    assert await kv.append("hung too", "x", lease=7) == 1
    assert await kv.increment("n", lease=7) == 41
    assert [(await kv.get_kv(key)).lease for key in ("hung", "hung too", "n")] == [7, 7, 0], "an old one keeps its own"
    await kv.put("text", "x")
    with pytest.raises(NotANumber) as raised:
        await kv.increment("text")
    assert raised.value.may_have_happened is False


async def test_the_verbs_of_the_cluster(kv, fake_cluster):
    assert [type(member) for member in await kv.members()] == [Member] * 3
    assert [member.name for member in await kv.members()] == ["n1", "n2", "n3"]
    assert (await kv.move_leader("n3"))["name"] == "n3"
    await kv.put("k", "v")
    assert fake_cluster.members[2].requests[-1][2] == b"k", "the write found the new leader"
    assert 0 < await kv.ping() < 3
    assert await kv.move_leader("n1") == fake_cluster.members[0].hint, "asked where the leader is now"


@pytest.mark.slow
async def test_a_defragmentation_may_take_long_at_one_member(kv, fake_cluster, closed_address):
    """Long after the time of an attempt, while the member shows that it lives; asked of the one that was named, which
    does not lead.
    """
    member = fake_cluster.members[1]
    member.script.append("slow")
    threading.Timer(2.5, member.release).start()
    assert (await kv.defragment(member.address, timeout=20))["after_bytes"] == 4096
    assert member.pings > 1
    assert [command[0] for command in fake_cluster.members[0].requests] == []
    member.script.append(NoSpace("no room", details={"free_bytes": 5}))
    with pytest.raises(NoSpace, match="no room") as refused:
        await kv.defragment(member.address)
    assert refused.value.details == {"free_bytes": 5}
    with pytest.raises(Unreachable):
        await kv.defragment(closed_address, timeout=2)


async def test_status_asks_every_member(kv, fake_cluster):
    rows = await kv.status()
    assert [(row["name"], row["endpoint"], row["role"]) for row in rows] == [
        (member.name, member.address, "leader") for member in fake_cluster.members
    ]
    fake_cluster.members[1].stop()
    rows = await kv.status()
    assert [row["role"] for row in rows] == ["leader", "unreachable", "leader"]
    assert "refused" in rows[1]["errors"][0]
    assert set(rows[0]) == set(rows[1])


async def test_status_finds_members_that_the_endpoints_do_not_name(fake_cluster, open_client):
    kv = open_client(fake_cluster.members[1].address)
    assert [row["name"] for row in await kv.status()] == ["n1", "n2", "n3"]


async def test_status_without_members_has_one_row_per_endpoint(fake_cluster, open_client):
    fake_cluster.stop()
    kv = open_client(fake_cluster.endpoints, timeout=0.5)
    assert [(row["endpoint"], row["role"]) for row in await kv.status()] == [
        (member.address, "unreachable") for member in fake_cluster.members
    ]


@pytest.mark.parametrize(
    "arguments",
    [{}, {"key": "a", "prefix": "b"}, {"key": "a", "limit": -1}, {"key": "a", "sort_by": "weight"}],
)
async def test_bad_range_arguments_say_what_is_wrong(kv, arguments):
    with pytest.raises(InvalidRequest, match="range"):
        await kv.range(**arguments)
