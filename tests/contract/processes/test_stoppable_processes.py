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


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_to_all_processes_spares_the_workers(healthy, kv, number):
    name = str(int(number))
    job = kv.jobs(name).submit("train", attempts=1)
    words = [sys.executable, "-c", TRAINER, healthy.endpoints, name]
    with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True) as trainer:
        try:
            assert (trainer.communicate(timeout=120)[0], trainer.returncode) == (b"the child's own handler\n", 75)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(trainer.pid, signal.SIGKILL)
    assert (kv.jobs(name).show(job.id).state, kv.get(f"{name}-saved")) == ("queued", b"yes")


def test_a_guard_can_be_pickled(kv):
    with kv.lock("pickled") as lock:
        code = "import pickle, sys; pickle.load(sys.stdin.buffer).put('pickled-result', '1')"
        subprocess.run([sys.executable, "-c", code], input=pickle.dumps(lock.guard()), check=True, timeout=120)
    assert kv.get("pickled-result") == b"1"
