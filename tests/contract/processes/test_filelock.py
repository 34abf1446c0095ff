"""raftkv.FileLock with the real package filelock: its documented behaviour, and that of a lock of the cluster."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import filelock
import pytest

import raftkv
from raftkv.errors import LockLost, NotHeld
from raftkv.integrations.filelock import lock_name
from tests.contract.support import fork, in_child, start, wait_until

pytestmark = pytest.mark.integration

PAGE = Path(__file__).resolve().parents[3] / "docs" / "integrations.md"
TTL_S = 2.0


@pytest.fixture
def path(healthy, monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    return str(tmp_path / "x.lock")


@pytest.fixture
def short_ttl(monkeypatch):
    """Only for tests that wait for the end of a lease: on a busy machine it can expire under its holder."""
    monkeypatch.setattr(raftkv.FileLock, "ttl", TTL_S)


def test_as_filelock_documents_it(path):
    lock = raftkv.FileLock(path, timeout=0.2)
    other = raftkv.FileLock(path)
    assert isinstance(lock, filelock.BaseFileLock) and lock.lock_file == path
    with lock as entered, lock:
        assert entered is lock and lock.is_locked and lock.lock_counter == 2
    assert not lock.is_locked
    with lock.acquire() as same:
        assert same is lock and lock.lock_counter == 1
        with pytest.raises(filelock.Timeout, match=re.escape(path)):
            other.acquire(timeout=0.1)
        with pytest.raises(filelock.Timeout):
            other.acquire(blocking=False)
        with pytest.raises(filelock.Timeout):
            other.acquire(cancel_check=lambda: True, timeout=30)
        with pytest.raises(RuntimeError, match="Deadlock"):
            other.acquire()
    with other:
        pass
    lock.acquire()
    lock.acquire()
    lock.release(force=True)
    assert not lock.is_locked
    lock.release()
    with raftkv.FileLock(path, is_singleton=True), raftkv.FileLock(path, is_singleton=True) as both:
        assert both.lock_counter == 2
    assert not os.path.exists(path)


@pytest.mark.parametrize("thread_local", [True, False])
def test_threads(path, thread_local):
    """Each thread is an owner, or all are one."""
    lock = raftkv.FileLock(path, thread_local=thread_local, timeout=0.1)

    def take():
        with suppress(filelock.Timeout), lock:
            counts.append(lock.lock_counter)

    counts = []
    with lock:
        thread = threading.Thread(target=take)
        thread.start()
        thread.join()
        assert counts == ([] if thread_local else [2])
        assert lock.lock_counter == 1
    thread = threading.Thread(target=lock.acquire)  # it ends without releasing
    thread.start()
    thread.join()
    lock.release(force=True)
    with raftkv.FileLock(path, timeout=0):
        pass


def test_processes_exclude_each_other(path, tmp_path):
    """Also on a client that was used before the fork."""
    count = tmp_path / "count"
    count.write_text("0")

    def work():
        lock = raftkv.FileLock(path, timeout=60)
        for _ in range(20):
            with lock:
                count.write_text(str(int(count.read_text()) + 1))

    work()
    for result in [start(work) for _ in range(3)]:
        result()
    assert count.read_text() == "80"


def test_a_child_does_not_hold_it(path):
    with raftkv.FileLock(path) as lock:

        def look():
            assert not lock.is_locked
            with pytest.raises(RuntimeError, match="inherited"):
                lock.acquire()
            with pytest.raises(filelock.Timeout):
                raftkv.FileLock(path).acquire(timeout=0)

        in_child(look)
        lock.hold.check()


def test_a_killed_holder(path, kv, short_ttl):
    holder = fork()
    if holder == 0:
        with raftkv.FileLock(path):
            signal.pause()
    (place,) = wait_until(lambda: kv.lock(path).queue(), "the child to hold the lock")
    ttl_s = kv.lease_ttl(place.lease).ttl
    os.kill(holder, signal.SIGKILL)
    os.waitpid(holder, 0)
    assert ttl_s == TTL_S
    with raftkv.FileLock(path, timeout=30):
        assert place.lease not in kv.leases()


def test_a_waiter_keeps_its_place(path, kv):
    """It waits in the queue of `kv.lock` instead of asking again and again, and forks do not wait for it."""
    with kv.lock(path) as lock:
        waiter = threading.Thread(target=lambda: raftkv.FileLock(path).acquire().lock.release())
        waiter.start()

        def has_a_place():
            before = lock.queue()[1:]
            time.sleep(0.3)
            return before == lock.queue()[1:] != []

        wait_until(has_a_place, 10)
        assert in_child(lambda: 7) == 7
    waiter.join()


def test_a_lost_lock(path, kv, short_ttl):
    lock = raftkv.FileLock(path)
    with pytest.raises(NotHeld):
        _ = lock.hold
    lock.acquire()
    assert not lock.hold.lost.is_set()
    kv.lease_revoke(kv.lock(path).queue()[0].lease)
    assert lock.hold.lost.wait(10)
    with pytest.raises(LockLost):
        lock.acquire()
    with pytest.raises(LockLost):
        lock.release()
    with lock:
        lock.hold.guard().put("written", "by the holder")


def test_the_name_is_that_of_the_file(tmp_path, monkeypatch):
    (tmp_path / "data" / "sub").mkdir(parents=True)
    (tmp_path / "link").symlink_to(tmp_path / "data")
    monkeypatch.chdir(tmp_path / "data" / "sub")
    name = os.fsencode(tmp_path / "data" / "x.lock")
    assert {lock_name(path) for path in ("../x.lock", f"{tmp_path}/link/x.lock", f"{tmp_path}//data/./x.lock")} == {
        name
    }
    monkeypatch.setenv("RAFTKV_FILELOCK_ROOT", str(tmp_path / "link"))
    assert lock_name("../x.lock") == b"x.lock"
    assert lock_name("/elsewhere/x.lock") == b"/elsewhere/x.lock"


def test_the_documented_example(path, monkeypatch):
    monkeypatch.setattr(filelock, "FileLock", filelock.FileLock)
    folder = os.path.dirname(path)
    (example,) = re.findall(r"```python\n(# pip install '\.\[filelock\]'.*?)```", PAGE.read_text(), re.DOTALL)
    assert example.count("\n") <= 20
    exec(example.replace("/shared", folder), {})
    assert filelock.FileLock is raftkv.FileLock
    assert Path(folder, "results.csv").read_text() == "7,0.93\n"


def test_without_the_package():
    program = """
import sys
import raftkv
assert "filelock" not in sys.modules
sys.modules["filelock"] = None
help(raftkv)
print("helped")
from raftkv import FileLock
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert ran.stdout.endswith("helped\n")
    assert "pip install '.[filelock]'" in ran.stderr.splitlines()[-1], ran.stderr
