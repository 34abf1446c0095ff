"""Every verb that runs a command holds on until all that the command started has ended, and reads its end rightly."""

import signal
import time
from contextlib import ExitStack

import pytest

import raftkv
from tests.contract.messages import mentions
from tests.contract.processes.held import thing, training, wait_for_leftovers
from tests.contract.support import RAFTKV, Process, raftkv_, wait_until

__all__ = ["thing", "training"]

pytestmark = pytest.mark.integration


def long(*values):
    """Further cases that take the same path, for the long run."""
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


def test_after_max_run_the_grant_lasts_until_the_program_of_a_script_has_ended(thing, training, start, kv):
    held = thing("pool", max_run=3600, grace=600)
    worker = start(*held.words, "--max-run", "3", "--grace", "0.1", *training.script("TRAIN; true"))
    assert training.runs
    wait_for_leftovers(worker)
    assert held.is_held() and training.runs, "the notice counts, and not --grace"
    training.let_end()
    assert (worker.wait_exit(30), training.signals, held.is_held()) == (143, ["SIGTERM"], [])


@pytest.mark.parametrize("verb", ["job", *long("lock", "queue", "pool")])
def test_a_command_that_fails_leaves_nothing_running(thing, training, start, verb):
    worker = start(*thing(verb).words, "--grace", "0.2", *training.script("setsid TRAIN & STARTED; exit 7"))
    assert (worker.wait_exit(60), training.runs) == (7, False)


@pytest.mark.parametrize(
    ("options", "script", "code", "survives"),
    [
        ("--leftovers keep", "TRAIN &", 0, True),
        ("--leftovers keep", "TRAIN &", 7, True),
        pytest.param("", "env -u RAFTKV_HELD_MARK setsid TRAIN &", 0, True, marks=pytest.mark.long),
        ("--leftovers end --grace 0.2", "TRAIN &", 0, False),
    ],
)
def test_a_command_can_leave_a_daemon(thing, training, start, options, script, code, survives):
    held = thing("lock")
    worker = start(*held.words, *options.split(), *training.script(f"{script} STARTED; exit {code}"))
    assert (worker.wait_exit(60), training.runs, held.is_held()) == (code, survives, [])
    assert not (survives and training.signals)


@pytest.mark.parametrize("verb", ["lock", "queue", *long("semaphore", "elect", "pool")])
def test_a_hold_lasts_until_what_runs_in_the_background_has_exited(thing, training, start, verb):
    held = thing(verb)
    worker = start(*held.words, *training.script("setsid TRAIN & STARTED"))
    wait_for_leftovers(worker)
    assert held.is_held()
    assert f"{training.pid} (python" in worker.log_text()
    assert mentions(worker.log_text(), "--leftovers keep")
    training.let_end()
    assert (worker.wait_exit(30), training.signals, bool(held.is_held())) == (0, [], False)


@pytest.mark.parametrize("verb", ["lock", *long("queue")])
def test_a_signal_that_cuts_the_background_short_is_no_success(thing, training, start, kv, verb):
    held = thing(verb)
    worker = start(*held.words, *training.script("TRAIN & STARTED"))
    wait_for_leftovers(worker)
    worker.send(signal.SIGTERM)
    wait_until(lambda: training.signals, "SIGTERM", deadline_s=60)
    training.let_end()
    assert (worker.wait_exit(30), len(kv.queue(held.name).items())) == (143, verb == "queue")


@pytest.mark.parametrize("wrapper", ["timeout 600", *long("setsid")])
def test_a_child_with_its_own_group_and_environment_is_stopped_and_awaited(thing, training, start, wrapper):
    held = thing("lock")
    worker = start(*held.words, *training.script(f"env -i {wrapper} TRAIN; true"))
    assert training.runs
    worker.send(signal.SIGTERM)
    wait_for_leftovers(worker)
    assert held.is_held()
    assert wait_until(lambda: training.signals, "SIGTERM", deadline_s=60)[0] == "SIGTERM"
    training.let_end()
    assert (worker.wait_exit(30), held.is_held()) == (143, [])


@pytest.mark.long
def test_a_barrier_excludes_nobody_and_does_not_wait_for_a_daemon(thing, training, start):
    worker = start(*thing("barrier").words, *training.script("TRAIN & STARTED"))
    assert (worker.wait_exit(60), training.runs) == (0, True)


@pytest.mark.parametrize(
    ("options", "ttl"),
    [("", 30), ("--grace 60", 240), ("--grace 60 --no-stop-before-expiry", 30), ("--grace 2 --ttl 8", 8)],
)
def test_the_default_ttl_has_room_for_the_grace_period(thing, training, start, kv, options, ttl):
    held = thing("lock")
    worker = start(*held.words, *options.split(), *training.script("exec TRAIN"))
    assert training.runs
    (holder,) = held.is_held()
    assert kv.lease_ttl(holder.lease).ttl == ttl
    training.let_end()
    assert (worker.wait_exit(30), worker.log_text()) == (0, "")


@pytest.mark.long
def test_with_the_defaults_a_command_survives_an_outage_of_ten_seconds(healthy, thing, training, start, kv):
    held = thing("lock")
    worker = start(*held.words, *training.script("exec TRAIN"))
    assert training.runs
    (holder,) = held.is_held()
    wait_until(lambda: kv.lease_ttl(holder.lease).remaining < 22, "the worst time", deadline_s=60)
    for node in healthy.nodes:
        node.pause()
    try:
        time.sleep(10)
    finally:
        for node in healthy.nodes:
            node.resume()
    time.sleep(8)  # By now, the command would have been stopped.
    training.let_end()
    assert (worker.wait_exit(30), training.signals) == (0, [])


@pytest.mark.parametrize("script", ["trap 'kill 0' EXIT; sleep 100 &", *long("exit 143")])
def test_143_is_a_failure_if_the_worker_got_no_signal(thing, start, kv, script):
    job = thing("job")
    assert start(*job.words, "--", "sh", "-c", script).wait_exit(60) == 143
    assert kv.jobs(job.name).show("a").state == "failed"


@pytest.mark.long
def test_after_a_run_limit_the_next_attempt_waits_for_the_program_of_the_last_one(thing, training, start, kv):
    job = thing("job", attempts=2, run_limit=3, retry_timed_out=True)
    worker = start(*job.words, "--ttl", "6", "--grace", "600", *training.script("TRAIN; true"))
    assert training.runs
    wait_for_leftovers(worker)
    time.sleep(6)  # The lease is still renewed, so the grace period outlasts its TTL.
    assert training.runs
    assert start(*job.words, "--wait", "0", "--", "true").wait_exit(60) == 4
    training.let_end()
    assert (worker.wait_exit(30), training.signals) == (1, ["SIGTERM"])
    assert start(*job.words, "--wait", "30", "--", "true").wait_exit(60) == 0


@pytest.mark.parametrize("verb", ["lock", *long("semaphore", "elect")])
def test_break_ends_the_command_of_the_holder(thing, healthy, start, tmp_path, verb):
    held, token = thing(verb), tmp_path / "token"
    variables = "$RAFTKV_LOCK_TOKEN$RAFTKV_SEMAPHORE_TOKEN$RAFTKV_ELECTION_TOKEN"
    worker = start(*held.words, "--", "sh", "-c", f"echo {variables} > {token}; exec sleep 100")
    shown = wait_until(lambda: token.exists() and token.read_text().strip(), "the command to run", deadline_s=60)
    assert raftkv_(healthy, verb, held.name, "--break", shown) == (0, "OK\n", "")
    assert not held.is_held()
    assert (worker.wait_exit(30), "lock_lost" in worker.log_text()) == (1, True)


@pytest.mark.parametrize("verb", ["job", *long("lock", "queue", "pool")])
def test_finished_work_is_reported_after_an_outage_unless_a_second_signal_comes(make_cluster, tmp_path, verb):
    cluster = make_cluster(size=1).start()
    (node,) = cluster.nodes
    lines = {"job": "job claim", "lock": "lock x --shared", "queue": "queue claim x", "pool": "pool acquire x gpu=1"}
    script = f"touch started.$0; until [ -e {tmp_path}/done ]; do sleep 0.05; done"
    with raftkv.Client(cluster.endpoints, timeout=30) as kv, ExitStack() as stack:
        kv.pool("x").create({"gpu": 2})
        workers = []
        for name in ("patient", "hurried"):
            kv.jobs("jobs").submit("x", job_id=name)
            kv.queue("x").put(name)
            options = "--endpoints", cluster.endpoints, "--ttl", "600", "--timeout", "2", "--wait", "60"
            words = *RAFTKV, *lines[verb].split(), *options, "--", "sh", "-c", script, name
            workers.append(Process(words, tmp_path / f"{name}.log"))
            stack.callback(workers[-1].kill)
            wait_until((tmp_path / f"started.{name}").exists, "the command to run", deadline_s=60)
        patient, hurried = workers
        node.kill()
        (tmp_path / "done").touch()
        for worker in workers:
            worker.wait_logged("; still trying to", deadline_s=60)
            worker.send(signal.SIGTERM)
            worker.wait_logged("second signal")
        patient.send(signal.SIGHUP)  # it is never a second signal
        hurried.send(signal.SIGTERM)
        assert hurried.wait_exit(30) == 143
        node.start()
        assert patient.wait_exit(60) == 143
        assert [line.startswith(f"raftkv {verb}: ") for line in patient.log_text().splitlines()] == [True, True]
        held = {
            "job": lambda: [job for job in kv.jobs("jobs").list() if job.state != "succeeded"],
            "lock": kv.lock("x").queue,
            "queue": kv.queue("x").items,
            "pool": kv.pool("x").queue,
        }
        assert len(held[verb]()) == 1, "only that of the hurried one"


@pytest.mark.parametrize("line", ["job claim", *long("queue claim x")])
def test_a_result_that_an_outage_has_dropped_is_a_lost_claim(make_cluster, tmp_path, line):
    cluster = make_cluster(size=1).start()
    with raftkv.Client(cluster.endpoints, timeout=30) as kv:
        kv.jobs("jobs").submit("x")
        kv.queue("x").put("x")
    script = f"cd {tmp_path}; touch started; until [ -e done ]; do sleep 0.05; done"
    options = "--endpoints", cluster.endpoints, "--ttl", "8", "--timeout", "2"
    worker = Process((*RAFTKV, *line.split(), *options, "--", "sh", "-c", script), tmp_path / "worker.log")
    try:
        wait_until((tmp_path / "started").exists, "the command to run", deadline_s=60)
        cluster.nodes[0].kill()
        (tmp_path / "done").touch()
        assert worker.wait_exit(60) == 1
    finally:
        worker.kill()
    last = worker.log_text().splitlines()[-1]
    assert mentions(last, "lock_lost", "result", "not stored", "--ttl")


@pytest.mark.parametrize("verb", ["pool", *long("lock", "semaphore", "elect", "queue", "job")])
@pytest.mark.parametrize("option", ["--stop-before-expiry", *long("--no-stop-before-expiry")])
def test_a_command_that_an_outage_has_stopped_is_reported_although_the_release_succeeds(
    healthy, thing, training, start, verb, option
):
    held = thing(verb)
    worker = start(*held.words, "--ttl", "4", "--grace", "600", option, *training.script("exec TRAIN"))
    assert training.runs
    for node in healthy.nodes:
        node.pause()
    try:
        wait_until(lambda: training.signals, "SIGTERM at the loss of the lease", deadline_s=60)
    finally:
        for node in healthy.nodes:
            node.resume()
    training.let_end()  # No lease expires while the cluster is paused, so it still has this one.
    assert worker.wait_exit(60) == 1
    assert mentions(worker.log_text(), "lock_lost"), worker.log_text()
