"""Celery's current release with raftkv as its broker, result backend and beat: real workers, and members that fail."""

import json
import os
import random
import re
import subprocess
import sys
import time
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from itertools import product
from pathlib import Path

import pytest

import raftkv
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.processes.celery_worker import PAGE, Worker
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def start(shared_cluster, tmp_path_factory):
    """Starts `celery ...`. All are ended with the module."""
    started = []

    def start(*arguments, **options):
        started.append(Worker(shared_cluster, tmp_path_factory.mktemp("celery"), *arguments, **options))
        return started[-1]

    yield start
    for each in started:
        each.stop()


def worker(start, name, *arguments, processes=2):
    return start("worker", "-l", "info", "-c", str(processes), "-n", f"{name}@test", *arguments)


@pytest.fixture(scope="module")
def tasks(shared_cluster, start):
    """The application, with a worker."""
    os.environ["TEST_ENDPOINTS"] = shared_cluster.endpoints
    from tests.integration import celery_tasks

    worker(start, "first", "-E").wait_ready()
    return celery_tasks


@pytest.fixture
def kv(healthy):
    with raftkv.Client(healthy.endpoints, timeout=20) as client:
        yield client


def lines(kv, name):
    return kv.get_text(name, "").splitlines()


@pytest.mark.long
def test_results_retries_and_workflows(tasks):
    from celery import chain, chord, group

    assert tasks.add.delay(1, 2).get(timeout=20) == 3
    with pytest.raises(ValueError, match="as asked"):
        tasks.fail.delay().get(timeout=20)
    assert tasks.third_time.delay().get(timeout=20) == 2
    assert chain(tasks.add.s(1, 2), tasks.add.s(4))().get(timeout=20) == 7
    assert group(tasks.add.s(n, n) for n in range(10))().get(timeout=20) == [2 * n for n in range(10)]
    for header in ([tasks.add.s(n, n) for n in range(10)], (tasks.add.s(n, n) for n in range(10))):
        assert chord(header, tasks.total.s())().get(timeout=20) == 90
    with pytest.raises(Exception, match="as asked"):
        chord([tasks.add.s(1, 1), tasks.fail.s()], tasks.total.s())().get(timeout=20)
    assert tasks.app.AsyncResult("unknown").state == "PENDING"


@pytest.mark.parametrize("timeout", [0, 1e-6, 0.05])
def test_a_short_timeout_gives_the_result_that_is_there(tasks, timeout):
    from celery.exceptions import TimeoutError as ResultTimeout

    backend, task_id = tasks.app.backend, f"short-{timeout}"
    for state in (None, "STARTED"):
        if state:
            backend.store_result(task_id, None, state)
        with pytest.raises(ResultTimeout):
            tasks.app.AsyncResult(task_id).get(timeout=timeout)
    backend.store_result(task_id, 7, "SUCCESS")
    assert tasks.app.AsyncResult(task_id).get(timeout=timeout) == 7


@pytest.mark.parametrize("before", [None, "STARTED"])
def test_a_retry_does_not_replace_a_success_that_is_stored_while_it_is_written(tasks, monkeypatch, before):
    backend, task_id = tasks.app.backend, f"late-retry-{before}"
    if before:
        backend.store_result(task_id, None, before)
    get_kv = type(backend.kv).get_kv

    def succeed_after_the_read(kv, key, **options):
        found = get_kv(kv, key, **options)
        if key.endswith(task_id.encode()):  # the key of the shared lease is read, too
            backend.store_result(task_id, 7, "SUCCESS")
        return found

    with monkeypatch.context() as patch:
        patch.setattr(type(backend.kv), "get_kv", succeed_after_the_read)
        backend.store_result(task_id, RuntimeError("again"), "RETRY")
    assert tasks.app.AsyncResult(task_id).get(timeout=5) == 7


@pytest.mark.long
def test_priorities_eta_revoke_and_remote_control(tasks, kv):
    app = tasks.app
    for priority in (0, 0, 9, 9, 5, 5):
        tasks.note.apply_async((f"rank/{priority}", 0.2), queue="ranked", priority=priority)
    (queues,) = app.control.inspect(limit=1, timeout=20).active_queues().values()
    assert [queue["name"] for queue in queues] == ["celery"]
    seen = []

    def note_event(event):
        seen.append(event)
        if event["type"] == "task-succeeded" and "rank" in event["result"]:
            receiver.should_stop = True

    with app.connection() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": note_event})
        capturing = receiver.itercapture(timeout=20, wakeup=False)
        next(capturing)  # the heartbeat of a worker: the receiver has subscribed
        app.control.add_consumer("ranked")
        for _ in capturing:
            pass
    assert {"task-received", "task-started", "task-succeeded"} <= {event["type"] for event in seen}
    ranks = [f"rank/{priority}" for priority in (9, 5, 0)]
    wait_until(
        lambda: all(len(lines(kv, name)) == 2 for name in ranks), "six tasks", seen=lambda: kv.get_prefix("rank/")
    )
    begun = [min(float(line.split()[1]) for line in lines(kv, name)) for name in ranks]
    assert begun == sorted(begun)

    sent_at = time.time()
    later = [tasks.note.apply_async(("later",), countdown=2) for _ in range(20)]
    revoked = tasks.note.apply_async(("revoked",), countdown=3)
    app.control.revoke(revoked.id)
    assert tasks.add.delay(1, 1).get(timeout=20) == 2, "tasks that wait for their time hold nothing back"
    assert [result.get(timeout=20) for result in later] == ["later"] * 20
    assert min(float(line.split()[1]) for line in lines(kv, "later")) > sent_at + 2
    with pytest.raises(Exception, match="revoked"):
        revoked.get(timeout=20)
    assert not lines(kv, "revoked")
    (pong,) = app.control.ping(limit=1, timeout=20)
    assert pong == {"first@test": {"ok": "pong"}}


def test_queues_alternate_and_a_rejected_message_keeps_its_place(healthy):
    import kombu

    import raftkv.integrations.celery.alias  # noqa: F401

    queues, received = [kombu.Queue(name) for name in "ab"], []
    with kombu.Connection(f"raftkv://{healthy.endpoints}/alternating") as connection:
        producer = connection.Producer()
        for name, number in product("ab", range(3)):
            producer.publish([f"{name}{number}", "x" * 200_000], routing_key=name)

        def on_message(body, message):
            is_again = message.delivery_info.get("redelivered", False)
            received.append(body[0] + "+" * is_again)
            message.requeue() if received[-1] == "a1" else message.ack()

        with connection.Consumer(queues, callbacks=[on_message], prefetch_count=1):
            while len(received) < 7:
                connection.drain_events(timeout=20)
    assert [name for name in received if name[0] == "a"] == ["a0", "a1", "a1+", "a2"]
    assert [name for name in received if name[0] == "b"] == ["b0", "b1", "b2"]
    assert received.index("b0") < received.index("a2")


def test_only_the_messages_of_failed_holders_are_moved_back(healthy, kv):
    """Another program has keys that look like those of a holder."""
    import kombu

    import raftkv.integrations.celery.alias

    theirs = {
        "rescue/o/alice": "host:1",
        "rescue/o/1f": "an order",
        "rescue/u/1f/name": "x",
        "rescue/u/alice/name": "x",
    }
    for key, value in {**theirs, "rescue/o/2e": "host:1", "rescue/u/2e/left/1": ".message"}.items():
        kv.put(key, value)
    with (
        kombu.Connection(f"raftkv://{healthy.endpoints}/rescue") as connection,
        connection.Consumer([kombu.Queue("a")]),
    ):
        kv.wait("rescue/o/2e", until="deleted", timeout=20)
        # Holders that fail later are rescued after all that were there at the start.
        lease = kv.lease_grant(60)
        kv.txn().then(raftkv.Put("rescue/w/3d", "host:1", lease=lease), raftkv.Put("rescue/o/3d", "host:1")).commit()
        kv.lease_revoke(lease)
        kv.wait("rescue/o/3d", until="deleted", timeout=20)
    assert kv.get("rescue/q/left/1") == b"+message"
    assert {key: kv.get(key, b"").decode() for key in theirs} == theirs


def test_a_message_whose_take_has_lost_its_answer_is_delivered_again(healthy, monkeypatch):
    """As with a message that is too large for a session to keep its answer."""
    import kombu

    import raftkv.integrations.celery.alias
    from raftkv.client.take import AsyncTake

    send_take, received = AsyncTake._send_take, []

    async def lose_answer(take, guards):
        if await send_take(take, guards):
            raise raftkv.errors.AnswerDropped()
        return []

    def consume(connection):
        with connection.Consumer([kombu.Queue("a")], callbacks=[lambda body, message: received.append(body)]):
            connection.drain_events(timeout=20)

    url = f"raftkv://{healthy.endpoints}/dropped"
    with monkeypatch.context() as patch, kombu.Connection(url) as connection:
        patch.setattr(AsyncTake, "_send_take", lose_answer)
        connection.Producer().publish(["large"], routing_key="a")
        with pytest.raises(connection.connection_errors):
            consume(connection)
    with kombu.Connection(url) as connection:
        consume(connection)
    assert received == [["large"]]


def test_a_task_runs_once_unless_its_worker_fails(tasks, kv, start):
    """A task that takes longer than the lease is not given to another worker. That of a killed worker is."""
    second = worker(start, "second", "-Q", "doomed").wait_ready()
    doomed = tasks.note.apply_async(("doomed",), {"until": "doomed/may-end"}, queue="doomed")
    stays = tasks.note.apply_async(("long", 2.2 * tasks.LEASE_TTL_S))
    wait_until(lambda: lines(kv, "doomed"), "the task to begin")
    tasks.app.control.add_consumer("doomed", destination=["first@test"])
    second.kill()
    kv.put("doomed/may-end", "")
    assert doomed.get(timeout=30) == "doomed"
    assert stays.get(timeout=30) == "long"
    assert [len(lines(kv, name)) for name in ("doomed", "long")] == [2, 1]


def test_of_three_beats_one_sends_each_task_once(tasks, kv, start):
    begun_at = time.monotonic()
    beats = [start("beat", "-S", "raftkv", "-l", "info", "--pidfile=") for _ in range(3)]

    def ticks():
        return len(lines(kv, "ticks"))

    leader = wait_until(
        lambda: next((each for each in beats if "this instance leads" in each.log.read_text()), None),
        "a leader",
        deadline_s=60,  # three programs of Celery start at once
    )
    wait_until(lambda: ticks() >= 2, "two ticks")
    leader.kill()
    before = ticks()
    wait_until(lambda: ticks() >= before + 3, "another leader", deadline_s=30)
    for each in beats:
        each.stop()
    (entry,) = (pair for pair in kv.get_prefix("celery/beat/apps/") if b"/runs/" in pair.key)
    sent = json.loads(entry.value)["total_run_count"]
    wait_until(lambda: ticks() >= sent - 1, "the last tick", seen=ticks)
    assert ticks() <= sent <= time.monotonic() - begun_at + 1


def test_a_leader_killed_under_load(tasks, kv, healthy):
    leader = healthy.leader()
    results = []
    for number in range(150):
        results.append(tasks.effect.delay(number))
        if number == 50:
            leader.kill()
    assert all(result.get(timeout=60) for result in results)
    leader.start()
    assert [pair.version for pair in kv.get_prefix("effect/")] == [1] * 150


def test_the_documented_example(healthy, start, tmp_path, monkeypatch):
    """As a user runs it, in a program of its own that imports nothing of raftkv."""
    example, guarded = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert example.count("\n") <= 20 and "import raftkv" not in example
    example = example.replace("127.0.0.1:2379", f"{healthy.endpoints}/example")
    call, behind = example.partition("if __name__")[1:]
    Path(tmp_path, "shop.py").write_text(f"{example.partition(call)[0]}{guarded}\n{call}{behind}")
    monkeypatch.chdir(tmp_path)
    start("-A", "shop", "worker", "-c", "1", "-l", "info", application=None).wait_ready()
    done = subprocess.run(
        [sys.executable, "shop.py"], capture_output=True, text=True, timeout=60, env=raftkv_environment()
    )
    assert done.stdout == "3\n", done.stderr
    program = "import shop; print(shop.merge.delay('a').get(timeout=60), shop.app.backend.kv.get('model/a'))"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, env=raftkv_environment()
    )
    assert done.stdout == "None b'merged'\n", done.stderr


@pytest.mark.long
def test_flower_shows_workers_and_tasks(tasks, start, monkeypatch):
    pytest.importorskip("flower", reason="`make test-integrations` installs it")
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "true")
    with closing(PortReservations()) as ports:
        port = ports.take()
        flower = start("flower", "--address=127.0.0.1", f"--port={port}")

        def shows(path, text):
            tasks.add.delay(20, 22).get(timeout=60)
            with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                connection.request("GET", path)
                return text in connection.getresponse().read().decode()

        for page in (("/api/tasks", '"result": "42"'), ("/api/workers?refresh=1", '"active_queues"')):
            wait_until(partial(shows, *page), page[0], deadline_s=120, seen=flower.log.read_text, interval_s=1)
        flower.stop()


@pytest.mark.long
@pytest.mark.crowd
def test_each_effect_once_while_workers_and_members_fail(make_cluster, tmp_path, monkeypatch, request):
    """10,000 short tasks, and 20 that take longer than the lease."""
    cluster = make_cluster().start()
    monkeypatch.setenv("TEST_ENDPOINTS", cluster.endpoints)
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    chance, workers = random.Random(seed), []

    def add_worker():
        arguments = ("worker", "-l", "info", "-c", "2", "-n", f"{time.time_ns()}@test", "--prefetch-multiplier", "4")
        workers.append(Worker(cluster, tmp_path, *arguments))

    def kill_running_workers():
        for each in workers:
            if each.process.poll() is None:
                each.kill()

    request.addfinalizer(kill_running_workers)
    program = """
from tests.integration.celery_tasks import app, effect
with app.producer_pool.acquire(block=True) as producer, producer.batch(100):
    for number in range(10_020):
        print(effect.apply_async((number, 6.0 if number % 500 == 250 else 0.0), producer=producer).id)
"""
    environment = raftkv_environment({"TEST_ENDPOINTS": cluster.endpoints})
    sent = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, cwd=PAGE.parents[1], env=environment
    )
    assert sent.returncode == 0, sent.stderr
    ids = sent.stdout.split()
    for _ in range(3):
        add_worker()
    with raftkv.Client(cluster.endpoints, timeout=60) as kv:
        ends_at, seen = time.monotonic() + 500, []  # below the limit of a phase, so that a failure shows the progress
        while (count := kv.count("celery/r/celery-task-meta-")) < len(ids):
            assert time.monotonic() < ends_at, f"{count} of {len(ids)}: {seen}"
            time.sleep(chance.uniform(1, 5))
            struck = chance.choice(("worker", "worker", "member", "frozen"))
            seen.append((struck, count))
            if struck == "worker":
                workers.pop(chance.randrange(len(workers))).kill()
                add_worker()
            elif struck == "member":
                node = chance.choice(cluster.nodes)
                node.kill()
                node.start()
                node.wait_ready(60)
            else:
                nodes = chance.sample(cluster.nodes, 2)
                for node in nodes:
                    node.pause()
                time.sleep(chance.uniform(1, 7))
                for node in nodes:
                    node.resume()
        print(seen)
        for each in workers:
            each.stop()
        assert len(ids) == 10_020 == kv.count("effect/")
        assert {pair.version for pair in kv.scan("effect/")} == {1}
        stored = {pair.key.decode(): json.loads(pair.value)["status"] for pair in kv.scan("celery/r/celery-task-meta-")}
        assert stored == {f"celery/r/celery-task-meta-{task_id}": "SUCCESS" for task_id in ids}
