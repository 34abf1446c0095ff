"""A client that was used before its process is forked in C: by real uWSGI, and through ctypes."""

import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from raftkv_jepsen.clients import copies
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.nemesis.copies import check_answers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

# `Process` kills only the master, and uWSGI needs `--no-orphans` to end its workers then.
UWSGI = (sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", "--no-orphans")
REQUESTS = 60
APPLICATION = """
import os
import raftkv

kv = raftkv.Client(timeout=30)
kv.increment("uwsgi/starts")

def application(environ, start_response):
    number = environ["QUERY_STRING"]
    kv.put(f"uwsgi/orders/{number}", number)
    with kv.lock("uwsgi/lock") as lock:
        count = int(kv.get("uwsgi/count") or 0) + 1
        lock.guard().put("uwsgi/count", str(count))
    start_response("200 OK", [])
    return [f"{os.getpid()} {count} {kv.get_text(f'uwsgi/orders/{number}')}".encode()]
"""


@pytest.mark.parametrize("threads", [1, pytest.param(3, marks=pytest.mark.long)])
def test_workers_lose_no_write_and_share_no_lock(kv, start, tmp_path, threads):
    pytest.importorskip("pyuwsgi", reason="pyuwsgi is not installed: make setup")
    kv.delete_prefix("uwsgi/")
    (tmp_path / "web.py").write_text(APPLICATION)
    with closing(PortReservations()) as ports:
        port = ports.take()
        options = f"--http-socket 127.0.0.1:{port} --module web --master --processes 3 --threads {threads}".split()
        server = start(*UWSGI, *options, "--enable-threads")
        wait_until(lambda: "spawned uWSGI worker 3" in server.log_text(), "the workers", seen=server.log_text)

        def request(number):
            with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
                connection.request("GET", f"/?{number}")
                return [int(word) for word in connection.getresponse().read().split()]

        with ThreadPoolExecutor(8) as clients:
            workers, counts, read = zip(*clients.map(request, range(REQUESTS)), strict=True)
    assert "can hang" not in server.log_text(), "the master has started no thread"
    assert len(set(workers)) > 1 and kv.get("uwsgi/starts") == b"1", "the workers are copies of one process"
    assert sorted(counts) == list(range(1, REQUESTS + 1))
    assert list(read) == list(range(REQUESTS)) and kv.count("uwsgi/orders/") == REQUESTS


def test_children_of_ctypes_and_restored_snapshots_lose_no_write(kv, start, tmp_path):
    program = start(sys.executable, "-m", copies.__name__, "copied", "4")
    wait_until(lambda: int(kv.get("copied") or 0) >= 100, "the copies to write", seen=program.log_text)
    (tmp_path / "copied").touch()
    assert program.wait_exit(60) == 0, program.log_text()
    answers = program.log_text().split()
    check_answers(answers)
    assert len(answers) - answers.count(copies.UNKNOWN) <= int(kv.get("copied")) <= len(answers)


@pytest.mark.parametrize(
    ("option", "warns"),
    [
        ("--enable-threads", True),
        ("--py-call-uwsgi-fork-hooks", False),
        pytest.param("--lazy-apps", False, marks=pytest.mark.long),
    ],
)
def test_a_thread_in_the_master_is_warned_of_unless_uwsgi_forks_safely(start, tmp_path, option, warns):
    pytest.importorskip("pyuwsgi", reason="pyuwsgi is not installed: make setup")
    (tmp_path / "web.py").write_text(
        "import raftkv\nsettings = raftkv.Client(timeout=30).follow('uwsgi-settings/')\n"
        "print('has read', len(settings))\napplication = print\n"
    )
    server = start(*UWSGI, "--socket", "web.sock", "--module", "web", "--master", option)
    server.wait_logged("has read 0")
    server.wait_logged("spawned uWSGI worker 1")
    # A worker that was forked beside a thread can hang, and would then outlive its master.
    os.kill(int(re.search(r"spawned uWSGI worker 1 \(pid: (\d+)", server.log_text())[1]), signal.SIGKILL)
    assert server.log_text().count("--py-call-uwsgi-fork-hooks or --lazy-apps") == warns
