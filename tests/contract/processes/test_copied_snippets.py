"""The snippets for programmers lose no work and report no success when they fail, are interrupted or run again."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing

import pytest

import raftkv
from tests.contract.snippets import PROJECT
from tests.contract.support import PortReservations

pytestmark = pytest.mark.integration
needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")


def block(page, word):
    blocks = re.findall(r"```\w+\n(.*?)```", (PROJECT / "docs" / page).read_text(), re.DOTALL)
    (code,) = (code for code in blocks if word in code)
    return code


def shell(script, folder, **variables):
    environment = {**os.environ, "no_proxy": "*", **variables}
    return subprocess.run(["sh", "-c", script], cwd=folder, env=environment, capture_output=True, timeout=60)


def interrupt(*_):
    raise KeyboardInterrupt


@pytest.mark.parametrize("arrivals", [[], ["new"]])
def test_the_next_run_finishes_the_keys_that_were_taken(kv, arrivals):
    _, worker = block("client.md", "kv.take").replace("3600", "0").split("\n", 1)
    kv.put("inbox/1", "old")
    with pytest.raises(KeyboardInterrupt):
        exec(worker, {"kv": kv, "print": interrupt})
    for text in arrivals:
        kv.put("inbox/1", text)
    done = []
    for _ in range(1 + len(arrivals)):
        exec(worker, {"kv": kv, "print": lambda key, text: done.append(text)})
    assert done == ["old", *arrivals]
    assert not kv.get_prefix("doing/")


def test_a_worker_that_has_lost_its_lease_fails(kv):
    def work_a_little():
        kv.lease_revoke(kv.get_kv("worker/7").lease)
        assert names["lease"].lost.wait(60)

    names = {"kv": kv, "work_a_little": work_a_little, "raftkv": raftkv}
    with pytest.raises(raftkv.LockLost):
        exec(block("client.md", "kv.lease").replace("lease(10)", "lease(3)"), names)


def test_a_lock_without_a_block_is_released_after_an_exception(kv):
    with pytest.raises(KeyboardInterrupt):
        exec(block("recipes.md", "blocking=False"), names := {"kv": kv, "print": interrupt})
    assert not names["lock"].locked()


def test_a_write_that_has_failed_is_not_hidden():
    with closing(PortReservations()) as ports, raftkv.Client(f"127.0.0.1:{ports.take()}", timeout=0.1) as kv:
        code = block("client.md", "may_have_happened").replace("timeout=60", "timeout=0.1")
        with pytest.raises(raftkv.RaftKVError):
            exec(code, {"kv": kv, "raftkv": raftkv})


@pytest.mark.parametrize("fault", ["held", "lost"])
def test_a_file_that_was_not_written_under_its_lock_is_a_failure(healthy, kv, monkeypatch, tmp_path, fault):
    filelock = pytest.importorskip("filelock")
    monkeypatch.setattr(filelock, "FileLock", filelock.FileLock)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    code = block("integrations.md", "[filelock]").replace("/shared", str(tmp_path)).replace("timeout=60", "timeout=0")
    other = kv.lock(str(tmp_path / "results.lock"))

    def lose_and_open(*arguments):
        kv.delete(other.queue()[0].key)
        return open(*arguments)

    if fault == "held":
        other.acquire()
    with pytest.raises(SystemExit) as ended:
        exec(code, {"open": lose_and_open})
    assert ended.value.code


@needs_curl
def test_each_curl_fails_if_it_is_refused(healthy, tmp_path):
    (tmp_path / "model.json").write_text("{}")
    url = f"http://{healthy.leader().client_endpoint}"
    for line in block("http.md", "greeting").splitlines()[1:]:
        assert shell(line, tmp_path, kv=f"{url}/kv").returncode == 0, line
        refused = shell(line, tmp_path, kv=f"{url}/misspelled")
        assert refused.returncode and refused.stderr and not refused.stdout, line


@needs_curl
def test_curl_counts_each_run_and_writes_nothing_after_a_failed_read(healthy, kv, tmp_path):
    script, url = block("http.md", "If-Match"), f"http://{healthy.leader().client_endpoint}/kv"
    assert [shell(script, tmp_path, kv=url).returncode for _ in range(2)] == [0, 0]
    failing_read = 'curl() { case "$*" in *PUT*) command curl "$@";; *) return 7;; esac; }\n'
    assert shell(failing_read + script, tmp_path, kv=url).returncode
    cut_read = failing_read.replace("return 7", 'command curl -o /dev/null "$@"; return 18')  # only the headers arrive
    assert shell(cut_read + script, tmp_path, kv=url).returncode
    assert kv.get("count") == b"2"
    assert not list(tmp_path.iterdir()), "concurrent runs would read each other's value from a file"
    for text in ("many", "PATH[$(touch ran)]"):
        kv.put("count", text)
        assert shell(script, tmp_path, kv=url).returncode
        assert (kv.get_text("count"), list(tmp_path.iterdir())) == (text, [])


@pytest.mark.parametrize(("code", "output"), [(0, b"written\n"), (255, b"")])
def test_nothing_is_written_to_the_port_of_a_tunnel_that_has_failed(tmp_path, code, output):
    stubs = f"ssh() {{ return {code}; }}; raftkv() {{ echo written; }}\n"
    ran = shell(stubs + block("networks.md", "ssh "), tmp_path)
    assert (ran.returncode, ran.stdout) == (code, output)


@pytest.mark.long
def test_celerys_merge_is_repeated_after_sigterm_to_its_process(healthy, kv, start, tmp_path):
    pytest.importorskip("celery")
    shop = block("celery.md", "Celery(").replace("127.0.0.1:2379", healthy.endpoints) + block("celery.md", "def merge")
    work = 'if app.backend.kv.increment("tries") == 1: __import__("signal").raise_signal(15)\n    '
    (tmp_path / "shop.py").write_text(shop.replace("guard(self)", work + "guard(self)"))
    worker = start(sys.executable, "-m", "celery", "-A", "shop", "worker", "-c", "1")
    try:
        caller = start(sys.executable, "-c", "import shop; shop.merge.delay(7).get(timeout=100)")
        assert caller.wait_exit(120) == 0, caller.log_text()
    finally:
        worker.send(signal.SIGTERM)
        worker.wait_exit(60)
    assert (kv.get("tries"), kv.get("model/7")) == (b"2", b"merged")
