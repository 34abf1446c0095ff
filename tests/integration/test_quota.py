"""A store that is over its quota: refused, readable, and well again by deleting and compacting alone.

History alone never fills it.
"""

import json

import pytest

import raftkv
from raftkv.errors import NoSpace
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.processes.quota import MIB, QUOTA
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def fill(kv: raftkv.Client, value: bytes) -> None:
    """With live data: history would give way."""
    for number in range(1_000):
        kv.put(f"k{number}", value)


def test_the_quota_refuses_and_deleting_and_compacting_make_room(make_cluster):
    cluster = make_cluster(environment=QUOTA).start()
    value = b"v" * 64 * 1024
    with raftkv.Client(cluster.endpoints, timeout=10) as kv:
        with pytest.raises(NoSpace, match=r"over its quota on .*raftkv doctor --usage"):
            fill(kv, value)
        assert kv.get("k0") == value
        # The refusal is the leader's, and the others apply it a little later.
        wait_until(lambda: cluster.nodes[0].http_get("/health")[0] == 503, "the first member to hear of it")
        assert "ALARM NOSPACE" in cluster.nodes[0].http_get("/health")[1]
        assert any("over the quota" in error for row in kv.status() for error in row["errors"])
        for node in cluster.nodes:  # members that lag hear of it later
            node.daemon.wait_logged("the store is over its quota on ")
        with pytest.raises(NoSpace):
            kv.increment("counter")
        for number in range(kv.range("k", "l", count_only=True).count):
            kv.delete(f"k{number}")
        revision = kv.range("k0").revision
        kv.compact(revision)

        def writes_again() -> bool:
            try:
                kv.put("after", "it")
            except NoSpace:
                return False
            return True

        wait_until(writes_again, "the alarm to end by itself", deadline_s=30, seen=lambda: kv.status()[0]["errors"])
        wait_until(lambda: cluster.nodes[0].http_get("/health")[0] == 200, "health")
        for node in cluster.nodes:
            node.daemon.wait_logged("within its quota again")
    cluster.wait_applied_equal()


def test_a_job_ends_above_the_quota(make_cluster):
    cluster = make_cluster(size=1, environment=QUOTA).start()
    with raftkv.Client(cluster.endpoints, timeout=30) as kv, kv.jobs("x", ttl=60) as jobs:
        jobs.submit("x", job_id="a", keep=600)
        with jobs.claim(), pytest.raises(NoSpace):
            fill(kv, b"v" * 64 * 1024)
        assert jobs.show("a").state == "succeeded"


def test_history_gives_way_and_only_root_learns_whose_it_is(make_cluster):
    cluster = make_cluster(size=1, environment=QUOTA | {"RAFTKV_ALLOW_INSECURE_PEERS": "true"}).start()
    with raftkv.Client(cluster.endpoints, timeout=30) as kv:
        for name in ("root", "ann", "bob"):
            kv.user_add(name, "pw")
            if name != "root":
                kv.role_add(name)
                kv.role_grant_permission(name, "readwrite", prefix=f"{name}/")
            kv.user_grant_role(name, name)
        kv.auth_enable()
    with (
        raftkv.Client(cluster.endpoints, user="ann", password="pw", timeout=30) as ann,
        raftkv.Client(cluster.endpoints, user="bob", password="pw", timeout=30) as bob,
    ):
        for _ in range(80):
            ann.put("ann/state", bytes(MIB // 4))
            bob.put("bob/key", "1")
        own = bob.usage(cluster.endpoints)
    assert [row["prefix"] for row in own["prefixes"]] == [b"bob/"]
    assert [row["user"] for row in own["writers"]] == ["bob"]

    def doctor(user: str, *words: str) -> str:
        return run_raftkv("--endpoints", cluster.endpoints, "--user", f"{user}:pw", "doctor", *words).stdout.decode()

    cluster.nodes[0].daemon.wait_logged("history was shortened")
    everything = json.loads(doctor("root", "--usage", "-o", "json"))
    assert (everything["prefixes"][0]["prefix"], everything["writers"][0]["user"]) == ("ann/", "ann")
    findings = doctor("bob")
    assert "has shortened the history" in findings
    assert "your prefixes: bob/" in findings
    assert "ann" not in findings
    assert "ann/" not in cluster.nodes[0].http_get("/metrics")[1]
