"""Every example in the help of an action, run against real members. Each must end with 0."""

import os
import re
import shlex
import shutil
import signal
import subprocess
from contextlib import chdir

import pytest
from kombu import Connection

import raftkv
from raftkv.integrations.celery.transport import Transport
from raftkv_cli.verbs import VERBS, load_verb
from raftkv_jepsen.machines.process import RAFTKV, Process, raftkv_environment, run_raftkv
from tests.support.processes.users import ENVIRONMENT
from tests.support.systems import IS_LINUX
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

STORIES = {}
# A shell would only split such a line into words, so the fork server can start it.
PLAIN_COMMAND = re.compile(r"raftkv [\w ./:=,-]+")


class Shell:
    """Runs the examples of one verb in a folder that has the files which they name."""

    def __init__(self, verb, cluster, kv, folder):
        self.verb, self.cluster, self.kv, self.folder = load_verb(verb), cluster, kv, folder
        self.left = list(self.verb.actions)
        self.started = []
        scripts = {
            "raftkv": f'exec {shlex.join(RAFTKV)} "$@"',
            "python": "echo trained",
            "start.sh": "",
            "merge.sh": "",
        }
        for name, line in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\n{line}\n")
            (folder / name).chmod(0o755)
        variables = {"RAFTKV_ENDPOINTS": cluster.endpoints, "PATH": f"{folder}:{os.environ['PATH']}"}
        self.environment = raftkv_environment(
            variables | {"XDG_STATE_HOME": f"{folder}/state", "CUDA_VISIBLE_DEVICES": "GPU-a"}
        )

    def examples(self, action):
        self.left.remove(action)
        assert self.verb.actions[action].examples, action
        return [command for command, _ in self.verb.actions[action].examples]

    def run(self, *actions, replacing=("", ""), **variables):
        """Runs the examples of these actions, and returns their output."""
        output = ""
        for line in [line for action in actions for line in self.examples(action)]:
            done = self.run_line(line.replace(*replacing), self.environment | variables)
            assert done.returncode == 0, (line, done.stderr)
            output += done.stdout.decode()
        return output

    def run_line(self, line, environment):
        if IS_LINUX and PLAIN_COMMAND.fullmatch(line):
            with chdir(self.folder):
                return run_raftkv(*line.split()[1:], environment=environment, standard_input=b"secret\n")
        return subprocess.run(
            ["bash", "-o", "pipefail", "-c", line],
            cwd=self.folder,
            env=environment,
            input=b"secret\n",
            capture_output=True,
            timeout=120,
            start_new_session=True,  # without a terminal, a password is read from standard input
        )

    def start(self, line):
        log = self.folder / f"started{len(self.started)}"
        self.started.append(Process(["sh", "-c", f"exec {line}"], log, environment=self.environment))
        return self.started[-1]


def story(function):
    STORIES[function.__name__] = function


@story
def auth(shell):
    shell.kv.user_add("root", "secret")
    shell.kv.user_grant_role("root", "root")
    shell.run("enable")
    shell.run("disable", RAFTKV_PASSWORD="secret")
    assert shell.run("status") == "disabled\n"


@story
def barrier(shell):
    shell.run("close", "open", "wait")
    other = shell.start("raftkv barrier meet start 2")
    shell.run("meet")
    assert other.wait_exit(60) == 0


@story
def celery(shell):
    with Connection(f"raftkv://{shell.cluster.endpoints}/shop", transport=Transport) as connection:
        connection.SimpleQueue("emails").put({"to": "ann"})
    assert "1 waiting" in shell.run("queues", "show")


@story
def cert(shell):
    for line in shell.examples("init"):
        shutil.rmtree(shell.folder / "tls", ignore_errors=True)
        assert shell.run_line(line, shell.environment).returncode == 0
    shell.run(*shell.left)


@story
def job(shell):
    jobs = shell.kv.jobs("jobs")
    (shell.folder / "commands.txt").write_text("true 1\ntrue 2\n")
    (work,) = shell.examples("work")
    worker = shell.start(f"{work} --name gpu-7 --queue jobs --resources gpu=1,gpu_model=a100 --address 127.0.0.1")
    wait_until(lambda: worker.exit_code is not None or jobs.workers(), "the worker", deadline_s=60)
    assert worker.exit_code is None, worker.log_text()
    shell.run("pause", "resume", "submit", "wait", "show", "list", "workers")
    one, endless = shell.examples("watch")
    assert shell.run_line(one, shell.environment).returncode == 0
    watcher = shell.start(endless)
    wait_until(lambda: '"run-7"' in watcher.log_text(), "the existing job", deadline_s=60, seen=watcher.log_text)
    assert shell.run("logs") == "trained\n" * 2
    wait_until(lambda: jobs.summary().has_succeeded, "all jobs", deadline_s=60, seen=jobs.list)
    shell.run("drain", "reinstate", "remove")
    worker.send(signal.SIGTERM)
    assert worker.wait_exit(60) == 0
    shell.run("declare-gone")
    jobs.submit_all(raftkv.NewJob("true", job_id=f"run-{n}", hold=n == 9) for n in (8, 9))
    jobs.submit("true", labels={"sweep": "lr"})
    jobs.submit("x", job_id="model-7", priority=-1)
    shell.run("prioritize", "unblock", "cancel", "retry", "claim")
    jobs.submit("x", job_id="pod-3")
    for action in ("report-waiting", "fail-attempt"):
        assert shell.run(action, REVISION=str(jobs.show("pod-3").revision)) == "queued\n"
    with shell.kv.jobs("own", ttl=60) as own:
        for actions in (["heartbeat", "complete"], ["fail"], ["nack"]):
            own.submit("x")
            claim = own.claim(0)
            shell.run(*actions, RAFTKV_JOB_ID=claim.id, RAFTKV_JOB_TOKEN=str(claim.token), RAFTKV_JOB_QUEUE="own")
    # These never exit with an executor, and tests/slurm and tests/kubernetes have one. Here they find it missing.
    (shell.folder / "header.sh").write_text("#!/bin/sh\n")
    (shell.folder / "pod.yaml").write_text("kind: Pod\n")
    for line, programs in zip(shell.examples("dispatch"), (b"sbatch|squeue|scontrol", b"kubectl"), strict=True):
        done = shell.run_line(line, shell.environment | {"PATH": str(shell.folder)})
        assert done.returncode == 1 and re.search(programs, done.stderr), (line, done.returncode, done.stderr)


@story
def lease(shell):
    shell.kv.lease_grant(60, lease_id=0x326963A02758B52A)
    shell.run(*shell.left)


@story
def limits(shell):
    shell.run("set")


@story
def member(shell):
    shell.run("list", "add", "remove", replacing=("10.0.0.4:2380", shell.cluster.add_node("n4", join="").peer_endpoint))
    shell.run("demote", "promote")
    shell.kv.member_change(demote=["n3"])
    shell.run("replace")


@story
def pool(shell):
    shell.run("create", "set", "list", "machines", "acquire")
    with shell.kv.pool("gpus").acquire({"gpu": 32}):
        shell.start("raftkv pool acquire gpus gpu=1 --id nightly")
        wait_until(lambda: len(shell.kv.pool("gpus").queue()) == 2, "the request", deadline_s=60)
        shell.run("queue", "explain", "release", "delete")


@story
def queue(shell):
    shell.run("put", "list", "length", "claim")
    with shell.kv.queue("merges", attempts=1) as items:
        item_id = items.put("model-8").decode()
        items.claim(0).nack()
        with pytest.raises(raftkv.errors.NotAcquired):  # this claim finds that the item has no attempt left
            items.claim(0)
    assert item_id in shell.run("failed")
    shell.run("retry", ID=item_id)
    shell.run("remove", ID=items.items()[0].id.decode())


@story
def rendezvous(shell):
    proxy = shell.start("raftkv torch-proxy --run-id run-7 --listen 127.0.0.1:0")
    wait_until(lambda: "ready" in proxy.log_text(), "the proxy", deadline_s=60)
    shell.run(*shell.left)


@story
def role(shell):
    shell.run(*shell.left)


@story
def snapshot(shell):
    (shell.folder / "backups").mkdir()
    shell.run(*shell.left)


@story
def user(shell):
    (shell.folder / "password.txt").write_text("new\n")
    shell.run(*shell.left)


@pytest.mark.parametrize("verb", [name for name in VERBS if load_verb(name).actions])
def test_the_examples_of_each_action(verb, make_cluster, tmp_path):
    cluster = make_cluster(environment=ENVIRONMENT, size=3 if verb == "member" else 1).start()
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        shell = Shell(verb, cluster, kv, tmp_path)
        try:
            STORIES[verb](shell)
        finally:
            for process in shell.started:
                process.kill()
    assert shell.left == []
