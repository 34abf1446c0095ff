"""The children of a fork server and of `spawn` survive a signal to all processes inside `raftkv.stoppable`."""

import os
import signal
import subprocess
import sys
import textwrap
from contextlib import suppress

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.integration]
both_methods = pytest.mark.parametrize("method", ["forkserver", "spawn"])

PROGRAM = """
import multiprocessing, os, signal, sys, time
from concurrent.futures import ProcessPoolExecutor
import raftkv

def signal_all(number):
    os.system(f"kill -{int(number)} 0")
    time.sleep(0.1)
    return "step"

def save():
    print("saved", flush=True)

def sleep(ready):
    ready.set()
    time.sleep(600)

def exit_code_after(number, context=multiprocessing):
    (child := context.Process(target=sleep, args=[ready := context.Event()])).start()
    ready.wait()
    os.system(f"kill -{int(number)} {child.pid}")
    child.join()
    return child.exitcode

def with_a_child(method):
    print(exit_code_after(signal.SIGTERM, multiprocessing.get_context(method)), flush=True)

def terminate_programs():
    os.kill(spawned := os.posix_spawnp("sleep", ["sleep", "20"], os.environ), signal.SIGTERM)
    words = ("sh", "sh", "-c", "kill $$")
    (child := multiprocessing.Process(target=os.execlp, args=words)).start()
    child.join()
    print(os.system("kill $$"), os.waitpid(spawned, 0)[1], -child.exitcode, os.system("exit 3") >> 8, flush=True)

def with_a_pool():
    with multiprocessing.Pool(1) as pool:
        print(pool.apply(signal_all, [signal.SIGTERM]), flush=True)

def with_a_handler():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    signal_all(signal.SIGTERM)
    time.sleep(600)

def late_rank():
    signal_all(signal.SIGTERM)
    with raftkv.stoppable(save=save) as check:
        while True:
            time.sleep(0.01)
            check()

def outlive_the_parent(parent):
    os.kill(parent, signal.SIGKILL)
    multiprocessing.parent_process().join()
    signal_all(signal.SIGTERM)
    time.sleep(600)

if __name__ == "__main__":
    if sys.version_info < (3, 14):
        multiprocessing.set_start_method("forkserver")
"""


@pytest.fixture
def run(tmp_path):
    """Returns the words of stdout, stderr and the exit code. All processes must exit, because they share the pipes."""

    def run(main):
        (tmp_path / "train.py").write_text(PROGRAM + textwrap.indent(textwrap.dedent(main), "    "))
        pipe, words = subprocess.PIPE, [sys.executable, tmp_path / "train.py"]
        with subprocess.Popen(words, stdout=pipe, stderr=pipe, text=True, start_new_session=True) as process:
            try:
                output, errors = process.communicate(timeout=60)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        return output.split(), errors, process.returncode

    return run


@pytest.mark.parametrize("name", ["SIGTERM", "SIGUSR1"])
@pytest.mark.parametrize("pool", ["multiprocessing.Pool(2)", "ProcessPoolExecutor(2)"])
@both_methods
def test_the_step_finishes_and_the_program_saves(run, pool, name, method):
    assert run(f"""
        multiprocessing.set_start_method("{method}", force=True)
        with raftkv.stoppable(save=save) as check, {pool} as pool:
            print(*pool.map(signal_all, [signal.{name}]))
            check()
    """) == (["step", "saved"], "", 75)


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_the_programs_that_a_protected_child_starts_can_be_terminated(run, method):
    assert run(f"""
        multiprocessing.set_start_method("{method}", force=True)
        with raftkv.stoppable(save=save):
            (child := multiprocessing.Process(target=terminate_programs)).start()
            child.join()
    """)[::2] == ([*[str(int(signal.SIGTERM))] * 3, "3"], 0)


def test_a_later_block_is_protected_and_children_between_blocks_are_not(run):
    assert run("""
        with raftkv.stoppable(), multiprocessing.Pool(1) as pool:
            pool.apply(os.getpid)
        print(exit_code_after(signal.SIGTERM), exit_code_after(signal.SIGUSR1), flush=True)
        with raftkv.stoppable(save=save):
            with_a_pool()
    """) == ([str(-signal.SIGTERM), str(-signal.SIGUSR1), "step", "saved"], "", 75)


def test_the_parent_can_terminate_a_child_that_another_has_signalled_while_it_starts(run):
    """The kernel merges equal pending signals, and keeps only the first sender."""
    assert run("""
        import multiprocessing.spawn
        class SlowStart:
            def __reduce__(self):
                return time.sleep, (1,)
        get = multiprocessing.spawn.get_preparation_data
        multiprocessing.spawn.get_preparation_data = lambda name: {"first": SlowStart()} | get(name)
        with raftkv.stoppable():
            (child := multiprocessing.Process(target=time.sleep, args=[600])).start()
            os.system(f"kill -TERM {child.pid}")
            child.terminate()
            child.join(20)
            print(child.exitcode)
            child.kill()
    """) == ([str(-signal.SIGTERM)], "", 0)


def test_the_parent_can_terminate_a_forked_child_that_has_not_run_since_another_has_signalled_it(run):
    assert run("""
        import threading
        context = multiprocessing.get_context("fork")
        with raftkv.stoppable():
            (child := context.Process(target=sleep, args=[ready := context.Event()])).start()
            ready.wait()
            os.kill(child.pid, signal.SIGSTOP)
            os.waitpid(child.pid, os.WUNTRACED)
            os.system(f"kill -TERM {child.pid}")
            threading.Timer(1, os.kill, [child.pid, signal.SIGCONT]).start()
            child.terminate()
            child.join(20)
            print(child.exitcode)
            child.kill()
    """) == ([str(-signal.SIGTERM)], "", 0)


@both_methods
def test_the_parent_can_terminate_a_child_at_any_time(run, method):
    assert run(f"""
        multiprocessing.set_start_method("{method}", force=True)
        with raftkv.stoppable(save=save):
            for pause in (0, 0.01, 0.5):
                (child := multiprocessing.Process(target=time.sleep, args=[600])).start()
                time.sleep(pause)
                child.terminate()
                child.join()
                print(child.exitcode)
    """) == ([str(-signal.SIGTERM)] * 3, "", 0)


def test_a_child_with_a_handler_gets_the_signal(run):
    assert run("""
        with raftkv.stoppable(save=save):
            (child := multiprocessing.Process(target=with_a_handler)).start()
            child.join()
            print(child.exitcode)
    """) == (["3", "saved"], "", 75)


@both_methods
def test_the_children_of_a_child_are_protected(run, method):
    assert run(f"""
        multiprocessing.set_start_method("{method}", force=True)
        with raftkv.stoppable(save=save):
            (child := multiprocessing.Process(target=with_a_pool)).start()
            child.join()
    """) == (["step", "saved"], "", 75)


@both_methods
def test_a_child_without_its_parent_is_not_protected(run, method):
    assert run(f"""
        multiprocessing.set_start_method("{method}", force=True)
        with raftkv.stoppable(save=save):
            multiprocessing.Process(target=outlive_the_parent, args=[os.getpid()]).start()
            time.sleep(600)
    """) == ([], "", -signal.SIGKILL)


@pytest.mark.parametrize("parent", ["program", "forkserver", "fork"])
def test_without_a_save_a_child_of_spawn_stops_at_the_signal(run, parent):
    assert run(f"""
        with raftkv.stoppable():
            if {parent!r} == "program":
                with_a_child("spawn")
            else:
                multiprocessing.get_context({parent!r}).Process(target=with_a_child, args=["spawn"]).start()
                multiprocessing.active_children()[0].join()
    """) == ([str(-signal.SIGTERM)], "", 0)


def test_a_child_of_spawn_after_the_block_stops_at_the_signal(run):
    assert run("""
        with raftkv.stoppable(save=save), multiprocessing.get_context("spawn").Pool(1) as pool:
            pool.apply(os.getpid)
        with_a_child("spawn")
    """) == ([str(-signal.SIGTERM)], "", 0)


@both_methods
def test_a_parent_can_wait_for_a_rank_that_is_signalled_before_its_own_block(run, method):
    assert run(f"""
        with raftkv.stoppable(save=save):
            (child := multiprocessing.get_context("{method}").Process(target=late_rank)).start()
            child.join()
            print(child.exitcode)
    """) == (["saved", "75", "saved"], "", 75)


def test_a_fork_server_from_before_the_block_does_not_cost_the_save(run):
    assert run("""
        with multiprocessing.Pool(1) as earlier:
            with raftkv.stoppable(), multiprocessing.Pool(1) as pool:
                print(earlier.apply(abs, [-1]), pool.apply(abs, [-2]), flush=True)
        with raftkv.stoppable(save=save):
            with_a_pool()
    """) == (["1", "2", "step", "saved"], "", 75)


@pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15")
@both_methods
def test_children_are_protected_with_lazy_imports(run, monkeypatch, method):
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    assert run(f"""
        multiprocessing.set_start_method("{method}")
        with raftkv.stoppable(save=save):
            with_a_pool()
    """) == (["step", "saved"], "", 75)
