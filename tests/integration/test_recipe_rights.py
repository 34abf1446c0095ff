"""docs/auth.md lists which permissions each recipe needs. They are enough, also to wait, and none can be left out."""

import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftkv
from raftkv import NewJob
from raftkv.api.blocking.base_client import Recipes
from raftkv.errors import RaftKVError
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from tests.support.processes.users import ENVIRONMENT, ROOT, found

pytestmark = pytest.mark.integration

PAGE = Path(__file__).resolve().parents[2] / "docs" / "auth.md"
TTL_S = 2.0
Client = raftkv.Client


class Row(NamedTuple):
    recipe: str
    read: str
    write: str


def rows() -> list[Row]:
    table = PAGE.read_text().partition("### What each recipe needs")[2].partition("\n## ")[0]
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines() if line[:3] == "| `"]
    return [
        Row(recipe, *(rights.strip("`–") for rights in found))
        for recipes, *found in cells
        for recipe in ([recipes] if ":" in recipes else re.findall(r"(?:^|, )(`[a-z_]+`)", recipes))
    ]


def while_held(hold: Callable[[], Any], wait: Callable[[], Any]) -> None:
    """Waits in another thread for longer than a lease lasts without renewal."""
    errors: list[BaseException] = []

    def waiting() -> None:
        try:
            wait()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=waiting)
    with hold():
        thread.start()
        thread.join(1.5 * TTL_S)
    thread.join(20)
    assert not thread.is_alive()
    if errors:
        raise errors[0]


def lock(kv: Client, name: str) -> None:
    def wait() -> None:
        with kv.lock(name, ttl=TTL_S) as second:
            assert second.queue()

    while_held(lambda: kv.lock(name, ttl=TTL_S), wait)


def semaphore(kv: Client, name: str) -> None:
    def wait() -> None:
        with kv.semaphore(name, 1, ttl=TTL_S) as second:
            assert second.status().used == 1

    while_held(lambda: kv.semaphore(name, 1, ttl=TTL_S), wait)


def election(kv: Client, name: str) -> None:
    leader = kv.election(name, ttl=TTL_S)
    leader.campaign("a", 5)
    assert kv.election(name).leader().value == b"a"
    leader.proclaim("b")
    leader.resign()


def barrier(kv: Client, name: str) -> None:
    gate = kv.barrier(name)
    gate.close()
    gate.open()
    gate.wait(5)


def double_barrier(kv: Client, name: str) -> None:
    with kv.double_barrier(name, 1, timeout=5):
        pass


def queue(kv: Client, name: str) -> None:
    with kv.queue(name, ttl=TTL_S) as items:
        items.put("a")
        with items.claim(5):
            assert items.length() == 1


def counter(kv: Client, name: str) -> None:
    kv.counter(name).add()
    kv.counter(name).set(0)


def group(kv: Client, name: str) -> None:
    members = kv.group(name)
    members.join("a")
    assert members.members()
    members.leave()


def follow(kv: Client, name: str) -> None:
    with kv.follow(f"{name}/") as followed:
        assert next(followed.changes()) == set()


def jobs(kv: Client, name: str) -> None:
    with kv.jobs(name, ttl=TTL_S) as work:
        work.submit("a", job_id="1", run_limit=60)
        with work.claim(5) as claim:
            claim.heartbeat("half")
            claim.complete("done")
        assert work.show("1").state == "succeeded"
        work.submit_all([NewJob("b", labels={"run": "7"}, attempts=1, max_failures=1)] * 2)
        work.submit("c", job_id="2", follows_labels={"run": "7"})
        work.claim(5).fail("no")
        assert work.wait_all(labels={"run": "7"}).cancelled == work.summary().queued == 1
        work.report_waiting("2", "pending", if_revision=work.show("2").revision)
        work.claim(job_id="2").detach(ttl=TTL_S)
        work.fail_attempt("2", "killed", if_revision=work.show("2").revision)
        work.drain("machine")
        work.wait_drained("machine", 5)
        work.reinstate("machine")
        work.declare_gone("machine")
        work.usage()


def pool_settings(kv: Client, name: str) -> None:
    kv.pool(name).create({"gpu": 1})
    kv.pool(name).set(capacity={"gpu": 2})
    kv.pool(name).delete()


def pool(kv: Client, name: str) -> None:
    """The pool exists, and has one GPU."""

    def wait() -> None:
        with kv.pool(name).acquire({"gpu": 1}, ttl=TTL_S, timeout=10) as grant:
            assert kv.pool(name).explain(grant.id).state == "granted"
            assert kv.pool(name).info().used == {"gpu": 1}

    while_held(lambda: kv.pool(name).acquire({"gpu": 1}, ttl=TTL_S, timeout=10), wait)


def rendezvous(kv: Client, name: str) -> None:
    with kv.rendezvous(name, 0, ttl=TTL_S) as store:
        store.set("a", "1")
        assert store.get("a", 5) == b"1"


STORIES = {
    "lock": lock,
    "semaphore": semaphore,
    "follow": follow,
    "election": election,
    "barrier": barrier,
    "double_barrier": double_barrier,
    "queue": queue,
    "counter": counter,
    "group": group,
    "jobs": jobs,
    "pool create": pool_settings,
    "pool acquire": pool,
    "rendezvous": rendezvous,
}


def story_of(row: Row) -> str:
    """`lock` for that recipe, `pool create` for a cell that begins with `pool`: `create`."""
    return " ".join(re.findall(r"`([a-z_]+)`", row.recipe.partition(",")[0]))


def test_every_recipe_has_a_row():
    assert sorted(story_of(row) for row in rows()) == sorted(STORIES)
    recipes = {name for name in vars(Recipes) if not name.startswith("_")}
    assert recipes == {name.partition(" ")[0] for name in STORIES}


@pytest.fixture(scope="module")
def guarded():
    with Cluster(ClusterOptions(environment=ENVIRONMENT, size=1)) as cluster:
        found(cluster.start())
        yield cluster


def allow(root: Client, user: str, kind: Any, rights: str, name: str) -> None:
    if rights:
        key = rights.replace("NAME", name)
        where = {"prefix": key[:-1]} if key.endswith("*") else {"key": key}
        root.role_grant_permission(user, kind, **where)


@pytest.mark.parametrize("row", rows(), ids=story_of)
def test_the_listed_rights_are_enough_and_needed(guarded, row):
    story, name = STORIES[story_of(row)], story_of(row).replace(" ", "-")
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        for left_out in ("", "read", "write"):
            if left_out and not getattr(row, left_out):
                continue
            user = f"{name}-{left_out}"
            root.user_add(user, "x")
            root.role_add(user)
            root.user_grant_role(user, user)
            if story is pool:
                root.pool(user).create({"gpu": 1})
            for kind in {"read", "write"} - {left_out}:
                allow(
                    root,
                    user,
                    "readwrite" if row.read == row.write and not left_out else kind,
                    getattr(row, kind),
                    user,
                )
            with raftkv.Client(guarded.endpoints, user=user, password="x", timeout=10) as kv:
                if left_out:
                    with pytest.raises(RaftKVError) as refused:
                        story(kv, user)
                    assert refused.value.code == "permission_denied"
                else:
                    story(kv, user)


def test_the_tenant_of_a_job_is_the_user_or_one_of_its_roles(guarded):
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        root.user_add("eva", "x")
        root.role_add("speech")
        root.user_grant_role("eva", "speech")
        allow(root, "speech", "readwrite", "NAME/*", "owned")
        assert root.jobs("owned").submit("x", tenant="vision").owner == "vision"
    with raftkv.Client(guarded.endpoints, user="eva", password="x", timeout=10) as kv:
        work = kv.jobs("owned")
        assert [work.submit("x", tenant=name).owner for name in ("", "eva", "speech")] == ["eva", "eva", "speech"]
        with pytest.raises(raftkv.PermissionDenied, match="tenant 'vision': name 'eva' or 'speech'"):
            work.submit_all(["x", raftkv.NewJob("x", tenant="vision")])
        assert len(work.list()) == 4


def test_the_rights_on_all_grants_are_enough_to_use_any_pool(guarded):
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        root.pool("any").create({"gpu": 1})
        root.user_add("everywhere", "x")
        root.role_add("everywhere")
        root.user_grant_role("everywhere", "everywhere")
        allow(root, "everywhere", "read", "raftkv.pools/*", "")
        with raftkv.Client(guarded.endpoints, user="everywhere", password="x", timeout=10) as kv:
            with pytest.raises(raftkv.PermissionDenied):
                kv.pool("any").acquire({"gpu": 1})
            allow(root, "everywhere", "write", "raftkv.pools/g/*", "")
            pool(kv, "any")


def test_the_right_to_use_one_pool_is_enough_for_it_and_shows_no_other(guarded):
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        root.pool("shared").create({"gpu": 1})
        root.pool("hidden").create({"gpu": 1})
        root.user_add("team", "x")
        root.role_add("team")
        root.user_grant_role("team", "team")
        allow(root, "team", "write", "raftkv.pools/u/NAME", "shared")
    with raftkv.Client(guarded.endpoints, user="team", password="x", timeout=10) as kv:
        pool(kv, "shared")
        with pytest.raises(raftkv.PoolNotFound):
            kv.pool("hidden").info()
        with pytest.raises(raftkv.PermissionDenied):
            kv.pool("hidden").acquire({"gpu": 1})
