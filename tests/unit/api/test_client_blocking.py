"""What only the blocking client does: threads, forks, closing under other threads."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import raftkv
from raftkv.errors import ClientClosed, ConfigError, DeadlineExceeded
from tests.support.forked import in_child, start
from tests.support.waiting import eventually, wait_until


@pytest.mark.slow
def test_threads_share_a_small_pool(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints, connections_max=3, timeout=20.0, attempt_timeout=20.0) as kv:
        with ThreadPoolExecutor(16) as threads:
            results = list(threads.map(lambda _: kv.increment("n"), range(200)))
        assert sorted(results) == list(range(1, 201))
        assert fake_cluster.members[0].connections_seen <= 3
    assert len(fake_cluster.store.sessions) == 1


def test_a_connection_is_kept_between_calls(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints) as kv:
        for number in range(20):
            kv.put("k", str(number))
            kv.get("k")
        assert fake_cluster.members[0].connections_seen == 1


def test_a_value_warns_of_a_comparison_with_text_in_dev_mode(fake_cluster, monkeypatch):
    monkeypatch.setattr("raftkv.api.blocking.verbs_reads.DEV_MODE", True)
    with raftkv.Client(fake_cluster.endpoints) as kv:
        kv.put("state", "ready")
        state = kv.get("state")
        assert state == b"ready" and state in {b"ready"}
        with pytest.warns(BytesWarning, match="get_text"):
            assert state != "ready"
        with pytest.warns(BytesWarning, match="get_text"):
            assert "ready" != state  # noqa: SIM300


async def test_closing_ends_the_calls_of_other_threads(fake_cluster):
    kv = raftkv.Client(fake_cluster.endpoints)
    kv.put("k", "v")
    fake_cluster.members[0].mode = "slow"
    write = asyncio.create_task(asyncio.to_thread(kv.put, "k", "w"))
    await eventually(lambda: len(fake_cluster.members[0].held) == 1)
    kv.close()
    with pytest.raises(ClientClosed) as raised:
        await write
    assert raised.value.may_have_happened is True
    with pytest.raises(ClientClosed):
        kv.get("k")
    with pytest.raises(ClientClosed):
        kv.put("k", "v")
    kv.close()


def test_started_calls_have_the_target_of_their_client(fake_cluster, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", fake_cluster.endpoints)
    with raftkv.Client(timeout=7) as kv:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", "changed.invalid:1")

        async def settings(other):
            return other.endpoints, other._timeout_s, other._options.client_name

        assert kv.start(settings).result(20) == (kv.endpoints, 7, "raftkv-python-async")


def test_a_started_function_that_uses_the_blocking_client_is_told_so(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints, timeout=20) as kv:
        with pytest.raises(TypeError, match=r"returned a PutResult .* the asyncio client that it gets.* carried out"):
            kv.start(lambda _: kv.put("k", "v")).result(20)
        assert kv.get("k") == b"v"


def test_a_closed_client_starts_no_wait_watch_or_lease(fake_cluster):
    """Waits, watches and leases have connections of their own, which nothing would close."""
    kv = raftkv.Client(fake_cluster.endpoints)
    kv.put("k", "v")
    kv.close()
    threads = set(threading.enumerate())
    started = lambda: kv.start(lambda kv: kv.get("k"))  # noqa: E731
    for begin in (
        lambda: kv.wait("k"),
        lambda: kv.watch("k"),
        kv._kv_engine.lease_renewer,
        kv.lease(10).__enter__,
        started,
    ):
        with pytest.raises(ClientClosed):
            begin()
    assert set(threading.enumerate()) <= threads


@pytest.mark.slow
def test_started_calls_run_side_by_side_and_can_be_cancelled(fake_cluster):
    kv = raftkv.Client(fake_cluster.endpoints, connections_max=1)
    waits = [kv.start(lambda kv: asyncio.sleep(60)) for _ in range(2)]
    puts = [kv.start(lambda kv, n=n: kv.put(f"k{n}", "v")) for n in range(100)]  # type: ignore[misc]
    assert len({put.result(20).revision for put in puts}) == 100
    with pytest.raises(raftkv.RaftKVError):
        kv.start(lambda kv: kv.put("", "v")).result(20)
    assert waits[0].cancel()
    assert in_child(lambda: kv.start(lambda kv: kv.get("k7")).result(20)) == b"v"
    closed = threading.Event()
    waits[1].add_done_callback(lambda _: closed.set())
    kv.close()
    assert closed.wait(20) and waits[1].cancelled()


async def test_started_tasks(fake_cluster):
    async with raftkv.connect(fake_cluster.endpoints) as kv:
        puts = [kv.start(lambda kv, n=n: kv.put(f"k{n}", "v")) for n in range(100)]  # type: ignore[misc]
        assert len({(await put).revision for put in puts}) == 100


def test_a_forked_child_does_not_wait_for_a_lock_of_its_parent(fake_cluster):
    """Whose owner is a thread that is not in the child."""
    held, over = threading.Event(), threading.Event()
    with raftkv.Client(fake_cluster.endpoints) as kv:
        kv.put("k", "v")

        def hold() -> None:
            with kv._kv_engine._dispatcher.lock:
                held.set()
                over.wait(60)

        thread = threading.Thread(target=hold)
        thread.start()
        held.wait(60)
        result = start(lambda: kv.wait("k").value)
        over.set()
        thread.join()
        assert result() == b"v"


@pytest.mark.parametrize("room", [0, 7])
def test_a_request_for_which_the_socket_has_no_room_is_sent_whole(fake_cluster, monkeypatch, room):
    real = socket.socket.send

    def send(sock: socket.socket, data: bytes) -> int:
        if threading.current_thread() is not threading.main_thread():  # a member
            return real(sock, data)
        if not room and sock.gettimeout():  # a socket with a timeout waits for room
            return real(sock, data)
        if not room:
            raise BlockingIOError
        return real(sock, data[:room])

    with (
        raftkv.Client(fake_cluster.endpoints, attempt_timeout=20.0, timeout=60.0) as kv,
        monkeypatch.context() as patch,
    ):
        patch.setattr(socket.socket, "send", send)
        kv.put("k", "v")
        assert kv.get("k") == b"v"
    assert fake_cluster.members[0].connections_seen == 1


def test_a_write_in_flight_is_not_acknowledged_by_later_ones(fake_cluster, first):
    with (
        raftkv.Client(fake_cluster.endpoints, attempt_timeout=20.0, timeout=60.0) as kv,
        ThreadPoolExecutor(1) as thread,
    ):
        kv.put("k", "1")
        first.script.append("slow")
        second = thread.submit(kv.put, "k", "2")
        wait_until(lambda: first.held, "the second write to arrive")
        for value in "34":
            kv.put("k", value)
        (session,) = fake_cluster.store.sessions.values()
        assert session.ack_below == first.requests[1][1]
        first.release()
        second.result()
        kv.put("k", "5")
        (session,) = fake_cluster.store.sessions.values()
        assert session.ack_below == first.requests[4][1]


def test_writes_wait_for_a_full_window(fake_cluster):
    member = fake_cluster.members[0]
    with raftkv.Client(fake_cluster.endpoints, timeout=30.0, attempt_timeout=30.0) as kv:
        kv._kv_engine._dispatcher._sessions.current.window = 1
        member.script.append("slow")
        with ThreadPoolExecutor() as threads:
            first = threads.submit(kv.put, "k", "first")
            wait_until(lambda: member.held, "the request to arrive")
            with pytest.raises(DeadlineExceeded, match="1 earlier writes") as raised:
                kv.put("k", "v", timeout=0.05)
            assert raised.value.may_have_happened is False
            second = threads.submit(kv.put, "k", "second")
            member.release()
            assert first.result().revision < second.result().revision


def test_an_interrupted_call_finishes_its_sequence(fake_cluster, monkeypatch):
    with raftkv.Client(fake_cluster.endpoints) as kv:
        kv.put("k", "v")
        interrupts = [KeyboardInterrupt()]
        receive = raftkv.client.threads.connection.BlockingConnection.receive

        def interrupted(*arguments: Any) -> Any:
            if interrupts:
                raise interrupts.pop()
            return receive(*arguments)

        monkeypatch.setattr("raftkv.client.threads.connection.BlockingConnection.receive", interrupted)
        with pytest.raises(KeyboardInterrupt):
            kv.put("k", "interrupted")
        assert kv.get("k") in (b"v", b"interrupted")
        kv.put("k", "w")
        kv.put("k", "x")
        assert fake_cluster.members[0].notices[-1][1] == fake_cluster.store.applied[-1][1]
        assert kv.get("k") == b"x", "answers of the interrupted call are not taken for others"


def test_a_forked_child_has_a_session_of_its_own(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints, timeout=10.0) as kv:
        assert kv.increment("n") == 1
        assert in_child(lambda: (kv.increment("n"), kv.get("n"))) == (2, b"2")
        assert kv.increment("n") == 3, "the parent's connection and sequences are untouched"
        assert kv.increment("n") == 4
    assert len(fake_cluster.store.sessions) == 2


def test_a_child_that_closes_the_client_ends_no_call_of_its_parent(fake_cluster, first):
    with (
        raftkv.Client(fake_cluster.endpoints, timeout=20.0, attempt_timeout=20.0) as kv,
        ThreadPoolExecutor(3) as threads,
    ):
        kv.put("n", "0")
        first.mode = "slow"
        calls = [threads.submit(kv.increment, "n") for _ in range(3)]
        wait_until(lambda: len(first.held) == 3, "the calls to be sent")
        connections = first.connections_seen
        in_child(kv.close)
        first.mode = "serve"
        first.release()
        assert sorted(call.result(timeout=20) for call in calls) == [1, 2, 3]
        assert first.connections_seen == connections, "no connection was lost"


def test_connections_max_is_at_least_one():
    with pytest.raises(ConfigError, match="connections_max"):
        raftkv.Client(connections_max=0)


def test_a_free_lock_takes_two_requests_with_its_release(fake_cluster, first):
    with raftkv.Client(fake_cluster.endpoints, timeout=60.0, attempt_timeout=20.0) as kv:
        for _ in range(3):
            before = len(first.requests)
            with kv.lock("x", ttl=60):
                pass
        assert len(first.requests) - before == 2
