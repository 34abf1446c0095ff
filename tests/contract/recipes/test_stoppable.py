"""`raftkv.stoppable`: the table of stops, for each way to write a worker. The signals are real."""
# ruff: noqa: SIM117, PT012 (the blocks are nested as in a program, and their ends raise)

import asyncio
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, LockLost, NotHeld
from tests.contract.support import lose_lease, wait_until

SIGNALS = (signal.SIGTERM, signal.SIGUSR1)


@pytest.fixture(autouse=True)
def own_handler():
    """The program's handler, which also keeps a signal that the block misses from killing pytest."""
    got = []
    former = {number: signal.signal(number, lambda number, _: got.append(number)) for number in SIGNALS}
    yield got
    for number, handler in former.items():
        signal.signal(number, handler)


@pytest.fixture
def client(raftkv_cluster):
    with raftkv.Client() as kv:
        kv.jobs("x").submit("train", job_id="a", attempts=1)
        yield kv


def send(number=signal.SIGTERM):
    signal.pthread_kill(threading.main_thread().ident, number)


class Training:
    """Work during which `event` happens. It goes on until it is stopped, unless nothing happens."""

    def __init__(self, kv, event):
        self.kv = kv
        self.event = event
        self.saved_while = []
        self.handler = signal.getsignal(signal.SIGUSR1)

    def begin(self):
        wait_until(lambda: signal.getsignal(signal.SIGUSR1) is not self.handler, "the signals to be caught")
        if self.event == "cancel":
            self.kv.jobs("x").cancel("a")
        elif self.event != "nothing":
            send(getattr(signal, self.event))

    def run(self, check, claim):
        self.begin()
        claim.lost  # noqa: B018 (the watch starts now, and not after a second)
        ends_at = time.monotonic() + 30
        while self.event != "nothing":
            assert time.monotonic() < ends_at, "the work was not stopped"
            with suppress(Exception):
                check()
            time.sleep(0.002)

    def save(self):
        send()
        time.sleep(0.15 if self.event == "SIGTERM" else 0)  # outlasts the grace period of `work`
        self.saved_while.append(self.kv.jobs("x").show("a").state)


def plain(work):
    with work.kv.jobs("x").claim() as claim, raftkv.stoppable(claim, save=work.save) as check:
        work.run(check, claim)


def swallowing(work):
    with work.kv.jobs("x").claim() as claim, raftkv.stoppable(claim, save=work.save) as check:
        with suppress(BaseException):
            work.run(check, claim)


def nested(work):
    with work.kv.jobs("x").claim() as claim, raftkv.stoppable(claim, save=work.save):
        with work.kv.lock("merge") as lock, raftkv.stoppable(lock) as check:
            work.run(check, claim)


def in_a_thread(work):
    with raftkv.stoppable(), ThreadPoolExecutor() as pool:
        pool.submit(plain, work).result()


def gathering(work):
    async def main():
        async with raftkv.connect() as kv, kv.jobs("x").claim() as claim:
            claim.lost  # noqa: B018 (as in `run`)
            async with raftkv.stoppable(claim, save=work.save) as check:
                await asyncio.gather(asyncio.to_thread(work.run, check, claim))

    asyncio.run(main())


def in_a_task_group(work):
    async def main():
        async with raftkv.connect() as kv, kv.jobs("x").claim() as claim:
            claim.lost  # noqa: B018 (as in `run`)
            async with raftkv.stoppable(claim, save=work.save) as check, asyncio.TaskGroup() as tasks:
                tasks.create_task(asyncio.to_thread(work.run, check, claim))

    asyncio.run(main())


def handler(work):
    def handle(claim):
        with raftkv.stoppable(claim, save=work.save) as check:
            work.run(check, claim)

    work.kv.jobs("x").work(handle, timeout=0, grace=0)


def async_handler(work):
    async def handle(claim):
        claim.lost  # noqa: B018 (as in `run`)
        async with raftkv.stoppable(save=lambda: asyncio.to_thread(work.save)) as check:
            await asyncio.to_thread(work.run, check, claim)

    async def main():
        async with raftkv.connect() as kv:
            await kv.jobs("x").work(handle, timeout=0, grace=0)

    asyncio.run(main())


@pytest.mark.parametrize(
    "program", [plain, swallowing, nested, in_a_thread, gathering, in_a_task_group, handler, async_handler]
)
@pytest.mark.parametrize(
    ("event", "state", "saved_while", "outcome"),
    [
        ("nothing", "succeeded", [], None),
        ("SIGTERM", "queued", ["running"], 75),
        ("SIGUSR1", "queued", ["running"], 75),
        ("cancel", "cancelled", [], LockLost),
    ],
)
def test_the_table_of_stops(client, caplog, program, event, state, saved_while, outcome):
    work = Training(client, event)
    try:
        found = program(work)
    except SystemExit as error:
        found = error.code
    except LockLost:
        found = LockLost
    assert found == (None if program in (handler, async_handler) else outcome)
    assert (client.jobs("x").show("a").state, work.saved_while) == (state, saved_while)
    assert event == "cancel" or "ERROR" not in caplog.text


@pytest.mark.parametrize("leave", [lambda: None, sys.exit], ids=["break", "exit"])
def test_the_end_of_the_block_checks_and_the_programs_handler_gets_the_signal(client, own_handler, leave):
    saves = []
    with pytest.raises(SystemExit, match="75"), client.jobs("x").claim() as claim:
        with raftkv.stoppable(claim, save=lambda: saves.append(1)):
            send()
            leave()
    assert (client.jobs("x").show("a").state, saves, own_handler) == ("queued", [1], [signal.SIGTERM])
    with client.jobs("x").claim() as claim, raftkv.stoppable(claim) as check:  # The stop is not remembered.
        check()
    assert client.jobs("x").show("a").state == "succeeded"


def test_a_handler_that_exits_waits_for_the_save_and_is_restored():
    signal.signal(signal.SIGTERM, exits := lambda *_: sys.exit(0))
    with raftkv.stoppable():
        pass
    assert signal.getsignal(signal.SIGTERM) is exits
    steps = []
    with pytest.raises(SystemExit, match="75"), raftkv.stoppable(save=lambda: steps.append("save")):
        send()
        steps.append("rest of the step")
    assert steps == ["rest of the step", "save"]


def test_a_lost_lock_keeps_the_item_and_the_job_although_its_error_is_caught(client):
    client.queue("shards").put("shard-7")
    with client.jobs("x").claim() as claim, client.queue("shards").claim() as item, suppress(Exception):
        with client.lock("merge") as lock, raftkv.stoppable(lock, item, claim, save=pytest.fail):
            lose_lease(client, has_ended=False)
    assert (client.queue("shards").length(), client.jobs("x").show("a").state) == (1, "queued")


def test_work_that_is_repeated_after_a_lost_lock_succeeds(client):
    with client.jobs("x").claim() as claim:
        for loses in (True, False):
            with suppress(LockLost), client.lock("merge") as lock, raftkv.stoppable(lock, claim):
                if loses:
                    lose_lease(client)
    assert client.jobs("x").show("a").state == "succeeded"


@pytest.mark.parametrize("checks", [True, False])
def test_a_handler_that_is_set_inside_the_block_does_not_disable_it(checks):
    got = []
    with pytest.raises(SystemExit, match="75"), raftkv.stoppable(save=sys.exit) as check:
        signal.signal(signal.SIGTERM, lambda *_: got.append(1))
        if checks:
            check()
        send()
    assert got == [1]


@pytest.mark.slow
def test_a_signal_that_another_thread_gets_stops_the_work():
    def work():
        time.sleep(0.05)  # It only makes likely that the main thread waits.
        signal.raise_signal(signal.SIGTERM)
        wait_until(check, "the stop")

    with pytest.raises(SystemExit, match="75") as exited, raftkv.stoppable() as check, ThreadPoolExecutor() as pool:
        pool.submit(work).result()
    assert exited.value.__cause__ is None


def test_a_save_that_meets_an_outage_uses_no_attempt(client):
    def save():
        raise raftkv.Unreachable("no member answers")

    with pytest.raises(SystemExit, match="75"), client.jobs("x").claim() as claim, raftkv.stoppable(claim, save=save):
        send()
    assert client.jobs("x").show("a").state == "queued"


def test_a_lease_can_be_needed(client):
    with client.lease(10) as lease, pytest.raises(LockLost), raftkv.stoppable(lease):
        lose_lease(client)


@pytest.mark.slow
def test_a_preempted_grant_saves(raftkv_cluster, client):
    client.pool("p").create({"gpu": 1}, notice=3600)
    with pytest.raises(SystemExit, match="75"), client.pool("p").acquire({"gpu": 1}, max_run=2) as grant:
        with raftkv.stoppable(grant, save=lambda: grant.guard().put("saved", "1")):
            assert grant.preempted.wait(30)
    assert client.get("saved") == b"1"


@pytest.mark.parametrize("fails", [False, True])
def test_a_stop_uses_no_attempt_of_an_item(client, fails):
    queue = client.queue("shards", attempts=1)
    queue.put("shard-7")
    for _ in range(3):
        with pytest.raises(SystemExit), queue.claim(timeout=0) as item, raftkv.stoppable(item):
            send()
    with suppress(ValueError), queue.claim(timeout=0):
        if fails:
            raise ValueError
    with pytest.raises(raftkv.NotAcquired):
        queue.claim(timeout=0)
    assert len(queue.failed()) == len(client.range(prefix="shards/n/").kvs) == fails


@pytest.mark.parametrize(
    ("is_signalled", "raised", "attempts", "outcome"),
    [(False, OSError, 2, ("queued", 1)), (True, SystemExit, 2, ("queued", 0)), (True, SystemExit, 1, ("failed", 1))],
)
def test_an_error_saves_nothing(client, is_signalled, raised, attempts, outcome):
    client.jobs("y").submit("train", job_id="a", attempts=attempts)
    with pytest.raises(raised), client.jobs("y").claim() as claim, raftkv.stoppable(claim, save=pytest.fail):
        if is_signalled:
            send()
        raise OSError("a child was killed")
    assert ((job := client.jobs("y").show("a")).state, job.attempt) == outcome


def test_a_failed_save_is_recorded_and_the_program_still_exits(client):
    with pytest.raises(SystemExit), client.jobs("x").claim() as claim, suppress(Exception):
        with raftkv.stoppable(claim, save=lambda: os.mkdir("")):
            send()
    assert "FileNotFoundError" in client.jobs("x").show("a").error


def test_a_completed_job_is_neither_saved_nor_repeated(client):
    with pytest.raises(SystemExit), client.jobs("x").claim() as claim, raftkv.stoppable(claim, save=pytest.fail):
        send()
        claim.complete()
    assert client.jobs("x").show("a").state == "succeeded"
    with pytest.raises(FencingTokenStale):
        claim.guard().put("late", "")


def test_a_merge_that_returns_at_a_stop_is_not_published_but_a_save_is(client, tmp_path):
    def partial_merge(old, new):
        (tmp_path / new).write_text("87 of 600 parts")
        send()

    def save():
        lock.publish("saved", lambda old, new: (tmp_path / new).write_text("87") and None, folder=tmp_path)

    with pytest.raises(SystemExit, match="75"), client.lock("merge") as lock, raftkv.stoppable(save=save):
        lock.publish("total", partial_merge, folder=tmp_path)
    assert (client.get("total"), (tmp_path / client.get_text("saved")).read_text()) == (None, "87")


@pytest.mark.parametrize(
    "wait",
    [
        lambda kv: kv.queue("idle").claim(),
        lambda kv: kv.jobs("idle").claim(),
        lambda kv: kv.jobs("idle").work(print),
    ],
    ids=["item", "job", "work"],
)
def test_an_idle_worker_stops(client, wait):
    def stop():
        wait_until(lambda: client.get("idle/lookout"), "the worker to be idle")
        send(signal.SIGUSR1)

    with ThreadPoolExecutor() as pool, pytest.raises(SystemExit, match="75"), raftkv.stoppable():
        pool.submit(stop)
        wait(client)


def test_what_cannot_stop_safely_is_refused(client):
    with pytest.raises(RuntimeError, match=r"stoppable\(claim, save"), raftkv.stoppable(save=print):
        with client.jobs("x").claim():
            pytest.fail("the work has begun")
    assert client.jobs("x").show("a").state == "queued"
    with ThreadPoolExecutor() as pool, pytest.raises(RuntimeError, match=r"raftkv\.stoppable\(\)"):
        pool.submit(raftkv.stoppable().__enter__).result()
    with pytest.raises(NotHeld), raftkv.stoppable(client.lock("free")):
        pass
    with pytest.raises(TypeError, match="save="), raftkv.stoppable(print):
        pass
    with pytest.raises(TypeError, match="without arguments"):
        raftkv.stoppable(save=lambda path: None)
    with pytest.raises(TypeError, match="async with"), raftkv.stoppable(save=asyncio.Event().wait):
        pass


async def test_a_second_task_is_refused():
    async def work():
        async with raftkv.stoppable():
            await asyncio.sleep(0)

    first, second = await asyncio.gather(work(), work(), return_exceptions=True)
    assert first is None
    assert "jobs.work" in str(second)


def test_a_merge_that_returns_at_its_own_handler_is_not_published(client, tmp_path):
    def partial_merge(old, new):
        former = signal.signal(signal.SIGTERM, lambda *_: (tmp_path / new).write_text("87 of 600 parts"))
        send()
        signal.signal(signal.SIGTERM, former)

    with pytest.raises(SystemExit, match="75"), client.lock("merge") as lock, raftkv.stoppable(lock):
        lock.publish("total", partial_merge, folder=tmp_path)
    assert client.get("total") is None
    assert signal.set_wakeup_fd(-1) == -1


async def test_an_event_loop_keeps_its_signals():
    loop, got = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR2, got.set)
    try:
        async with raftkv.stoppable():
            send(signal.SIGUSR2)
            await asyncio.wait_for(got.wait(), 60)
        got.clear()
        send(signal.SIGUSR2)
        await asyncio.wait_for(got.wait(), 60)
    finally:
        loop.remove_signal_handler(signal.SIGUSR2)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("way", ["with", "async with", "async def", "task"])
def test_a_save_that_returns_a_future_has_saved_when_that_is_done(way, fails):
    def write():
        time.sleep(0.05)
        if fails:
            raise OSError("full")
        written.append(True)

    async def start():
        return asyncio.wrap_future(pool.submit(write)) if way == "task" else pool.submit(write)

    async def main():
        async with raftkv.stoppable(save=(lambda: pool.submit(write)) if way == "async with" else start):
            send()

    written = []
    with ThreadPoolExecutor() as pool:
        with pytest.raises(SystemExit, match="without a complete save: OSError: full" if fails else "75"):
            if way == "with":
                with raftkv.stoppable(save=lambda: pool.submit(write)):
                    send()
            else:
                asyncio.run(main())
        assert written == [True] * (not fails)


def test_a_save_may_return_any_object_also_where_torch_is_a_mock(monkeypatch):
    class Settings:
        def __getattr__(self, name):
            raise KeyError(name)

    monkeypatch.setitem(sys.modules, "torch", mock.MagicMock())
    with pytest.raises(SystemExit, match=r"^75$"), raftkv.stoppable(save=lambda: {"settings": Settings()}):
        send()
