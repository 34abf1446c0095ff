"""Every verb that runs a command holds on until all that the command started has ended, and reads its end rightly."""

import os
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Callable, NamedTuple

import pytest

import raftkv
from raftkv_jepsen.machines.process import RAFTKV, Process
from raftkv_jepsen.machines.waiting import holds_for, wait_until

from .in_process import raftkv_
from .shell import state_of

pytestmark = pytest.mark.integration

PROGRAM = """
import os, signal, time
def note(number, _frame):
    with open("told", "a") as file:
        file.write(signal.Signals(number).name + "\\n")
signal.signal(signal.SIGTERM, note)
with open("pid", "w") as file:
    file.write(f"{os.getpid()}\\n")
while not os.path.exists("saved"):
    time.sleep(0.05)
"""


def long(*values):
    """Further cases that take the same path, for the long run."""
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


class Training:
    """A program that notes each SIGTERM, and runs until the test lets it end."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        (folder / "train.py").write_text(PROGRAM)

    def script(self, text: str) -> tuple[str, ...]:
        """A command in which TRAIN starts it, and STARTED waits until it runs."""
        text = text.replace("STARTED", "until [ -s pid ]; do sleep 0.05; done")
        return "--", "sh", "-c", f"cd {self._folder}; " + text.replace("TRAIN", f"{sys.executable} -S train.py")

    @property
    def pid(self) -> int:
        return int(wait_until(lambda: self._read("pid"), "the training to run", deadline_s=60))

    @property
    def runs(self) -> bool:
        return state_of(self.pid) not in ("", "Z")

    @property
    def signals(self) -> list[str]:
        return self._read("told").split()

    def let_end(self) -> None:
        (self._folder / "saved").touch()

    def _read(self, name: str) -> str:
        with suppress(FileNotFoundError):
            return (self._folder / name).read_text()
        return ""


@pytest.fixture
def training(tmp_path):
    made = Training(tmp_path)
    yield made
    if (tmp_path / "pid").exists() and made.runs:
        os.kill(made.pid, signal.SIGKILL)


class Thing(NamedTuple):
    """Something to hold, with the command line that does so."""

    name: str
    words: tuple[str, ...]
    is_held: Callable[[], object]


@pytest.fixture
def thing(kv):
    name = f"held-{os.urandom(4).hex()}"
    pools = []

    def make(verb: str, **options) -> Thing:
        if verb == "queue":
            kv.queue(name).put("x")
        elif verb == "job":
            kv.jobs(name).submit("x", job_id="a", **{"attempts": 1, **options})
        elif verb == "pool":
            kv.pool(name).create({"gpu": 1}, **options)
            pools.append(kv.pool(name))
        words, is_held = {
            "lock": (f"lock {name}", lambda: kv.lock(name).queue()),
            "semaphore": (f"semaphore {name} --capacity 1", lambda: kv.semaphore(name, 1).status().held),
            "elect": (f"elect {name}", lambda: kv.election(name).leader()),
            "queue": (f"queue claim {name}", lambda: any(item.claimed for item in kv.queue(name).items())),
            "job": (f"job claim --queue {name}", lambda: kv.jobs(name).show("a").state == "running"),
            "pool": (f"pool acquire {name} gpu=1", lambda: kv.pool(name).queue()),
            "barrier": (f"barrier meet {name} 1", lambda: kv.count(f"{name}/m/")),
        }[verb]
        return Thing(name, (*RAFTKV, *words.split()), is_held)

    yield make
    for pool in pools:
        pool.delete()


def wait_for_leftovers(worker):
    worker.wait_logged("waiting for processes that", deadline_s=60)


@pytest.mark.parametrize("verb", ["job", *long("lock", "semaphore", "elect", "queue", "pool", "barrier")])
def test_after_sigterm_it_is_held_until_the_program_of_a_script_has_ended(thing, training, start, verb):
    held = thing(verb)
    worker = start(*held.words, *training.script("TRAIN; echo done"))
    assert training.runs
    worker.send(signal.SIGTERM)
    wait_for_leftovers(worker)
    assert held.is_held()
    training.let_end()
    assert worker.wait_exit(30) == 143
    assert (training.signals, training.runs, bool(held.is_held())) == (["SIGTERM"], False, False)


@pytest.mark.parametrize(
    ("script", "number"),
    [
        ("setsid TRAIN & wait", signal.SIGTERM),
        ("TRAIN & wait", signal.SIGINT),
        pytest.param("nohup TRAIN; true", signal.SIGHUP, marks=pytest.mark.long),
    ],
)
def test_a_program_that_the_signal_misses_is_told_once(thing, training, start, script, number):
    worker = start(*thing("lock").words, *training.script(script))
    assert training.runs
    worker.send(number)
    wait_for_leftovers(worker)
    wait_until(lambda: training.signals, "it to be told")
    training.let_end()
    assert (worker.wait_exit(30), training.signals) == (128 + number, ["SIGTERM"])


SAVING = """
import os, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGCONT})
with open("pid.saving", "w") as file:
    file.write(f"{os.getpid()}\\n")
signal.sigwait({signal.SIGTERM})
if "timeout" in sys.argv:  # it passes the signal to its child, then to its whole group, and then sends SIGCONT
    signal.sigwait({signal.SIGCONT})
unblock = lambda: signal.pthread_sigmask(signal.SIG_SETMASK, ())
subprocess.Popen([sys.executable, "-S", "train.py"], preexec_fn=unblock)
"""
"""Leaves its checkpoint to another program. That is an orphan then, for which the leftovers are searched again."""


@pytest.mark.parametrize("prefix", ["setsid -w", "", *long("timeout 600", "setsid -w sh -c '\"$@\"; true' sh")])
def test_what_is_started_in_reaction_to_the_signal_does_not_get_it(thing, training, start, tmp_path, prefix):
    (tmp_path / "saving.py").write_text(SAVING)
    held = thing("lock")
    script = f"{prefix} {sys.executable} -S saving.py {prefix.partition(' ')[0]}; true"
    worker = start(*held.words, *training.script(script))
    wait_until((tmp_path / "pid.saving").exists, "the program to run", deadline_s=60)
    worker.send(signal.SIGTERM)
    wait_for_leftovers(worker)
    assert training.runs and held.is_held()
    training.let_end()
    assert (worker.wait_exit(30), training.signals) == (143, [])


def test_a_program_that_goes_on_after_sigterm_is_killed_after_a_grace_that_was_given(thing, training, start):
    worker = start(*thing("lock").words, "--grace", "0.2", *training.script("TRAIN; true"))
    assert training.runs
    worker.send(signal.SIGTERM)
    assert (worker.wait_exit(30), training.runs) == (143, False)


@pytest.mark.long
def test_without_a_grace_only_a_second_signal_limits_the_time(thing, training, start):
    worker = start(*thing("lock").words, *training.script("TRAIN; true"))
    assert training.runs
    worker.send(signal.SIGTERM)
    holds_for(lambda: training.runs, "the training runs", seconds=7)
    worker.send(signal.SIGTERM)
    assert (worker.wait_exit(30), training.runs) == (143, False)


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
        ("", "TRAIN &", 0, True),
        ("--leftovers keep", "TRAIN &", 7, True),
        pytest.param("", "env -u RAFTKV_HELD_MARK setsid TRAIN &", 7, True, marks=pytest.mark.long),
        ("--leftovers end --grace 0.2", "TRAIN &", 0, False),
    ],
)
def test_a_command_can_leave_a_daemon(thing, training, start, options, script, code, survives):
    held = thing("lock")
    worker = start(*held.words, *options.split(), *training.script(f"{script} STARTED; exit {code}"))
    assert (worker.wait_exit(60), training.runs, held.is_held()) == (code, survives, [])
    assert not (survives and training.signals)


@pytest.mark.long
def test_a_lock_can_wait_for_what_runs_in_the_background(thing, training, start):
    held = thing("lock")
    worker = start(*held.words, "--leftovers", "wait", *training.script("TRAIN & STARTED"))
    wait_for_leftovers(worker)
    assert held.is_held()
    training.let_end()
    assert (worker.wait_exit(30), training.signals, held.is_held()) == (0, [], [])


def test_the_lock_of_a_killed_holder_is_not_freed_by_a_lease_process(thing, training, start):
    held = thing("lock")
    options = "--ttl", "600", "--grace", "300"
    worker = start("env", "RAFTKV_LEASE_PROCESS=true", *held.words, *options, *training.script("TRAIN; true"))
    assert training.runs
    worker.kill()
    wait_until(lambda: training.signals, "the training to be told")
    holds_for(lambda: bool(held.is_held()), "the lock is held", seconds=1)


@pytest.mark.long
def test_the_command_of_a_killed_holder_does_not_get_a_grace_that_outlasts_the_lease(thing, training, start):
    worker = start(*thing("lock").words, "--ttl", "3", "--grace", "600", *training.script("TRAIN; true"))
    assert training.runs
    worker.kill()
    wait_until(lambda: not training.runs, "the training to be killed")


@pytest.mark.parametrize("code", [0, *long(1, 143)])
def test_the_work_of_a_stopped_worker_is_given_back_whatever_the_code(thing, start, kv, code):
    script = f"trap 'exit {code}' TERM; kill -TERM $PPID; while :; do sleep 0.05; done"
    job = thing("job")
    assert start(*job.words, "--", "sh", "-c", script).wait_exit(60) == code
    assert (kv.jobs(job.name).show("a").state, kv.jobs(job.name).show("a").attempt) == ("queued", 0)
    kv.delete_prefix(f"{job.name}/")
    assert start(*thing("queue").words, "--", "sh", "-c", script).wait_exit(60) == code
    assert [item.claimed for item in kv.queue(job.name).items()] == [False]


@pytest.mark.parametrize("script", ["trap 'kill 0' EXIT; sleep 100 &", *long("exit 143")])
def test_143_is_a_failure_if_the_worker_got_no_signal(thing, start, kv, script):
    job = thing("job")
    assert start(*job.words, "--", "sh", "-c", script).wait_exit(60) == 143
    assert kv.jobs(job.name).show("a").state == "failed"


@pytest.mark.long
def test_after_a_run_limit_the_next_attempt_waits_for_the_program_of_the_last_one(thing, training, start, kv):
    job = thing("job", attempts=2, run_limit=3, retry_timed_out=True)
    worker = start(*job.words, "--grace", "600", *training.script("TRAIN; true"))
    assert training.runs
    wait_for_leftovers(worker)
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
            worker.wait_logged("a second signal ends")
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
    assert "lock_lost" in last and "its result was not stored" in last and "a longer --ttl" in last
