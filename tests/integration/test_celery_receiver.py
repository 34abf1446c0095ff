"""How Celery's consumers hold and acknowledge messages: on each pool, when they are blocked, and on a full cluster."""

import signal
from contextlib import suppress
from pathlib import Path

import kombu
import pytest
from celery import chord

import raftkv
import raftkv.integrations.celery.alias
from raftkv.client.sansio.watch_state import WatchState
from raftkv.errors import NoSpace, TooManyLeases, WatchCompacted
from raftkv.integrations.celery import puller
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM
from tests.contract.processes.share_settings import settings
from tests.integration.celery_pool_tasks import LEASE_TTL_S, make_app
from tests.support.processes.celery_worker import Worker
from tests.support.processes.quota import QUOTA
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

WAIT_S = 90


@pytest.fixture
def kv(healthy):
    with raftkv.Client(healthy.endpoints, timeout=20) as client:
        yield client


@pytest.fixture
def start(tmp_path):
    """Starts a worker, which ends with the test."""
    started = []

    def start(cluster, pool, waits=True):
        arguments = ("worker", "-l", "info", "-P", pool, "-c", "2", "-E")
        started.append(Worker(cluster, tmp_path, *arguments, application="tests.integration.celery_pool_tasks"))
        return started[-1].wait_ready() if waits else started[-1]

    yield start
    for each in started:
        with suppress(ProcessLookupError):
            each.kill()


def noted(path):
    return Path(path).read_text().split() if Path(path).exists() else []


def receive(connection, received, count):
    while len(received) < count:
        connection.drain_events(timeout=20)


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet", "solo"])
def test_each_pool_runs_each_task_once(make_cluster, start, tmp_path, monkeypatch, pool):
    if pool == "prefork":
        monkeypatch.setenv("TEST_CONFIRM_ACK", "1")  # the default of the others
    cluster = make_cluster(size=1).start()
    app, notes = make_app(cluster.endpoints), str(tmp_path / "notes")
    worker, total, block = start(cluster, pool), app.tasks["sum"], app.tasks["block"]
    assert total.delay([1, 2]).get(timeout=WAIT_S) == 3
    assert app.tasks["again"].delay().get(timeout=WAIT_S) == 1
    assert chord([total.s([n, n]) for n in range(5)], total.s())().get(timeout=WAIT_S) == 20
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        wait_until(lambda: not kv.count("celery/u/"), "the acknowledgements")
        holders = {pair.key for pair in kv.get_prefix("celery/w/")}
        seconds = int(2 * LEASE_TTL_S)
        if pool == "solo":  # the first one's acknowledgement must not wait for the second one
            block.delay(notes, 1)
        result = block.delay(notes, seconds)
        blocks = ["block"] * (1 + (pool == "solo"))
        wait_until(lambda: noted(notes) == blocks, "the task to begin", deadline_s=WAIT_S)
        (held,) = kv.get_prefix("celery/u/")
        result.get(timeout=WAIT_S)
        holder = b"celery/w/" + held.key.split(b"/")[2]
        assert holder in holders and kv.get(holder) is not None, "the lease has lasted"
        wait_until(lambda: not kv.count("celery/u/"), "the late acknowledgement")
        assert app.control.ping(limit=1, timeout=WAIT_S)

        app.tasks["crash"].delay(notes)
        worker.process.wait(WAIT_S)
        assert noted(notes) == [*blocks, "crash"]
        assert kv.count("celery/u/") == kv.count("celery/q/celery/") == 0, "nobody can start it again"
        kv.wait(holder, until="deleted", timeout=WAIT_S)


@pytest.mark.long
def test_a_task_that_has_crashed_a_whole_worker_of_processes_does_not_come_a_third_time(make_cluster, start, tmp_path):
    cluster = make_cluster(size=1).start()
    app, notes = make_app(cluster.endpoints), str(tmp_path / "notes")
    app.tasks["crash"].delay(notes)
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        with app.connection_for_read() as first:  # as a worker that ends before its acknowledgement is sent
            assert first.default_channel.basic_get("celery")
        assert kv.count("celery/q/celery/") == 1
        worker = start(cluster, "prefork", waits=False)
        worker.process.wait(WAIT_S)
        assert noted(notes) == ["crash"]
        assert kv.count("celery/u/") == kv.count("celery/q/celery/") == 0


@pytest.mark.long
def test_a_stopped_worker_loses_its_messages_and_does_not_start_them_afterwards(make_cluster, start, tmp_path):
    cluster = make_cluster(size=1).start()
    app, notes = make_app(cluster.endpoints), str(tmp_path / "notes")
    app.tasks["block"].delay(notes, 3)
    app.tasks["load"].apply_async((notes, ""), countdown=3)
    worker = start(cluster, "solo", waits=False)  # it finds both: while `block` runs, it would take no other
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        wait_until(lambda: kv.count("celery/u/") == 2, "both to be taken", deadline_s=WAIT_S)
        worker.process.send_signal(signal.SIGSTOP)
        start(cluster, "solo")
        wait_until(lambda: "load" in noted(notes), "the other worker", deadline_s=WAIT_S)
        worker.process.send_signal(signal.SIGCONT)
        wait_until(lambda: worker.log.read_text().count("Connected to") >= 2, "a new connection", deadline_s=WAIT_S)
        assert noted(notes).count("load") == 1


@pytest.mark.long
def test_a_worker_starts_on_a_full_cluster_and_empties_it(make_cluster, start, tmp_path):
    cluster = make_cluster(size=1, environment=QUOTA).start()
    app, notes, sent = make_app(cluster.endpoints), str(tmp_path / "notes"), []
    with pytest.raises(NoSpace, match="over its quota"):
        sent.extend(app.tasks["load"].delay(notes, "x" * 100_000) for _ in range(1_000))
    worker = start(cluster, "solo")
    assert app.control.ping(limit=1, timeout=WAIT_S)
    wait_until(lambda: len(noted(notes)) == len(sent), "all tasks", deadline_s=WAIT_S, seen=worker.log.read_text)
    assert worker.process.poll() is None


@pytest.mark.long
def test_a_consumer_takes_and_gives_back_without_space_or_leases(make_cluster):
    cluster = make_cluster(size=1, environment=settings(leases_max=40)).start()
    with raftkv.Client(cluster.endpoints, timeout=20) as kv, kombu.Connection(f"raftkv://{cluster.endpoints}") as full:
        producer, received = full.Producer(), []
        for number in range(3):
            producer.publish([number], routing_key="a", headers={"task": "a"})
        with pytest.raises(TooManyLeases):
            [kv.lease_grant(600) for _ in range(41)]
        kv._write([ALARM, 0, 77, NOSPACE, True], None)
        with pytest.raises(NoSpace):
            producer.publish([3], routing_key="a")

        def on_message(body, message):
            received.append(body[0])
            key, revision = message.headers["raftkv_token"]
            assert kv.get_kv(key).create_revision == revision
            message.requeue() if received == [0] else message.ack()

        with full.Consumer([kombu.Queue("a")], callbacks=[on_message], prefetch_count=1):
            receive(full, received, 4)
        assert received == [0, 0, 1, 2]
        wait_until(lambda: kv.count("celery/u/") == kv.count("celery/q/") == 0, "the acknowledgements")


def test_a_consumer_goes_on_when_its_watches_miss_compacted_history(healthy, kv, monkeypatch):
    receive_answer, missed = WatchState.receive, set()

    def miss_the_first_events(state, answer):
        wanted, key = state.next_revision, state._command.key
        batches = receive_answer(state, answer)
        if batches and key not in missed:
            missed.add(key)
            state.next_revision = wanted
            raise WatchCompacted("the history was shortened")
        return batches

    monkeypatch.setattr(WatchState, "receive", miss_the_first_events)
    for key, value in {"w/1": "host:1", "o/1": "host:1", "u/1/a/1": ".message"}.items():
        kv.put(f"missed/{key}", value)
    exchange, received = kombu.Exchange("all", "fanout"), []
    with (
        kombu.Connection(f"raftkv://{healthy.endpoints}/missed") as connection,
        connection.Consumer([kombu.Queue("mine", exchange)], callbacks=[lambda body, _: received.append(body)]),
    ):
        for count, body in enumerate(("one", "two"), 1):
            connection.Producer().publish(body, exchange=exchange)
            receive(connection, received, count)
        kv.delete("missed/w/1")
        wait_until(lambda: kv.get("missed/q/a/1") == b"+message", "the message of the failed holder")
    assert received == ["one", "two"]
    assert missed == {b"missed/w/", b"missed/f/all"}


def test_a_fanout_consumer_begins_with_the_last_message_if_the_others_are_compacted(healthy, kv):
    exchange, received = kombu.Exchange("all", "fanout"), []
    with kombu.Connection(f"raftkv://{healthy.endpoints}/late") as connection:
        consumer = connection.Consumer([kombu.Queue("mine", exchange)])
        consumer.register_callback(lambda body, _: received.append(body))
        for number, body in enumerate(("one", "two"), 1):
            connection.Producer().publish(body, exchange=exchange)
            wait_until(lambda number=number: (found := kv.get_kv("late/f/all")) and found.version == number, body)
        kv.compact(kv.put("late/other", "").revision)
        consumer.consume()
        receive(connection, received, 1)
    assert received == ["two"]


def test_the_cluster_knows_at_once_what_became_of_a_polled_message(healthy, kv):
    with kombu.Connection(f"raftkv://{healthy.endpoints}/polled") as connection, connection.SimpleQueue("a") as queue:
        queue.put("one")
        queue.get_nowait().requeue()
        assert (kv.count("polled/q/"), kv.count("polled/u/")) == (1, 0)
        queue.get_nowait().ack()
        assert (kv.count("polled/q/"), kv.count("polled/u/")) == (0, 0)


def test_without_a_prefetch_count_a_consumer_holds_any_number(healthy, monkeypatch):
    monkeypatch.setattr(puller, "AHEAD_MAX", 3)
    with kombu.Connection(f"raftkv://{healthy.endpoints}/unlimited") as connection:
        received = []
        for number in range(10):
            connection.Producer().publish([number], routing_key="a")
        with connection.Consumer([kombu.Queue("a")], callbacks=[lambda body, message: received.extend(body)]):
            receive(connection, received, 10)
    assert received == list(range(10))


def test_a_fanout_message_comes_once_after_a_pause(healthy):
    exchange, received = kombu.Exchange("all", "fanout"), []
    with kombu.Connection(f"raftkv://{healthy.endpoints}/paused") as connection:
        consumer = connection.Consumer(
            [kombu.Queue("a", exchange)], callbacks=[lambda body, message: received.extend(body)], no_ack=True
        )
        for _ in range(2):
            consumer.consume()
            consumer.cancel()
        with consumer:
            for number in range(3):
                connection.Producer().publish([number], exchange=exchange)
                receive(connection, received, number + 1)
    assert received == [0, 1, 2]


def test_an_idle_connection_replaces_a_lease_that_has_ended(healthy, kv):
    exchange, received = kombu.Exchange("replies"), []
    with kombu.Connection(f"raftkv://{healthy.endpoints}/idle") as connection:
        for number in range(2):
            queue = kombu.Queue(f"a{number}", exchange, f"a{number}", auto_delete=True)
            with connection.Consumer([queue], callbacks=[lambda body, message: received.extend(body)], no_ack=True):
                connection.Producer().publish([number], exchange=exchange, routing_key=queue.name)
                receive(connection, received, number + 1)
            assert connection.transport.receiver._kept is None, "who waits for replies needs no lease process"
            kv.lease_revoke(connection.transport.receiver.lease_id)
    assert received == [0, 1]
