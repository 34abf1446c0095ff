"""What the commands and the console say about a queue with a dispatcher. Slurm is a stand-in."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

import raftkv
from raftkv.jobs import tooling
from raftkv.jobs.fleet.log_files import PARTIAL, Piece
from raftkv.jobs.fleet.logs import store_log
from raftkv_cli.jobs.dispatch import presence, surroundings
from raftkv_cli.jobs.dispatch.executor import Assignment, ExecutorError
from raftkv_cli.jobs.dispatch.squeue import BatchJob
from tests.support import instant_slurm, runners
from tests.support.processes.console import Browser, to_id
from tests.support.waiting import holds_for, wait_until

DISPATCH = "exec raftkv job dispatch slurm header.sh --interval 0.2"
SCRIPT = "#!/bin/bash\n#SBATCH -J fit -p gpu --gres=gpu:1 --time 8:00:00\necho $1\n"
STOPPABLE = """import os, signal, sys, raftkv
with raftkv.stoppable(save=(lambda: None) if "save" in sys.argv else None) as check:
    os.kill(os.getpid(), signal.SIGTERM)
    if "error" in sys.argv:
        raise OSError("a child was killed")
    check()
"""


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(size=1, environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"}).start()


@pytest.fixture
def login(cluster, tmp_path):
    instant_slurm.install(tmp_path / "slurm")
    (tmp_path / "header.sh").write_text("#!/bin/bash\n")
    with ExitStack() as stack:
        stack.callback(instant_slurm.kill_all, tmp_path / "slurm")
        yield runners.Login(tmp_path, stack, {"RAFTKV_ENDPOINTS": cluster.endpoints}, path=[tmp_path / "slurm"])


@pytest.fixture
def kv(cluster):
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        yield client


def dispatch(login, options=""):
    process = login.start(f"{DISPATCH} {options}", "dispatcher.out")
    process.wait_logged("dispatching")
    return process


@pytest.mark.long
def test_submit_warns_only_of_what_will_not_happen(login, kv):
    kv.jobs("jobs").pause()
    dispatch(login)
    (login.folder / "fit.sbatch").write_text(SCRIPT)
    advice = "--sbatch partition=gpu --sbatch gres=gpu:1 --sbatch time=8:00:00"
    warnings = {
        "--resources gpu=1,cpu=2 --run-limit 8h --sbatch partition=gpu true": "",
        "- < fit.sbatch": "",
        "--here true": "",
        "--resources gpu=a100:1 true": "write gpu=1,gpu_model=a100",
        "--resources gpu=2 - < fit.sbatch": "does not agree with the job's gpu=2",
        "--run-limit 9h - < fit.sbatch": "--time=8:00:00 is shorter than its --run-limit",
        f"{advice} -- ./fit.sbatch 0.1": "",
        "--queue job true": "did you mean --queue jobs?",
    }
    for words, warning in warnings.items():
        said = login.run(f"raftkv job submit {words}").stderr
        assert warning in said and said.count("\n") == bool(warning), (words, said)
    for words in ("--sbatch array=1-3 true", "--sbatch '' true", "--sbatch qos=low '[\"ls\"]'"):
        assert "--sbatch" in login.run(f"raftkv job submit {words}", 2).stderr
    ids = [
        login.run(f"echo true | raftkv job submit --sweep s --queue {q}").stdout for q in ("a", "b --sbatch qos=low")
    ]
    assert ids[0] == ids[1]
    login.start("exec raftkv job work --logs logs --state-dir state --resources gpu=0", "worker.out")
    wait_until(kv.jobs("jobs").workers, "the worker")
    assert not login.run("raftkv job submit --sbatch qos=low true; raftkv job submit --here true").stderr


@pytest.mark.long
def test_a_worker_is_drained_by_a_user_who_may_only_read_the_queue_of_a_dispatcher(login, kv):
    def drain(user, words, code=0):
        return login.run(f"RAFTKV_USER={user} RAFTKV_PASSWORD=secret raftkv job {words} -o json", code)

    for user in ("root", "ann"):
        kv.user_add(user, "secret")
    login.run("""
        raftkv role add team; raftkv user grant-role ann team; raftkv user grant-role root root
        raftkv role grant-permission team readwrite other/ --prefix
        raftkv role grant-permission team read '' --prefix --all
        raftkv auth enable
    """)
    login.variables |= {"RAFTKV_USER": "root", "RAFTKV_PASSWORD": "secret"}
    dispatch(login)
    login.start("exec raftkv job work --queue other --name n0 --logs logs --state-dir state", "worker.out")
    both = "raftkv job workers --queue other; raftkv get jobs/raftkv.dispatchers/nodes/ --prefix || true"
    wait_until(lambda: login.run(both).stdout.count("n0") >= 2, "both runners", interval_s=0.2)

    done = drain("ann", "drain n0 --wait 30")
    assert (json.loads(done.stdout)["queues"], "may not drain n0 in queue 'jobs'" in done.stderr) == (["other"], True)
    drain("ann", "reinstate n0")
    for words in ("drain n1", "drain n0 --queue jobs"):
        assert "permission_denied" in drain("ann", words, 1).stderr
    assert json.loads(drain("root", "drain n0 --wait 30").stdout)["queues"] == ["jobs", "other"]


def test_the_copies_of_output_leave_a_checkout_clean(login, kv):
    login.run("git init -q . && printf '%s\\n' bin/ slurm/ '*.out' header.sh > .git/info/exclude")
    dispatch(login)
    job = kv.jobs("jobs").submit('test -d raftkv-logs/jobs && test -z "$(git status --porcelain)"', attempts=1)
    assert kv.jobs("jobs").wait(job.id, 30).state == "succeeded"


@pytest.mark.long
def test_a_dispatcher_is_listed_only_on_request_and_its_failure_shows(login, kv, cluster):
    def states(options):
        return [row["state"] for row in json.loads(login.run(f"raftkv job workers -o json {options}").stdout)]

    jobs, browser, process = kv.jobs("jobs"), Browser(cluster.nodes[0]), dispatch(login)
    (row,) = jobs.workers(dispatchers=True)
    assert (jobs.workers(), states(""), states("--dispatchers"), row.resources["dispatcher"]) == (
        [],
        [],
        ["idle"],
        "slurm",
    )
    assert row.name not in login.run("raftkv job workers").stdout
    on_terminal = """python -c 'import pty; pty.spawn(["raftkv", "job", "workers"])' < /dev/null"""
    assert row.name in login.run(on_terminal).stdout
    assert browser.until_listed("workers?dispatchers=true", row.name)["state"] == "idle"
    assert not browser.items("workers")

    job = jobs.wait(jobs.submit("echo trained", job_id="a").id, 30)
    browser.get("session")
    route, body = f"/api/v1/queues/{to_id('jobs:jobs')}/jobs/{to_id('a')}/log", {"path": job.logs[0]["path"]}
    assert browser.ask(route, body)[1]["text"] == "trained\n"
    registered = kv.get_prefix("jobs/raftkv.dispatchers/")
    holds_for(lambda: kv.get_prefix("jobs/raftkv.dispatchers/") == registered, "the registration", seconds=2)

    process.kill()
    wait_until(lambda: states("--dispatchers") == ["not_answering"], "the failure", deadline_s=60, interval_s=0.5)
    absence = f"the dispatcher {row.name} on {row.resources['host']} is not answering"
    assert absence in login.run("raftkv job submit --id b true").stderr
    assert jobs.explain("b") == browser.ask(route, body)[1]["problem"] == absence
    assert browser.get(f"workers/{to_id(row.name)}")["state"] == "not_answering"

    process = dispatch(login)
    assert (jobs.wait("b", 30).state, [one.name for one in jobs.workers(dispatchers=True)][-1]) == (
        "succeeded",
        row.name,
    )
    process.send(signal.SIGHUP)
    assert process.wait_exit() == 0 and "stopped by SIGHUP" in process.log_text()


def test_a_deleted_registration_is_written_again_and_an_intact_one_is_not(kv, cluster, monkeypatch):
    monkeypatch.setattr(presence, "CHECK_S", 0.1)
    about = presence.DispatcherRecord("slurm", "0123abcd", "login"), ["n0"]
    with presence.Presence({"endpoints": cluster.endpoints}, b"q/", lambda: about, "settings", "", (), print):
        revision = kv.range(prefix="q/").revision
        holds_for(lambda: kv.range(prefix="q/").revision == revision, "the store", seconds=1)
        kv.delete_prefix("q/")
        wait_until(lambda: kv.jobs("q").workers(dispatchers=True), "the new record")
    assert not kv.jobs("q").workers(dispatchers=True)


def registered(cluster, executor, lost=(), read=None):
    about = presence.DispatcherRecord(executor, "0123abcd", "login", lost=lost), []
    logs = "/copies" if read else ""
    return presence.Presence({"endpoints": cluster.endpoints}, b"jobs/", lambda: about, "", logs, (), print, read)


def test_an_unfinished_copy_of_a_pods_output_is_named_once_its_attempt_has_ended(login, kv, cluster):
    async def read(path, wanted):
        return Piece(0, b"began\n", 6, is_partial=is_partial)

    def remarks():
        printed, shown = login.run("raftkv job logs a"), browser.ask(route, {"path": path})[1]
        assert printed.stdout == shown["text"] == "began\n"
        return PARTIAL in printed.stderr, shown["problem"]

    jobs, is_partial = kv.jobs("jobs", worker="n1:0123abcd/01234567-89ab-cdef"), True
    jobs.submit("true", job_id="a")
    claim = jobs.claim(job_id="a")
    path = f"/copies/a.1.{claim.token}.log"
    tooling.run_with(claim, lambda own: store_log(own, "kubernetes-0123abcd", path, pod="train-0/uid"))
    browser, route = Browser(cluster.nodes[0]), f"/api/v1/queues/{to_id('jobs:jobs')}/jobs/{to_id('a')}/log"
    browser.get("session")
    with registered(cluster, "kubernetes", read=read):
        assert remarks() == (False, None)
        claim.complete()
        assert remarks() == (True, PARTIAL)
        is_partial = False
        assert remarks() == (False, None)


def test_the_command_of_a_launch_is_gone_before_its_claim_expires(login, kv):
    jobs, events = kv.jobs("jobs"), login.folder / "events"
    job = jobs.submit(
        "trap 'echo term >> events' TERM; while :; do echo old >> events; sleep 0.05 || :; done", job_id="a"
    )
    launch = json.dumps(Assignment("kubernetes", "0123abcd", job.order, 30, 0, "")._asdict())
    pod = "RAFTKV_POD_NODE=n1 RAFTKV_POD_NAME=train-0 RAFTKV_POD_UID=running"
    process = login.start(f"{pod} exec raftkv job claim a --ttl 6 --launch '{launch}'", "pod.out")
    wait_until(events.exists, "the job")
    process.send(signal.SIGSTOP)
    with jobs.claim(runners.DEADLINE_S) as claim:
        written = events.read_text()
        holds_for(lambda: events.read_text() == written, "no further line", seconds=0.5)
        claim.complete()
    process.send(signal.SIGCONT)
    assert (process.wait_exit() != 0, written.count("term")) == (True, 1)


def test_of_several_missing_pods_only_those_that_run_answer(login, kv):
    workers = [f"n1:0123abcd/{uid}" for uid in ("running", "dead")]
    jobs = kv.jobs("jobs")
    job = jobs.submit("touch began; sleep 999", job_id="a")
    launch = json.dumps(Assignment("kubernetes", "0123abcd", job.order, 1, 0, "")._asdict())
    pod = "RAFTKV_POD_NODE=n1 RAFTKV_POD_NAME=train-0 RAFTKV_POD_UID=running"
    process = login.start(f"{pod} exec raftkv job claim a --launch '{launch}'", "pod.out")
    wait_until((login.folder / "began").exists, "the job")
    wait_until(lambda: tooling.answering_launches(jobs, workers) == workers[:1], "the answer")
    process.send(signal.SIGTERM)
    process.wait_exit()
    assert tooling.answering_launches(jobs, workers) == []


@pytest.mark.long
def test_a_launch_is_declared_gone_only_if_its_executor_has_lost_its_node(login, kv, cluster):
    def refusal():
        return login.run("raftkv job declare-gone n1", 1).stderr

    jobs, worker = kv.jobs("jobs"), "n1:0123abcd/01234567-89ab-cdef"
    jobs.submit("true", job_id="a")
    claim = kv.jobs("jobs", worker=worker, ttl=3600).claim(job_id="a")
    with registered(cluster, "kubernetes"):
        assert "does not report n1 as unreachable" in refusal()
    assert "is not answering" in refusal()
    kv.delete_prefix("jobs/raftkv.dispatchers/")
    with registered(cluster, "slurm"):
        assert "once n1 is DOWN there" in refusal()
    kv.delete_prefix("jobs/raftkv.dispatchers/")
    with registered(cluster, "kubernetes", [worker]):
        assert "`raftkv job declare-gone n1`" in login.run("raftkv job show a").stdout
        browser = Browser(cluster.nodes[0])
        assert "declare-gone n1" in browser.get(f"queues/{to_id('jobs:jobs')}/jobs/{to_id('a')}")["why"]
        assert browser.until_listed("workers", "n1")["state"] == "not_answering"
        assert jobs.declare_gone("n1") == ["a"]
    assert claim.lost.wait(30)
    job = jobs.show("a")
    assert (job.state, job.attempt, job.error) == ("queued", 1, "lost its node: n1 was declared gone")


@pytest.mark.long
def test_of_two_dispatchers_with_different_settings_only_the_later_one_launches(login, kv):
    def template_of_a_job():
        return jobs.wait(jobs.submit('echo $TEMPLATE > "$RAFTKV_JOB_RESULT_FILE"').id, 30).result

    jobs, earlier = kv.jobs("jobs"), dispatch(login, "--no-all-jobs")
    (login.folder / "header.sh").write_text("TEMPLATE=new")
    later = dispatch(login, "--all-jobs")
    earlier.wait_logged("standing by")
    assert [template_of_a_job() for _ in range(3)] == ["new"] * 3
    later.send(signal.SIGTERM)
    later.wait_exit()
    assert template_of_a_job() == ""
    wait_until(lambda: "--no-all-jobs" in login.run("raftkv job submit --here true").stderr, "the earlier record")


def test_a_launch_has_the_options_and_the_words_of_its_job(login, kv, tmp_path):
    jobs = kv.jobs("jobs")
    dispatch(login, "--logs elsewhere")
    words = jobs.submit(["sh", "-c", 'echo "$0 $A" > "$RAFTKV_JOB_RESULT_FILE"', "$(one) word"], env={"A": "1"})
    missing = jobs.submit("true", directory=str(tmp_path / "missing"), attempts=1)
    assert jobs.wait(words.id, 30).result == "$(one) word 1"
    assert jobs.show(words.id).logs[0]["path"].startswith(f"{tmp_path}/elsewhere/jobs/")
    assert jobs.wait(missing.id, 30).error.startswith(f"cannot enter {tmp_path}/missing on n0")


@pytest.mark.long
def test_a_skipped_save_does_not_repeat_for_ever(login, kv):
    (login.folder / "train.py").write_text(STOPPABLE)
    dispatch(login)
    job = kv.jobs("jobs").wait(kv.jobs("jobs").submit("python train.py save error", attempts=2).id, 60)
    assert job.state == "failed" and "exit code 75 (an error has skipped its save)" in job.error
    assert [entry.get("unsaved", False) for entry in job.history if "see " in entry.get("note", "")] == [True] * 4


@pytest.mark.parametrize(("words", "marks"), [("save", "+"), ("", "+"), ("error", "+"), ("save error", "-+")])
def test_a_stoppable_block_says_whether_it_has_skipped_its_save(tmp_path, words, marks):
    environment = {"RAFTKV_JOB_SAVE_FILE": str(tmp_path / "save")}
    done = subprocess.run([sys.executable, "-c", STOPPABLE, *words.split()], env=environment, timeout=60)
    assert (done.returncode, (tmp_path / "save").read_text()) == (75, marks)


@pytest.mark.parametrize("has_squeue", [True, False])
def test_a_launch_waits_for_the_controller_but_not_for_a_missing_squeue(monkeypatch, has_squeue):
    answers = [ExecutorError("Socket timed out")] * 3 + [[BatchJob(*["7"] * len(BatchJob._fields))]]

    def batch_jobs(selection):
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    for name in ("SLURM_JOB_ID", "SLURMD_NODENAME"):
        monkeypatch.setenv(name, "7")
    monkeypatch.setattr(surroundings, "ASK_AGAIN_S", 0)
    monkeypatch.setattr(surroundings.shutil, "which", lambda name: has_squeue)
    monkeypatch.setattr(surroundings.squeue, "batch_jobs", batch_jobs)
    if has_squeue:
        assert surroundings.OwnBatchJob("scope").link == "7/7"
    else:
        with pytest.raises(ExecutorError):
            surroundings.OwnBatchJob("scope")


@pytest.mark.long
def test_in_a_queue_with_a_worker_only_slurm_gets_options_of_sbatch(login, kv):
    jobs, worker = kv.jobs("jobs"), "raftkv job work --logs logs --state-dir state --resources gpu=0"
    assert "bash" in login.run(f"PATH={login.folder}/bin {worker}", 1).stderr
    (login.folder / "fit.sbatch").write_text("#!/bin/bash\n#SBATCH -p gpu\ntrue\n")
    login.start(f"exec {worker}", "worker.out")

    # Python does not check the script, so the worker refuses it.
    failed = jobs.wait(jobs.submit((login.folder / "fit.sbatch").read_text()).id, 30)
    assert (failed.state, failed.attempt, "only Slurm would obey" in failed.error) == ("failed", 1, True)

    dispatch(login, "--no-all-jobs")
    wait_until(lambda: len(jobs.workers(dispatchers=True)) == 2, "both runners")
    ways = {"lines": "- < fit.sbatch", "option": "--sbatch qos=low true", "plain": "true"}
    for job_id, words in ways.items():
        assert not login.run(f"raftkv job submit --here --id {job_id} {words}").stderr
    ended = [jobs.wait(job_id, 30) for job_id in ways]
    assert [(job.state, job.logs[0]["machine"].startswith("slurm-")) for job in ended] == [
        ("succeeded", True),
        ("succeeded", True),
        ("succeeded", False),
    ]
