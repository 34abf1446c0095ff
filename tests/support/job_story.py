"""A job means the same under each runner: one story, with the commands that a user types."""

import json
import re

from tests.support import runners
from tests.support.replay import PROJECT
from tests.support.waiting import wait_until

HOLDS = "trap 'echo stopped; exit 1' TERM; echo began; until test -e {}; do sleep 0.1 || :; done; echo finished"
SHELL_RULE = {
    "step": ("false; echo done", "failed"),
    "pipeline": ("false | tee log", "failed"),
    "own-options": ("#!/bin/sh -e\nfalse\necho done", "failed"),
    "own-shell": ("#!/bin/sh\nfalse | cat\nfalse\necho done", "succeeded"),
    "own-language": ("#!/usr/bin/env python\nprint(len([]))", "succeeded"),
    "allowed": ("false || true; [[ -n bash ]] &> log", "succeeded"),
    "monitor": ("sleep 99 & python -c 'import time; time.sleep(1)'", "succeeded"),
    "asks-again": ("test -e asked || { touch asked; exit 75; }", "succeeded"),
}
"""The payloads of jobs with one attempt, and their outcomes."""
SAVES = "trap 'exit 75' TERM; test -e saved && exit; touch saved; echo began; while :; do sleep 0.1 || :; done"
"""It outlives its `sleep`, which Slurm can signal before the shell."""
FETCH = """import sys, raftkv_cli.jobs.logs as logs, raftkv_cli.main
def read_piece(*_): raise getattr(__builtins__, sys.argv[2])
logs.read_piece = read_piece
sys.exit(raftkv_cli.main.main(["job", "logs", sys.argv[1]]))"""


def tell_story(login, runner):
    """`login` is the user's shell, and `runner` serves its queue on the machines n0 and n1."""

    def raftkv(words, code=0):
        return login.run(f"raftkv job {words}", code)

    def show(job_id):
        return json.loads(raftkv(f"show {job_id} -o json").stdout)

    def until(condition, what):
        return wait_until(condition, what, deadline_s=runners.DEADLINE_S, interval_s=0.2)

    def submit(job_id, script, options=""):
        """A job that will run gets no warning."""
        (login.folder / "script").write_text(script)
        assert not raftkv(f"submit --here --id {job_id} {options} - < script").stderr

    def machine_of(job_id):
        raftkv(f"wait {job_id}")
        return next(entry["who"] for entry in show(job_id)["history"] if entry["state"] == "running")[:2]

    runner.start()

    # The sweep of the quick start.
    (block,) = re.findall(
        r"## A worker and a sweep\n```sh\n(.*?)```", (PROJECT / "docs/quick-start.md").read_text(), re.S
    )
    make_file, submit_sweep, _, wait, _ = (re.sub(r"(&&)? +#.*", "", line) for line in block.splitlines())
    submitted = login.run(f"{make_file}\n{submit_sweep}")
    assert not submitted.stderr
    login.run(wait)
    outputs = [raftkv(f"logs {job_id}").stdout for job_id in submitted.stdout.split()]
    assert outputs == [f"training with rate {rate}\n" for rate in (0.1, 0.01, 0.001)]

    # A job has its directory and variables. After a failure it runs again, and each attempt has its log.
    # A container runtime reads stdout and stderr separately, so only the pause gives the two lines an order.
    fails_once = """#SBATCH --error=flaky.err
echo "$RATE in $PWD"; test -e seen || { touch seen; sleep 1; echo "no data" >&2; exit 3; }"""
    submit("flaky", fails_once, "--env RATE=0.5")
    raftkv("wait flaky")
    assert raftkv("logs flaky --attempt 1").stdout == f"0.5 in {login.folder}\nno data\n"
    assert (show("flaky")["attempt"], "exit code 3" in str(show("flaky")["history"])) == (2, True)

    # A job has succeeded only if it has done its work.
    for job_id, (script, _) in SHELL_RULE.items():
        submit(job_id, script, "--attempts 1")
    submit("cut-off", "nohup python -c 'import time; time.sleep(99)' > log 2>&1 &\necho started")
    for job_id, (_, state) in SHELL_RULE.items():
        raftkv(f"wait {job_id}", int(state == "failed"))
    assert "`wait $!`" in raftkv("wait cut-off", 1).stderr and show("cut-off")["attempt"] == 1

    # One attempt starts once, unless it has saved.
    for job_id, script, code in (("pays", "echo began; echo paid >> ledger; sleep 99", 1), ("saves", SAVES, 0)):
        submit(job_id, script, "--attempts 1")
        until(lambda job_id=job_id: "began" in login.run(f"raftkv job logs {job_id} || true").stdout, "the job's start")
        runner.interrupt(show(job_id))
        raftkv(f"wait {job_id}", code)
    assert (login.folder / "ledger").read_text() == "paid\n" and "one attempt" in show("pays")["error"]

    # No other account reads the output.
    logs = [*login.folder.glob("runner/*-logs/**/*.log"), *login.folder.glob("runner/slurm-*.out")]
    assert logs and {path.name for path in logs if path.stat().st_mode & 0o077} == set()

    # torchrun starts on a port of its own.
    submit("ranks", 'test "$PET_MASTER_PORT" -gt 0 && test "$PET_NPROC_PER_NODE" = 1')
    raftkv("wait ranks")

    # A reader on another machine or with another account gets the file from the runner, as the console does.
    for error in ("FileNotFoundError", "PermissionError"):
        assert login.run(f"python -c '{FETCH}' flaky {error}").stdout == f"0.5 in {login.folder}\n"

    # The output comes while the job runs. A cancel stops the job, and a retry runs it again.
    submit("long", HOLDS.format("go"))
    reader = login.start("exec raftkv job logs long --follow", "follow.out")
    reader.wait_logged("began")
    raftkv("cancel long")
    assert reader.wait_exit(runners.DEADLINE_S) == 1 and "stopped" in reader.log_text()
    login.run("touch go; raftkv job retry long; raftkv job wait long")
    assert raftkv("logs long").stdout == "began\nfinished\n"

    # A drained machine starts no job, and a job that has no machine says why.
    runner.drain("n0")
    submit("elsewhere", "true")
    assert machine_of("elsewhere") == "n1"
    runner.drain("n1")
    submit("waiting", "true")
    until(lambda: runner.drained in show("waiting")["why"].lower(), "the reason")
    runner.reinstate("n0")
    assert machine_of("waiting") == "n0"
    assert "did you mean" in raftkv("drain n00", 1).stderr

    # A stopped runner costs no attempt, and its absence shows.
    submit("survivor", HOLDS.format("back"))
    until(lambda: "began" in login.run("raftkv job logs survivor || true").stdout, "the job's start")
    runner.stop()
    raftkv("submit --here --id late true")
    until(lambda: re.search(runner.absence, show("late")["why"]), "the absence of the runner")
    login.run("touch back")
    runner.start()
    login.run("raftkv job wait survivor; raftkv job wait late")
    assert show("survivor")["attempt"] == 1
