"""A job of unchanged torchft on real processes."""

import os
import signal
import time
from collections import defaultdict

import pytest

import raftkv
from raftkv.rendezvous.torchft_quorum import CALL_BYTES, QUORUM, Quorum, job_prefix
from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment
from tests.support.debian import OLDEST_PYTHON
from tests.support.waiting import wait_until

from .programs import output_of, script, torch_environment

PACKAGES = OLDEST_PYTHON.parents[2] / "torchft"
GLOO_TIMEOUT_S = 2


def torchft_script(name, *words):
    """The command of a script that imports torchft, which has no build for the Python of the tests."""
    return (str(OLDEST_PYTHON), *script(name, *words)[1:])


def torchft_environment(version="torchft"):
    """For programs that import torchft."""
    if not (PACKAGES / version).exists():
        pytest.skip(f"{version} is not installed: make test-torch")
    paths = (str(PACKAGES / version), str(PACKAGES / "torch"), raftkv_environment()["PYTHONPATH"])
    return {**torch_environment(), "PYTHONPATH": os.pathsep.join(paths), "TORCHFT_QUORUM_TIMEOUT_SEC": "300"}


class Job:
    """A job with one replica on each host.

    A host is a lighthouse with its command, and is started again when it ends.
    """

    def __init__(self, start, cluster, folder, *, hosts, version, step_s):
        self.name = folder.name
        self.logs = [folder / f"r{number}.steps" for number in range(hosts)]
        self.cluster = cluster
        self._start = start
        self._step_s = step_s
        self._environment = torchft_environment(version)
        self.hosts = [self.start_host(number) for number in range(hosts)]

    def start_host(self, number):
        replica = torchft_script(
            "replica.py", f"r{number}", str(self.logs[number]), str(self._step_s), str(GLOO_TIMEOUT_S)
        )
        words = (*RAFTKV, "torch-lighthouse", "--endpoints", self.cluster.endpoints, "--job", self.name)
        return self._start(*words, "--min-replicas", "2", "--", *replica, **self._environment)

    def replica(self, number):
        """The process id of the replica on a host. One that was started again may still import torch."""

        def said():
            return [line for line in output_of(self.hosts[number]).splitlines() if line.startswith("pid ")]

        return int(wait_until(said, f"replica {number}", deadline_s=300, interval_s=0.2)[-1].split()[1])

    def commits(self):
        """Time, quorum, step, number of participants and weight of each committed step, by replica."""
        lines = [log.read_text().splitlines() if log.exists() else [] for log in self.logs]
        return [[(float(when), *map(int, rest)) for when, *rest in map(str.split, log)] for log in lines]

    @property
    def step(self):
        return max((line[2] for log in self.commits() for line in log), default=0)

    def wait_for_all(self, deadline_s=300):
        """Wait until all replicas commit steps together. Each that starts has to import torch."""

        def together():
            self.restart_ended()
            last = [log[-1] for log in self.commits() if log]
            return len(last) == len(self.hosts) and all(line[3] == len(self.hosts) for line in last)

        wait_until(together, "steps of all replicas", deadline_s=deadline_s, seen=self.report, interval_s=0.2)

    def wait_for_steps(self, when):
        """Wait for more steps than can have been under way."""
        step = self.step
        wait_until(lambda: self.step > step + 5, f"steps {when}", deadline_s=60, seen=self.report, interval_s=0.2)

    def run_for(self, seconds):
        """Let it train, and return the number of steps."""
        before, ends_s = self.step, time.monotonic() + seconds
        while time.monotonic() < ends_s:
            self.restart_ended()
            time.sleep(0.1)
        return self.step - before

    def fail(self, number, draw):
        """Kill a replica, a host or a member, in turn. `draw` chooses which."""
        host = draw.randrange(len(self.hosts))
        if number % 3 == 0:
            os.kill(self.replica(host), signal.SIGKILL)
        elif number % 3 == 1:
            self.hosts[host].kill()
        else:
            member = draw.choice(self.cluster.nodes)
            member.kill()
            member.start()

    def restart_ended(self):
        for number, host in enumerate(self.hosts):
            if host.poll() is not None:
                self.hosts[number] = self.start_host(number)

    def report(self):
        return [log[-1:] for log in self.commits()], [output_of(host)[-1500:] for host in self.hosts]

    def leader(self):
        """The number of the host whose lighthouse forms quorums."""
        with raftkv.Client(self.cluster.endpoints) as kv:
            leader = kv.election(job_prefix(self.name) + b"lead").leader()
        pid = int(leader.value.split()[0].rpartition(b":")[2])
        return [host.pid for host in self.hosts].index(pid)

    def check(self):
        """No committed step was lost, no number of a quorum was used twice, and no two quorums existed at once."""
        weights, quorums = defaultdict(set), defaultdict(set)
        for log in self.commits():
            for _, quorum, step, _, weight in log:
                weights[step].add(weight)
                quorums[step].add(quorum)
        assert sorted(weights) == list(range(1, max(weights) + 1))  # the logs grow, so they are read only once
        assert {step: found for step, found in weights.items() if len(found) > 1} == {}, "a step was taken twice"
        assert {step: found for step, found in quorums.items() if len(found) > 1} == {}, "two quorums at once"
        members, calls = {}, set()
        for quorum in self.history():
            assert members.setdefault(quorum.number, quorum.calls.keys()) == quorum.calls.keys()
            assert quorum.number == max(members), "numbers only grow"
            answered = {call[:CALL_BYTES] for call in quorum.calls.values()}
            assert not answered & calls, "a call was answered by two quorums"
            calls |= answered

    def history(self):
        """All quorums of the job, from the first one on."""
        prefix, values = job_prefix(self.name), {}
        with raftkv.Client(self.cluster.endpoints) as kv:
            last = kv.get_kv(prefix + QUORUM)
            with kv.watch(prefix=prefix + QUORUM, start_revision=last.create_revision) as watch:
                for batch in watch.batches():
                    values |= {event.key.removeprefix(prefix): event.value for event in batch.events}
                    quorum = Quorum.read(values)[1]
                    if quorum.calls:
                        yield quorum
                    if batch.revision >= last.mod_revision:
                        return
