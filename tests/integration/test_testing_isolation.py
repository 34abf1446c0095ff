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
"""

TESTS = """
import asyncio, subprocess, sys, threading
from concurrent.futures import Future
import pytest, raftkv
import app

twice = pytest.mark.parametrize("time", range(2))
go_on, refused = threading.Event(), Future()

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

def test_a_thread_is_left_running(raftkv_cluster):
    def late():
        go_on.wait()
        try:
            refused.set_result(app.kv.delete_prefix("app/"))
        except raftkv.RaftKVError as error:
            refused.set_result(error)
    threading.Thread(target=late, daemon=True).start()

def test_the_real_one_afterwards():
    assert app.kv.get("app/precious") == b"kept"
    go_on.set()
    assert isinstance(refused.result(60), raftkv.ClientClosed)
    assert app.kv.start(lambda kv: kv.get("app/precious")).result() == b"kept"
    with pytest.raises(raftkv.ClientClosed):
        app.made_later[0].get("app/precious")

def test_a_real_file_lock():
    assert app.kv.get_kv("app/precious").mod_revision == app.kv.range(prefix="app/").revision, "nothing was written"
    with raftkv.FileLock("/app.lock"):
        assert app.kv.lock("/app.lock").queue()
"""


def test_the_tests_of_a_program_leave_its_cluster_alone(kv, start, tmp_path):
    kv.put("app/precious", "kept")
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["raftkv.testing"]\n')
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "test_app.py").write_text(TESTS)
    run = start(sys.executable, "-m", "pytest", "-q", "--rootdir", str(tmp_path), str(tmp_path / "test_app.py"))
    assert run.wait_exit(200) == 0, run.log_text()
    assert "14 passed" in run.log_text()
    assert [pair.key for pair in kv.range(prefix="app/").kvs] == [b"app/precious"]
