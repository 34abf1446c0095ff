"""`raftkv.stoppable` in a process with forked workers, and guards in other processes."""

import os
import pickle
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

pytestmark = pytest.mark.integration

TRAINER = """
import multiprocessing, os, signal, subprocess, sys, time, raftkv

def save():
    os.killpg(0, signal.SIGTERM)
    writer = context.Process(target=claim.guard().put, args=(sys.argv[2] + "-saved", "yes"))
    writer.start()
    writer.join()

def listen():
    (grandchild := context.Process(target=time.sleep, args=[600])).start()
    grandchild.terminate()
    grandchild.join()
    signal.signal(int(sys.argv[2]), lambda *_: sys.exit(print("the child's own handler", flush=True)))
    ready.set()
    time.sleep(600)

context = multiprocessing.get_context("fork")
ready = context.Event()
with raftkv.Client(sys.argv[1]) as kv, kv.jobs(sys.argv[2]).claim() as claim:
    with raftkv.stoppable(claim, save=save) as check, context.Pool(1) as pool:
        (child := context.Process(target=listen)).start()
        ready.wait()
        assert pool.apply(subprocess.call, [["timeout", "0.1", "sleep", "600"]]) == 124
        pool.apply(os.system, [f"kill -{sys.argv[2]} 0"])
        child.join()
        check()
"""


def run_in_own_group(*words):
    with subprocess.Popen([sys.executable, "-c", *words], stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            return process.communicate(timeout=120)[0], process.returncode
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_to_all_processes_spares_the_workers(healthy, kv, number):
    name = str(int(number))
    job = kv.jobs(name).submit("train", attempts=1)
    assert run_in_own_group(TRAINER, healthy.endpoints, name) == (b"the child's own handler\n", 75)
    assert (kv.jobs(name).show(job.id).state, kv.get(f"{name}-saved")) == ("queued", b"yes")


WORKER = """
import multiprocessing, os, signal, sys, time, raftkv

def train(claim):
    with raftkv.stoppable(claim, save=lambda: print("saved")) as check, context.Pool(1) as first:
        while signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:  # Later children are forked under other handlers.
            time.sleep(0.01)
        with context.Pool(1) as second:
            second.apply(os.getpid)
            first.apply(os.system, [f"kill -{sys.argv[2]} 0"])
            claim.stopping.wait()
            second.apply(time.sleep, [0.1])
            second.apply_async(time.sleep, [600])
        check()

context = multiprocessing.get_context("fork")
signal.signal(signal.SIGINT, signal.default_int_handler)
with raftkv.Client(sys.argv[1]) as kv:
    kv.jobs("work" + sys.argv[2]).work(train)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_the_children_of_a_handler_obey_only_their_parent(healthy, kv, number):
    jobs = kv.jobs(f"work{int(number)}")
    job = jobs.submit("train", attempts=1)
    assert run_in_own_group(WORKER, healthy.endpoints, str(int(number))) == (b"saved\n", 0)
    assert jobs.show(job.id).state == "queued"


def test_a_guard_can_be_pickled(kv):
    with kv.lock("pickled") as lock:
        code = "import pickle, sys; pickle.load(sys.stdin.buffer).put('pickled-result', '1')"
        subprocess.run([sys.executable, "-c", code], input=pickle.dumps(lock.guard()), check=True, timeout=120)
    assert kv.get("pickled-result") == b"1"


DUMPS_STACKS = """
import faulthandler, os, signal, sys, raftkv

number = int(sys.argv[1])
faulthandler.register(number, file=sys.stdout, all_threads=False)
with raftkv.stoppable():
    if (child := os.fork()) == 0:
        signal.raise_signal(number)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
signal.raise_signal(number)
with raftkv.stoppable(save=lambda: print("saved")) as check:
    signal.raise_signal(signal.SIGTERM if number == signal.SIGURG else number)
    check()
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1, signal.SIGURG])
def test_a_handler_of_c_code_works_after_the_block_and_in_a_fork_and_the_block_still_saves(number):
    output, code = run_in_own_group(DUMPS_STACKS, str(int(number)))
    assert (output.count(b"most recent call first"), output.endswith(b"saved\n"), code) == (2, True, 75), output
