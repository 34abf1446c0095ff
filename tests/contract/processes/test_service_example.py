"""examples/service under real web servers: through a killed leader of the cluster, and of the service."""

import json
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.contract.snippets import PROJECT, snippets
from tests.contract.support import PortReservations, wait_until

pytestmark = pytest.mark.integration

FOLDER = PROJECT / "examples" / "service"
SERVERS = {
    "uvicorn": "-m uvicorn --app-dir {folder} --port {port} service:app",
    "gunicorn": "-m gunicorn --no-control-socket --chdir {folder} -b 127.0.0.1:{port} --threads 4 flask_service:app",
    "pyuwsgi": "-c __import__('pyuwsgi').run() --no-orphans --chdir {folder} --http-socket 127.0.0.1:{port} --master "
    "--processes 2 --threads 4 --lazy-apps --die-on-term --stats {stats} --module flask_service:app",
}


def request(port, method, path):
    """The status and the body, or None while the server does not listen."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        try:
            connection.request(method, path)
        except ConnectionRefusedError:
            return None
        response = connection.getresponse()
        return response.status, json.loads(response.read())


def are_workers_idle(stats):
    """Asks the stats socket of uWSGI."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(stats))
        with connection.makefile("rb") as answer:
            return all(worker["status"] == "idle" for worker in json.load(answer)["workers"])


@pytest.mark.parametrize(
    "server", [pytest.param(name, marks=() if name == "uvicorn" else pytest.mark.long) for name in SERVERS]
)
def test_two_instances(healthy, kv, start, server, tmp_path):
    def stop(number):
        # A worker of uWSGI is busy for a moment after its answer, and a busy one runs no exit handlers.
        if server == "pyuwsgi":
            wait_until(lambda: are_workers_idle(tmp_path / str(ports[number])), "idle workers")
        instances[number].send(signal.SIGTERM)
        instances[number].wait_exit(30)

    pytest.importorskip(server, reason=f"{server} is not installed: make setup")
    kv.delete_prefix("models/7")
    kv.put("config/wait", "60")
    election = kv.election("scheduler")
    with closing(PortReservations()) as reserved, ThreadPoolExecutor(4) as clients:
        ports, instances = [reserved.take(), reserved.take()], []
        for port in ports:
            words = SERVERS[server].format(folder=FOLDER, port=port, stats=tmp_path / str(port)).split()
            instances.append(start(sys.executable, *words))
            wait_until(lambda: request(port, "GET", "/status"), "the service", seen=instances[-1].log_text)  # noqa: B023
            leader = wait_until(election.leader, "a leader")
        merges = [clients.submit(request, ports[number % 2], "POST", f"/merge/7/{number}") for number in range(60)]
        merges[10].result()
        healthy.leader().kill()
        answers = [merge.result() for merge in merges]
        versions = [body["version"] for status, body in answers if status == 200]
        assert {status for status, _ in answers} <= {200, 503}
        assert len(set(versions)) == len(versions) > 50
        repeated = [request(ports[0], "POST", f"/merge/7/{number}") for number in range(60)]
        assert all(
            first == second for first, second in zip(answers, repeated, strict=True) if first[0] == second[0] == 200
        )
        assert int(kv.get("models/7")) == len(kv.get_prefix("models/7/merged/")) <= 60

        # A lease lasts for six seconds at least, so only a resignation passes.
        stop(0)
        assert election.leader().token > leader.token
        assert "Traceback" not in instances[0].log_text() and "was lost" not in instances[0].log_text()
        rounds = kv.get_kv("rounds")
        kv.wait("rounds", until="changed", after=rounds.mod_revision)
        assert request(ports[1], "POST", "/merge/7/last")[0] == 200
        stop(1)
        assert election.leader() is None


def test_uvicorn_releases_what_the_client_of_a_module_holds(kv, start, tmp_path):
    pytest.importorskip("uvicorn", reason="uvicorn is not installed: make setup")
    (tmp_path / "web.py").write_text(
        "import raftkv\nraftkv.Client().lock('of-a-module', ttl=600).acquire()\nasync def app(*_): pass\n"
    )
    server = start(sys.executable, "-m", "uvicorn", "web:app", "--uds", "web.sock")
    server.wait_logged("running on")
    server.send(signal.SIGTERM)
    assert server.wait_exit(30) == -signal.SIGTERM
    assert not kv.lock("of-a-module").locked()


@pytest.mark.long
def test_the_tests_of_the_example():
    pytest.importorskip("fastapi", reason="fastapi is not installed: make setup")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-c", "/dev/null", "--rootdir", ".", "."]
    ran = subprocess.run(command, cwd=FOLDER, capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran.stdout


def test_the_manual_shows_it():
    source = (FOLDER / "service.py").read_text()
    assert len(source.splitlines()) < 100
    (shown,) = snippets("docs/programs.md")
    assert source.endswith(shown)
