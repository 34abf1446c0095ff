"""`raftkv job work` with real commands: what they get, what is kept of them, and that none outlives its claim."""
# ruff: noqa: F811 (the fixtures are imported)

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

import raftkv
from raftkv.errors import NotAcquired
from tests.contract.messages import mentions
from tests.contract.processes.job_site import Site, site  # noqa: F401
from tests.contract.support import (
    ANN,
    ENVIRONMENT,
    ROOT,
    found,
    raftkv_,
    state_of,
    wait_until,
)

pytestmark = pytest.mark.integration

# The daemon has left the group, the session and the variables of its job, and ignores SIGTERM.
WITH_DAEMON = """
(env -i setsid sh -c 'trap "" TERM; echo $$ > daemon.tmp; mv daemon.tmp daemon; exec sleep 600' &)
trap 'echo saving; touch saved; exit 0' TERM
echo $PPID > supervisor; sleep 600 & wait
"""
ONCE = f"[ -e daemon ] && exec test ! -e /proc/$(cat daemon)\n{WITH_DAEMON}"
"""Its second attempt succeeds if no process of the first one is left."""


def test_a_job_gets_its_environment_and_its_output_is_kept(site):
    line = (
        'echo "$PWD $A $B $RAFTKV_JOB_ID $RAFTKV_JOB_QUEUE $RAFTKV_JOB_ATTEMPT"'
        ' "<$CUDA_VISIBLE_DEVICES$RAFTKV_PASSWORD>"'
    )
    options = ("--queue", site.queue, "--directory", str(site.folder), "--env", "A=1,2", "--env", "B=x=y")
    assert raftkv_(site.cluster, "job", "submit", line, "--id", "..", *options)[0] == 0
    with pytest.raises(NotAcquired):  # another kind of worker would run it in the wrong directory
        site.jobs.claim(0)
    meet = (
        'touch $CUDA_VISIBLE_DEVICES; until [ -e GPU-a -a -e GPU-b ]; do sleep 0.02; done; echo "$CUDA_VISIBLE_DEVICES"'
    )
    pair = [site.submit(f'{meet} > "$RAFTKV_JOB_RESULT_FILE"', resources={"gpu": 1}) for _ in range(2)]
    failures = {
        site.submit(["sh", "-c", r"seq 100; printf '<b>\a\n' >&2; exit 3"], job_id="code", attempts=2): "exit code 3",
        site.submit("kill -9 $$", attempts=1): "killed by SIGKILL",
        site.submit(["no such", 1], attempts=1): "no such: No such file",
        site.submit("true", directory=site.folder / "gone", attempts=1): f"directory {site.folder / 'gone'}",
        site.submit({"lr": 1}, job_id="dict"): "payload",
    }
    site.worker(RAFTKV_PASSWORD="secret")

    [log] = site.ended("..").logs
    assert Path(log["path"]).read_text() == f"{site.folder} 1,2 x=y .. {site.queue} 1 <>\n"
    assert Path(log["path"]).parent.parent == site.folder / "logs"
    assert {site.ended(each).result for each in pair} == {"GPU-a", "GPU-b"}
    for job_id, cause in failures.items():
        assert mentions(site.ended(job_id).error, cause)
    assert site.ended("dict").attempt == 1
    first, second = site.ended("code").logs
    shown = raftkv_(site.cluster, "job", "show", "code", "--queue", site.queue)[1]
    assert f"attempt 1: m1:{first['path']}\n  | 82\n" in shown
    assert f"attempt 2: m1:{second['path']}\n" in shown
    assert "  | 100\n  | <b>\\x07\n" in shown


@pytest.mark.parametrize("runner", ["work", "claim"])
def test_a_command_can_tell_a_retry_from_a_later_job_with_the_same_id(site, runner):
    def run():
        if runner == "claim":
            raftkv_(site.cluster, "job", "claim", "--queue", site.queue, "--", "sh", "-c", line)
        site.ended("a")

    line = f'echo "$RAFTKV_JOB_SUBMISSION" >> {site.folder}/seen; exit 1'
    if runner == "work":
        site.worker()
    site.jobs.submit(line, job_id="a", attempts=1)
    run()
    site.jobs.retry("a")
    run()
    site.jobs.remove("a")
    site.jobs.submit(line, job_id="a", attempts=1)
    run()
    first, retried, namesake = (site.folder / "seen").read_text().splitlines()
    assert first == retried != namesake


@pytest.mark.long
def test_the_devices_of_a_cancelled_job_are_free_when_all_its_processes_have_ended(site):
    first = site.submit(WITH_DAEMON, resources={"gpu": 2})
    site.worker()
    second = site.submit(f"test -e saved -a ! -e /proc/{site.pid('daemon')}", resources={"gpu": 2}, attempts=1)
    site.pid("supervisor")
    site.jobs.cancel(first)
    assert site.ended(second).state == "succeeded"
    assert (site.ended(first).state, site.ended(first).logs[0]["last_lines"]) == ("cancelled", "saving")
    said = wait_until(lambda: "was stopped" in (text := site.workers[0].log_text()) and text, "a line", deadline_s=30)
    assert mentions(said, "stopped", "cancelled")
    assert "lost" not in said and "not recorded" not in said


@pytest.mark.long
@pytest.mark.parametrize("limit", ["run_limit", "progress_limit"])
def test_a_job_that_hangs_keeps_its_last_lines(site, limit):
    site.worker()
    job_id = site.submit("echo working; exec sleep 600", attempts=1, **{limit: 2})
    ended = site.ended(job_id)
    wait_until(lambda: site.jobs.show(job_id).logs[0].get("last_lines") == "working", "the lines", deadline_s=30)
    job = site.jobs.show(job_id)
    assert (job.state, job.error, job.history) == (ended.state, ended.error, ended.history)
    line = f"was stopped: {job.history[-1]['note']}"
    wait_until(lambda: line in site.workers[0].log_text(), "the reason", deadline_s=30)


@pytest.mark.long
def test_the_job_of_a_frozen_worker_has_ended_when_it_runs_again(site):
    job_id, worker = site.submit(ONCE, attempts=2), site.worker("--ttl", "5", grace=600)
    site.pid("daemon"), site.pid("supervisor")
    worker.send(signal.SIGSTOP)
    site.worker(name="m2")
    job = site.ended(job_id)
    assert (job.state, job.attempt, (site.folder / "saved").exists()) == ("succeeded", 2, True)
    worker.send(signal.SIGCONT)
    wait_until(lambda: "not renewed" in worker.log_text(), "the reason", deadline_s=30)
    wait_until(lambda: site.jobs.show(job_id).logs[0].get("last_lines") == "saving", "the lines", deadline_s=30)


@pytest.mark.long
def test_renewals_let_a_job_outlast_the_ttl_of_its_claim_and_grant(site, kv):
    kv.pool("renewed").create({"gpu": 2})
    site.worker("--ttl", "4", "--pool", "renewed")
    job_id = site.submit("echo $$ > pid; sleep 6", resources={"gpu": 1}, attempts=1)
    site.pid("pid")
    assert "gpu=1/2" in raftkv_(site.cluster, "job", "workers", "--queue", site.queue)[1]
    job = site.ended(job_id)
    assert (job.state, len(job.logs)) == ("succeeded", 1)


@pytest.mark.long
def test_two_workers_of_a_host_share_neither_a_name_nor_a_gpu(site):
    path = site.pretend_gpus()

    def start(name, device, *more):
        return site.worker(*more, name=name, gpus=1, PATH=path, CUDA_VISIBLE_DEVICES=device)

    start("m1", "0")
    site.ended(site.submit("true"))
    same_name, same_gpu = start("m1", "1", "--state-dir", "other"), start("m2", "GPU-a")
    assert (same_name.wait_exit(30), same_gpu.wait_exit(30)) == (1, 1)
    assert "another worker named m1" in same_name.log_text()
    assert "has GPU GPU-a" in same_gpu.log_text()
    assert start("m2", "1", "--idle-timeout", "0.5").wait_exit(30) == 0


def test_a_gpu_that_is_lost_under_a_job_goes_to_no_other(site):
    line = 'echo "$CUDA_VISIBLE_DEVICES $CUDA_DEVICE_ORDER$HIP_VISIBLE_DEVICES" >> got; [ -e lost ] || ! touch lost'
    options = ("--queue", site.queue, "--directory", str(site.folder), "--resources", "gpu=1,gpu_model=4090")
    assert raftkv_(site.cluster, "job", "submit", line, "--id", "a", *options)[0] == 0
    worker = site.worker(PATH=site.pretend_gpus(), CUDA_VISIBLE_DEVICES="0,1", HIP_VISIBLE_DEVICES="0,1")
    wait_until(lambda: "GPU 0 is lost" in worker.log_text(), "the report", deadline_s=60)
    assert site.ended("a").state == "succeeded"
    first, second = (site.folder / "got").read_text().splitlines()
    assert first == "0 PCI_BUS_ID"
    # The retry may start on the other GPU before the check has ended.
    assert second in ("1 PCI_BUS_ID", f"GPU-b{os.getpid()} PCI_BUS_ID")
    later = site.submit('echo $CUDA_VISIBLE_DEVICES > "$RAFTKV_JOB_RESULT_FILE"', resources={"gpu": 1})
    assert site.ended(later).result == f"GPU-b{os.getpid()}"
    shown = raftkv_(site.cluster, "job", "workers", "--queue", site.queue)[1]
    assert "gpu=1," in shown and "GPU 0 is lost" in shown


def test_a_killed_worker_leaves_no_process_and_its_successor_frees_the_job(site):
    job_id, worker = site.submit(ONCE), site.worker("--ttl", "3600")
    site.pid("daemon"), site.pid("supervisor")
    worker.kill()
    site.worker("--ttl", "3600")
    job = site.ended(job_id)
    assert (job.state, job.attempt) == ("succeeded", 2)
    assert (site.folder / "saved").exists(), "it could still write its output and its checkpoint"


def test_a_run_of_a_recurring_job_can_have_sigterm_sent_only_to_its_command(site):
    line = "set +e; sleep 600 & trap 'kill -9 $!; wait $!; echo $? > code; exit' TERM; echo $$ > pid; wait"
    site.submit(line, every=1, sigterm="command")
    worker = site.worker(grace=60)
    site.pid("pid")
    worker.kill()
    assert site.pid("code") == 128 + signal.SIGKILL


@pytest.mark.parametrize(
    "arguments",
    ["[sys.executable, 'train.py']", "f'{sys.executable} train.py 2>&1 | tee log', shell=True"],
    ids=["directly", "through tee"],
)
def test_the_child_of_a_launcher_that_captures_its_output_has_the_whole_grace_period(site, arguments):
    """Half of the grace period is longer than this test waits. The child fills the pipe, so the launcher is reading."""
    (site.folder / "train.py").write_text(
        "import pathlib, signal, sys, time\n"
        "signal.signal(signal.SIGTERM, lambda number, _: sys.exit(pathlib.Path('signal').write_text(str(number))))\n"
        "print('x' * 300_000, flush=True)\n"
        "pathlib.Path('ready').write_text('1')\n"
        "time.sleep(600)\n"
    )
    (site.folder / "launch.py").write_text(
        "import os, pathlib, signal, subprocess, sys\n"
        "signal.signal(signal.SIGTERM, lambda *_: None)\n"
        "pathlib.Path('launcher').write_text(str(os.getpid()))\n"
        f"subprocess.run({arguments}, capture_output=True)\n"
    )
    job_id = site.submit(f"{sys.executable} launch.py")
    site.worker(grace=150)
    site.pid("ready")
    wait_until(lambda: state_of(site.pid("launcher")) == "S", "the launcher to wait for more output")
    site.jobs.cancel(job_id)
    assert site.pid("signal") == signal.SIGTERM


def test_a_stopped_worker_gives_back_a_job_that_exits_with_0(site):
    job_id, worker = site.submit(WITH_DAEMON), site.worker(is_forked=False)
    daemon, _ = site.pid("daemon"), site.pid("supervisor")
    worker.send(signal.SIGTERM)
    assert worker.wait_exit(30) == 0
    job = site.jobs.show(job_id)
    assert (job.state, job.attempt, state_of(daemon)) == ("queued", 0, "")
    assert Path(job.logs[0]["path"]).read_text().endswith("saving\n")


@pytest.mark.long
@pytest.mark.parametrize(("second", "code"), [(signal.SIGHUP, 0), (signal.SIGINT, 130)])
def test_a_second_signal_ends_a_stopping_worker_unless_it_is_sighup(site, second, code):
    line = "trap 'until [ -e go ]; do sleep 0.02; done; exit 0' TERM; echo $$ > pid; sleep 600 & wait"
    job_id, worker = site.submit(line), site.worker(grace=60, is_forked=False)
    site.pid("pid")
    worker.send(signal.SIGTERM)
    worker.wait_logged("second signal")
    worker.send(second)
    assert site.supervisors(), "the job goes on, and `close` has to wait for it"
    (site.folder / "go").touch()
    assert worker.wait_exit(30) == code
    assert site.jobs.show(job_id).state == ("queued" if code == 0 else "running")
    assert "--idle-timeout" not in worker.log_text()


@pytest.mark.long
def test_the_max_run_of_a_pool_fails_a_job_that_exits_with_0(site, kv):
    kv.pool("limited").create({"gpu": 2}, max_run=3, grace=1)
    site.worker("--pool", "limited")
    job = site.ended(site.submit(WITH_DAEMON, resources={"gpu": 1}, attempts=1))
    assert (job.state, job.logs[0]["last_lines"], state_of(site.pid("daemon"))) == ("failed", "saving", "")
    assert "max_run" in job.error


@pytest.mark.long
def test_a_job_has_the_grace_of_its_worker_in_a_pool_without_notice(site, kv):
    kv.pool("sudden").create({"gpu": 2}, max_run=3)
    site.worker("--pool", "sudden", "--grace", "60")
    line = "trap 'sleep 1; echo saved; exit' TERM; sleep 600 & wait"
    job = site.ended(site.submit(line, resources={"gpu": 1}, attempts=1))
    assert (job.state, job.logs[0]["last_lines"]) == ("failed", "saved")


def submit_launcher(site, save_seconds, **options):
    """Submits a launcher that polls its child, and does not pass SIGTERM on. So the child gets the signal halfway."""
    (site.folder / "train.py").write_text(
        "import os, pathlib, signal, time\n"
        "def save(*_):\n"
        "    pathlib.Path('saving').touch()\n"
        f"    time.sleep({save_seconds})\n"
        "    pathlib.Path('saved').touch()\n"
        "    os._exit(0)\n"
        "signal.signal(signal.SIGTERM, save)\n"
        "pathlib.Path('child').write_text(str(os.getpid()))\n"
        "time.sleep(600)\n"
    )
    (site.folder / "launch.py").write_text(
        "import signal, subprocess, sys\n"
        "signal.signal(signal.SIGTERM, lambda *_: None)\n"
        "subprocess.Popen([sys.executable, 'train.py']).wait(600)\n"
    )
    return site.submit(f"{sys.executable} launch.py", **{"attempts": 1, **options})


@pytest.mark.long
@pytest.mark.parametrize("event", ["cancel", "stop", "restart"])
def test_a_child_that_gets_sigterm_halfway_has_a_whole_grace_period(site, event):
    job_id = submit_launcher(site, 5, attempts=2 if event == "stop" else 1)
    worker = site.worker(grace=8, is_forked=False)
    child = site.pid("child")
    if event == "cancel":
        site.jobs.cancel(job_id)
        wait_until(lambda: not state_of(child), "the child to exit")
    elif event == "stop":
        worker.send(signal.SIGTERM)
        assert (worker.wait_exit(30), (job := site.jobs.show(job_id)).state, job.attempt) == (0, "queued", 0)
    else:
        worker.kill()
        site.worker()
        site.ended(job_id)
    assert (site.folder / "saved").exists()


@pytest.mark.long
@pytest.mark.parametrize(("is_cancelled", "notice"), [(False, 10), (True, 5)])
def test_the_notice_of_a_pool_limits_a_child_that_gets_sigterm_halfway(site, kv, is_cancelled, notice):
    kv.pool(pool := f"notice-{notice}").create({"gpu": 2}, max_run=5, notice=notice)
    site.worker("--pool", pool, grace=10)
    job_id = submit_launcher(site, 8, resources={"gpu": 1})
    child = site.pid("child")
    if is_cancelled:
        site.jobs.cancel(job_id)
    wait_until(lambda: not state_of(child), "SIGKILL")
    assert [path.name for path in site.folder.glob("sav*")] == ["saving"]


@pytest.mark.long
def test_a_second_worker_is_refused_and_an_idle_one_ends(site):
    site.worker()
    site.ended(site.submit("true"))
    assert site.worker().wait_exit(30) == 1
    assert mentions(site.workers[1].log_text(), "another worker", "state directory")
    assert site.worker("--idle-timeout", "0.5", name="m2").wait_exit(30) == 0
    assert "--idle-timeout" in site.workers[2].log_text()


@pytest.mark.long
@pytest.mark.parametrize("with_worker", [False, True])
def test_a_killed_supervisor_leaves_no_process(site, with_worker):
    line = "[ -e child ] && exit; echo $PPID > supervisor; setsid sleep 600 & echo $! > child; wait"
    job_id, worker = site.submit(line), site.worker()
    child, supervisor = site.pid("child"), site.pid("supervisor")
    if with_worker:
        worker.send(signal.SIGSTOP)
    os.kill(supervisor, signal.SIGKILL)
    if with_worker:
        worker.kill()
        site.worker()
    assert (site.ended(job_id).state, site.ended(job_id).attempt) == ("succeeded", 2)
    assert state_of(child) in ("", "Z")


@pytest.mark.long
def test_a_job_ends_with_what_it_leaves_running_or_at_its_limit(site):
    site.worker()
    job = site.ended(site.submit("setsid env -i sleep 600 & echo $! > child"))
    assert (job.state, state_of(site.pid("child"))) == ("succeeded", "")
    assert site.ended(site.submit(WITH_DAEMON, run_limit=2)).state == "timed_out"
    wait_until(lambda: not state_of(site.pid("daemon")), "the end of the daemon")


@pytest.mark.long
def test_a_job_goes_on_without_the_directories_of_its_worker(site):
    site.worker("--state-dir", "state")
    site.ended(site.submit("true"))
    for name in ("logs", "state"):
        (site.folder / name).rename(site.folder / f"{name}.old")
        (site.folder / name).touch()
    job = site.ended(site.submit("seq 1000000; exit 4", attempts=1))
    assert job.error.startswith("exit code 4")
    assert (job.logs[0]["problem"], job.logs[0]["last_lines"][-7:]) == ("Not a directory", "1000000")


@pytest.mark.long
@pytest.mark.parametrize("outlasts_ttl", [False, True])
def test_an_outage(make_cluster, tmp_path, outlasts_ttl):
    cluster = make_cluster(size=1).start()
    with raftkv.Client(cluster.endpoints, timeout=30) as kv:
        site = Site(cluster, kv, tmp_path)
        try:
            job_id = site.submit("echo $$ > pid; until [ -e go ]; do sleep 0.05; done")
            worker = site.worker("--ttl", "4" if outlasts_ttl else "120", "--timeout", "1")
            pid = site.pid("pid")
            cluster.nodes[0].kill()
            if not outlasts_ttl:
                (tmp_path / "go").touch()
                wait_until(lambda: "trying to report" in worker.log_text(), "a repeated report", deadline_s=30)
            wait_until(lambda: not state_of(pid), "the end of the job", deadline_s=30)
            (tmp_path / "go").touch()
            cluster.start()
            job = site.ended(job_id)
            assert (job.state, len(job.logs), worker.exit_code) == ("succeeded", 1 + outlasts_ttl, None)
        finally:
            site.close()


@pytest.mark.long
def test_with_the_rights_of_one_prefix(make_cluster, tmp_path):
    cluster = make_cluster(size=1, environment=ENVIRONMENT).start()
    found(cluster)
    login = {"RAFTKV_USER": ":".join(ANN), "BROKER": f"raftkv://ann:{ANN[1]}@somewhere"}
    with raftkv.Client(cluster.endpoints, user=ANN[0], password=ANN[1]) as kv:
        site = Site(cluster, kv, tmp_path, prefix="a")
        try:
            job_id, worker = site.submit(f"env; cat /proc/$PPID/environ\n{ONCE}"), site.worker(**login, is_forked=False)
            site.pid("daemon")
            worker.kill()
            site.worker(**login, is_forked=False)
            job = site.ended(job_id)
        finally:
            site.close()
    output = Path(job.logs[1]["path"]).read_text()
    assert (job.state, "RAFTKV_ENDPOINTS" in output, ANN[1] in output) == ("succeeded", True, False)


@pytest.mark.long
def test_with_the_rights_for_one_pool(make_cluster, tmp_path):
    cluster = make_cluster(size=1, environment=ENVIRONMENT).start()
    found(cluster)
    with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1]) as kv:
        pool = kv.pool("gpus")
        pool.create({"gpu": 4}, quotas={"speech": {"gpu": 4}, "*": {"gpu": 1}}, share=True)
        kv.role_grant_permission("a", "write", "raftkv.pools/p/gpus")
        site = Site(cluster, kv, tmp_path, prefix="a")
        try:
            for name in ("m1", "m2"):
                site.worker("--pool", "gpus", name=name, RAFTKV_USER=":".join(ANN))
            several = [site.submit("true", tenant="speech", resources={"gpu": 2}, workers=2) for _ in range(2)]
            single, refused = (site.submit("true", tenant="other", resources={"gpu": gpus}) for gpus in (1, 2))
            assert [site.ended(each).state for each in (*several, single)] == ["succeeded"] * 3
            wait_until(lambda: mentions(site.jobs.explain(refused), "1 of gpu"), "the refusal of the pool")
            wait_until(lambda: not pool.queue(), "the grants to end")
            assert all("permission" not in worker.log_text() for worker in site.workers)
        finally:
            site.close()


def test_the_machines_of_an_attempt_share_its_start_and_no_other_attempt_has_it(site, tmp_path):
    line = f"echo $RAFTKV_JOB_START >> {tmp_path}/starts"
    for name in ("m1", "m2"):
        site.worker(name=name)
    for _ in range(2):
        assert site.ended(site.submit(line, workers=2, job_id="again")).state == "succeeded"
        site.jobs.remove("again")
    first, same, second, also = map(int, (tmp_path / "starts").read_text().split())
    assert first == same != second == also


TORCH = Path(sys.prefix, "torch")
"""Where `make test-torch` installs it."""
TORCHRUN = shutil.which("torchrun", path=f"{TORCH}/bin") or shutil.which("torchrun")
TRAIN = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(total)
print(f"total={total.item()}")
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.skipif(TORCHRUN is None, reason="PyTorch is not installed")
def test_torchrun_runs_unchanged_on_two_machines(site):
    (site.folder / "train.py").write_text(TRAIN)
    site.worker(name="m1"), site.worker(name="m2")
    words = [TORCHRUN, "train.py"]
    variables = {"PYTHONPATH": TORCH, "GLOO_SOCKET_IFNAME": "lo"}
    job = site.ended(site.submit(words, workers=2, resources={"gpu": 2}, env=variables, attempts=1), deadline_s=240)
    assert job.state == "succeeded", job.logs
    assert sorted((log["rank"], Path(log["path"]).read_text().count("total=10")) for log in job.logs) == [
        (0, 2),
        (1, 2),
    ]
    assert {log["machine"] for log in job.logs} == {"m1", "m2"}


def test_a_log_has_only_the_output_of_its_job_although_a_helper_was_stopped(site):
    job_id = site.submit("sleep 600 & until grep -q sleep /proc/$!/comm; do :; done; printf '{}'")
    worker = site.worker()
    job = site.ended(job_id)
    assert (job.state, Path(job.logs[0]["path"]).read_text()) == ("succeeded", "{}")
    for options in ((), ("--follow",), ("--tail", "1")):
        code, printed, said = raftkv_(site.cluster, "job", "logs", job_id, "--queue", site.queue, *options)
        assert (code, printed) == (0, "{}")
        assert mentions(said, "SIGTERM", "sleep")
    wait_until(lambda: mentions(worker.log_text(), "SIGTERM", "sleep"), "the worker's line", deadline_s=30)


@pytest.mark.long
def test_a_failure_after_a_save_uses_an_attempt_also_on_several_machines(site):
    """Nobody has stopped a worker, so the mark of `stoppable` excuses nothing."""
    job_id = site.submit('printf + >> "$RAFTKV_JOB_SAVE_FILE"; exit 3', workers=2, attempts=2)
    for name in ("m1", "m2"):
        site.worker(name=name, gpus=0, CUDA_VISIBLE_DEVICES="")
    job = site.ended(job_id)
    assert (job.state, [entry["state"] for entry in job.history].count("running")) == ("failed", 2)
