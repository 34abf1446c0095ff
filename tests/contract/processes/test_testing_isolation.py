"""No call of a test with `raftkv_cluster` reaches the real cluster of the program under test."""

import sys

import pytest

pytestmark = pytest.mark.integration

APP = """
import raftkv

kv = raftkv.Client(timeout=20)
kv.get("connected")
kv.start(lambda kv: kv.get("connected")).result()
akv = raftkv.connect()
lock, jobs, queue, put = kv.lock("app/lock"), kv.jobs("app/jobs"), kv.queue("app/queue"), kv.put
closed = raftkv.Client()
closed.close()
made_later = []
kv.put("config/a", "real")
read, unread, afollowed = kv.follow("config/"), kv.follow("config/"), akv.follow("config/")
changes = read.changes()
next(changes)
"""

TESTS = """
import asyncio, multiprocessing, operator, os, subprocess, sys, threading
from concurrent.futures import Future, ThreadPoolExecutor
import pytest, raftkv
import app

twice = pytest.mark.parametrize("time", range(2))
go_on, refused, refused_new = threading.Event(), Future(), Future()
shared_threads = ThreadPoolExecutor(1)

@pytest.fixture(scope="module")
def earlier_processes():
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        yield pool

@pytest.fixture(autouse=True)
def clean(request):
    if "real" not in request.node.name:
        app.kv.delete_prefix("app/")
    yield
    if "real" not in request.node.name and "closes" not in request.node.name:
        app.kv.delete_prefix("app/")

@twice
def test_clients_of_a_module(raftkv_cluster, monkeypatch, time):
    monkeypatch.undo()
    assert app.kv.get("written") is None
    app.put("written", "1")
    app.kv.start(lambda kv: kv.append("written", "2")).result()
    asyncio.run(app.akv.append("written", "3"))
    assert raftkv.Client().get("written") == b"123"
    with pytest.raises(raftkv.ClientClosed):
        app.closed.get("written")

@twice
def test_recipes_of_a_module(raftkv_cluster, time):
    with app.lock:
        for number in range(3):
            job = app.jobs.submit("x", run_limit=60)
            with app.jobs.claim(5) as claim:
                assert claim.id == job.id
            app.queue.put("x")
            app.queue.claim(5).ack()
            raftkv_cluster.advance(100)

@twice
def test_a_client_that_the_first_test_makes(raftkv_cluster, time):
    app.made_later = app.made_later or [raftkv.Client()]
    assert app.made_later[0].increment("count") == 1

@twice
def test_a_program_that_closes_its_client(raftkv_cluster, time):
    with app.kv:
        app.kv.put("written", "1")

@twice
def test_file_locks(raftkv_cluster, time):
    with raftkv.FileLock("/app.lock"):
        assert raftkv.Client().lock("/app.lock").queue()

def test_a_process_is_refused(raftkv_cluster):
    program = "import raftkv; raftkv.Client().delete_prefix('app/')"
    assert "ConfigError" in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr

def test_copied_endpoints_are_refused(raftkv_cluster):
    program = "import raftkv; raftkv.Client().delete_prefix('app/')"
    copied = {name: os.environ[name] for name in ("RAFTKV_ENDPOINTS", "PYTHONPATH") if name in os.environ}
    assert b"were copied" in subprocess.run([sys.executable, "-c", program], env=copied, capture_output=True).stderr

def test_pickled_clients_are_refused(earlier_processes, raftkv_cluster):
    for thing, call in [(app.kv, ("delete_prefix", "app/")), (app.queue, ("put", "x"))]:
        with pytest.raises(raftkv.ConfigError, match="pickled during a test"):
            earlier_processes.apply_async(operator.methodcaller(*call), [thing]).get(60)

@twice
def test_followed_keys_of_a_module(raftkv_cluster, time):
    app.kv.put("config/b", str(time))
    for followed in (app.read, app.unread):
        assert followed == {b"config/b": b"%d" % time}
    news = app.read.changes()
    next(news)
    app.kv.put("config/c", "")
    assert next(news) == {b"config/c"}

    async def follow():
        with pytest.raises(raftkv.InvalidRequest, match="await it"):
            app.afollowed.copy()
        assert (await app.afollowed)["config/b"] == b"%d" % time
    asyncio.run(follow())

def test_a_thread_is_left_running(raftkv_cluster):
    def late(client, outcome):
        go_on.wait()
        try:
            outcome.set_result(client().delete_prefix("app/"))
        except raftkv.RaftKVError as error:
            outcome.set_result(error)
    threading.Thread(target=late, args=(lambda: app.kv, refused), daemon=True).start()
    threading.Thread(target=late, args=(raftkv.Client, refused_new), daemon=True).start()
    shared_threads.submit(app.kv.get, "a").result()

def test_the_real_one_afterwards():
    assert app.kv.get("app/precious") == b"kept"
    go_on.set()
    assert isinstance(refused.result(60), raftkv.ClientClosed)
    assert isinstance(refused_new.result(60), raftkv.ClientClosed)
    with pytest.raises(raftkv.ClientClosed, match="started during a test.*a pool of their own"):
        shared_threads.submit(app.kv.get, "a").result()
    assert app.kv.start(lambda kv: kv.get("app/precious")).result() == b"kept"
    with pytest.raises(raftkv.ClientClosed):
        app.made_later[0].get("app/precious")

def test_a_real_file_lock():
    assert app.kv.get_kv("config/a").mod_revision == app.kv.range(prefix="app/").revision, "nothing was written"
    with raftkv.FileLock("/app.lock"):
        assert app.kv.lock("/app.lock").queue()

def test_real_followed_keys_and_pickles(earlier_processes):
    assert app.read == app.unread == {b"config/a": b"real"}
    app.kv.delete("config/a")
    assert next(app.changes) == {b"config/a"}, "an iteration has stayed on its cluster"
    assert earlier_processes.apply_async(operator.methodcaller("get", "app/precious"), [app.kv]).get(60) == b"kept"
"""


@pytest.mark.long
def test_the_tests_of_a_program_leave_its_cluster_alone(kv, start, tmp_path):
    kv.put("app/precious", "kept")
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["raftkv.testing"]\n')
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "test_app.py").write_text(TESTS)
    run = start(sys.executable, "-m", "pytest", "-q", "--rootdir", str(tmp_path), str(tmp_path / "test_app.py"))
    assert run.wait_exit(200) == 0, run.log_text()
    assert "19 passed" in run.log_text()
    assert [pair.key for pair in kv.range(prefix="app/").kvs] == [b"app/precious"]
