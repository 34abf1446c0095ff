"""The fixture beside the libraries with which tests freeze the date."""

import asyncio
import threading

import pytest

import raftkv

pytestmark = pytest.mark.slow


@pytest.fixture(params=["freezegun", "time_machine"])
def frozen(request, raftkv_cluster):
    library = pytest.importorskip(request.param, reason="it is not installed: make setup")
    freeze = library.freeze_time if request.param == "freezegun" else lambda date: library.travel(date, tick=False)
    return freeze("2026-01-01")


def test_time_passes_for_the_blocking_client(frozen, raftkv_cluster):
    with frozen, raftkv.Client() as kv, raftkv.Client() as other, kv.follow("c/") as config:
        kv.lock("x").acquire()
        with pytest.raises(raftkv.NotAcquired):
            other.lock("x").acquire(timeout=3)
        kv.put("c/a", "1")
        raftkv_cluster.advance(1)
        assert "c/a" in config
        raftkv_cluster.disconnect(kv)
        assert other.lock("x").acquire(timeout=60)


def test_time_passes_for_asyncio_beside_a_thread_that_works(frozen):
    async def wait():
        async with raftkv.connect() as kv:
            with pytest.raises(raftkv.DeadlineExceeded):
                await kv.wait("k", timeout=0.05)

    done = threading.Event()
    working = threading.Thread(target=done.wait, args=(60,))
    working.start()
    with frozen:
        asyncio.run(wait())
    done.set()
    working.join()
