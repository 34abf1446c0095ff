"""What programs and operators see after a restore: short revisions, programs that exit, and the folder of backups."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import raftkv
from tests.contract.support import RAFTKV, Process, raftkv_, raftkv_environment, wait_until

pytestmark = pytest.mark.integration

JOB = "echo $$ > pid; touch running; exec sleep 600"
APPLICATION = """
import os, celery
app = celery.Celery("shop", broker="raftkv://" + os.environ["RAFTKV_ENDPOINTS"])
"""
CLIENT = "import raftkv, time; kv = raftkv.Client(); kv.ping(); print('ready', flush=True)\n"
CELERY = [sys.executable, "-m", "celery", "-A", "shop"]
PYTHON = [sys.executable, "-c"]
WORKER = [*RAFTKV, "job", "work", "--queue", "q", "--logs", "logs", "--name", "restored", "--grace", "30"]
PROGRAMS = {
    "proxy": ([*RAFTKV, "torch-proxy", "--run-id", "r", "--listen", "127.0.0.1:0"], "ready"),
    "lighthouse": ([*RAFTKV, "torch-lighthouse", "--job", "j", "--min-replicas", "1"], "ready"),
    "lock": ([*RAFTKV, "lock", "l", "--", "sh", "-c", "echo ready; exec sleep 600"], "ready"),
    "elect": ([*RAFTKV, "elect", "e", "me", "--", "sh", "-c", "echo ready; exec sleep 600"], "ready"),
    "watch": ([*RAFTKV, "watch", "seen", "--rev", "1"], "seen"),
    "celery worker": ([*CELERY, "worker", "-c", "1", "-l", "info", "--without-mingle"], "ready."),
    "celery beat": ([*CELERY, "beat", "-S", "raftkv", "-l", "info", "--max-interval", "1"], "leads"),
    "work": ([*PYTHON, CLIENT + "kv.jobs('p').work(print)"], "ready"),
    "follow": ([*PYTHON, CLIENT + "for _ in kv.follow('f/').changes(): pass"], "ready"),
    "keep_leading": ([*PYTHON, CLIENT + "e = kv.election('k'); e.keep_leading(lambda: e.lost.wait())"], "ready"),
    "waiting for a lock": ([*PYTHON, CLIENT + "kv.lock('l').acquire(); time.sleep(600)"], "ready"),
}


def snapshot(cluster, *words):
    code, output, errors = raftkv_(cluster, "snapshot", *map(str, words), "-o", "json")
    assert code == 0, errors
    return json.loads(output)


def restore(cluster, file):
    """Stops all members, and starts only the first one again."""
    for node in cluster.nodes:
        node.kill()
    first = cluster.nodes[0]
    done = snapshot(cluster, "restore", file, "--data-dir", first.data_directory, "--name", first.name, "--replace")
    first.start()
    first.wait_ready()
    return done


@pytest.fixture
def launch(tmp_path):
    def start(name, words, endpoints):
        environment = raftkv_environment({"RAFTKV_ENDPOINTS": endpoints, "XDG_STATE_HOME": str(tmp_path)})
        process = Process(words, tmp_path / f"{name}.log", environment=environment)
        ending.callback(lambda: print(name, process.log_text()))
        ending.callback(process.kill)
        return process

    with ExitStack() as ending:
        yield start


def test_a_worker_stops_its_job_and_exits_and_keep_knows_the_earlier_backups(make_cluster, launch, tmp_path):
    cluster, folder = make_cluster(size=1).start(), tmp_path / "backups"
    folder.mkdir()
    old = [folder / f"raftkv-2026-01-0{day}T000000Z.rkv" for day in (1, 2, 3, 4)]
    for file in old[:2]:
        snapshot(cluster, "save", file)
    worker = launch("worker", WORKER, cluster.endpoints)
    with raftkv.Client(cluster.endpoints) as kv:
        kv.jobs("q").submit(JOB, directory=tmp_path)
    wait_until((tmp_path / "running").exists, "the job", deadline_s=60)
    first = restore(cluster, old[0])
    assert worker.wait_exit(60) == 1
    assert "cluster_mismatch" in worker.log_text()
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()

    for file in old[2:]:
        snapshot(cluster, "save", file)
    second = restore(cluster, old[0])
    assert first["revision"] < second["revision"] < 10**14
    assert second["id_text"] == str(second["id"])
    assert snapshot(cluster, "save", folder, "--keep", "1h")["deleted"] == [str(old[2]), str(old[0])]


@pytest.mark.long
def test_lasting_programs_outlive_a_stray_endpoint_and_an_outage_but_no_restore(make_cluster, launch, tmp_path):
    pytest.importorskip("celery")
    cluster, stray = make_cluster().start(), make_cluster(size=1).start()
    snapshot(cluster, "save", tmp_path / "b.rkv")
    (tmp_path / "shop.py").write_text(APPLICATION)
    endpoints = f"{cluster.endpoints},{stray.endpoints}"
    patient = {
        "worker": (WORKER, "has cpu"),
        **{name: PROGRAMS[name] for name in ("lighthouse", "celery beat", "watch")},
    }
    with raftkv.Client(cluster.endpoints) as kv:
        kv.put("seen", "1")
        kv.jobs("q").submit("touch running", directory=tmp_path)

    def launch_all(programs):
        for name, (words, ready) in programs.items():
            running[name] = launch(name, words, endpoints)
            running[name].wait_logged(ready, 60)

    running = {}
    launch_all(patient)
    wait_until((tmp_path / "running").exists, "the job", deadline_s=60)
    for node in cluster.nodes:
        node.kill()
    running["celery beat"].wait_logged("cluster answered", 120)
    cluster.start()
    with raftkv.Client(cluster.endpoints, timeout=30) as kv:
        kv.jobs("q").submit("touch again", directory=tmp_path)
    wait_until((tmp_path / "again").exists, "the next job", deadline_s=90)
    assert {name: each.exit_code for name, each in running.items()} == dict.fromkeys(patient)

    launch_all({name: program for name, program in PROGRAMS.items() if name not in patient})
    restore(cluster, tmp_path / "b.rkv")

    def codes():
        return {name: each.exit_code for name, each in running.items()}

    wait_until(lambda: None not in codes().values(), "the exits", deadline_s=150, seen=codes)
    assert codes() == dict.fromkeys(running, 1)
