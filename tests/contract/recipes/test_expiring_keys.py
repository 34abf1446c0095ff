"""`ttl=` of put, put_if_absent and compare_and_set, in virtual time."""

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, InvalidRequest


@pytest.fixture
def kv(raftkv_cluster):
    with raftkv.Client() as client:
        yield client


def test_a_key_outlives_its_client_and_refused_writes_do_not_prolong_it(kv, raftkv_cluster):
    with raftkv.Client() as other:
        other.put("k", "v", ttl=30)
    raftkv_cluster.advance(29)
    assert not kv.put_if_absent("k", "w", ttl=30)
    assert not kv.compare_and_set("k", "other", "w", ttl=30)
    assert (kv.get("k"), len(kv.leases())) == (b"v", 1)
    raftkv_cluster.advance(2)
    assert (kv.get("k"), kv.leases()) == (None, [])


async def test_each_write_replaces_the_lease(raftkv_cluster):
    async with raftkv.connect() as kv:
        assert await kv.put_if_absent("k", "1", ttl=30)
        assert await kv.compare_and_set("k", "1", "2", ttl=30)
        result = await kv.put("k", "3", ttl=30, prev_kv=True)
        found = await kv.get_kv("k")
        assert found and result.prev_kv
        assert (result.prev_kv.value, result.revision, await kv.leases()) == (b"2", found.mod_revision, [found.lease])
        await kv.put("k", "4")
        assert (await kv.get("k"), await kv.leases()) == (b"4", [])


def test_a_lease_of_the_program_is_not_revoked(kv):
    lease = kv.lease_grant(30)
    kv.put("k", "v", lease=lease)
    kv.put("k", "w", ttl=30)
    assert lease.id in kv.leases()


def test_a_refused_guard_names_its_key_and_leaves_no_lease(kv):
    guarded = kv.guarded("owner", kv.put("owner", "me").revision)
    guarded.put("k", "v", ttl=30)
    kv.delete("owner")
    with pytest.raises(FencingTokenStale, match="'owner'"):
        guarded.put("k", "w", ttl=30)
    assert (kv.get("k"), len(kv.leases())) == (b"v", 1)


@pytest.mark.parametrize("options", [{"ttl": 0}, {"ttl": -1}, {"ttl": float("nan")}, {"ttl": 1, "lease": 7}])
def test_invalid_arguments(kv, options):
    with pytest.raises(InvalidRequest, match="ttl"):
        kv.put("k", "v", **options)
    assert (kv.get("k"), kv.leases()) == (None, [])


def test_a_subclass_that_knows_no_ttl(raftkv_cluster):
    class Own(raftkv.Client):
        def compare_and_set(self, key, expected, value, *, timeout=None):
            return super().compare_and_set(key, expected, value, timeout=timeout)

    with Own() as kv:
        assert kv.put_if_absent("a", "v")
        assert kv.put_if_absent("b", "v", ttl=30)
