"""The rules of `job dispatch` as tables, and its passes with an executor in memory."""

import signal
from unittest.mock import AsyncMock

import pytest

import raftkv
from raftkv.jobs.model.job import Job, machine_of
from raftkv.jobs.storage.table import JobTable
from raftkv_cli.jobs.dispatch import directives, squeue
from raftkv_cli.jobs.dispatch.executor import ExecutorError, Unusable, output_of
from raftkv_cli.jobs.dispatch.loop import BEHIND, Dispatcher, Limits
from raftkv_cli.jobs.dispatch.rule import Launch, Situation, decide
from raftkv_cli.supervision.exit_cause import KilledByWarning, Outcome
from raftkv_cli.supervision.verdict import verdict_of
from tests.support.waiting import wait_until

QUEUED = Job("a", "", state="queued", order=1, history=[{"state": "running", "who": "node:used"}])
RUNNING = Job("a", "", state="running", order=1)
SCOPE = "0123abcd"


def launch(state, age_s=0, name="x", order=1, **more):
    return Launch(name, "a", order, state, name, handle=name, age_s=age_s, **more)


@pytest.mark.parametrize(
    ("situation", "steps"),
    [
        (Situation(QUEUED), "start"),
        (Situation(QUEUED, obstacle="behind"), "report behind"),
        (Situation(QUEUED, [launch("pending", 10**6)]), "report x"),
        (Situation(QUEUED, [launch("pending")], obstacle="behind"), "remove x, report behind"),
        (Situation(QUEUED, [launch("starting")], obstacle="behind"), "report x"),
        (Situation(QUEUED, [launch("pending"), launch("pending", name="twin")]), "remove twin, report x"),
        (Situation(QUEUED, [launch("pending"), launch("running", name="twin")]), "remove x, report twin"),
        (Situation(QUEUED, [launch("pending", order=0)]), "remove x, start"),
        (Situation(QUEUED, [launch("stuck", 299)]), "report x"),
        (Situation(QUEUED, [launch("stuck", 300)]), "remove x, start"),
        (Situation(QUEUED, [launch("leaving")]), "start"),
        (Situation(QUEUED, [launch("ended", 19)], failures=3), "report x"),
        (Situation(QUEUED, [launch("ended", 20, has_failure_log=True)], failures=3), "remove x, start"),
        (Situation(QUEUED, [launch("ended", 240)], failures=10**6), "remove x, start"),
        (Situation(QUEUED, [launch("ended", name="used", has_failure_log=True)]), "start"),
        (Situation(QUEUED, [launch("ended", name="used")], "used"), "fail used"),
        (Situation(QUEUED, [], "elsewhere"), "report its last attempt has not stopped yet"),
        (Situation(RUNNING, [launch("running", 10**6)], "x"), ""),
        (Situation(RUNNING, [launch("starting")], "x"), ""),
        (Situation(RUNNING, [launch("leaving", 10**6)], "x"), ""),
        (Situation(RUNNING, [launch("ended")], "x"), "fail x"),
        (Situation(RUNNING, [launch("missing", 149)], "x"), ""),
        (Situation(RUNNING, [launch("missing", 150)], "x"), "fail x"),
        (Situation(RUNNING, [launch("ended")], "elsewhere"), "remove x"),
        (Situation(None, [launch("pending")]), "remove x"),
        (Situation(None, [launch("running")]), ""),
        (Situation(None, [launch("ended")], "x"), "fail x"),
        (Situation(None, [launch("ended", 999, has_failure_log=True)]), ""),
        (Situation(None, [launch("ended", 1000, has_failure_log=True)]), "remove x"),
    ],
)
def test_the_rule(situation, steps):
    decided = decide(situation, grace_s=120, keep_s=1000)
    assert ", ".join(f"{step.kind} {step.text}".strip() for step in decided) == steps


@pytest.mark.parametrize(
    ("outcome", "orphans", "interruption", "kind"),
    [
        (Outcome(0), [75], "", "complete"),
        (Outcome(1), [], "", "fail"),
        (Outcome(75), [], "", "give back"),
        (Outcome(0), [], "preempted", "give back"),
        (Outcome(1, signal.SIGTERM), [], "", "give back"),
        (Outcome(0, signal.SIGTERM), [], "out of time", "fail"),
        (Outcome(143, signal.SIGTERM), [143], "out of time", "fail"),
        (Outcome(143, signal.SIGTERM), [143, 75], "out of time", "give back"),
        (Outcome(75, signal.SIGTERM), [], "lost its node", "fail"),
        (KilledByWarning(128 + signal.SIGUSR1, signal.SIGUSR1), [], "", "fail"),
        (Outcome(128 + signal.SIGUSR1, signal.SIGUSR1), [], "", "give back"),
        (KilledByWarning(128 + signal.SIGUSR1, signal.SIGUSR1), [0], "", "give back"),
    ],
)
def test_the_verdict(outcome, orphans, interruption, kind):
    assert verdict_of(outcome, orphans, interruption).kind == kind


def combined(template, payload, resources):
    parsed = [directives.parse(f"#!/bin/sh\n#SBATCH {line}\nls\n#SBATCH -a 1")[0] for line in (template, payload)]
    return " ".join(str(each).removeprefix("#SBATCH ") for each in directives.combine(*parsed, resources))


@pytest.mark.parametrize(
    ("template", "payload", "resources", "lines"),
    [
        ("", "", {"gpu": 2, "cpu": 0.5, "mem_gb": 1.5}, "--nodes=1 --gpus=2 --cpus-per-task=1 --mem=1536M"),
        ("-N1 --gres=gpu:a100:1,tmp:5", "", {"gpu": 2}, "-N1 --gpus=a100:2 --gres=tmp:5"),
        ("--mem=1G", "-n 64 --mem-per-cpu 2G", {}, "-n 64 --mem-per-cpu 2G"),
        ("", "--nodes 2 --gpus-per-node=4 --mem=2g", {"gpu": 8, "mem_gb": 2}, "--nodes 2 --gpus-per-node=4 --mem=2g"),
        ("-N1", "-J 'a \"#' --wait-all-nodes=1 # -a 1", {}, '-N1 -J "a \\"#" --wait-all-nodes=1'),
    ],
)
def test_directives(template, payload, resources, lines):
    assert combined(template, payload, resources) == lines


@pytest.mark.parametrize("line", ["--arr=1-3", "-a1", "-vW", "hetjob", "-M b", "-J 'a", "-G 1", "-N2 --gres=gpu:2"])
def test_a_directive_that_cannot_work(line):
    with pytest.raises(Unusable, match="#SBATCH"):
        combined("", line, {"gpu": 2})


@pytest.mark.parametrize(
    ("status", "text"),
    [("768", "exit code 3"), ("3:0", "exit code 3"), ("9", "signal 9"), ("0:9", "signal 9"), ("", "")],
)
def test_the_formats_of_squeue(monkeypatch, status, text):
    row = ["7", "0", "FAILED", "None", status, "N/A", "n0", "ann", "a|b", "/home", "%x-%3j", "two\nlines", "\n"]
    monkeypatch.setattr(squeue, "slurm", lambda *_: "a banner\n" + "\x1f".join(row))
    assert [(each.id, each.exit, each.log) for each in squeue.batch_jobs("--me")] == [("7", text, "/home/a|b-007")]
    monkeypatch.setattr(squeue, "slurm", lambda *_: "7 0 FAILED\n")
    with pytest.raises(ExecutorError):
        squeue.batch_jobs("--me")


@pytest.mark.slow
def test_a_command_that_would_retry_for_minutes_is_killed(monkeypatch):
    monkeypatch.setattr("raftkv_cli.jobs.dispatch.executor.COMMAND_S_MAX", 3600)
    with pytest.raises(ExecutorError, match="full, retrying"):
        output_of("sh", "-c", "echo full, retrying >&2; exec sleep 100", hopeless=b"retrying")


class Site:
    """An executor, and its dispatcher."""

    grace_s = 0

    def __init__(self, kv):
        self.kv, self.jobs, self.listed, self.starts, self.refusal, self.now = kv, kv.jobs("q"), {}, [], "", 0
        self.dispatcher = Dispatcher(self.jobs, self, SCOPE, Limits(2, 0, 5), print, lambda: self.now)

    def demand(self, job):
        return None

    def launches(self, scope, holders):
        return list(self.listed.values())

    def start(self, job, scope):
        self.starts.append(self.now)
        if self.refusal:
            raise ExecutorError(self.refusal)
        self.listed[job.id] = Launch(
            f"{scope}/{len(self.starts)}", job.id, job.order, "pending", "no GPU", handle=job.id
        )

    def remove(self, handle):
        del self.listed[handle]

    def until(self, condition):
        wait_until(lambda: self.dispatcher.run_pass() or condition(), "the dispatcher")

    def claim(self, job_id):
        self.until(lambda: job_id in self.listed)
        return self.kv.jobs("q", worker=f"n0:{self.listed[job_id].id}").claim(job_id=job_id)


@pytest.fixture
def site(raftkv_cluster):
    with raftkv.Client() as kv:
        yield Site(kv)


def test_a_pass_notifies_for_a_launch_that_has_exited(site, monkeypatch):
    site.jobs.submit("true", job_id="a")
    site.jobs.submit("true", job_id="b", needs=["a"])
    with monkeypatch.context() as exited:
        exited.setattr(JobTable, "notify_recorded", AsyncMock())
        site.claim("a").complete()
    site.until(lambda: "b" in site.listed)


def test_pending_launches_are_bounded_and_a_quiet_pass_writes_nothing(site):
    for job_id in "abc":
        site.jobs.submit("true", job_id=job_id, resources={"gpu": 8})
    site.jobs.submit("true", job_id="small")
    site.until(lambda: set(site.listed) == {"a", "b", "small"})
    site.jobs.prioritize("c", 9)
    site.until(lambda: [site.jobs.explain(job_id) for job_id in "abc"] == ["no GPU", BEHIND, "no GPU"])
    assert set(site.listed) == {"a", "c", "small"}
    revision = site.kv.put("x", "").revision
    site.dispatcher.run_pass()
    assert site.kv.put("x", "").revision == revision + 1


def test_the_pause_after_a_refusal_grows(site):
    site.refusal = "too much memory"
    site.jobs.submit("true", job_id="a", attempts=1)
    site.until(lambda: site.starts)
    for site.now in range(80):
        site.dispatcher.run_pass()
    assert (site.starts, site.jobs.explain("a")) == ([0, 5, 16, 37, 78], "too much memory")


def test_a_cause_that_only_the_executor_knows_is_recorded_once(site):
    site.jobs.submit("true", job_id="a", attempts=1)
    claim = site.claim("a")
    assert machine_of(claim.job.owners[0]) == "n0"
    claim.fail("exit code 137")
    usage = site.jobs.usage()
    site.listed["a"] = site.listed["a"]._replace(state="ended", cause="out of memory", handle="")
    for _ in range(2):
        Dispatcher(site.jobs, site, SCOPE, Limits(2, 0, 5), print).run_pass()
    (job,) = site.jobs.list(state="failed")
    assert job.error.startswith("out of memory: exit code 137")
    assert (job.history[-1]["note"], site.jobs.usage()) == ("out of memory: exit code 137", usage)


def test_only_the_claims_of_own_launches_are_freed(site):
    for job_id in ("own", "other"):
        site.jobs.submit("true", job_id=job_id, attempts=1)
    claims = [site.kv.jobs("q", worker="n0:ffffffff/1").claim(job_id="other"), site.claim("own")]
    site.listed.clear()
    for site.now in (0, 30):
        site.dispatcher.run_pass()
    assert [site.jobs.show(claim.id).state for claim in claims] == ["running", "failed"]
