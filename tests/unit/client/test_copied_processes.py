"""Copies of a process of which Python is not told: a fork in C, as that of uWSGI, and a restored memory snapshot."""

import asyncio
import copy
import os
import threading
from unittest import mock

import pytest

import raftkv
from raftkv.client.process import fork
from raftkv.client.sansio import session as sessions
from raftkv.errors import InvalidRequest, NotHeld, SessionWindow
from raftkv_jepsen.clients.copies import restore_snapshot
from tests.support.cases import first_quick
from tests.support.forked import in_child, start
from tests.unit.client.watch_events import told


def unreported_fork():
    """To the client it is a fork in C. A real one can hang here, where the thread of the members waits for the GIL."""
    with mock.patch.multiple(fork, notice=lambda: False, process_id=fork.process_id):
        return os.fork()


def snapshot():
    return restore_snapshot(unreported_fork)


def sessions_of(kv):
    return getattr(kv, "client", kv)._kv_engine._dispatcher._sessions


async def restored_from(original, open_client, cluster):
    """Another client, with the state that a memory snapshot of the original would have."""
    restored = open_client(cluster.endpoints, timeout=10.0)
    await restored.ping()
    session = sessions_of(original).current
    for name in type(session).__slots__:
        setattr(sessions_of(restored).current, name, copy.copy(getattr(session, name)))
    for member in cluster.members:
        await drop_connections(cluster, member)
    return restored


async def drop_connections(cluster, member):
    cluster.call(lambda: [connection.transport.abort() for connection in list(member.connections)])
    await asyncio.sleep(0.02)


@pytest.mark.slow
@pytest.mark.parametrize("make_copy", [unreported_fork, snapshot])
@pytest.mark.parametrize("first_call", ["get", "increment"])
def test_each_write_of_the_original_and_its_copies_is_applied_once(fake_cluster, make_copy, first_call):
    with raftkv.Client(fake_cluster.endpoints, timeout=20.0) as kv:
        getattr(kv, first_call)("other")

        def count():
            return [kv.increment("n") for _ in range(15)]

        copies = [start(count, make_copy) for _ in range(3)]
        answers = count() + [answer for result in copies for answer in result()]
        assert sorted(answers) == list(range(1, 61)) and kv.get("n") == b"60"


def test_threads_of_a_child_that_begin_together_get_their_own_answers(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints, timeout=20.0) as kv:
        for number in range(8):
            kv.put(f"k{number}", str(number))

        def read_in_threads():
            together, found = threading.Barrier(8), {}

            def read(number):
                together.wait()
                found[number] = {kv.get_text(f"k{number}") for _ in range(5)}

            threads = [threading.Thread(target=read, args=[number]) for number in range(8)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            return found

        for result in [start(read_in_threads, unreported_fork) for _ in range(2)]:
            assert result() == {number: {str(number)} for number in range(8)}


def is_refused(use):
    with pytest.raises(NotHeld, match="parent process"):
        use()


FIRST_USES = {
    "lost": lambda kv, lock, watch: lock.lost.is_set() or pytest.fail("the child holds the lock"),
    "release": lambda kv, lock, watch: is_refused(lock.release),
    "guard": lambda kv, lock, watch: is_refused(lock.guard),
    "close": lambda kv, lock, watch: kv.close(),
    "poll": lambda kv, lock, watch: watch.poll(0.01),
    "end of the watch": lambda kv, lock, watch: watch.close(),
    "another lock": lambda kv, lock, watch: kv.lock("other").acquire(timeout=10),
    "status": lambda kv, lock, watch: kv.status(),
}


@pytest.mark.parametrize("use", first_quick(FIRST_USES.values(), 2), ids=FIRST_USES)
def test_whatever_a_child_uses_first_it_takes_nothing_from_its_parent(fake_cluster, use):
    with (
        raftkv.Client(fake_cluster.endpoints, timeout=20.0) as kv,
        kv.lock("x", ttl=60) as lock,
        kv.watch("k") as watch,
    ):
        connections = {connection for member in fake_cluster.members for connection in member.connections}

        def in_the_child():
            use(kv, lock, watch)

        in_child(in_the_child, unreported_fork)
        lock.guard().put("k", "v")
        for member in fake_cluster.members:
            member.push(told(100, b"k"))
        assert watch.poll(20).key == b"k"
        assert not any(connection.transport.is_closing() for connection in connections)


def test_an_asyncio_client_refuses_calls_in_the_child_and_a_new_one_works(fake_cluster):
    with asyncio.Runner() as runner:
        kv = raftkv.connect(fake_cluster.endpoints, timeout=20.0)

        async def increment(client):
            return await client.increment("n")

        async def with_a_new_client():
            async with raftkv.connect(fake_cluster.endpoints, timeout=20.0) as own:
                return [await own.increment("n"), await own.increment("n")]

        def with_the_old_client():
            with pytest.raises(InvalidRequest, match="parent process"):
                runner.run(increment(kv))

        assert runner.run(increment(kv)) == 1
        in_child(with_the_old_client, unreported_fork)
        assert in_child(lambda: asyncio.run(with_a_new_client()), unreported_fork) == [2, 3]
        assert runner.run(increment(kv)) == 4
        runner.run(kv.close())


@pytest.mark.slow
@pytest.mark.parametrize("first_call", ["get", "increment"])
async def test_two_clients_with_one_state_lose_no_write_and_part(fake_cluster, open_client, first_call):
    original = open_client(fake_cluster.endpoints, timeout=10.0)
    await getattr(original, first_call)("other")
    restored = await restored_from(original, open_client, fake_cluster)
    answers = []
    for _ in range(40):
        answers += await asyncio.gather(*(kv.increment("n") for kv in (original, restored) for _ in range(2)))
    assert sorted(answers) == list(range(1, 161))
    assert sessions_of(original).current.id != sessions_of(restored).current.id


@pytest.mark.parametrize("skipped", [1, 2**31])
async def test_a_repeated_write_never_gets_the_answer_of_a_copy(fake_cluster, open_client, first, monkeypatch, skipped):
    """Its first attempt went into a connection that did not survive the snapshot, so it looks like any other retry."""
    original = open_client(fake_cluster.endpoints, timeout=10.0)
    await original.put("k", "v")
    restored = await restored_from(original, open_client, fake_cluster)
    draws = iter([2**20, skipped])
    monkeypatch.setattr(sessions, "urandom", lambda size: next(draws, 7).to_bytes(size))
    assert await original.increment("n") == 1
    first.script.append("drop")
    if skipped > 2**20:
        assert await restored.increment("n") == 2
    else:
        with pytest.raises(SessionWindow) as raised:
            await restored.increment("n")
        assert raised.value.may_have_happened is True
        assert await restored.increment("n") == 2


async def test_a_session_is_replaced_before_its_sequences_run_out(kv, fake_cluster):
    await kv.put("k", "1")
    session = sessions_of(kv).current
    session.ack_below = session.next_sequence = sessions.SEQUENCE_MAX + 1
    await kv.put("k", "2")
    assert len(fake_cluster.store.sessions) == 2 and fake_cluster.store.applied[-1][1] < 2**33
