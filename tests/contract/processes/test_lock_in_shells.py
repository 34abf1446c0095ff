"""`raftkv lock NAME -- COMMAND` as a job: in an interactive shell with its keys and its terminal, in scripts and in
containers. Signals that need no terminal are in test_held_signals.py.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import raftkv
from tests.contract.messages import mentions
from tests.contract.support import (
    HANG_UP_SECONDS,
    PROMPT,
    RAFTKV,
    Shell,
    descendants,
    holds_for,
    raftkv_environment,
    state_of,
    wait_until,
)

pytestmark = pytest.mark.integration

LOCK = " ".join((*RAFTKV, "lock"))


@pytest.fixture
def shell(healthy):
    shell = Shell({"RAFTKV_ENDPOINTS": healthy.endpoints})
    yield shell
    shell.close()


_numbers = itertools.count(1)


@pytest.fixture
def sleep():
    """A command that only this test starts: another checkout may run the same tests at the same time."""
    return f"sleep 3000.{os.getpid()}{next(_numbers):03}"


def pids_of(command):
    found = subprocess.run(["pgrep", "-f", f"^{re.escape(command)}$"], capture_output=True, text=True, check=False)
    return [int(word) for word in found.stdout.split()]


def is_running(command):
    """Whether it runs and is not stopped."""
    return any(state_of(pid) not in ("", "T", "Z") for pid in pids_of(command))


def is_held(kv, name):
    return any(holder.holds for holder in kv.lock(name).queue())


def test_a_lock_in_the_background_leaves_the_terminal_to_the_shell(shell, kv, sleep):
    shell.type(f"{LOCK} background -- {sleep} &\n")
    wait_until(lambda: is_running(sleep), "the command to run")
    assert shell.run("echo typed")[1] == 0
    shell.type("kill %1; wait %1; echo code=$?\n")
    shell.wait(r"code=143")
    assert not is_held(kv, "background")


HOLDING = {
    "semaphore": "semaphore shell-semaphore --capacity 1",
    "elect": "elect shell-election",
    "queue claim": "queue claim shell-queue",
    "job claim": "job claim --queue shell-jobs",
    "pool acquire": "pool acquire shell-pool gpu=1",
    "barrier meet": "barrier meet shell-barrier 1",
}
"""Every other verb that runs a command while it holds something."""


@pytest.fixture(scope="module")
def something_to_hold(shared_cluster):
    with raftkv.Client(shared_cluster.endpoints) as kv:
        kv.pool("shell-pool").create({"gpu": 1})
        for number in range(3):
            kv.queue("shell-queue").put(f"item {number}")
            kv.jobs("shell-jobs").submit(f"job {number}")


@pytest.mark.parametrize("verb", HOLDING)
def test_every_verb_that_holds_something_runs_a_job_of_the_shell(shell, something_to_hold, verb, sleep):
    line = f"{' '.join(RAFTKV)} {HOLDING[verb]} -- {sleep}"
    shell.type(f"{line} &\n")
    wait_until(lambda: is_running(sleep), "the command to run")
    assert shell.run("echo typed")[1] == 0, "the shell has its terminal"
    shell.type("fg\n")
    shell.wait_foreground()
    shell.type("\x1a")
    shell.wait(r"Stopped[^$]*" + PROMPT)
    shell.run("kill -KILL %1")
    wait_until(lambda: not pids_of(sleep), "the command to end with its holder")


@pytest.mark.parametrize("verb", ["job claim --queue typed", "queue claim typed-items"])
def test_work_that_exits_with_0_at_ctrl_c_is_given_back(shell, kv, verb):
    """The command has the terminal, so that Ctrl-C does not reach its worker."""
    kv.jobs("typed").submit("x", job_id="a")
    kv.queue("typed-items").put("x")
    shell.type(f"{' '.join(RAFTKV)} {verb} -- sh -c 'trap \"exit 0\" INT; echo ask; read word; echo got; read word'\n")
    shell.wait(r"ask\r")
    shell.type("word\n")
    shell.wait(r"got\r")
    shell.type("\x03")
    assert mentions(shell.wait(PROMPT), "given back", "SIGINT")
    assert kv.jobs("typed").show("a").state == "queued"
    assert not any(item.claimed for item in kv.queue("typed-items").items())


@pytest.mark.parametrize("name", ["TTIN", "TSTP", "USR1", "STOP"])
def test_ctrl_c_is_noticed_after_another_signal_to_the_group_of_the_work(shell, kv, tmp_path, name):
    """The other signal reaches every process of the group but the command, which would ignore it or go on."""
    work = tmp_path / "work"
    others = "$(pgrep -g $$ | grep -vx $$)"
    work.write_text(f'trap "exit 0" INT; echo ask; read word; kill -{name} {others}; echo got; read word\n')
    kv.jobs(f"after-{name}").submit("x", job_id="a")
    shell.type(f"{' '.join(RAFTKV)} job claim --queue after-{name} -- sh {work}\n")
    shell.wait(r"ask\r")
    shell.type("word\n")
    shell.wait(r"got\r")
    shell.type("\x03")
    assert mentions(shell.wait(PROMPT), "given back", "SIGINT")
    assert kv.jobs(f"after-{name}").show("a").state == "queued"


WORK_IN_A_TERMINAL = {
    "exits with 0 at SIGHUP": 'sleep 60 & trap "exit 0" HUP; echo ask; read word; echo got; wait',
    "dies of SIGHUP": "sleep 60 & echo ask; read word; echo got; wait",
    "exits with 0 at the end of its input": "echo ask; read word; echo got; read word; exit 0",
}


@pytest.mark.parametrize(
    ("work", "trap"),
    [*((work, "") for work in WORK_IN_A_TERMINAL), ("exits with 0 at the end of its input", "trap : HUP;")],
)
@pytest.mark.parametrize("verb", ["job claim --queue", pytest.param("queue claim", marks=pytest.mark.long)])
def test_work_whose_terminal_is_closed_is_given_back(shell, kv, tmp_path, verb, work, trap):
    """A script leads the session, as under `ssh -t`. Unlike an interactive bash, it passes no SIGHUP on."""
    name = f"closed-{next(_numbers)}"
    kv.jobs(name).submit("x", job_id="a")
    kv.queue(name).put("x")
    (tmp_path / "work").write_text(f"echo $PPID > {tmp_path}/pid; {WORK_IN_A_TERMINAL[work]}\n")
    line = f"{' '.join(RAFTKV)} {verb} {name} -- sh {tmp_path}/work"
    (tmp_path / "loop").write_text(f"echo $$ > {tmp_path}/loop.pid; for _ in 1 2; do {line}; done; sleep 60\n")
    # The loop is a process of its own, which gets no SIGHUP from the kernel while the work has the terminal.
    shell.type(f"exec sh -c '{trap} sh {tmp_path}/loop; true'\n")
    shell.wait(r"ask\r")
    shell.type("word\n")
    shell.wait(r"got\r")
    shell.hang_up()
    for file in ("pid", "loop.pid"):
        pid = int((tmp_path / file).read_text())
        wait_until(lambda pid=pid: state_of(pid) in ("", "Z"), f"the process of {file} to end")
    assert ((job := kv.jobs(name).show("a")).state, job.attempt) == ("queued", 0)
    assert [item.claimed for item in kv.queue(name).items()] == [False]


@pytest.mark.parametrize(
    "line",
    ["{} & disown", "trap '' HUP; exec {}", "exec sh -c 'trap : HUP; {}; true'"],
    ids=["in the background", "SIGHUP ignored", "the leader of the session survives"],
)
def test_work_that_does_not_depend_on_its_terminal_outlives_it(shell, kv, tmp_path, line):
    name = f"closed-{next(_numbers)}"
    kv.jobs(name).submit("x", job_id="a")
    (tmp_path / "work").write_text(f"echo runs; until [ -e {tmp_path}/done ]; do sleep 0.05; done\n")
    shell.type(line.format(f"{' '.join(RAFTKV)} job claim --queue {name} -- sh {tmp_path}/work") + "\n")
    shell.wait(r"runs\r")
    shell.hang_up()
    if "trap :" in line:
        holds_for(lambda: kv.jobs(name).show("a").state == "running", "the job to run", seconds=HANG_UP_SECONDS + 2)
    (tmp_path / "done").touch()
    wait_until(lambda: kv.jobs(name).show("a").state == "succeeded", "the job to succeed")


@pytest.mark.parametrize("shape", ["timeout 600 {}; true", "setsid {} & wait", '(trap "" TSTP; exec {}); true'])
def test_ctrl_z_stops_all_that_a_command_has_started(shell, shape, sleep):
    """It would run on without the lock."""
    shell.type(f"{LOCK} groups --ttl 60 -- sh -c '{shape.format(sleep)}'\n")
    wait_until(lambda: is_running(sleep), "the command to run")
    shell.type("\x1a")
    shell.wait(r"Stopped[^$]*" + PROMPT)
    wait_until(lambda: not is_running(sleep), "it to be stopped")
    shell.type("fg\n")
    wait_until(lambda: is_running(sleep), "it to be continued")
    shell.type("\x1a")
    shell.wait(r"Stopped[^$]*" + PROMPT)
    shell.run("kill %1")
    wait_until(lambda: not pids_of(sleep), "it to end")


def test_a_stopped_command_goes_on_with_fg(shell, kv, sleep):
    shell.type(f"{LOCK} stopped --ttl 60 -- {sleep}; echo code=$?\n")
    wait_until(lambda: is_running(sleep), "the command to run")
    shell.type("\x1a")
    shell.wait(r"Stopped[^$]*" + PROMPT)
    shell.type("fg\n")
    wait_until(lambda: is_running(sleep), "it to be continued")
    assert is_held(kv, "stopped")
    shell.type("\x03")
    shell.wait(PROMPT)
    assert not is_held(kv, "stopped")


@pytest.mark.parametrize("line", ["lock loop -- {}", "lock loop -- sh -c '{}; true'", "watch watched --rev {revision}"])
def test_ctrl_c_ends_a_loop(shell, sleep, tmp_path, line, kv):
    """A shell goes on unless the signal has ended the command, and has reached the shell, too."""
    loop = tmp_path / "loop"
    command = line.format(sleep, revision=kv.put("watched", "an event").revision)
    loop.write_text(f"for i in 1 2; do echo round $i; {' '.join(RAFTKV)} {command}; done\n")
    shell.type(f"bash {loop}\n")
    shell.wait("round 1")
    if "lock" in line:
        wait_until(lambda: is_running(sleep), "the command to run")
    else:
        shell.wait("an event")  # Python itself exits with 1 at a Ctrl-C during its start
    shell.type("\x03")
    assert "round 2" not in shell.wait(PROMPT)


def test_a_command_that_was_stopped_for_longer_than_its_lease_is_not_continued(shell, kv, tmp_path):
    beats = tmp_path / "beats"
    # No loop of sh: it cannot be stopped while it waits in vfork for a child that was stopped before its exec.
    program = tmp_path / "beat.py"
    program.write_text(f"import time\nwhile True:\n    open({str(beats)!r}, 'a').write('x')\n    time.sleep(0.05)\n")
    shell.type(f"{LOCK} late --ttl 2 -- {sys.executable} {program}\n")
    wait_until(beats.exists, "the command to run")
    shell.type("\x1a")
    shell.wait(r"Stopped[^$]*" + PROMPT)
    with kv.lock("late", timeout=60):  # free once the lease has ended
        size = beats.stat().st_size
        assert "lock_lost" in shell.run("fg")[0]
        assert beats.stat().st_size == size, "it did nothing without the lock"


def test_a_command_reads_from_the_terminal(shell):
    shell.type(f"{LOCK} reads -- sh -c 'echo ask; read word; echo got=$word'\n")
    shell.wait(r"ask\r")
    shell.type("hello\n")
    shell.wait("got=hello")


PAGER = "sh -c 'read first; echo pager $first; read word </dev/tty; echo paged=$word; cat'"


@pytest.mark.parametrize("work", ["echo asks", "read word; echo asks"], ids=["alone", "after the command"])
def test_a_pager_can_use_the_terminal_while_the_lock_stays_held(shell, kv, work, sleep):
    shell.type(f"{LOCK} paged --ttl 600 -- sh -c 'echo begins >&2; {work}; {sleep}' | {PAGER}\n")
    shell.wait(r"begins\r")
    if "read" in work:
        shell.type("one\n")
    shell.wait("pager asks")
    shell.type("two\n")
    shell.wait("paged=two")
    wait_until(lambda: is_running(sleep), "the command to run")
    shell.type("\x03")
    assert "Stopped" not in shell.wait(PROMPT)
    wait_until(lambda: not is_held(kv, "paged"), "the release")


def test_a_pager_in_the_background_stops_the_command_with_its_job(shell, tmp_path, sleep):
    pager = f"sh -c 'until [ -e {tmp_path}/go ]; do sleep 0.05; done; read word </dev/tty; echo paged=$word; cat'"
    shell.type(f"{LOCK} paged-later --ttl 60 -- {sleep} | {pager} &\n")
    wait_until(lambda: is_running(sleep), "the command to run")
    (tmp_path / "go").touch()
    wait_until(lambda: "Stopped" in shell.run("jobs")[0], "the job to stop")
    assert not is_running(sleep)
    shell.type("fg\n")
    wait_until(lambda: is_running(sleep), "the command to be continued")
    shell.type("word\n")
    shell.wait("paged=word")


def test_a_command_under_two_locks_in_a_pipeline_reads_from_the_terminal(shell):
    shell.type(f"{LOCK} outer -- {LOCK} inner -- sh -c 'echo ask; read word; echo got=$word' | cat\n")
    shell.wait(r"ask\r")
    shell.type("hello\n")
    assert "Stopped" not in shell.wait(r"got=hello[^$]*" + PROMPT)


def test_a_command_has_the_files_that_the_shell_has_opened(shell, tmp_path):
    script = f"cat <(echo one) /dev/fd/5; ls -l /proc/self/fd | grep socket: > {tmp_path}/sockets; echo out >&6"
    printed, code = shell.run(f"{LOCK} files -- bash -c '{script}' 5< <(echo two) 6> {tmp_path}/six")
    assert (printed.split()[-2:], code) == (["one", "two"], 0)
    assert (tmp_path / "six").read_text() == "out\n"
    assert (tmp_path / "sockets").read_text() == "", "it has no connection to the cluster"


def test_two_locks_in_the_background_of_a_script(shell, tmp_path):
    script = tmp_path / "two.sh"
    # By pid: `wait %1` does not find a job that has ended already.
    script.write_text(
        f"{LOCK} one -- sleep 0.5 & one=$!\n{LOCK} two -- sleep 0.5 & two=$!\nwait $one; a=$?; wait $two; "
        "echo both=$a$?\n"
    )
    shell.type(f"bash {script}\n")
    shell.wait("both=00")


def handles(pid, number):
    (line,) = (x for x in Path(f"/proc/{pid}/status").read_text().splitlines() if x.startswith("SigCgt"))
    return int(line.split()[1], 16) & 1 << (number - 1)


@pytest.mark.parametrize("words", [("watch", "k"), ("lease", "keep-alive"), ("bench", "put", "--seconds", "100")])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_is_handled_and_not_left_to_its_default_action(start, kv, words, number):
    """Process 1 of a container has no default actions."""
    if words[0] == "lease":
        words = (*words, f"{kv.lease_grant(60).id:x}")
    process = start(*RAFTKV, *words)
    wait_until(lambda: handles(process.pid, number), "the signal to be handled")
    process.send(number)
    assert process.wait_exit() == 128 + number


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes a pid namespace")
def test_process_1_of_a_container_ends_at_sigterm(start):
    process = start("unshare", "--pid", "--fork", "--kill-child", *RAFTKV, "watch", "k")
    wait_until(lambda: descendants(process.pid), "the watch to start")
    (watch,) = descendants(process.pid)
    wait_until(lambda: handles(watch, signal.SIGTERM), "the signal to be handled")
    os.kill(watch, signal.SIGTERM)
    assert process.wait_exit() == 143


def test_without_a_terminal_and_with_closed_standard_input(healthy):
    """As cron and some supervisors start it."""
    command = [sys.executable, "-m", "raftkv_cli", "lock", "cron", "--", "sh", "-c", "exit 7"]
    environment = raftkv_environment({"RAFTKV_ENDPOINTS": healthy.endpoints})
    closed = ["sh", "-c", 'exec "$@" <&-', "sh", *command]
    assert subprocess.run(closed, env=environment, start_new_session=True, check=False).returncode == 7
