"""Which processes that a job's command leaves behind are its work, under `job work` and under `job claim`."""

import sys
from contextlib import ExitStack

import pytest

import raftkv
from tests.support import runners

pytestmark = pytest.mark.integration

TRAIN = f"{sys.executable} -S -c 'import time; time.sleep(60)'"
BRIEF = f"{sys.executable} -S -c 'import time; time.sleep(1)'"
BUSY = f"{sys.executable} -S -c 'while True: pass'"
CRASH = f"""{sys.executable} -S -c 'import os, time
while not os.path.exists("exited") or time.time() < os.path.getmtime("exited") + 3: pass
os._exit(1)'"""
TOOL = f"""{sys.executable} -S -c 'import subprocess, time
subprocess.Popen(["tail", "-f", "/dev/null"], start_new_session=True)'"""
CUT_OFF = {
    "nohup": f"nohup {TRAIN} > log 2>&1 & echo $! > pid",
    "after-a-step": f'{BRIEF}; sh -c "{TRAIN} &"; echo started',
    "staggered": f"for seed in 1 2; do {TRAIN} & sleep 0.5; done",
    "own-session": f"setsid {TRAIN} & sleep 0.2",
    "delayed": "(sleep 60; touch model) & echo started",
    "logged": f"{TRAIN} | tee log & echo started",
    "timeout": f"timeout 99 {TRAIN} & true",
    "subshell": f"({BRIEF}; {TRAIN}) & sleep 2",
    "function": f"train() {{ {TRAIN}; true; }}; {BRIEF}; train & true",
    "beside-a-monitor": f"{TRAIN} & {TRAIN} & sleep 0.2",
    "slower-of-two": f"{BUSY} & {BRIEF}",
    "brief-step": f"{TRAIN} & sleep 1; {sys.executable} -S -c pass; git --version",
    "crashes-late": f"{CRASH} & {BRIEF}; touch exited",
}
DONE = {
    "monitor": f"{TRAIN} & {BRIEF}",
    "monitor-loop": f"while sleep 0.3; do date; done & {BRIEF}; echo done",
    "killed-loop": f"while sleep 9; do date; done & {BRIEF}; kill $!",
    "only-watchers": "tail -f /dev/null | tee log & sleep 60 & echo done",
    "watcher-that-starts-slowly": "sh -c 'sleep 0.3; exec sleep 60' & echo done",
    "awaited": f"{TRAIN} & {BRIEF} & wait $!",
    "daemon": TOOL,
    "child-of-a-tool": TOOL.replace("time\n", "time; time.sleep(1)\n").replace("True", "False"),
    "daemon-of-an-awaited-tool": f"{TOOL[:-1]}; time.sleep(1)' & wait",
    "substitution": "echo done > >(sleep 0.2; cat > copy)",
}
CLAIM = """raftkv job claim {} {} -- bash -c '. "$RAFTKV_JOB_FILE"' >> claims.out 2>&1 || true"""


@pytest.mark.parametrize("runner", ["work", pytest.param("claim", marks=pytest.mark.long)])
def test_only_work_that_was_cut_off_fails_its_job_and_without_a_retry(make_cluster, tmp_path, runner):
    cluster, lines = make_cluster(size=1).start(), CUT_OFF | DONE
    with ExitStack() as stack, raftkv.Client(cluster.endpoints, timeout=30) as kv:
        login, jobs = runners.Login(tmp_path, stack, {"RAFTKV_ENDPOINTS": cluster.endpoints}), kv.jobs("jobs")
        jobs.submit_all(raftkv.NewJob(line, job_id=name) for name, line in lines.items())
        if runner == "work":
            login.start("exec raftkv job work --logs logs --state-dir state --resources gpu=0,cpu=5")
        else:
            for name in lines:
                login.run(CLAIM.format(name, "" if name in CUT_OFF else "--leftovers end"))
            jobs.submit(f"{BRIEF} & true", job_id="kept")
            login.run(CLAIM.format("kept", "--leftovers keep"))
            assert jobs.show("kept").state == "succeeded"
        ended = {name: jobs.wait(name, runners.DEADLINE_S) for name in lines}
    outcomes = {name: (job.state, job.attempt, "`wait $!`" in job.error) for name, job in ended.items()}
    assert outcomes == dict.fromkeys(CUT_OFF, ("failed", 1, True)) | dict.fromkeys(DONE, ("succeeded", 1, False))
