"""What an operator sees of Celery's queues: the figures, the evidence for a prefix, and how few keys are read."""

import msgpack
import pytest

from raftkv.client.recipes import celery_queues, queue_search
from raftkv.client.recipes.celery_queues import busiest_queues, find_celery_prefixes, read_details, read_queues
from raftkv.client.sansio.txn import Put

pytestmark = pytest.mark.asyncio


def message(**headers):
    return b"." + msgpack.packb({"body": b"\x80\x04", "headers": headers, "properties": {}})


def message_id(sent_s, priority=9):
    return f"{priority}{sent_s * 10**6:016x}00c0ffee"


async def put_all(kv, keys, value):
    for start in range(0, len(keys), 100):
        await kv.txn().then(*(Put(key, value) for key in keys[start : start + 100])).commit()


@pytest.fixture
def kv(raftkv_cluster):
    return raftkv_cluster.connect()


@pytest.mark.parametrize("page_keys", [1, 2, 3, 5, 200])
async def test_the_figures_do_not_depend_on_where_pages_end(kv, monkeypatch, page_keys):
    monkeypatch.setattr(celery_queues, "PAGE_KEYS", page_keys)
    keys = [f"p/q/a/{message_id(50 + n, 0)}" for n in range(4)] + [f"p/q/a/{message_id(7)}", "p/q/a/notes", "p/q/0"]
    keys += [f"p/q/a%2Fb/{message_id(9)}", f"p/u/1/a/{message_id(1)}", f"p/u/1/c/{message_id(2)}", "p/u/zz"]
    await put_all(kv, keys + [f"p/u/2/a/{message_id(n)}" for n in range(3)], message())
    await put_all(kv, ["p/b/x/empty/x", "p/d/empty", "p/d/unbound"], "")
    await kv.put("p/b/x/reply/x", "", lease=await kv.lease_grant(60))
    found = [queue[1:5] for queue in await read_queues(kv, b"p/")]
    assert found == [
        ("a", 5, 4, 7),
        ("a/b", 1, 0, 9),
        ("c", 0, 1, None),
        ("empty", 0, 0, None),
        ("unbound", 0, 0, None),
    ]
    await kv.put(f"p/q/reply/{message_id(1)}", message())
    assert [queue.name for queue in await busiest_queues(kv, [b"p/"], 9)] == ["a", "a/b", "c", "empty", "unbound"]
    assert [queue.name for queue in await busiest_queues(kv, [b"p/"], 1)] == ["a"]


async def test_the_messages_that_are_held_longest_come_first_whatever_they_contain(kv):
    await put_all(kv, ["p/o/1", "p/w/1", "p/o/2"], "host:7")
    await kv.put(f"p/u/2/a/{message_id(5)}", message(task="add", id="t1", eta=None))
    for number, value in enumerate([b"", b".\xc1", b".\x81\x90\x01", message(task=["x"], id="i" * 999), message()]):
        await kv.put(f"p/u/1/a/{message_id(number)}", value)
    _, holders, messages = await read_details(kv, b"p/", "a", 5)
    assert holders == [("host:7", 1, True, 5), ("host:7", 2, False, 1)]
    assert [(one.task, one.task_id) for one in messages] == [("add", "t1"), *[(None, None)] * 3, (None, "i" * 200)]
    assert await read_details(kv, b"p/", "b", 5) is None


async def test_a_prefix_is_recognised_by_evidence_and_not_by_its_name(kv):
    lease = await kv.lease_grant(60)
    await put_all(kv, [f"celery/q/a/{message_id(1)}", "celery/f/celery.pidbox", "celery/b/a/a/a"], ".other")
    await put_all(kv, ["celery/b/x/y/z", "celery/q/a/1"], "")
    await kv.put("celery/o/1f", "host:1")
    assert await find_celery_prefixes(kv) == []
    await put_all(kv, [f"1/q/a/{message_id(1)}", f"1/2/u/f/a/{message_id(1)}", "3/f/celery.pidbox"], message())
    await kv.put("4/b/a/a/a", "")
    await kv.put(f"5/o/{lease.id:x}", "host:1")
    await kv.put(f"5/w/{lease.id:x}", "host:1", lease=lease)
    assert await find_celery_prefixes(kv) == [b"1/", b"1/2/", b"3/", b"4/", b"5/"]


async def test_long_queues_and_results_are_not_read(kv, monkeypatch):
    monkeypatch.setattr(celery_queues, "PAGE_KEYS", 10)
    monkeypatch.setattr(queue_search, "PAGE_KEYS", 10)
    for table in ("p/q/a/", "p/u/1/a/", "p/r/celery-task-meta-", "results/r/celery-task-meta-"):
        await put_all(kv, [table + message_id(number) for number in range(300)], message())
    await kv.put("z/b/a/a/a", "")
    await kv.jobs("zz").submit("x")
    requests = []
    for name in ("range", "txn"):
        verb = getattr(type(kv), name)
        monkeypatch.setattr(type(kv), name, lambda *a, verb=verb, **k: requests.append(verb) or verb(*a, **k))
    assert await find_celery_prefixes(kv) == [b"p/", b"z/"]
    assert await queue_search.find_prefixes(kv, b"n") == [b"zz/"]
    assert [queue[1:5] for queue in await read_queues(kv, b"p/")] == [("a", 300, 300, 0)]
    assert 0 < len(requests) < 30, "reading one of the tables takes 30"
