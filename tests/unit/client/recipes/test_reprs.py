"""What a notebook shows for a client, a recipe, and what it holds."""

import re

import pytest

import raftkv
from raftkv.api.blocking.base_client import Recipes
from raftkv.client.recipes.queue import AsyncQueue
from raftkv.locks.lock import AsyncLock


@pytest.mark.parametrize("client", [raftkv.Client, raftkv.AsyncClient])
def test_each_recipe_shows_its_name(client):
    kv = client("n1:2379,n2:2379", user="ann", password="secret")
    assert repr(kv) == f"<{client.__name__} n1:2379,n2:2379>"
    made = {"semaphore": (1,), "double_barrier": (1,), "rendezvous": (1,)}
    for name in [name for name in vars(Recipes) if not name.startswith("_")]:
        recipe = getattr(kv, name)("merge", *made.get(name, ()))
        state = ": not held" if hasattr(type(recipe), "lost") or hasattr(type(recipe), "token") else ""
        assert name == "rendezvous" or repr(recipe) == f"<{type(recipe).__name__} 'merge'{state}>"
    assert repr(kv.lease(10)) == f"<{type(kv.lease(10)).__name__}>"


async def test_the_repr_of_a_held_recipe_shows_its_token(kv):
    lock = AsyncLock(kv, b"merge")
    token = await lock.acquire()
    assert repr(lock) == f"<AsyncLock 'merge': held, token {token}, 10.0 s left>"
    lock.lost.set()
    assert repr(lock) == "<AsyncLock 'merge': lost>"
    queue = AsyncQueue(kv, "q")
    await queue.put("x")
    async with queue.claim() as claim:
        assert re.fullmatch(rf"<AsyncClaim \S+: token {claim.token}>", repr(claim))


async def test_watches_guards_and_transactions(raftkv_cluster):
    kv = raftkv.connect()
    assert repr(kv.guarded("k", 7)) == "<AsyncGuarded by 'k' with token 7>"
    txn = kv.txn().if_(raftkv.exists("k")).then(raftkv.Delete("k"))
    assert repr(txn) == "<Txn: 1 comparisons, then [<Delete b'k'>], else []>"
    assert repr(raftkv.Client().watch("k")) == "<Watch 'k': not started>"
    async with kv.watch(prefix="a/", start_revision=1) as watch:
        assert repr(watch) == "<AsyncWatch 'a/': next revision 1>"
    assert repr(watch) == "<AsyncWatch 'a/': closed>"


@pytest.mark.parametrize(("recipe", "add"), [("queue", "put"), ("jobs", "submit")])
def test_a_claim_is_shown_without_a_request(raftkv_cluster, recipe, add):
    work = getattr(raftkv.Client(), recipe)("x")
    getattr(work, add)("x")
    with work.claim() as claim:
        before = raftkv_cluster.now_s  # each request takes some time
        assert re.fullmatch(rf"<(Job)?Claim '\S+': token {claim.token}>", repr(claim))
        assert raftkv_cluster.now_s == before
