"""A program's subclass of either client works with every engine: as it is, with its own `__init__`, and pickled."""

import inspect
import pickle

import pytest

import raftkv
from raftkv.testing import Cluster

pytestmark = pytest.mark.integration


class Plain(raftkv.Client):
    pass


class AsyncPlain(raftkv.AsyncClient):
    pass


class OwnInit:
    """Its arguments are not those of a client."""

    def __init__(self, team, settings):
        super().__init__(settings["cluster"], timeout=20)
        self.team = team


class Own(OwnInit, raftkv.Client):
    pass


class AsyncOwn(OwnInit, raftkv.AsyncClient):
    pass


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("is_pickled", [False, True], ids=["made", "pickled"])
@pytest.mark.parametrize("cls", [Plain, AsyncPlain, Own, AsyncOwn])
@pytest.mark.parametrize(
    ("scheme", "engine"), [("", "Native"), ("etcd://", "Etcd"), ("", "Memory"), ("etcd://", "Memory")]
)
async def test_a_subclass_uses_the_engine_of_its_endpoints(request, healthy, scheme, engine, cls, is_pickled):
    key, endpoints = request.node.name, scheme + healthy.endpoints
    with raftkv.Client(healthy.endpoints, timeout=20) as real, pytest.MonkeyPatch.context() as patch:
        real.put(key, "precious")
        if engine == "Memory":
            Cluster().take_over(patch.setattr)
        kv = cls("ml", {"cluster": endpoints}) if issubclass(cls, OwnInit) else cls(endpoints, timeout=20)
        if is_pickled:
            original, kv = kv, pickle.loads(pickle.dumps(kv))
            await done(original.close())
        try:
            assert type(kv) is cls
            assert getattr(kv, "team", None) == ("ml" if issubclass(cls, OwnInit) else None)
            assert engine in type(kv._kv_engine).__name__

            lock = kv.lock(f"{key}/lock")
            await done(lock.acquire(20))
            written = await done(lock.guard().put(key, "changed"))
            await done(lock.release())
            watch = kv.watch(key, start_revision=written.revision)
            assert (await done(watch.poll(20))).value == b"changed"

            async def put_in_background(other):
                await other.put(f"{key}/in/1", "started")
                return type(other._kv_engine).__name__

            started = kv.start(put_in_background)
            assert engine in (await started if inspect.isawaitable(started) else started.result(20))
            assert [pair.value for pair in await done(kv.take(f"{key}/in/"))] == [b"started"]
        finally:
            await done(kv.close())
        patch.undo()
        assert real.get(key) == (b"precious" if engine == "Memory" else b"changed")


class Confined(raftkv.Client):
    def __init__(self, secret=""):
        super().__init__(user="team" if secret else None, password=secret)
        self._engine = "the program's own"

    def put(self, key, value, **options):
        return super().put(f"team/{key}", value, **options)

    def lock(self, name, **options):
        return super().lock(f"team/{name}", **options)


def test_started_calls_do_not_get_around_overridden_methods(raftkv_cluster):
    with Confined() as kv:
        kv.start(lambda kv: kv.put("k", "v")).result(20)
        with pytest.raises(raftkv.InvalidRequest, match=r"Confined\.lock"):
            kv.start(lambda kv: kv.lock("x").acquire()).result(20)
        assert [pair.key for pair in kv.range(b"\0", b"\0").kvs] == [b"team/k"]


def test_a_password_is_not_pickled_under_another_name():
    for kv in (Confined("hunter2"), Confined(secret="hunter2")):
        with kv, pytest.raises(raftkv.InvalidRequest, match="with a password"):
            pickle.dumps(kv)
