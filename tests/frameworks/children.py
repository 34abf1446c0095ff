"""A rank in a `stoppable` block that has children of several kinds. It fails or hangs if one misbehaves."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time

from torch.utils.data import DataLoader

import raftkv.torch

FOREVER_S = 3600


def signal_from_outside(*pids):
    subprocess.run(["sh", "-c", 'kill -TERM "$@"', "sh", *map(str, pids)], check=True)


def hang(*_):
    started.release()
    time.sleep(FOREVER_S)


def start(target):
    child = multiprocessing.Process(target=target)
    child.start()
    started.acquire()
    return child


def hanging_loader():
    batches = iter(DataLoader(range(9), num_workers=1, collate_fn=hang))
    started.acquire()
    return batches


def check_that_a_loader_and_a_pool_survive(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        worker = pool.apply(os.getpid)
        batches = iter(DataLoader(range(20), num_workers=1, multiprocessing_context=method))
        next(batches)
        signal_from_outside(*(child.pid for child in multiprocessing.active_children()), os.getpid())
        assert [*map(int, batches)] == [*range(1, 20)]
        assert pool.apply(os.getpid) == worker


def check_that_a_busy_pool_is_terminated():
    pool = multiprocessing.Pool(1)
    pool.apply_async(hang)
    started.acquire()
    (worker,) = multiprocessing.active_children()
    pool.terminate()
    assert worker.exitcode == -signal.SIGTERM


def check_that_a_child_is_terminated_as_it_starts():
    for _ in range(20):
        child = multiprocessing.Process(target=time.sleep, args=[FOREVER_S])
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM


def check_that_a_loader_stops_a_hanging_worker():
    batches = hanging_loader()
    (worker,) = multiprocessing.active_children()
    del batches
    worker.join()
    assert worker.exitcode == 0


def check_that_a_program_is_terminated():
    program = subprocess.Popen(["sleep", str(FOREVER_S)], preexec_fn=os.getpid)  # This option runs the hooks of a fork.
    program.terminate()
    assert program.wait() == -signal.SIGTERM


def check_that_a_child_can_have_its_own_handler():
    def handle():
        check_that_a_program_is_terminated()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        started.release()
        while True:
            time.sleep(0.1)

    child = start(handle)
    child.terminate()
    child.join()
    assert child.exitcode == 7


def check_that_anyone_stops_an_orphan():
    orphan = multiprocessing.Value("i")

    def crash():
        orphan.value = start(hang).pid
        os._exit(1)

    parent = multiprocessing.Process(target=crash)
    parent.start()
    parent.join()
    signal_from_outside(orphan.value)  # The test waits for its exit.


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")
    started = multiprocessing.Semaphore(0)
    with raftkv.torch.stoppable(save=lambda: None):
        for method in ("fork", "spawn"):
            check_that_a_loader_and_a_pool_survive(method)
        check_that_a_busy_pool_is_terminated()
        check_that_a_child_is_terminated_as_it_starts()
        check_that_a_loader_stops_a_hanging_worker()
        check_that_a_program_is_terminated()
        check_that_a_child_can_have_its_own_handler()
        check_that_anyone_stops_an_orphan()
        left_for_the_exit = hanging_loader()
