"""docs/moving-from-etcd.md, word for word, while clients of etcd hold a lock, wait for it, write and watch.

A machine of the page is a folder and two ports here. The test takes the place of systemd.
"""

import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import raftkv
from raftkv_jepsen.machines.etcd_program import binary
from raftkv_jepsen.machines.process import RAFTKV, Process, raftkv_environment
from tests.support.etcd import EtcdCluster
from tests.support.waiting import wait_until

from .etcdctl import Etcdctl
from .servers import http_get

pytestmark = [pytest.mark.integration, pytest.mark.long]

KEYS = 100_000
BATCH = 125
PASSWORD = "secret"
WAIT_S = 120


class Machine:
    def __init__(self, etcd, cluster, folder):
        self.etcd, self.cluster, self.folder = etcd, cluster, folder
        self.raftkv = None
        folder.mkdir()

    def adapt(self, text):
        """The page speaks of the first machine. Its own name and addresses are put in, and the paths of the test."""
        own = {
            'listen = "10.0.0.1:2379"': f'listen = "{self.etcd.client_endpoint}"',
            "10.0.0.1:2380": self.etcd.peer_endpoint,
            '"n1"': f'"{self.etcd.name}"',
            "--name n1": f"--name {self.etcd.name}",
            "/var/lib/etcd": str(self.etcd.data_directory),
            "/var/lib/raftkv": str(self.folder / "data"),
            "PASSWORD": PASSWORD,
        }
        all_members = {f"10.0.0.{n}:2379": node.client_endpoint for n, node in enumerate(self.cluster.nodes, 1)}
        for written, meant in (own | all_members).items():
            text = text.replace(written, meant)
        assert "10.0.0." not in text, text
        return text

    def follow(self, step):
        """Runs the commands of a step, and returns their output."""
        return "".join(self.run(self.adapt(line)) for line in re.findall(r"^ {4,}(.*?)(?: &&)?$", step, re.MULTILINE))

    def run(self, line):
        if line == "systemctl disable --now etcd":
            self.etcd.process.send(signal.SIGTERM)
            self.etcd.process.wait_exit(WAIT_S)
            return ""
        if line == "systemctl enable --now raftkv":
            self.raftkv = Process([*RAFTKV, "serve", "--config", str(self.folder / "raftkv.toml")], self.folder / "log")
            wait_until(self.is_ready, "raftkv to be ready", deadline_s=WAIT_S, seen=self.raftkv.log_text)
            return ""
        assert line.split()[0] in ("raftkv", "etcdctl", "time", "rm"), line
        folders = (Path(sys.executable).parent, Path(binary("etcdctl")).parent)
        environment = raftkv_environment()
        if "--user root" in line:  # The test has no terminal to type the password on.
            environment[f"{line.split()[0].upper()}_PASSWORD"] = PASSWORD
        environment["PATH"] = ":".join((*map(str, folders), environment["PATH"]))
        words = ["bash", "-c", line]
        done = subprocess.run(words, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        assert done.returncode == 0, f"{line}\n{done.stderr}"
        return done.stdout

    def is_ready(self):
        return http_get(self.etcd.client_endpoint, "/readyz")[0] == 200

    def close(self):
        if self.raftkv is not None:
            self.raftkv.kill()


def fill(endpoints):
    with raftkv.Client(f"etcd://{endpoints}", timeout=WAIT_S) as kv:
        for start in range(0, KEYS, BATCH):
            puts = (raftkv.Put(f"data/{number:06}", f"{number:0100}") for number in range(start, start + BATCH))
            kv.txn().then(*puts).commit()
    for words in (
        *(f"user add root:{PASSWORD}", "user grant-role root root", "user add anna:hers", "role add team"),
        *("role grant-permission team readwrite team/ --prefix", "user grant-role anna team", "auth enable"),
    ):
        Etcdctl(endpoints)(*words.split())


def test_the_lock_is_still_held_and_the_watch_misses_nothing(project, tmp_path):
    page = (project / "docs" / "moving-from-etcd.md").read_text()
    _, *steps = re.split(r"^\*\*\d\. ", page.partition("## The steps")[2].partition("\n## ")[0], flags=re.MULTILINE)
    install, rehearse, stop, find, restore, start, check = steps
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(flags={"bcrypt-cost": "4"})).start()
        machines = [Machine(node, etcd, tmp_path / node.name) for node in etcd.nodes]
        fill(etcd.endpoints)
        root, anna = (Etcdctl(etcd.endpoints, f"--user={login}") for login in (f"root:{PASSWORD}", "anna:hers"))
        data = root.having("--command-timeout=100s").json("get", "data/", "--prefix")["kvs"]
        assert len(data) == KEYS

        holder = stack.enter_context(anna.staying("lock", "team/merge", f"--ttl={WAIT_S}"))
        held = holder.line(WAIT_S)
        # The waiter and the watch know only the member that stops first. So the watch gets the last writes from the
        # restored history, and neither meets an etcd without a quorum, whose errors make Go's client give up.
        at_n3 = Etcdctl(etcd["n3"].client_endpoint, "--user=anna:hers")
        waiter = stack.enter_context(at_n3.staying("lock", "team/merge", f"--ttl={WAIT_S}"))
        wait_until(lambda: anna.json("get", "team/merge/", "--prefix")["count"] == 2, "the waiter", deadline_s=WAIT_S)
        queue = anna.json("get", "team/merge/", "--prefix")["kvs"]
        first_revision = anna.json("put", "team/step", "value 0")["header"]["revision"]
        watch = stack.enter_context(at_n3.staying("watch", "team/step", f"--rev={first_revision}"))
        watch.until("value 0", WAIT_S)

        for machine in machines:
            stack.callback(machine.close)
            settings = re.search(r"```toml\n(.*?)```", install, re.DOTALL)[1]
            (machine.folder / "raftkv.toml").write_text(machine.adapt(settings))
        machines[0].follow(rehearse)
        machines[2].follow(stop)
        remaining = Etcdctl(f"{etcd['n1'].client_endpoint},{etcd['n2'].client_endpoint}", "--user=anna:hers")
        for step in range(1, 6):
            last_revision = remaining.json("put", "team/step", f"value {step}")["header"]["revision"]
        stopped_at = time.monotonic()
        for machine in machines[:2]:
            machine.follow(stop)
        index = {machine: int(re.search(r"index\W+(\d+)", machine.follow(find))[1]) for machine in machines}
        first = max(machines, key=index.get)
        assert index[machines[2]] < index[first]
        first.follow(restore)
        print(f"writes stopped for {time.monotonic() - stopped_at:.1f} s")
        for machine in machines:
            if machine is not first:
                machine.follow(start)
        wait_until(lambda: machines[0].follow(check).count("voter") == 3, "three voters", deadline_s=WAIT_S)

        assert anna.json("put", "team/step", "value 6")["header"]["revision"] == last_revision + 1
        watch.until("value 6", WAIT_S)
        assert [line for line in watch.heard if line.startswith("value")] == [f"value {n}" for n in range(7)]
        assert root.having("--command-timeout=100s").json("get", "data/", "--prefix")["kvs"] == data
        assert "permission denied" in anna.refused("get", "data/000000")

        assert anna.json("get", "team/merge/", "--prefix")["kvs"] == queue

        def renewals():
            pages = (http_get(node.client_endpoint, "/metrics")[1].decode() for node in etcd.nodes)
            return sum(float(re.search(r"^etcd_debugging_lease_renewed_total (\S+)", one, re.M)[1]) for one in pages)

        wait_until(lambda: renewals() >= 2, "both clients to renew their leases", deadline_s=WAIT_S, interval_s=1)
        assert holder.is_running and not any(line.startswith("team/merge/") for line in waiter.heard)
        assert holder.interrupt() == 0
        assert waiter.until("team/merge/", WAIT_S) != held
