"""Forked and spawned processes: a child neither ends nor uses what its parent holds, and works with connections,
sessions and leases of its own.
"""

import multiprocessing
import os
import threading
import time
from collections import Counter
from contextlib import ExitStack

import pytest

import raftkv
from raftkv.errors import NotAcquired, NotHeld, RaftKVError
from tests.support.forked import fork, in_child, start
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

TTL_S = 20.0  # no lease expires because the machine is busy
SHORT_TTL_S = 3.0


def only_here(call):
    """The call, which does nothing in a child."""
    process_id = os.getpid()
    return lambda: call() if os.getpid() == process_id else None


def claimed_item(kv, stack):
    queue = stack.enter_context(kv.queue("fork-items", ttl=TTL_S))
    queue.put("item")
    return queue.claim(10)


def claimed_job(kv, stack):
    jobs = stack.enter_context(kv.jobs("fork-jobs", ttl=TTL_S))
    jobs.submit("job")
    return jobs.claim(10)


def granted(kv, stack):
    pool = kv.pool("fork-pool")
    pool.create({"gpu": 1})
    stack.callback(only_here(pool.delete))
    return pool.acquire({"gpu": 1}, ttl=TTL_S)


def elected(kv, stack):
    election = kv.election("fork-leader", ttl=TTL_S)
    election.campaign("parent")
    stack.callback(only_here(election.resign))
    return election


def joined(kv, stack):
    group = kv.group("fork-group", ttl=TTL_S)
    group.join("parent")
    return group


def on_a_lease_of_the_program(kv, stack):
    return kv.lock("fork-own", lease=stack.enter_context(kv.lease(TTL_S)))


HOLDINGS = {
    "lease": lambda kv, stack: kv.lease(TTL_S),
    "lock": lambda kv, stack: kv.lock("fork", ttl=TTL_S),
    "lock on a lease of the program": on_a_lease_of_the_program,
    "reader's lock": lambda kv, stack: kv.lock("fork-shared", ttl=TTL_S, shared=True),
    "semaphore": lambda kv, stack: kv.semaphore("fork-seats", 1, ttl=TTL_S),
    "double barrier": lambda kv, stack: kv.double_barrier("fork-start", 1, ttl=TTL_S),
    "item": claimed_item,
    "job": claimed_job,
    "grant": granted,
    "election": elected,
    "group": joined,
}
USES = {
    "lease": [lambda held: held.revoke()],
    "double barrier": [lambda held: held.leave()],
    "item": [lambda held: held.ack(), lambda held: held.nack(), lambda held: held.guard()],
    "job": [
        lambda held: held.heartbeat("half"),
        lambda held: held.complete(),
        lambda held: held.fail("no"),
        lambda held: held.nack(),
        lambda held: held.guard(),
    ],
    "grant": [lambda held: held.release(), lambda held: held.guard()],
    "election": [lambda held: held.resign(), lambda held: held.proclaim("child"), lambda held: held.guard()],
    "group": [lambda held: held.leave(), lambda held: held.update("child")],
}
USES_OF_A_LOCK = [lambda held: held.release(), lambda held: held.guard(), lambda held: held.token]


@pytest.mark.parametrize("name", HOLDINGS)
def test_a_child_neither_ends_nor_uses_what_its_parent_holds(kv, name):
    """Whether it leaves the parent's blocks by sys.exit, closes the client, or tries to use the object."""

    def tell(held):
        """In the child: what each use says, and what the object reports."""
        told = []
        for use in USES.get(name, USES_OF_A_LOCK):
            try:
                told.append(repr(use(held)))
            except NotHeld as error:
                told.append(error.message)
        return told, held.lost.is_set(), held.lost.wait(60), getattr(held, "valid_for", 0)

    parent = os.getpid()
    child = None
    try:
        with kv, ExitStack() as stack:
            manager = HOLDINGS[name](kv, stack)
            held = stack.enter_context(manager) if hasattr(manager, "__enter__") else manager
            keys = {key.key: key.create_revision for key in kv.get_prefix("fork") + kv.get_prefix("raftkv.pools/g/")}
            leases = kv.leases()
            told, lost, waited, valid_for = in_child(lambda: tell(held))
            assert all("belongs to the parent process" in message for message in told), told
            assert (lost, waited, valid_for) == (True, True, 0)
            child = fork()
            if child == 0:
                raise SystemExit
            assert os.waitpid(child, 0)[1] == 0
            now = {key.key: key.create_revision for key in kv.get_prefix("fork") + kv.get_prefix("raftkv.pools/g/")}
            assert now == keys
            assert kv.leases() == leases
            assert not held.lost.is_set()
    except SystemExit:
        os._exit(0 if child == 0 else 1)
    finally:
        if os.getpid() != parent:
            os._exit(1)
    with raftkv.Client(kv.endpoints) as other:
        assert not other.leases(), "the parent has ended everything"


def test_a_child_that_reaches_the_end_of_the_block_is_told(kv):
    def fall_out():
        lock.__exit__(None, None, None)

    with kv.lock("fork-end", ttl=TTL_S) as lock:
        with pytest.raises(AssertionError, match="NotHeld: lock 'fork-end' belongs to the parent process"):
            in_child(fall_out)
        lock.check()


def test_a_child_writes_under_a_guard_that_its_parent_prepared(kv):
    with kv.lock("fork-guard", ttl=TTL_S) as lock:
        mine = lock.guard()
        in_child(lambda: mine.put("fork-guarded", "child"))
        assert kv.get("fork-guarded") == b"child"
    with pytest.raises(AssertionError, match="FencingTokenStale"):
        in_child(lambda: mine.put("fork-guarded", "late"))


def test_a_lock_outlives_its_ttl_while_children_come_and_go(kv):
    with kv.lock("fork-long", ttl=SHORT_TTL_S) as lock:
        ends_at = time.monotonic() + 1.5 * SHORT_TTL_S
        while time.monotonic() < ends_at:
            in_child(lambda: kv.get("k"))
            time.sleep(0.1)
        with pytest.raises(NotAcquired):
            kv.lock("fork-long").acquire(0)
        lock.check()


def test_a_child_acquires_the_lock_of_its_parent_like_any_other_owner(kv):
    """With the same object, also a re-entrant one, whose thread has the same id in the child."""
    lock = kv.lock("fork-again", ttl=TTL_S, reentrant=True)

    def acquire_and_release(timeout):
        try:
            with_token = lock.acquire(timeout)
        except NotAcquired:
            return None
        assert lock.held and not lock.lost.is_set() and lock.valid_for > 0
        lock.release()
        return with_token

    with lock:
        assert in_child(lambda: acquire_and_release(0)) is None
        result = start(lambda: acquire_and_release(60))
        wait_until(lambda: len(lock.queue()) == 2, "the child to wait")
        token = lock.token
    assert result() > token


def test_preforked_workers_share_a_jobs_object(kv):
    """Each job is handed out once, also while the parent holds one, and when a worker exits."""
    with kv.jobs("preforked", ttl=TTL_S) as jobs, kv.queue("preforked-items", ttl=TTL_S) as queue:
        jobs.submit("parent's", job_id="parent's")
        claim = jobs.claim(10)
        for number in range(12):
            jobs.submit("work", job_id=str(number))
            queue.put(str(number))

        def work():
            done = []
            with jobs, queue:
                while True:
                    try:
                        with jobs.claim(0) as mine:
                            done.append((mine.id, mine.job.attempt))
                        with queue.claim(10) as item:
                            done.append((item.value, item.attempt))
                    except NotAcquired:
                        return done, jobs._async._worker

        results = [result() for result in [start(work) for _ in range(3)]]
        done = Counter(entry for part, _ in results for entry in part)
        assert done == Counter(
            [(str(number), 1) for number in range(12)] + [(b"%d" % number, 1) for number in range(12)]
        )
        assert len({worker for _, worker in results}) == 3, "each has its own name in the history"
        claim.heartbeat("still mine")
        claim.complete()


def test_writes_of_parent_and_children_are_done_exactly_once(kv):
    """Threads of each child write at the same time, from its first moment; no two processes share a session."""

    def count():
        threads = [threading.Thread(target=lambda: [kv.increment("fork-n") for _ in range(20)]) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return kv._kv_engine._dispatcher._sessions.current.id

    kv.put("fork-n", "0")
    stop = threading.Event()
    written = []

    def keep_writing():
        while not stop.is_set():
            written.append(kv.increment("fork-n"))

    writer = threading.Thread(target=keep_writing)
    writer.start()
    sessions = [result() for result in [start(count) for _ in range(4)]]
    stop.set()
    writer.join()
    assert len({*sessions, kv._kv_engine._dispatcher._sessions.current.id}) == 5
    assert int(kv.get("fork-n")) == 4 * 4 * 20 + len(written)


def test_a_watch_goes_on_in_parent_and_child(kv):
    """Each has all events, from where it was at the fork."""
    with kv.watch(prefix="fork-watch/") as watch:
        kv.put("fork-watch/0", "")
        assert next(watch).key == b"fork-watch/0"
        result = start(lambda: [next(watch).key for _ in range(20)])
        for number in range(1, 21):
            kv.put(f"fork-watch/{number}", "")
        wanted = [b"fork-watch/%d" % number for number in range(1, 21)]
        assert [next(watch).key for _ in range(20)] == wanted
        assert result() == wanted


def test_a_rendezvous_goes_on_in_a_child(kv):
    with kv.rendezvous("forked", 0, ttl=TTL_S, timeout=60) as store:
        store.set("parent", "1")

        def take_part():
            with store:
                store.set("child", store.get("parent"))
                return store.token

        assert in_child(take_part) == store.token
        assert store.get("child") == b"1"


def work_in_a_process(kv, lock, answers):
    """The arguments are inherited, or pickled: the child holds nothing in either case."""
    assert not lock.held
    kv.increment("fork-mp-n")
    try:
        lock.acquire(0)
    except RaftKVError as error:
        answers.put(error.code)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing(kv, method):
    context = multiprocessing.get_context(method)
    with kv.lock("fork-mp", ttl=TTL_S) as lock:
        answers = context.Queue()
        processes = [context.Process(target=work_in_a_process, args=(kv, lock, answers)) for _ in range(2)]
        for process in processes:
            process.start()
        assert [answers.get(timeout=60) for _ in processes] == ["not_acquired"] * 2
        for process in processes:
            process.join()
        assert [process.exitcode for process in processes] == [0, 0]
        lock.check()
