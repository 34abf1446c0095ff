"""Which processes of a job get SIGTERM and when, with real processes and a clock that the test advances.

TREES has every process tree that a release was made for. The default rules are frozen: add rows, but change none.
"""

import os
import signal
import subprocess
import sys
from typing import NamedTuple

import pytest

from raftkv_cli.jobs.work import stopping
from raftkv_cli.supervision import supervisor as supervision
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")

GRACE = 100
# The child prints and notes each SIGTERM. It answers SIGWINCH, which shows that it runs and has no signal pending.
PROGRAM = """
import os, signal, subprocess, sys, time
from subprocess import PIPE

def note(name, text):
    with open(name, "a") as file:
        file.write(text)

def child(is_loader=False):
    got = []
    signal.signal(signal.SIGTERM, lambda *_: got.append("T"))
    signal.signal(signal.SIGWINCH, lambda *_: got.append("."))
    if is_loader:  # as in torch
        signal.signal(signal.SIGBUS, lambda *_: None)
    note("child", str(os.getpid()))
    while True:
        time.sleep(0.01)
        while got:
            print(got[0], flush=True)
            note("signals", got.pop(0))

def handle(react=lambda: None):
    signal.signal(signal.SIGTERM, lambda *_: (react(), note("handled", "T")))

def popen(**options):
    return subprocess.Popen([sys.executable, "-S", __file__, "child()"], **options)

def process(method, *arguments):
    import multiprocessing
    made = multiprocessing.get_context(method).Process(target=child, args=arguments)
    made.start()
    return made

def poll():
    import socket
    one, other = socket.socketpair()
    one.settimeout(600)
    one.recv(1)

def event_loop():
    import selectors
    selectors.DefaultSelector().select(600)

def hold(line):
    # As `raftkv lock` does, this adds a mark, and passes the signal on to the group of its command.
    os.environ["RAFTKV_HELD_MARK"] += ":inner"
    handle(lambda: (os.killpg(made.pid, 15), made.wait()))
    made = subprocess.Popen(line, shell=True, process_group=0)

if __name__ == "__main__":
    exec(sys.argv[1])
    time.sleep(600)
"""
CHILD = "./run 'child()'"


class Tree(NamedTuple):
    words: list[str]
    signals: dict[int, int]
    """How many SIGTERMs the child has got after so many seconds of the grace period."""
    sigterm: str = ""


def python(line):
    return ["./run", line]


def handler(line):
    return python(f"handle(); {line}")


def forwarder(send, options, wait):
    return python(f"handle(lambda: os.{send}(made.pid, 15)); made = popen({options}); {wait}")


def capturer(line):
    return handler(f"subprocess.run({line!r}, shell=True, capture_output=True)")


def shell(line):
    return ["bash", "-c", f"{line}; touch next"]


AT_ONCE = {0: 1, 2: 1, 50: 1, 99: 1}
SOON = {2: 1, 3: 1, 50: 1}
HALFWAY = {2: 0, 49: 0, 50: 1, 99: 1}
LAST = {2: 0, 50: 0, 97: 0, 98: 1, 99: 1}
NEVER = {0: 0, 50: 0, 99: 0}
SESSION = "start_new_session=True"
RELAY = python("[*map(print, popen(stdout=PIPE).stdout)]; note('next', 'step')")
LOCK = python(f"hold({CHILD + '; true'!r})")

TREES = {
    # No other program handles the signal.
    "alone": Tree(python("child()"), AT_ONCE),
    "shell": Tree(shell(CHILD), AT_ONCE),
    "shell with a trap": Tree(shell(f"trap : TERM; {CHILD}"), AT_ONCE),
    "daemon": Tree(shell(f"(setsid {CHILD} &); sleep 600"), AT_ONCE),
    "wrapper": Tree(python("popen().wait(); note('next', 'step')"), AT_ONCE),
    # Another process reads the output.
    "tee": Tree(shell(f"{CHILD} 2>&1 | tee log"), AT_ONCE),
    "two filters": Tree(shell(f"{CHILD} | cat | tee log"), AT_ONCE),
    "loop that reads": Tree(shell(f"{CHILD} | while read line; do :; done"), AT_ONCE),
    "process substitution": Tree(shell(f"exec > >(tee log); {CHILD}"), AT_ONCE),
    "command substitution": Tree(shell(f"result=$({CHILD})"), AT_ONCE),
    "wrapper that relays": Tree(RELAY, AT_ONCE),
    # A launcher only waits.
    "wait": Tree(handler("popen().wait()"), SOON),
    "read": Tree(handler("popen(stdout=PIPE).stdout.read()"), SOON),
    "communicate": Tree(handler("popen(stdout=PIPE, stderr=PIPE).communicate()"), SOON),
    "communicate through tee": Tree(capturer(f"{CHILD} 2>&1 | tee log"), SOON),
    "communicate with a shell": Tree(capturer(f"{CHILD}; true"), SOON),
    "wait for a session": Tree(handler(f"popen({SESSION}).wait()"), SOON),
    "wait for a shell": Tree(handler(f"subprocess.run({CHILD + '; true'!r}, shell=True)"), SOON),
    "wait under timeout": Tree(["timeout", "600", *handler(f"popen({SESSION}).wait()")], SOON),
    "join a fork": Tree(handler("process('fork').join()"), SOON),
    "join a spawn": Tree(handler("process('spawn').join()"), SOON),
    "join as torch does": Tree(handler("process('spawn').join(600)"), SOON),
    "join with a fork server": Tree(handler("process('forkserver').join()"), SOON),
    # A launcher passes the signal on.
    "forward and wait": Tree(forwarder("kill", "", "made.wait()"), AT_ONCE),
    "forward and sleep": Tree(forwarder("kill", "", "pass"), AT_ONCE),
    "forward to a session": Tree(forwarder("killpg", SESSION, "made.wait()"), AT_ONCE),
    "forward as torchrun does": Tree(forwarder("killpg", SESSION, "pass"), AT_ONCE),
    "lock around a script": Tree(LOCK, {0: 1, 2: 1, 50: 1, 97: 1}),
    # Either the parent or the child may need the time.
    "helper": Tree(handler("popen()"), HALFWAY),
    "helper in a session": Tree(handler(f"popen({SESSION})"), HALFWAY),
    "helper during a request": Tree(handler("popen(); poll()"), HALFWAY),
    "helper with tee during a request": Tree(
        handler(f"subprocess.Popen({CHILD + ' | tee log'!r}, shell=True); poll()"), {2: 0, 49: 0, 50: 1, 97: 1}
    ),
    "helper of an event loop": Tree(handler("popen(); event_loop()"), HALFWAY),
    "wait with a timeout": Tree(handler("popen().wait(600)"), HALFWAY),
    "piped helper of an event loop": Tree(handler("made = popen(stdout=PIPE); event_loop()"), HALFWAY),
    "wait for a group": Tree(handler("popen(process_group=0).wait()"), HALFWAY),
    # The script needs its workers.
    "forked loader": Tree(handler("process('fork')"), LAST),
    "spawned loader": Tree(handler("process('spawn')"), LAST),
    "loader with a fork server": Tree(handler("process('forkserver')"), LAST),
    "awaited loader": Tree(handler("process('spawn', True); poll()"), LAST),
    "loader beside a command": Tree(handler("process('fork'); subprocess.run(['sleep', '600'])"), LAST),
    # The job has chosen.
    "command: alone": Tree(python("child()"), AT_ONCE, "command"),
    "command: shell": Tree(shell(CHILD), AT_ONCE, "command"),
    "command: tee": Tree(shell(f"{CHILD} | tee log"), AT_ONCE, "command"),
    "command: wrapper that relays": Tree(RELAY, AT_ONCE, "command"),
    "command: forward": Tree(forwarder("kill", "", "made.wait()"), AT_ONCE, "command"),
    "command: wait": Tree(handler("popen().wait()"), NEVER, "command"),
    "command: helper": Tree(shell("./run 'handle(); popen()'"), NEVER, "command"),
    "command: daemon": Tree(shell(f"(setsid {CHILD} &); ./run 'handle()'"), NEVER, "command"),
    "command: shell with a trap": Tree(shell(f"trap : TERM; {CHILD}"), NEVER, "command"),
    "all: communicate": Tree(handler("popen(stdout=PIPE, stderr=PIPE).communicate()"), AT_ONCE, "all"),
    "all: pool": Tree(handler("process('fork')"), AT_ONCE, "all"),
    "all: session": Tree(handler(f"popen({SESSION})"), AT_ONCE, "all"),
}
QUICK = {"tee", "wait", "forward and wait", "helper", "forked loader", "command: helper", "all: pool"}


def cases(names):
    return [pytest.param(TREES[name], id=name, marks=() if name in QUICK else pytest.mark.slow) for name in names]


class Job:
    def __init__(self, folder, words, sigterm=""):
        self.folder, self.now = folder, 0.0
        self._has_handler = "handle(" in words[-1] or words == LOCK
        (folder / "program.py").write_text(PROGRAM)
        (folder / "run").write_text(f'#!/bin/sh\nexec "{sys.executable}" -S program.py "$1"\n')
        (folder / "run").chmod(0o755)
        mark = os.urandom(8).hex()
        variables = {**os.environ, supervision.MARK_VARIABLE: mark}
        self.process = subprocess.Popen(words, cwd=folder, env=variables, start_new_session=True)
        self.supervisor = stopping.supervisor_for(sigterm, self.process.pid, is_adopting=False)
        self.supervisor._mark = mark  # this process must not adopt orphans, so the mark finds other sessions

    def read(self, name):
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def stop(self, *, has_child=True):
        def is_settled():
            is_ready = self.read("child" if has_child else "ready")
            return is_ready and all(each.state == b"S" for each in self.supervisor.find())

        wait_until(is_settled, "the job to start")
        self.supervisor.stop(GRACE)
        wait_until(lambda: self.read("handled") or not self._has_handler, "the handler")

    def advance(self, seconds, **latest):
        self.now = seconds
        self.supervisor.kill_if_due(**latest)

    def assert_killed_at(self, seconds, **latest):
        self.advance(seconds - 0.1, **latest)
        self.advance(seconds, **latest)
        assert self.supervisor.killed_at == seconds
        wait_until(lambda: not self.supervisor.running(), "SIGKILL")

    def signals_at(self, seconds, **latest):
        """How many times the child has got SIGTERM when the grace period has lasted so long."""
        self.advance(seconds, **latest)
        answers = self.read("signals").count(".")
        os.kill(int(self.read("child")), signal.SIGWINCH)
        wait_until(lambda: self.read("signals").count(".") > answers, "the child to answer")
        return self.read("signals").count("T")


@pytest.fixture
def start(tmp_path, monkeypatch):
    jobs = []
    for module in (stopping, supervision):
        monkeypatch.setattr(module, "lease_clock", lambda: jobs[0].now)
    yield lambda *arguments: jobs.append(Job(tmp_path, *arguments)) or jobs[0]
    for job in jobs:
        wait_until(lambda job=job: not job.supervisor.send(signal.SIGKILL), "the job to exit")
        job.process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("tree", cases(TREES))
def test_when_the_child_gets_sigterm(start, tree):
    job = start(tree.words, tree.sigterm)
    job.stop()
    assert {seconds: job.signals_at(seconds) for seconds in tree.signals} == tree.signals
    is_halfway = (tree.signals.get(49), tree.signals.get(50)) == (0, 1)
    job.assert_killed_at(50 + GRACE if is_halfway else GRACE)
    assert job.process.wait(60) == -signal.SIGKILL or tree.signals is not LAST


@pytest.mark.slow
@pytest.mark.parametrize(
    "tree", cases(["tee", "wrapper", "wrapper that relays", "command substitution", "command: tee"])
)
def test_a_job_whose_child_has_saved_exits_without_its_next_step(start, tree):
    job = start(tree.words, tree.sigterm)
    job.stop()
    assert job.signals_at(0) == 1
    os.kill(int(job.read("child")), signal.SIGKILL)
    wait_until(lambda: not stopping.is_running(int(job.read("child"))), "the child to exit")
    if "tee" in tree.words[-1]:
        wait_until(lambda: "T" in job.read("log"), "the last output")
    job.advance(3)
    wait_until(lambda: not job.supervisor.running(), "the job to exit")
    assert not (job.folder / "next").exists()


@pytest.mark.parametrize("sigterm", ["", "command", "all"])
def test_a_job_without_a_handler_stops_at_once(start, sigterm):
    job = start(shell("sleep 600 | (echo yes > ready; exec sleep 600)"), sigterm)
    job.stop(has_child=False)
    wait_until(lambda: not job.supervisor.running(), "the job to exit")


@pytest.mark.slow
@pytest.mark.parametrize("tree", cases(["forked loader", "lock around a script", "command: wait"]))
def test_the_child_gets_sigterm_when_the_command_is_gone(start, tree):
    job = start(tree.words, tree.sigterm)
    job.stop()
    before = job.signals_at(0)
    job.process.kill()
    job.process.wait()
    assert job.signals_at(1) == before + 1


@pytest.mark.slow
def test_the_orphan_of_a_script_under_timeout_gets_sigterm_once(start):
    job = start(shell(f'timeout 600 sh -c "{CHILD}; true"'))
    job.stop()
    wait_until(lambda: job.read("signals") and len(job.supervisor.running()) == 1, "timeout to pass it on and exit")
    assert {seconds: job.signals_at(seconds) for seconds in AT_ONCE} == AT_ONCE


@pytest.mark.slow
def test_sigterm_comes_earlier_when_sigkill_does(start):
    job = start(python("handle(); process('fork')"))
    job.stop()
    assert [job.signals_at(seconds, latest=10) for seconds in (8, 9)] == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("latest", "halfway"), [(60, 30), (100, 50), (120, 50)])
def test_the_grace_period_of_a_child_ends_at_a_hard_limit(start, latest, halfway):
    job = start(handler("popen()"))
    job.stop()
    assert [job.signals_at(seconds, latest=latest) for seconds in (halfway - 1, halfway)] == [0, 1]
    job.assert_killed_at(latest, latest=latest)


@pytest.mark.slow
def test_further_stops_do_not_change_the_grace_period_of_a_child(start):
    job = start(handler("popen()"))
    job.stop()
    for seconds in (10, 50, 90):
        job.advance(seconds)
        job.supervisor.stop(GRACE)
    assert job.signals_at(149) == 1
    job.assert_killed_at(150)


@pytest.mark.slow
def test_a_child_that_is_signalled_halfway_keeps_its_loader_while_it_saves(start):
    job = start(handler("""subprocess.Popen(['./run', 'handle(); process("fork")'])"""))
    job.stop()
    assert [job.signals_at(seconds) for seconds in (50, 99, 147, 148)] == [0, 0, 0, 1]


@pytest.mark.slow
def test_the_grace_period_starts_again_only_once(start):
    """The child's launcher gets SIGTERM after 2 s, so the child gets it 2 s after the other helper."""
    other = """subprocess.Popen(['./run', 'handle()'], process_group=0)"""
    job = start(handler(f"{other}; subprocess.run(['./run', 'handle(); popen()'])"))
    job.stop()
    job.advance(2)
    assert [job.signals_at(seconds) for seconds in (50, 51, 52)] == [0, 0, 1]
    job.assert_killed_at(150)


@pytest.mark.slow
def test_a_child_without_a_handler_does_not_delay_sigkill(start):
    job = start(handler("made = subprocess.Popen(['sleep', '600']); note('ready', 'yes'); made.wait()"))
    job.stop(has_child=False)
    job.advance(50)
    job.assert_killed_at(GRACE)


@pytest.mark.slow
def test_a_process_that_is_started_after_the_signal_gets_sigterm_before_sigkill(start):
    job = start(python("handle(popen); note('ready', 'yes')"))
    job.stop(has_child=False)
    wait_until(lambda: job.read("child"), "the child")
    assert [job.signals_at(seconds) for seconds in (97, 98, 99)] == [0, 1, 1]


@pytest.mark.slow
def test_a_launcher_goes_on_halfway_if_its_child_has_no_handler(start):
    job = start(
        python("handle(); made = subprocess.Popen(['sleep', '600']); note('ready', 'yes'); sys.exit(-made.wait())")
    )
    job.stop(has_child=False)
    job.advance(50)
    assert job.process.wait(60) == signal.SIGTERM


@pytest.mark.slow
def test_a_held_command_warns_the_process_that_the_signal_to_its_group_has_missed(start):
    job = start(python("handle(); popen(start_new_session=True).wait()"))
    job.supervisor = supervision.Supervisor(job.process.pid, job.supervisor._mark)
    wait_until(lambda: job.read("child"), "the child")
    job.supervisor.send_to_group(signal.SIGTERM)
    wait_until(lambda: job.read("handled"), "the handler")
    job.supervisor.kill_after(GRACE)
    assert [job.signals_at(seconds) for seconds in (97, 98, 99)] == [0, 1, 1]
    assert job.read("handled") == "T"
