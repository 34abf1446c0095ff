"""`job claim` under a scheduler, which signals the processes of a job in any order, or warns with SIGUSR1."""

import itertools
import os
import subprocess
from signal import SIGCONT, SIGKILL, SIGTERM, SIGUSR1

import pytest

from tests.contract.processes.held import thing, training, wait_for_leftovers
from tests.contract.support import descendants, holds_for, needs_linux, read_processes, send_each, state_of, wait_until

__all__ = ["thing", "training"]

pytestmark = [pytest.mark.integration, needs_linux("/proc")]

LOOP = "echo $$ > pid; until [ -e saved ]; do sleep 0.05; done"
GIVEN_BACK, ATTEMPT_USED = ("queued", 0), ("queued", 1)


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def is_listening(worker):
    return any(each.name == "cat" and each.parent != worker.pid for each in read_processes(descendants(worker.pid)))


@pytest.fixture
def job(thing):
    return thing("job", attempts=2)


@pytest.fixture
def claim(job, training, start):
    def run(script, *options):
        worker = start(*job.words, *options, *training.script(script))
        assert training.pid
        wait_until(lambda: is_listening(worker), "the listeners")
        return worker

    return run


@pytest.fixture
def state(job, kv):
    return lambda: ((shown := kv.jobs(job.name).show("a")).state, shown.attempt)


def wait_reaped(pid):
    wait_until(lambda: not state_of(pid), "the worker to notice the exit")


@pytest.mark.parametrize("order", [*map(long, itertools.permutations(["worker", "shell", "program"]))], ids="-".join)
def test_the_program_has_time_to_save_in_every_order(claim, training, state, order):
    worker = claim("TRAIN; true")
    pids = {"worker": worker.pid, "shell": os.getpgid(training.pid), "program": training.pid}
    for name in order:
        send_each([pids[name]], SIGTERM)
        if name == "shell":
            wait_reaped(pids[name])
    wait_for_leftovers(worker)
    assert "sent SIGTERM" not in worker.log_text()
    training.let_end()
    assert (worker.wait_exit(30), state()) == (143, GIVEN_BACK)


@pytest.mark.parametrize("seconds", [0.1, long(6)])
def test_a_group_that_has_got_sigterm_gets_no_other_signal(claim, training, state, seconds):
    worker = claim("TRAIN; true")
    os.killpg(shell := os.getpgid(training.pid), SIGTERM)
    wait_reaped(shell)
    worker.send(SIGTERM)
    wait_for_leftovers(worker)
    holds_for(lambda: training.runs, "the program saves", seconds=seconds)
    training.let_end()
    assert (worker.wait_exit(30), state(), training.signals) == (143, GIVEN_BACK, ["SIGTERM"])


def receivers(sender, worker, group):
    """The arguments of `kill`, in the sender's order."""
    below = sorted(read_processes(descendants(worker.pid)))
    children = [each.pid for each in below if each.parent == worker.pid]
    others = [each.pid for each in below if each.parent != worker.pid]
    return {
        "worker": [worker.pid],
        "children, worker": [*children, worker.pid],
        "worker, children": [worker.pid, *children],
        "group, worker": [-group, worker.pid],
        "all, downwards": [worker.pid, *children, *others],
        "all, upwards": [*others, *children, worker.pid],
    }[sender]


SENDERS = ["worker", "children, worker", "worker, children", "group, worker", "all, downwards", "all, upwards"]
SCRIPTS = ["TRAIN; true", "exec TRAIN", "trap : TERM; TRAIN; true"]
USUAL = [("children, worker", "TRAIN; true"), ("children, worker", "exec TRAIN"), ("all, downwards", "TRAIN; true")]


@pytest.mark.parametrize(
    ("sender", "script", "job_id"),
    [
        *((*case, "") if case in USUAL else long(*case, "") for case in itertools.product(SENDERS, SCRIPTS)),
        long("children, worker", "TRAIN; true", "a"),  # the worker adopts the program
        long("all, downwards", "TRAIN; true", "a"),
    ],
)
def test_the_program_gets_one_sigterm_from_every_sender(claim, training, state, sender, script, job_id):
    worker = claim(script, *job_id.split())
    holds_for(lambda: training.runs, "the program is older than the signal", seconds=0.2)
    send_each(receivers(sender, worker, os.getpgid(training.pid)), SIGTERM)
    wait_until(lambda: training.signals, "the signal")
    holds_for(lambda: training.runs, "the program saves", seconds=0.8)
    training.let_end()
    worker.wait_exit(30)
    assert (state(), training.signals) == (GIVEN_BACK, ["SIGTERM"])


@pytest.mark.long
def test_what_a_script_starts_at_a_sigterm_to_the_children_is_not_signalled(claim, training, state):
    worker = claim("trap 'sleep 2 && echo saved >> told; exit' TERM; echo $$ > pid; sleep 600 & wait")
    holds_for(lambda: training.runs, "the program is older than the signal", seconds=0.2)
    send_each(receivers("children, worker", worker, training.pid), SIGTERM)
    worker.wait_exit(30)
    assert (state(), training.signals) == (GIVEN_BACK, ["saved"])


@pytest.mark.long
def test_a_script_that_skips_cat_finds_its_group_empty(claim, training):
    worker = claim("exec TRAIN")
    members = [each for each in read_processes(descendants(worker.pid)) if each.group == training.pid]
    assert [each.pid for each in members if each.name != "cat"] == [training.pid]


@pytest.mark.long
def test_sigterm_is_forwarded_if_the_group_got_one_long_ago(claim, training):
    worker = claim("exec TRAIN")
    os.killpg(training.pid, SIGTERM)
    holds_for(lambda: training.runs, "the program goes on", seconds=3)
    worker.send(SIGTERM)
    wait_until(lambda: len(training.signals) == 2, "the second signal")


@pytest.mark.parametrize(("sign", "code"), [("group", 0), long("group", 1), long("SIGCONT", 0), long("none", 0)])
def test_a_command_that_exits_before_the_worker_is_signalled(claim, training, state, sign, code):
    worker = claim(f"trap 'exit {code}' TERM; {LOOP}", *(["a"] if sign == "none" else []))
    if sign == "none":
        holds_for(lambda: training.runs, "the job is no short one", seconds=1)
    elif sign == "SIGCONT":
        worker.send(SIGCONT)
    (os.killpg if sign == "group" else os.kill)(training.pid, SIGTERM)
    wait_reaped(training.pid)
    holds_for(lambda: worker.exit_code is None, "the worker waits", seconds=0.2)
    worker.send(SIGTERM)
    assert (worker.wait_exit(30), state()) == (code, GIVEN_BACK)


@pytest.mark.parametrize("is_worker_last", [False, long(True)])
def test_a_warning_that_kills_the_shell_leaves_time_to_save(claim, training, state, tmp_path, is_worker_last):
    program = tmp_path / "train.py"
    program.write_text(program.read_text().replace("SIGTERM", "SIGUSR1"))
    worker = claim("TRAIN; true")
    if is_worker_last:
        shell = os.getpgid(training.pid)
        send_each(list(descendants(worker.pid)), SIGUSR1)
        wait_reaped(shell)
    worker.send(SIGUSR1)
    wait_for_leftovers(worker)
    assert training.runs
    training.let_end()
    assert (worker.wait_exit(30), state()) == (128 + SIGUSR1, GIVEN_BACK)
    assert "got SIGUSR1" in worker.log_text()


@pytest.mark.parametrize(("code", "after"), [(0, ("succeeded", 1)), long(1, ATTEMPT_USED), long(75, GIVEN_BACK)])
def test_a_command_that_goes_on_after_sigusr1_keeps_its_exit_code(claim, training, state, code, after):
    worker = claim(f"trap 'echo SIGUSR1 >> told' USR1; {LOOP}; exit {code}")
    worker.send(SIGUSR1)
    wait_until(lambda: training.signals, "the checkpoint")
    training.let_end()
    assert (worker.wait_exit(30), state()) == (code, after)


@pytest.mark.parametrize(("code", "after"), [(75, GIVEN_BACK), long(99, GIVEN_BACK), long(98, ATTEMPT_USED)])
def test_75_and_a_named_exit_code_requeue_and_end_the_leftovers(job, start, training, state, code, after):
    worker = start(*job.words, "--requeue-exit-code", "99", *training.script(f"sleep 600 & echo $! > pid; exit {code}"))
    assert (worker.wait_exit(60), state(), training.runs) == (code, after, False)


@pytest.mark.parametrize("words", [long("75"), long("0 -- true"), long("256 -- true")])
def test_a_requeue_code_that_cannot_work_is_refused(job, start, state, words):
    assert (start(*job.words, "--requeue-exit-code", *words.split()).wait_exit(60), state()) == (2, ("queued", 0))


@pytest.mark.long
def test_process_1_of_a_pod_reaps_orphans_and_gives_its_job_back(job, start, state):
    pod = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
    if subprocess.call(" ".join([*pod, "true"]), shell=True):
        pytest.skip("needs a pid namespace")
    script = "trap 'exit 0' TERM; (tail -f /dev/null &); while :; do sleep 0.05; done"
    outer = start(*pod, *job.words, "--", "sh", "-c", script)
    (orphan,) = wait_until(lambda: [p for p in read_processes(descendants(outer.pid)) if p.name == "tail"], "an orphan")
    os.kill(orphan.pid, SIGKILL)
    wait_reaped(orphan.pid)
    (worker,) = (each.pid for each in read_processes(descendants(outer.pid)) if each.parent == outer.pid)
    os.kill(worker, SIGTERM)
    assert (outer.wait_exit(30), state()) == (0, GIVEN_BACK)
