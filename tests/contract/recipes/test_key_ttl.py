"""`get_ttl`, `set_ttl`, a timedelta as TTL, and `if_revision`, in virtual time."""

from datetime import timedelta
from math import inf

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, InvalidRequest, PreconditionFailed


@pytest.fixture
def kv(raftkv_cluster):
    with raftkv.Client() as client:
        yield client


def test_an_expiry_is_added_extended_removed_and_shortened(kv, raftkv_cluster):
    assert (kv.set_ttl("k", 30), kv.set_ttl("k", None), kv.get_ttl("k"), kv.leases()) == (False, False, None, [])
    kv.put("k", "v")
    for ttl, left in ((300, 100), (900, 700), (None, inf), (900, 700), (300, 100)):
        assert kv.set_ttl("k", ttl)
        raftkv_cluster.advance(200)
        assert (kv.get("k"), kv.get_ttl("k"), len(kv.leases())) == (b"v", pytest.approx(left, abs=20), bool(ttl))
    raftkv_cluster.advance(101)
    assert kv.get_ttl("k") is None


@pytest.mark.parametrize(("ttl", "left"), [(30, b"other"), (900, b"k")])
def test_other_keys_of_a_shared_lease_keep_their_expiry(kv, raftkv_cluster, ttl, left):
    lease = kv.lease_grant(300)
    for key in ("k", "other"):
        kv.put(key, "v", lease=lease)
    raftkv_cluster.advance(100)
    assert 150 < kv.get_ttl("k") <= 200
    assert kv.set_ttl("k", ttl)
    raftkv_cluster.advance(min(ttl, 200) + 1)
    assert [key for key in (b"k", b"other") if kv.get(key)] == [left]


async def test_a_stale_guard_changes_nothing(raftkv_cluster):
    async with raftkv.connect() as kv:
        revision, stale = (await kv.put("k", "v")).revision, kv.guarded("owner", 1)
        with pytest.raises(FencingTokenStale):
            await stale.set_ttl("k", 30)
        with pytest.raises(FencingTokenStale):
            await stale.delete("k", if_revision=revision)
        assert await kv.get_ttl("k") == inf


def test_a_timedelta(kv):
    ttl = timedelta(days=1, seconds=1)
    kv.put("a", "v", ttl=ttl)
    kv.put_if_absent("b", "v", ttl=ttl)
    kv.compare_and_set("c", None, "v", ttl=ttl)
    kv.put("d", "v", lease=kv.lease_grant(ttl))
    kv.set_ttl("d", ttl)
    with kv.lease(ttl):
        assert [kv.lease_ttl(lease).ttl for lease in kv.leases()] == [86_401] * 6
    with pytest.raises(InvalidRequest, match="ttl"):
        kv.set_ttl("a", timedelta())


HOLDS = {
    "lock": lambda kv, ttl: kv.lock("x", ttl=ttl).acquire(),
    "semaphore": lambda kv, ttl: kv.semaphore("x", 1, ttl=ttl).acquire(),
    "election": lambda kv, ttl: kv.election("x", ttl=ttl).campaign(),
    "double barrier": lambda kv, ttl: kv.double_barrier("x", 1, ttl=ttl).enter(),
    "group": lambda kv, ttl: kv.group("x", ttl=ttl).join("a"),
    "queue": lambda kv, ttl: kv.queue("items", ttl=ttl).claim(),
    "jobs": lambda kv, ttl: kv.jobs("jobs", ttl=ttl).claim(),
    "detach": lambda kv, ttl: kv.jobs("jobs").claim().detach(ttl),
    "pool": lambda kv, ttl: kv.pool("pool").acquire({"gpu": 1}, ttl=ttl),
    "rendezvous": lambda kv, ttl: kv.rendezvous("x", 0, ttl=ttl).set("k", "v"),
}


@pytest.mark.parametrize("hold", HOLDS.values(), ids=HOLDS)
def test_a_timedelta_as_the_ttl_of_a_recipe(kv, hold):
    kv.pool("pool").create({"gpu": 1})
    kv.queue("items").put("p")
    for _ in range(2):
        kv.jobs("jobs").submit("p")
    with pytest.raises(InvalidRequest, match="ttl"):
        hold(kv, timedelta())
    _held = hold(kv, timedelta(days=1, seconds=1))
    assert 86_401 in [kv.lease_ttl(lease).ttl for lease in kv.leases()]


def test_the_ttl_of_a_key_that_does_not_expire_can_be_copied(kv):
    kv.put("lasting", "v")
    ttl = kv.get_ttl("lasting")
    for key in "abc":
        kv.put(key, "v", ttl=300)
    kv.put("a", "w", ttl=ttl)
    assert kv.set_ttl("b", ttl)
    assert kv.compare_and_set("c", "v", "w", ttl=ttl)
    assert kv.put_if_absent("d", "v", ttl=ttl)
    assert ([kv.get_ttl(key) for key in "abcd"], kv.leases()) == ([inf] * 4, [])
    for refused in (lambda: kv.put("a", "v", ttl=-inf), lambda: kv.lock("x", ttl=inf)):
        with pytest.raises(InvalidRequest, match="ttl"):
            refused()


@pytest.mark.parametrize("ttl", [None, 300])
def test_if_revision(kv, ttl):
    first = kv.put("k", "1", if_revision=0, ttl=ttl).revision
    second, previous = kv.put("k", "2", if_revision=first, ttl=ttl, prev_kv=True)
    before = kv.get_kv("k")
    for stale in (0, first):
        with pytest.raises(PreconditionFailed):
            kv.delete("k", if_revision=stale)
        with pytest.raises(PreconditionFailed) as raised:
            kv.put("k", "3", if_revision=stale, ttl=ttl)
        assert (raised.value.details["mod_revision"], raised.value.may_have_happened) == (second, False)
    assert (previous.value, kv.get_kv("k")) == (b"1", before)
    assert (kv.delete("k", if_revision=second), kv.delete("k", if_revision=0), kv.leases()) == (1, 0, [])


@pytest.mark.parametrize("revision", [-1, "2", 1.5, True, 2**63])
def test_an_invalid_revision(kv, revision):
    with pytest.raises((TypeError, InvalidRequest), match="if_revision"):
        kv.put("k", "v", if_revision=revision)
