"""The first commands of the pages on workers, sweeps, usage, users and teams work as they stand there."""

import re
import shlex
import signal
import sys

import pytest

import raftkv
from tests.contract.processes.job_site import Site
from tests.contract.snippets import PROJECT, run, snippets
from tests.contract.support import ANN, ENVIRONMENT, RAFTKV, ROOT, Process, raftkv_environment

pytestmark = pytest.mark.integration


def commands(page):
    return re.findall(r"```sh\n(.*?)```", (PROJECT / "docs" / f"{page}.md").read_text(), re.DOTALL)


@pytest.fixture
def shell(tmp_path):
    """Runs a script in the test's folder, and returns its output."""
    tools, started = tmp_path / "bin", []
    tools.mkdir()
    for name, words in {"raftkv": RAFTKV, "python": [sys.executable]}.items():
        (tools / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (tools / name).chmod(0o755)

    def run_script(cluster, script, **variables):
        variables |= {"PATH": f"{tools}:/usr/bin:/bin", "RAFTKV_ENDPOINTS": cluster.endpoints}
        variables |= {"HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path), "CUDA_VISIBLE_DEVICES": ""}
        words = ("sh", "-ec", f"cd {tmp_path}\n{script}")
        process = Process(words, tmp_path / f"shell{len(started)}", environment=raftkv_environment(variables))
        started.append(process)
        assert process.wait_exit(120) == 0, process.log_text()
        return process.log_text()

    yield run_script
    for process in started:
        process.kill()


def test_workers(healthy, shell):
    said = shell(healthy, "trap 'kill $!; wait' EXIT\n" + commands("workers")[0])
    assert "hello from a worker" in said.splitlines()


def test_sweeps(healthy, kv, shell, tmp_path):
    (tmp_path / "commands.txt").write_text("echo 0.1\necho 0.01\n")
    (tmp_path / "best.py").write_text("import os; open(os.environ['RAFTKV_JOB_RESULT_FILE'], 'w').write('0.01 wins')")
    site = Site(healthy, kv, tmp_path)
    try:
        site.worker()
        said = shell(healthy, commands("sweeps")[0], RAFTKV_QUEUE=site.queue)
    finally:
        site.close()
    assert "2 succeeded" in said and said.endswith("0.01 wins\n")


async def test_usage(healthy, kv, shell):
    with kv.jobs("train", resources={"gpu": 1}) as jobs:
        jobs.submit("train", tenant="vision", resources={"gpu": 1})
        jobs.claim(timeout=10).complete()
    show, delete = commands("usage")
    assert re.search(r"^\d +vision ", shell(healthy, show), re.MULTILINE)  # other tests' jobs can rank higher
    await run(*snippets("docs/usage.md"), {"kv": kv})
    kv.put("train/raftkv.usage/day/2025-12-31", "")  # `del` exits with 3 if it deletes nothing
    shell(healthy, delete)
    assert kv.jobs("train").usage() == []


def test_auth(make_cluster, shell):
    cluster = make_cluster(size=1, environment=ENVIRONMENT).start()
    said = shell(cluster, commands("auth")[0], ROOT_PASSWORD=ROOT[1], ANN_PASSWORD=ANN[1])
    assert said.endswith("ann holds the lock\n")


def test_teams(make_cluster, shell):
    cluster = make_cluster(environment=ENVIRONMENT).start()
    shell(cluster, "".join(commands("teams")), ROOT_PASSWORD=ROOT[1], ANN_PASSWORD=ANN[1])
    with raftkv.Client(cluster.endpoints, user=ANN[0], password=ANN[1]) as kv:
        kv.jobs("speech").submit("train")
        for key in ("rdzv/speech_run-7.nodes/round", "rdzv-state/speech_run-7", "rdzv-state/speech/run-7"):
            kv.put(key, "1")
        with kv.pool("gpus").acquire({"gpu": 8}, timeout=10):
            assert [request.tenant for request in kv.pool("gpus").queue()] == ["speech"]


@pytest.fixture
def restored_sigterm():
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


async def test_the_python_pod_gives_its_job_back_after_sigterm(kv, restored_sigterm):
    (pod,) = (code for code in snippets("docs/job-state.md") if "SIGTERM" in code)
    evicted = pod.replace("time.sleep(0.01)", "signal.raise_signal(signal.SIGTERM)").replace('"pods"', '"evicted"')
    kv.jobs("evicted").submit("model-7", job_id="a")
    await run(evicted.partition("print(")[0], {"kv": kv})
    job = kv.jobs("evicted").show("a")
    assert (job.state, job.attempt, job.returns) == ("queued", 0, 1)


async def test_job_state(healthy, kv, start, monkeypatch, restored_sigterm):
    """tests/slurm runs the page's commands for Slurm."""
    monkeypatch.setenv("RAFTKV_ENDPOINTS", healthy.endpoints)
    await run("\n".join([*snippets("docs/job-state.md"), "kv.close()"]), {})
    watch = start(*RAFTKV, "job", "watch", "--queue", "pods", "--existing")
    watch.wait_logged("a succeeded\n")
    kv.jobs("pods").remove("a")
    watch.wait_logged("a succeeded\na removed\n")
