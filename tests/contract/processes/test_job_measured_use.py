"""`raftkv job work` measures real commands, and `job show` and `usage --unused` show the result."""
# ruff: noqa: F811 (the fixtures are imported)

import json
import os
import re
import shlex
import signal
import sys

import pytest

from tests.contract.processes.job_site import site  # noqa: F401
from tests.contract.support import raftkv_, wait_until

pytestmark = pytest.mark.integration

PRELUDE = """
import os, signal, time
def burn(seconds):
    while time.process_time() < seconds:
        pass
def fork(work, count=1):
    for _ in range(count):
        if not os.fork():
            work()
            os._exit(0)
def hold(mib):
    data = b"x" * (mib << 20)
    wait_for_samples()
def wait_for_samples():
    time.sleep(4)  # Samples are taken by the clock, so the time is the subject here.
def wait_for_children():
    try:
        while True:
            os.wait()
    except ChildProcessError:
        pass
"""
PROGRAMS = {
    "children": "fork(lambda: hold(100), 4); wait_for_children()",
    "shared": "data = b'x' * (200 << 20); fork(wait_for_samples, 4); wait_for_children()",
    "late": "wait_for_samples(); wait_for_samples(); fork(lambda: hold(50), 4); wait_for_children()",
    "brief": "b'x' * (300 << 20); wait_for_samples()",
    "daemon": "fork(lambda: (os.setsid(), fork(lambda: (burn(0.5), open('burnt', 'w')))))\n"
    "while not os.path.exists('burnt'): time.sleep(0.05)",
    "ignoring": "signal.signal(signal.SIGCHLD, signal.SIG_IGN); fork(lambda: burn(0.2)); wait_for_samples()",
}


@pytest.mark.long
def test_cpu_time_and_memory_are_those_of_all_processes_or_else_unknown(site):
    (site.folder / "docker").symlink_to("/bin/sleep")
    site.worker()
    for name, program in PROGRAMS.items():
        site.submit(shlex.join([sys.executable, "-S", "-c", PRELUDE + program]), job_id=name)
    site.submit("./docker 4", job_id="launcher", resources={"cpu": 2, "mem_gb": 1})
    used = {name: site.ended(name).logs[0]["used"] for name in (*PROGRAMS, "launcher")}
    assert 0.39 < used["children"]["mem_gb"] < 0.45
    assert 0.19 < used["shared"]["mem_gb"] < 0.25
    assert 0.19 < used["late"]["mem_gb"] < 0.25
    assert 0.29 < used["brief"]["mem_gb"] < 0.35
    assert 0.5 <= used["daemon"]["cpu_seconds"] < 1
    assert set(used["ignoring"]) == {"seconds", "mem_gb"}
    assert set(used["launcher"]) == {"seconds", "launcher"}
    shown = raftkv_(site.cluster, "job", "show", "launcher", "--queue", site.queue)[1]
    assert "used cpu (asked for 2): unknown, because the job has run docker" in shown


@pytest.mark.long
def test_an_idle_gpu_is_found_and_a_query_that_hangs_delays_no_job(site):
    uuids = [f"GPU-{name}{os.getpid()}" for name in "ab"]
    (tool := site.folder / "nvidia-smi").write_text(
        f"""#!/bin/sh
        case "$1" in
        *utilization*)
            [ -e {site.folder}/hang ] && echo $$ > {site.folder}/hanging && exec sleep 600
            echo >> {site.folder}/queries; echo {uuids[0]}, 4, 2048; echo {uuids[1]}, 90, 40960;;
        *) echo '0, {uuids[0]}, [N/A], P0, RTX 4090'; echo '1, {uuids[1]}, [N/A], P0, RTX 4090';;
        esac"""
    )
    tool.chmod(0o755)
    worker = site.worker(PATH=f"{site.folder}:{os.environ['PATH']}", CUDA_VISIBLE_DEVICES="0,1")
    site.submit("echo $$ > idle; exec sleep 600", job_id="idle", tenant="ann", resources={"gpu": 1})
    site.pid("idle")
    site.submit(
        "touch queries; until [ -e done ]; do sleep 0.1; done", job_id="busy", tenant="bob", resources={"gpu": 1}
    )
    wait_until(lambda: (site.folder / "queries").exists(), "the start of the second job")
    (site.folder / "queries").write_text("")
    wait_until(lambda: len((site.folder / "queries").read_text()) >= 3, "three queries", deadline_s=60)
    (site.folder / "hang").touch()
    hanging = site.pid("hanging")
    (site.folder / "done").touch()
    site.jobs.cancel("idle")
    wait_until(lambda: "used" in site.jobs.show("idle").logs[0], "the measurement of the cancelled job")
    assert site.ended("busy").state == "succeeded"
    assert site.ended(site.submit("true", tenant="cy", resources={"gpu": 2})).state == "succeeded"
    assert os.path.exists(f"/proc/{hanging}")

    shown = raftkv_(site.cluster, "job", "show", "idle", "--queue", site.queue)[1]
    assert "used gpu (asked for 1): 4% busy, peak 2 GiB" in shown
    table = raftkv_(site.cluster, "usage", "--unused", "--queue", site.queue)[1].splitlines()
    rows = [re.split(r" +", line) for line in table[1:]]
    expected = [["1", "ann", "96%", "100%"], ["2", "bob", "10%", "100%"], ["-", "cy", "unknown", "none"]]
    assert [[row[0], row[1], row[3], row[5]] for row in rows] == expected
    document = json.loads(raftkv_(site.cluster, "usage", "--unused", "--queue", site.queue, "-o", "json")[1])
    assert (document["resource"], document["tenants"][2]["unused_seconds"]) == ("gpu", None)
    worker.send(signal.SIGTERM)
    wait_until(lambda: not os.path.exists(f"/proc/{hanging}"), "the end of the query")


def test_workers_are_not_listed_as_locks(site, kv):
    for name in ("m1", "m2"):
        site.worker(name=name)
    site.submit("exec sleep 600", workers=2)
    wait_until(lambda: kv.count(f"{site.queue}/raftkv.fleet/r/") == 2, "the start of both ranks", deadline_s=60)
    with kv.lock(f"{site.queue}/mine"):

        def listed():
            code, output, error = raftkv_(site.cluster, "lock", "--queue", "-o", "json", "--timeout", "20")
            assert code == 0, error
            return [lock["name"] for lock in json.loads(output) if lock["name"].startswith(site.queue)]

        assert wait_until(listed, "the user's lock") == [f"{site.queue}/mine"]


def test_two_jobs_share_a_gpu_as_the_manual_says(site, project):
    page = (project / "docs/workers.md").read_text()
    offered, asked = re.findall(r"--resources (gpu3=\d)", page)
    (devices,) = re.findall(r"CUDA_VISIBLE_DEVICES=(\S+) raftkv job work", page)
    (prefix,) = re.findall(r"-- (env CUDA_VISIBLE_DEVICES=3) python evaluate.py", page)
    site.worker(gpus=f"3,{offered}", CUDA_VISIBLE_DEVICES=devices)
    hold = 'echo "$CUDA_VISIBLE_DEVICES" > $RAFTKV_JOB_ID; exec sleep 600'
    for name in ("first", "second", "third"):
        words = ("--id", name, "--queue", site.queue, "--directory", str(site.folder), "--resources", asked)
        assert raftkv_(site.cluster, "job", "submit", *words, "--", *prefix.split(), "sh", "-c", hold)[0] == 0
    site.submit(hold, job_id="whole", resources={"gpu": 3})
    files = [site.folder / name for name in ("first", "second", "whole")]
    wait_until(lambda: all(file.exists() and file.read_text() for file in files), "three jobs", deadline_s=60)
    assert [file.read_text().strip() for file in files] == ["3", "3", "0,1,2"]
    assert site.jobs.show("third").state == "queued"
