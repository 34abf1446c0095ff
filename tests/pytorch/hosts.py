"""A small data centre for training jobs: hosts in network namespaces, three of them with a member of the cluster.

Python processes on the hosts are forked from one that has imported torch, because each import costs seconds of CPU
time. `torchrun --run-path --start-method=fork` does the same for its workers.
"""

import atexit
import faulthandler
import multiprocessing
import os
import re
import runpy
import signal
import subprocess
import sys
import threading
import time
from itertools import zip_longest
from multiprocessing import forkserver

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.fork_server import die_with_parent
from raftkv_jepsen.machines.netns import CLIENTS, Network, enter_namespace
from tests.support.waiting import wait_until

from .programs import STEPS, output_of

MEMBERS = ("n1", "n2", "n3")
HOSTS = ("n4", "n5", "n6")

_forks = multiprocessing.get_context("forkserver")
_forks.set_forkserver_preload(["pytest", "torch._dynamo", "torch.distributed.run", "raftkv.torch.elastic"])


class Site:
    """The network, the cluster, and the processes of a test. `close` ends all."""

    def __init__(self, directory):
        self.directory = directory
        self.network = Network(len(MEMBERS) + len(HOSTS))
        places = self.network.places()[: len(MEMBERS)]
        self.cluster = Cluster(ClusterOptions(places=places))
        self.processes = []
        self.started = 0
        self.struck = None

    def python(self, host, script, *words, **environment):
        """Start a script on a host, or `torchrun`."""
        self.started += 1
        log = self.directory / f"{self.started}-{host}.log"
        process = HostProcess(self.network.namespace_path(host), log, (script, *words), environment)
        self.processes.append(process)
        return process

    def address(self, host):
        return self.network.address(host)

    def strike(self, fault):
        """Let a fault happen to the leader. The member that it happened to before is back."""
        self.mend()
        if fault:
            self.struck = self.cluster.leader()
        if fault == "killed":
            self.struck.kill()
            # Behind `env` it is a new interpreter, whose start takes longer than an election.
            self.struck.launcher = ("env", *self.network.inside(self.struck.name))
            self.struck.start()
        if fault == "cut off":
            self.network.isolate(self.struck.name, {CLIENTS, *MEMBERS, *HOSTS} - {self.struck.name})

    def mend(self):
        struck, self.struck = self.struck, None
        self.network.heal()  # also what a failed test has cut by itself
        if struck is not None:
            struck.wait_ready(60)

    def end_processes(self):
        for process in self.processes:
            process.kill()
        self.processes.clear()

    def close(self):
        self.end_processes()
        self.cluster.close()
        self.network.close()


class HostProcess:
    """A process on a host, and all that it starts. Without a namespace it is on the caller's loopback interface."""

    def __init__(self, namespace, log, words, environment):
        # The fork server stays in the namespace of the first test that used it, so each process names its own.
        environment = {"GLOO_SOCKET_IFNAME": "eth0" if namespace else "lo", **environment}
        namespace = namespace or f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
        self.args = words = [*map(str, words)]
        self.log = str(log)
        log.touch()
        self._process = _forks.Process(target=_run, args=(namespace, self.log, words, environment))
        self._process.start()
        self.pid = self._process.pid

    def poll(self):
        return self._process.exitcode

    def wait(self, timeout):
        """The exit code. Raises subprocess.TimeoutExpired; the log then ends with the stacks of all threads."""
        self._process.join(timeout)
        if self._process.exitcode is None:
            os.kill(self.pid, signal.SIGUSR1)
            self._process.join(1)
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self._process.exitcode

    def terminate(self):
        self._process.terminate()

    def kill(self):
        """All processes at once."""
        self._process.kill()
        try:
            os.killpg(self.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass  # all have ended, or it has started none
        self._process.join()


def _run(namespace, log, words, environment):
    """In the new process. Ends as an interpreter of its own would."""
    os.close(forkserver._forkserver._forkserver_alive_fd)  # the fork server ends with the tests, not with this process
    die_with_parent()
    os.setsid()
    if not os.path.samefile(namespace, "/proc/self/ns/net"):  # to enter one needs rights, even if it is the same
        enter_namespace(namespace)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    sys.stdout.reconfigure(line_buffering=True)
    faulthandler.register(signal.SIGUSR1, file=2)
    if "CLOCK_OFFSET_S" in environment:
        _move_clock(float(environment["CLOCK_OFFSET_S"]))
    os.environ.update(OMP_NUM_THREADS="1", TORCH_CPP_LOG_LEVEL="ERROR", **environment)
    sys.argv = list(words)
    code = 0
    try:
        if words[0] == "torchrun":
            from torch.distributed.run import main

            main(words[1:])
        else:
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        sys.excepthook(*sys.exc_info())
        code = 1
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(code)


def _move_clock(offset_s):
    """Libfaketime breaks Python's sleep in some versions. So this changes what Python's code reads."""
    now = time.time
    time.time = lambda: now() + offset_s


def agent(site, host, run_id, *words, nodes="1", conf="", max_restarts=0, script=STEPS, **environment):
    """A torchrun with one worker."""
    return site.python(
        host,
        "torchrun",
        *("--rdzv-backend=raftkv", f"--rdzv-endpoint={site.cluster.endpoints}", f"--local-addr={site.address(host)}"),
        *([f"--rdzv-id={run_id}"] if run_id else []),
        *(f"--nnodes={nodes}", "--nproc-per-node=1", f"--max-restarts={max_restarts}", "--monitor-interval=0.2"),
        *([f"--rdzv-conf={conf}"] if conf else []),
        *("--run-path", "--start-method=fork", script),
        *words,
        **environment,
    )


def groups(process):
    """The groups in which a worker of this process was: (rank, size)."""
    return re.findall(r"^rank (\d+) of (\d+), pid", output_of(process), re.MULTILINE)


def wait_for_group(processes, deadline_s=120, after=()):
    """Wait until the last group of each is one of them all. `after`: how many earlier groups of each do not count."""
    size = str(len(processes))

    def complete():
        last = [groups(one)[old:][-1:] for one, old in zip_longest(processes, after, fillvalue=0)]
        ranks = {rank for found in last for rank, its_size in found if its_size == size}
        return len(ranks) == len(processes) or any(one.poll() is not None for one in processes)

    wait_until(complete, f"a group of {size}", deadline_s=deadline_s, seen=lambda: [*map(tail, processes)])
    assert all(one.poll() is None for one in processes), "\n".join(map(tail, processes))


def tail(process):
    return f"--- {process.log}, exit code {process.poll()}\n{output_of(process)[-3000:]}"


def fails(process, deadline_s=120):
    try:
        assert process.wait(deadline_s) != 0, tail(process)
    except subprocess.TimeoutExpired:
        raise AssertionError(f"it did not end\n{tail(process)}") from None
