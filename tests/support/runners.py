"""A user's shell, and the runners that can serve its queue: two workers of `job work`, or a dispatcher."""

import json
import os
import shlex
import signal
import subprocess
import sys

import raftkv
from raftkv_jepsen.machines.process import RAFTKV, Process, raftkv_environment
from tests.support.replay import PROJECT
from tests.support.waiting import wait_until

DEADLINE_S = 60
QUEUE = "jobs"
ABSENCE = "is not answering"


class Login:
    """Runs commands in a folder, with `raftkv` and `python` on the PATH. `prefix` enters another system."""

    def __init__(self, folder, stack, variables, prefix=(), path=()):
        self.folder = folder
        self._stack = stack
        self._prefix = prefix
        python = ["env", f"PYTHONPATH={PROJECT}:{PROJECT}/cli", "/usr/bin/python3"] if prefix else [sys.executable]
        (tools := folder / "bin").mkdir()
        for name, words in {"raftkv": [*python, "-m", "raftkv"], "python": python}.items():
            (tools / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
            (tools / name).chmod(0o755)
        self.variables = {"PATH": os.pathsep.join(map(str, (tools, *path, os.environ["PATH"]))), **variables}

    def run(self, script, code=0):
        """Returns the finished process."""
        words, environment = [*self._prefix, "sh", "-ec", script], raftkv_environment(self.variables)
        done = subprocess.run(
            words, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=DEADLINE_S
        )
        assert done.returncode == code, done
        return done

    def start(self, script, log="shell.out"):
        words = [*self._prefix, "sh", "-ec", script]
        process = Process(words, self.folder / log, environment=raftkv_environment(self.variables))
        self._stack.callback(process.kill)
        return process


def start_with_users(cluster, folder):
    """Starts the cluster with TLS and the user ann, who has only the rights of QUEUE. Returns her variables."""
    members = (f"{node.name}={node.client_endpoint}:{node.peer_endpoint.split(':')[1]}" for node in cluster.nodes)
    subprocess.run([*RAFTKV, "cert", "init", *members], cwd=folder, check=True, capture_output=True, timeout=60)
    for node in cluster.nodes:
        settings = folder / "tls/members" / node.name / "raftkv.toml"
        settings.write_text(settings.read_text().replace("/etc/raftkv", str(settings.parent)))
        node.flags["config"] = str(settings)
        node.start()
    with raftkv.Client(cluster.endpoints, tls=raftkv.Tls(ca_file=str(folder / "tls/ca.pem")), timeout=60) as kv:
        for name in ("root", "ann"):
            kv.user_add(name, "secret")
        kv.role_add("team")
        kv.role_grant_permission("team", "readwrite", prefix=f"{QUEUE}/")
        kv.user_grant_role("ann", "team")
        kv.user_grant_role("root", "root")
        kv.auth_enable()
    return {"RAFTKV_CACERT": str(folder / "tls/ca.pem"), "RAFTKV_USER": "ann", "RAFTKV_PASSWORD": "secret"}


class Runner:
    """The processes that serve the queue, on the machines n0 and n1. They have a directory of their own."""

    drained = "drained"
    """What `job show` says about a job while all machines are drained."""

    def __init__(self, login, commands, absence):
        self.absence = absence
        """What `job show` says about a job while they are stopped."""
        self._login = login
        self._commands = commands
        self._processes = []
        (login.folder / "runner").mkdir()
        (login.folder / "runner/header.sh").write_text("#!/bin/bash\n#SBATCH --time=4:00:00\nset -e\n")

    def start(self):
        self._processes = [self._login.start(f"cd runner; exec {each}", "runner.out") for each in self._commands]

        def answering():
            rows = json.loads(self._login.run("raftkv job workers --dispatchers -o json").stdout)
            return sum(bool(row["resources"]) and not row["is_silent"] for row in rows)  # A launch lists no resources.

        wait_until(lambda: answering() >= len(self._commands), "the runner", deadline_s=DEADLINE_S, interval_s=0.2)

    def stop(self):
        for process in self._processes:
            process.send(signal.SIGTERM)
        for process in self._processes:
            process.wait_exit(DEADLINE_S)

    def interrupt(self, job):
        """Stops a running job from outside, as an operator would."""
        self.stop()
        self.start()

    def drain(self, machine):
        self._login.run(f"raftkv job drain {machine} --wait")

    def reinstate(self, machine):
        self._login.run(f"raftkv job reinstate {machine}")


class BatchJobs(Runner):
    """A dispatcher of Slurm."""

    def interrupt(self, job):
        self._login.run(f"scancel {job['owners'][0].split('/')[-2]}")


class Pods(Runner):
    """A dispatcher of Kubernetes with the template pod.yaml. An administrator drains the nodes with kubectl."""

    drained = "unschedulable"

    def __init__(self, login, kubeconfig):
        super().__init__(login, ["raftkv job dispatch kubernetes ../pod.yaml --interval 1"], ABSENCE)
        self._kubectl = f"kubectl --kubeconfig {kubeconfig}"

    def interrupt(self, job):
        self._login.run(f"kubectl delete {job['link']}")

    def drain(self, machine):
        self._login.run(f"{self._kubectl} drain {machine} --delete-emptydir-data")

    def reinstate(self, machine):
        self._login.run(f"{self._kubectl} uncordon {machine}")


def workers(login):
    command = "raftkv job work --logs job-logs --name {0} --state-dir state-{0} --resources gpu=0"
    return Runner(login, [command.format(name) for name in ("n0", "n1")], "has no worker|no worker has|needs a worker")


def dispatcher(login):
    return BatchJobs(login, ["raftkv job dispatch slurm header.sh --interval 0.2"], ABSENCE)
