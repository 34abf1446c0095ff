"""Which processes of a job get SIGTERM and when, with real processes and a clock that the test advances."""

import os
import signal
import subprocess
import sys

import pytest

from raftkv_cli.job_work import stopping
from raftkv_cli.supervision import supervisor as supervision
from raftkv_jepsen.machines.waiting import wait_until
from tests.support.cases import first_quick

pytestmark = pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")

GRACE = 100
# The child notes each SIGTERM, and answers SIGWINCH, which shows that it runs and has no earlier signal pending.
PROGRAM = """
import multiprocessing, os, signal, subprocess, sys, time

def note(name, text):
    with open(name, "a") as file:
        file.write(text)

def child(is_loader=False):
    signal.signal(signal.SIGTERM, lambda *_: note("signals", "T"))
    signal.signal(signal.SIGWINCH, lambda *_: note("signals", "."))
    if is_loader:  # as in torch
        signal.signal(signal.SIGBUS, lambda *_: None)
    note("child", str(os.getpid()))
    while True:
        time.sleep(0.01)

def handle(react=lambda: None):
    signal.signal(signal.SIGTERM, lambda *_: (react(), note("handled", "T")))

def popen(**options):
    return subprocess.Popen([sys.executable, __file__, "child()"], **options)

def process(method, *arguments):
    made = multiprocessing.get_context(method).Process(target=child, args=arguments)
    made.start()
    return made

if __name__ == "__main__":
    exec(sys.argv[1])
    time.sleep(600)
"""


class Job:
    def __init__(self, folder, line):
        self.folder, self.now = folder, 0.0
        (folder / "program.py").write_text(PROGRAM)
        mark = os.urandom(8).hex()
        variables = {**os.environ, supervision.MARK_VARIABLE: mark}
        words = [sys.executable, "program.py", line]
        self.process = subprocess.Popen(words, cwd=folder, env=variables, start_new_session=True)
        self.supervisor = stopping.JobSupervisor(self.process.pid, is_adopting=False)
        self.supervisor._mark = mark  # this process must not adopt orphans, so the mark finds other sessions

    def read(self, name):
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def stop(self, *, has_child=True):
        def is_settled():
            is_blocked = supervision.read_process(self.process.pid).state == b"S"
            return is_blocked and self.read("child" if has_child else "ready")

        wait_until(is_settled, "the job to start")
        self.supervisor.stop(GRACE)
        wait_until(lambda: self.read("handled"), "the handler")

    def advance(self, seconds, **latest):
        self.now = seconds
        self.supervisor.kill_if_due(**latest)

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
    yield lambda line: jobs.append(Job(tmp_path, line)) or jobs[0]
    for job in jobs:
        wait_until(lambda job=job: not job.supervisor.send(signal.SIGKILL), "the job to exit")
        job.process.wait()


@pytest.mark.parametrize(
    "line",
    first_quick(
        [
            "popen().wait()",
            "popen(stdout=subprocess.PIPE).stdout.read()",
            "popen(stdout=subprocess.PIPE, stderr=subprocess.PIPE).communicate()",
            "popen(start_new_session=True).wait()",
            "subprocess.run(f'{sys.executable} program.py \"child()\"; true', shell=True)",
            "process('fork').join()",
            "process('spawn').join()",
            "process('spawn').join(600)",
            "process('forkserver').join()",
        ]
    ),
)
def test_the_child_of_a_launcher_that_only_waits_has_nearly_all_of_the_grace(start, line):
    job = start(f"handle(); {line}")
    job.stop()
    assert [job.signals_at(seconds) for seconds in (2, 3)] == [1, 1]


@pytest.mark.parametrize("line", first_quick(["popen()", "popen(start_new_session=True)", "popen().wait(600)"]))
def test_a_script_and_its_helper_or_a_launcher_that_polls_and_its_child_have_half_of_the_grace_each(start, line):
    job = start(f"handle(); {line}")
    job.stop()
    assert [job.signals_at(seconds) for seconds in (2, 49, 50, 99)] == [0, 0, 1, 1]


@pytest.mark.parametrize("wait", first_quick(["made.wait()", "time.sleep(600)"]))
@pytest.mark.parametrize(("options", "send"), first_quick([("", "os.kill"), ("start_new_session=True", "os.killpg")]))
def test_the_child_of_a_launcher_that_passes_the_signal_on_gets_it_once(start, options, send, wait):
    job = start(f"handle(lambda: {send}(made.pid, 15)); made = popen({options}); {wait}")
    job.stop()
    assert [job.signals_at(seconds) for seconds in (0, 2, 50, 99)] == [1, 1, 1, 1]


def test_a_launcher_under_timeout_does_not_hold_up_its_child(start):
    launcher = "handle(); popen(start_new_session=True).wait()"
    job = start(f"os.execvp('timeout', ['timeout', '600', sys.executable, __file__, {launcher!r}])")
    job.stop()
    assert [job.signals_at(seconds) for seconds in (2, 50)] == [1, 1]


def test_a_child_in_a_group_of_its_own_has_half_of_the_grace(start):
    job = start("handle(); popen(process_group=0).wait()")
    job.stop()
    assert [job.signals_at(seconds) for seconds in (49, 50, 99)] == [0, 1, 1]


@pytest.mark.parametrize(
    "line",
    first_quick(
        [
            "process('fork')",
            "process('spawn')",
            "process('forkserver')",
            "process('spawn', True); one, other = multiprocessing.Pipe(); one.poll(600)",
            "process('fork'); subprocess.run(['sleep', '600'])",
        ]
    ),
)
def test_the_worker_of_a_loader_is_spared_until_shortly_before_sigkill(start, line):
    job = start(f"handle(); {line}")
    job.stop()
    assert [job.signals_at(seconds) for seconds in (2, 50, 97, 98, 99)] == [0, 0, 0, 1, 1]
    job.advance(GRACE)
    assert job.process.wait(60) == -signal.SIGKILL


def test_a_worker_gets_sigterm_when_its_script_has_ended(start):
    job = start("handle(); process('fork')")
    job.stop()
    job.process.kill()
    job.process.wait()
    assert job.signals_at(1) == 1


def test_sigterm_comes_earlier_when_sigkill_does(start):
    job = start("handle(); process('fork')")
    job.stop()
    assert [job.signals_at(seconds, latest=10) for seconds in (8, 9)] == [0, 1]


def test_a_process_that_is_started_after_the_signal_gets_sigterm_before_sigkill(start):
    job = start("handle(popen); note('ready', 'yes')")
    job.stop(has_child=False)
    wait_until(lambda: job.read("child"), "the child")
    assert [job.signals_at(seconds) for seconds in (97, 98, 99)] == [0, 1, 1]


def test_a_launcher_goes_on_halfway_if_its_child_has_no_handler(start):
    job = start("handle(); made = subprocess.Popen(['sleep', '600']); note('ready', 'yes'); sys.exit(-made.wait())")
    job.stop(has_child=False)
    job.advance(50)
    assert job.process.wait(60) == signal.SIGTERM


def test_a_held_command_warns_the_process_that_the_signal_to_its_group_has_missed(start):
    job = start("handle(); popen(start_new_session=True).wait()")
    job.supervisor = supervision.Supervisor(job.process.pid, job.supervisor._mark)
    wait_until(lambda: job.read("child"), "the child")
    job.supervisor.send_to_group(signal.SIGTERM)
    wait_until(lambda: job.read("handled"), "the handler")
    job.supervisor.kill_after(GRACE)
    assert [job.signals_at(seconds) for seconds in (97, 98, 99)] == [0, 1, 1]
    assert job.read("handled") == "T"
