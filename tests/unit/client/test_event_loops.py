"""An asyncio client belongs to one event loop of one process.

Others are refused before anything is sent, and disturb nothing.
"""

import asyncio
import gc
import os
import threading

import pytest
import uvloop

import raftkv
from raftkv.errors import ClientClosed
from tests.support.forked import fork, in_child
from tests.support.waiting import eventually

CALLS = {
    "put": lambda kv: kv.put("k", "other"),
    "get": lambda kv: kv.get("k"),
    "wait": lambda kv: kv.wait("k"),
    "status": lambda kv: kv.status(),
    "lease": lambda kv: kv.lease(5).__aenter__(),
    "lock": lambda kv: kv.lock("other").acquire(),
    "jobs": lambda kv: kv.jobs("other").submit("x"),
    "watch": lambda kv: anext(kv.watch("k")),
    "close": lambda kv: kv.close(),
}


async def outcome(call, kv):
    try:
        return repr(await call(kv))
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def in_thread(call, kv):
    """The outcome in an event loop of another thread."""
    return asyncio.to_thread(lambda: asyncio.run(outcome(call, kv)))


@pytest.mark.parametrize("name", CALLS)
async def test_another_event_loop_is_refused_before_anything_is_sent(fake_cluster, name):
    async with raftkv.connect(fake_cluster.endpoints) as kv:
        await kv.put("k", "v")
        requests = [len(member.requests) for member in fake_cluster.members]
        refusal = await in_thread(CALLS[name], kv)
        assert refusal.startswith("InvalidRequest") and "another event loop" in refusal and "raftkv.Client" in refusal
        assert [len(member.requests) for member in fake_cluster.members] == requests
        assert await kv.get("k") == b"v", "it works in its own loop, and was not closed"
    with pytest.raises(ClientClosed):
        await kv.get("k")


async def test_another_event_loop_cannot_release_a_lock_or_a_lease(fake_cluster):
    async with (
        raftkv.connect(fake_cluster.endpoints) as kv,
        kv.lease(5) as lease,
        kv.lock("a") as lock,
        kv.lock("b", lease=lease) as other,
    ):
        for call in (lambda _: lease.revoke(), lambda _: lock.release(), lambda _: other.release()):
            assert "another event loop" in await in_thread(call, kv)
        assert await asyncio.to_thread(lambda: lock.token) == lock.token, "a thread may read it"
        assert lock.held and other.held and not lock.lost.is_set() and not lease.lost.is_set()
        assert len(fake_cluster.store.leases) == 2
    assert not fake_cluster.store.leases


async def test_a_started_watch_is_not_read_in_another_event_loop(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints) as kv, kv.watch("k") as watch:
        for call in (lambda _: anext(watch), lambda _: watch.close()):
            assert "another event loop" in await in_thread(call, kv)
        assert await kv.get("k") is None


@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")  # the first loop ends before its client
@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_second_run_is_refused_and_can_close(fake_cluster, loop_factory):
    kv = raftkv.connect(fake_cluster.endpoints)

    def run(call):
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            return runner.run(outcome(call, kv))

    assert run(lambda kv: kv.put("k", "v")).startswith("PutResult")
    assert "another event loop" in run(lambda kv: kv.put("k", "w"))
    assert run(lambda kv: kv.close()) == "None"
    assert run(lambda kv: kv.get("k")).startswith("ClientClosed")
    gc.collect()  # closes the sockets of the first loop, with a warning


def test_a_client_without_calls_belongs_to_no_loop(fake_cluster):
    kv = raftkv.connect(fake_cluster.endpoints)

    async def story():
        async with kv:
            return await kv.increment("n")

    assert in_child(lambda: asyncio.run(story())) == 1
    assert asyncio.run(story()) == 2


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_forked_child_does_not_disturb_the_calls_of_its_parent(fake_cluster, first, loop_factory):
    """It awaits the parent's client, uses it in another loop, and leaves the blocks.

    It must not suspend: its copy of the running loop shares the parent's wake-ups.
    """

    async def be_child(kv, lease):
        assert "parent process" in await outcome(CALLS["put"], kv)
        assert "parent process" in await outcome(lambda _: lease.revoke(), kv)
        assert lease.lost.is_set() and await lease.lost.wait() and lease.valid_for == 0
        refusals = []
        thread = threading.Thread(target=lambda: refusals.append(asyncio.run(outcome(CALLS["put"], kv))))
        thread.start()
        thread.join()
        assert "parent process" in refusals[0]

    async def story():
        child = None
        try:
            async with (
                raftkv.connect(fake_cluster.endpoints, timeout=20.0, attempt_timeout=20.0) as kv,
                kv.lease(5) as lease,
                kv.watch("k"),
            ):
                await kv.put("k", "v")
                first.mode = "slow"
                pending = [asyncio.create_task(kv.increment("n")) for _ in range(5)]
                await eventually(lambda: len(first.held) == 5)
                connections = first.connections_seen
                child = fork()
                if child == 0:
                    await be_child(kv, lease)
                    raise SystemExit
                assert (await asyncio.to_thread(os.waitpid, child, 0))[1] == 0
                first.mode = "serve"
                first.release()
                assert sorted(await asyncio.gather(*pending)) == [1, 2, 3, 4, 5]
                assert await kv.get("k") == b"v"
                assert not lease.lost.is_set()
                assert list(fake_cluster.store.leases) == [lease.id]
                assert first.connections_seen == connections, "no connection was lost"
        except BaseException as error:
            if child == 0:
                os._exit(0 if isinstance(error, SystemExit) else 1)
            raise

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(story())


def test_the_loop_of_the_parent_is_refused_in_a_forked_child(fake_cluster):
    """Also if the child runs it: its copy shares the parent's sockets."""
    kv = raftkv.connect(fake_cluster.endpoints)
    with asyncio.Runner() as runner:
        runner.run(kv.put("k", "v"))
        assert "parent process" in in_child(lambda: runner.run(outcome(CALLS["put"], kv)))
        assert in_child(lambda: runner.run(outcome(CALLS["close"], kv))) == "None"
        assert runner.run(kv.get("k")) == b"v"
        assert fake_cluster.members[0].connections_seen == 1
        runner.run(kv.close())


def test_a_client_that_is_never_closed_leaves_no_task(fake_cluster):
    """As in notebooks and scripts: asyncio.run cancels what runs."""

    async def main():
        kv = raftkv.connect(fake_cluster.endpoints)
        await kv.put("k", "v")
        await kv.lease(10).__aenter__()
        await kv.watch("k").started()
        return asyncio.get_running_loop()

    # In a child, because the lease keeps the client alive: its socket would be reported in whichever test runs then.
    assert in_child(lambda: len(asyncio.all_tasks(asyncio.run(main())))) == 0


@pytest.mark.slow
def test_a_watch_survives_that_all_tasks_are_cancelled(fake_cluster):
    async def main():
        async with raftkv.connect(fake_cluster.endpoints) as kv, kv.watch("k"):
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await eventually(lambda: not any(member.watches for member in fake_cluster.members))
            await eventually(lambda: any(member.watches for member in fake_cluster.members))

    asyncio.run(main())
