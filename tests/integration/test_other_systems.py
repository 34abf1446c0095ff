"""The client and the command line on Windows and macOS, and `raftkv dev` on macOS, as far as Linux can show it: without
what those systems do not have.
"""

import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from raftkv_jepsen.machines.process import raftkv_environment
from tests.contract.processes.dev_process import Dev, is_raftkv
from tests.contract.support import RAFTKV, PortReservations, Process, wait_until

pytestmark = pytest.mark.integration

PROGRAM = Path(__file__).with_name("other_system.py")

BLOCKING = """
import raftkv, sys
with raftkv.Client() as kv:
    kv.put("code", "v")
    with kv.lock("code") as lock:
        assert lock.valid_for > 0 and not lock.lost.is_set()
        lock.guard().put("code", "w")
    with kv.watch("code", start_revision=1) as watch:
        assert next(watch).value == b"v"
    with kv.jobs(f"code-{sys.platform}") as jobs:
        jobs.submit("x", job_id="a")
        with jobs.claim() as claim:
            claim.complete("done")
        assert jobs.show("a").result == "done"
    assert kv.get("code") == b"w"
"""
ASYNCIO = """
import asyncio, raftkv
async def main():
    async with raftkv.connect() as kv:
        await kv.put("code", "v")
        async with kv.lock("code") as lock:
            assert lock.valid_for > 0 and not lock.lost.is_set()
            await lock.guard().put("code", "w")
        async with kv.watch("code", start_revision=1) as watch:
            assert (await anext(watch)).value == b"v"
        assert await kv.get("code") == b"w"
asyncio.run(main())
"""


@pytest.fixture(params=["win32", "darwin"])
def run(healthy, request):
    """Runs a program as on that system. Returns its exit code, output and errors."""

    def run(*words):
        words = [sys.executable, str(PROGRAM), request.param, *words]
        environment = raftkv_environment({"RAFTKV_ENDPOINTS": healthy.endpoints, "RAFTKV_DEBUG": "1"})
        ran = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=60)
        return ran.returncode, ran.stdout, ran.stderr

    run.system = request.param
    return run


@pytest.mark.parametrize("code", [BLOCKING, ASYNCIO], ids=["blocking", "asyncio"])
def test_the_client(run, code):
    assert run("code", code) == (0, "", "")


@pytest.mark.long
def test_the_command_line(run):
    def raftkv(*words):
        return run("raftkv", *words)

    assert raftkv("put", "k", "v") == (0, "OK\n", "")
    assert raftkv("get", "k") == (0, "v\n", "")
    code, changes, errors = raftkv("watch", "k", "--rev", "1", "--limit", "1")
    assert (code, "v" in changes, errors) == (0, True, "")
    assert raftkv("del", "k") == (0, "1\n", "")
    assert raftkv("status")[::2] == (0, "")


@pytest.mark.long
def test_a_command_that_holds_a_lock(run):
    def hold(text, ttl="60"):
        return run("raftkv", "lock", "merge", "--ttl", ttl, "--", sys.executable, "-c", text)

    assert hold("import os; print(os.environ['RAFTKV_LOCK_NAME'])") == (0, "merge\n", "")
    assert hold("import sys; sys.exit(7)") == (7, "", "")
    # It ends the lock that it runs under.
    revoke = "import os, raftkv, time; kv = raftkv.Client(); kv.delete(os.environ['RAFTKV_LOCK_KEY']); "
    revoke += "[kv.lease_revoke(lease) for lease in kv.leases()]; time.sleep(50)"
    code, _, error = hold(revoke, ttl="3")
    assert (code, "lock_lost" in error) == (1, True)


@pytest.mark.long
def test_a_command_that_does_a_job(run):
    queue = "--queue", run.system
    assert run("raftkv", "job", "submit", "text", "--id", "a", *queue) == (0, "a\n", "")
    work = (
        "import os; open(os.environ['RAFTKV_JOB_RESULT_FILE'], 'w').write(open(os.environ['RAFTKV_JOB_FILE']).read())"
    )
    assert run("raftkv", "job", "claim", *queue, "--", sys.executable, "-c", work) == (0, "", "")
    code, shown, _ = run("raftkv", "job", "show", "a", *queue)
    assert (code, "succeeded" in shown, "result: text" in shown) == (0, True, True), shown


@pytest.mark.parametrize("verb", ["serve --name n1 --data-dir data --initial-cluster n1=127.0.0.1:1", "dev --port 0"])
@pytest.mark.parametrize("run", ["win32"], indirect=True)
def test_members_do_not_run_on_windows(run, verb, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, _, error = run("raftkv", *verb.split())
    assert (code, "members need Linux" in error, error.count("\n")) == (1, True, 1), error
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_the_other_verbs_work_or_name_the_system_that_they_need(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    on_windows = "needs Linux or macOS" * (run.system == "win32")
    needs = {
        "snapshot save backup": on_windows,
        "snapshot status backup": on_windows,
        "snapshot restore backup --data-dir data --name n1": "needs Linux:",
        "recover --data-dir data": "needs Linux:",
        "doctor --data-dir data": "needs Linux:",
        "bench get --keys 10 --seconds 0.1 --in-flight 1": on_windows,
        f"job submit --here --queue here-{run.system} true": on_windows,
        "job list --active": "",
        **dict.fromkeys(["torch-proxy --run-id a", "job work --logs logs"] if on_windows else [], on_windows),
    }
    for line, text in needs.items():
        code, _, error = run("raftkv", *line.split())
        assert (code, text in error) == (bool(text), True), (line, error)
        assert error.count("\n") == 1 or not text


@pytest.mark.long
def test_raftkv_dev_on_macos(tmp_path, request):
    path = os.pathsep.join([str(PROGRAM.with_name("as_macos")), raftkv_environment({})["PYTHONPATH"]])
    # With `--port 0`, it would avoid the ephemeral ports of macOS, and take ones that Linux gives to any connection.
    ports = PortReservations()
    request.addfinalizer(ports.close)
    port = str(ports.take_consecutive(6))
    words = ["env", f"PYTHONPATH={path}", *RAFTKV, "dev", "--port", port, "--data-dir", str(tmp_path / "data")]

    def start(name):
        process = Process(words, tmp_path / f"{name}.log", stdout_path=tmp_path / name)
        request.addfinalizer(process.kill)
        return Dev(process, tmp_path / name).wait_ready()

    dev = start("first")
    dev.put("k", "v")
    assert dev.get("k") == b"v"
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{dev.members[0][2]}/metrics", timeout=60) as answer:
        figures = dict(re.findall(r"^os_fd_(\w+) (\S+)$", answer.read().decode(), re.MULTILINE))
    assert 0 < float(figures["used"]) < 256 < float(figures["limit"])
    assert dev.end() == 0
    log = (tmp_path / "data" / "n1" / "log").read_text()
    assert "for development only" in log and "Traceback" not in log

    dev = start("second")
    assert dev.get("k") == b"v"
    dev.process.send(signal.SIGKILL)
    wait_until(lambda: not any(is_raftkv(pid) for _, pid, _, _ in dev.members), "the members to end with their parent")
