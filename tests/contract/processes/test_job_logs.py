"""`raftkv job logs` with real workers, whose files the reader cannot open."""

import os
import re
import shlex
import signal
import subprocess
import sys

import pytest

import raftkv
from tests.contract.messages import mentions
from tests.contract.processes.job_site import Site
from tests.contract.snippets import PROJECT
from tests.contract.support import (
    ANN,
    ENVIRONMENT,
    EVE,
    MIB,
    RAFTKV,
    ROOT,
    found,
    raftkv_,
    raftkv_environment,
    wait_until,
)

pytestmark = pytest.mark.integration

ELSEWHERE = ("--logs", "/proc/self/cwd/logs")
"""In every other process than the worker, this path leads to another directory, as on another machine."""
TRAIN = """
import argparse
parser = argparse.ArgumentParser(usage=argparse.SUPPRESS)
parser.add_argument("--lr", required=True)
print("training with rate", parser.parse_args().lr)
"""


@pytest.fixture
def site(healthy, kv, tmp_path):
    made = Site(healthy, kv, tmp_path)
    yield made
    made.close()


def job(site, *words):
    return raftkv_(site.cluster, "job", *words, "--queue", site.queue)


def test_the_page_of_the_first_job(site):
    """The worker has neither the user's directory nor the `python` of the user's environment."""
    site.worker(*ELSEWHERE)
    project, tools = site.folder / "project", site.folder / "project/venv/bin"
    tools.mkdir(parents=True)
    (project / "train.py").write_text(TRAIN)
    for name, words in {"raftkv": RAFTKV, "python": [sys.executable]}.items():
        (tools / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (tools / name).chmod(0o755)
    (session,) = re.findall(r"```console\n(.*?)```", (PROJECT / "docs/jobs.md").read_text(), re.DOTALL)
    commands = re.findall(r"^\$ (.*)\n", session, re.MULTILINE)
    assert len(commands) == 4
    wait_until(site.jobs.workers, "the worker", deadline_s=60)
    script = "\n".join(commands)
    variables = {"RAFTKV_ENDPOINTS": site.cluster.endpoints, "RAFTKV_QUEUE": site.queue}
    environment = raftkv_environment({"PATH": f"{tools}:{os.environ['PATH']}", **variables})
    done = subprocess.run(
        ["sh", "-c", f"exec 2>&1\n{script}"], cwd=project, env=environment, capture_output=True, text=True, timeout=120
    )
    said = re.sub(r"^raftkv job: job \S+ waits: .*\n", "", done.stdout, flags=re.MULTILINE)  # on a busy machine
    assert (done.returncode, said) == (0, re.sub(r"^\$ .*\n", "", session, flags=re.MULTILINE))
    shown = job(site, "show", "try-2")[1]
    assert f"command: python train.py --lr 0.1\ndirectory: {project}\nresources: gpu=1\ndevices: GPU-a on m1\n" in shown

    job(site, "submit", "cat train.py", "--id", "lost", "--attempts", "1")
    assert mentions(site.ended("lost").error, str(site.folder), "m1", "PATH", "--here")


def test_a_job_is_followed_through_its_attempts_and_then_has_only_its_kept_lines(site, start):
    worker = site.worker(*ELSEWHERE, is_forked=False)
    line = r"printf 'a\377\n'; until [ -e go ]; do sleep 0.05; done; echo attempt $RAFTKV_JOB_ATTEMPT; exit 3"
    site.submit(line, job_id="a", attempts=2)
    reader = start(*RAFTKV, "job", "logs", "a", "--follow", "--queue", site.queue)
    wait_until(lambda: b"a\xff\n" in reader.log_path.read_bytes(), "the first line", deadline_s=60)
    (site.folder / "go").touch()
    assert reader.wait_exit(60) == 1
    first, between, second, last = re.split(rb"(raftkv job: .*\n)", reader.log_path.read_bytes())[-5:-1]
    assert (first, second) == (b"a\xff\nattempt 1\n", b"a\xff\nattempt 2\n")
    assert mentions(between, "attempt 2", "m1")
    assert mentions(last, "job a", "failed", "exit code 3", "2 of 2")
    assert reader.log_path.read_bytes().endswith(last)
    assert job(site, "logs", "a", "--follow", "-o", "json")[1].count("\n") == 1, "it begins with the latest attempt"
    assert job(site, "logs", "a", "--attempt", "1", "--tail", "1") == (0, "attempt 1\n", "")
    assert '"text": "a\\\\xff\\nattempt 2\\n"' in job(site, "logs", "a", "-o", "json")[1]
    assert job(site, "logs", "a", "--attempt", "3")[0] == 3
    site.jobs.retry("a")
    site.ended("a")
    assert job(site, "logs", "a", "--attempt", "1", "-o", "json")[1].count("attempt 1") == 2
    assert job(site, "logs", "a", "--attempt", "1", "--tail", "1")[:2] == (0, "attempt 1\n" * 2)
    worker.send(signal.SIGTERM)
    worker.wait_exit(60)
    code, kept, said = job(site, "logs", "a", "--tail", "1")
    assert (code, kept, "m1 is down" in said) == (1, "attempt 2\n", True)


@pytest.mark.long
def test_a_follower_says_that_a_dependency_has_failed_and_misses_no_short_attempt(site, start):
    site.submit("true", job_id="first", hold=True)
    site.submit("echo attempt $RAFTKV_JOB_ATTEMPT; exit 1", job_id="a", needs=["first"])
    reader = start(*RAFTKV, "job", "logs", "a", "--follow", "--queue", site.queue)
    reader.wait_logged("waits until first", 60)
    site.jobs.cancel("first")
    reader.wait_logged("first is cancelled", 60)
    reader.send(signal.SIGSTOP)  # All attempts pass between two of its polls.
    site.jobs.retry("first")
    site.worker(gpus=0)
    site.ended("a")
    reader.send(signal.SIGCONT)
    assert reader.wait_exit(60) == 1
    assert re.findall(r"^attempt (\d)$", reader.log_text(), re.MULTILINE) == ["1", "2", "3"]


@pytest.mark.long
def test_the_follower_of_a_local_file_says_that_the_worker_does_not_answer(site, start):
    worker = site.worker(gpus=0, is_forked=False)
    site.submit("echo training; sleep 600", job_id="a")
    reader = start(*RAFTKV, "job", "logs", "a", "--follow", "--queue", site.queue)
    reader.wait_logged("training", 60)
    assert "not answering" not in reader.log_text()
    worker.kill()
    reader.wait_logged("is not answering", 60)


def test_ranks_and_files_that_the_reader_has(site):
    workers = [site.worker(name=name, gpus=0) for name in ("m1", "m2")]
    line = "echo rank $RAFTKV_JOB_RANK; touch $RAFTKV_JOB_RANK; [ $RAFTKV_JOB_RANK = 0 ] && exec sleep 600; "
    site.ended(site.submit(line + "until [ -e 0 ]; do sleep 0.05; done; exit 1", job_id="a", workers=2, attempts=1))
    code, output, said = job(site, "logs", "a", "--follow")
    assert (code, output, "--rank 1" in said) == (1, "rank 0\n", True)
    for worker in workers:
        worker.kill()
    assert job(site, "logs", "a")[:2] == (0, "rank 1\n"), "the rank that has failed"
    assert job(site, "logs", "a", "--rank", "0") == (0, "rank 0\n", "")


def test_of_a_log_of_a_gibibyte_only_the_end_goes_through_the_cluster(site, kv):
    site.worker(*ELSEWHERE)
    site.ended(site.submit("true", job_id="a"))
    (path,) = (site.folder / "logs").glob("*/a.*.log")
    with path.open("r+b") as file:
        file.seek(1024 * MIB)
        file.write(b"\nthe end\n")
    code, output, said = job(site, "logs", "a")
    assert (code, len(output), output[-8:]) == (0, 8 * MIB, "the end\n")
    assert f"{1016 * MIB + 9} bytes" in said
    assert job(site, "logs", "a", "--tail", "1") == (0, "the end\n", "")
    assert kv.get_prefix(f"{site.queue}/raftkv.logs/") == []


def test_logs_have_the_rights_of_the_queue(make_cluster, tmp_path):
    cluster = make_cluster(environment=ENVIRONMENT, size=1).start()
    found(cluster)
    with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        for name, kind in (("worker", "readwrite"), ("guest", "read")):
            root.role_add(name)
            root.role_grant_permission(name, kind, prefix="a/")
            root.user_add(name, "secret")
            root.user_grant_role(name, name)
        root.user_add(*EVE)
        made = Site(cluster, root, tmp_path, prefix="a")
        try:
            made.worker(*ELSEWHERE, RAFTKV_USER="worker", RAFTKV_PASSWORD="secret")
            made.ended(made.submit("seq 30; false", job_id="a", attempts=1))
            ann, guest, eve = (
                job(made, "logs", "a", "--user", ":".join(who)) for who in (ANN, ("guest", "secret"), EVE)
            )
            made.jobs.submit("x", job_id="held", hold=True)
            listed = raftkv_(cluster, "job", "list", "--active", "--user", "guest:secret")
        finally:
            made.close()
    assert (ann[0], ann[1].split()) == (0, [str(number) for number in range(1, 31)])
    assert (guest[0], guest[1].split(), "right to write" in guest[2]) == (1, ann[1].split()[10:], True)
    assert (eve[:2], "permission_denied" in eve[2]) == ((1, ""), True)
    assert (listed[0], "held" in listed[1]) == (0, True)
