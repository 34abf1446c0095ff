"""A platform: an installed wheel, three members with TLS and users, and Slurm.

The folder `team` has the user's side.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import raftkv
from raftkv_jepsen.machines.process import Process, log_tail
from tests.slurm.daemons import DEADLINE_S, wait_for_slurm
from tests.slurm.dispatcher import HEADER
from tests.support.replay import PROJECT
from tests.support.wheel import build_wheel

TORCH = PROJECT / ".venv/torch"
OUTAGE_S = 20


class Site:
    """A folder that the login node and Slurm's nodes share, with raftkv installed from a wheel."""

    def __init__(self, folder, cluster, slurm, stack):
        self.folder = folder
        self.cluster = cluster
        self._stack = stack
        inherited = {name: text for name, text in os.environ.items() if not name.startswith(("RAFTKV_", "PYTHON"))}
        self._variables = inherited | slurm.variables
        self._variables |= {
            "PATH": f"{folder}/venv/bin:{os.environ['PATH']}",
            "RAFTKV_ENDPOINTS": cluster.endpoints,
            "RAFTKV_CACERT": f"{folder}/tls/ca.pem",
            "TORCH": str(TORCH),
        }

    def run(self, script):
        words = ["sh", "-ec", script]
        return subprocess.check_output(words, cwd=self.folder, env=self._variables, text=True, timeout=DEADLINE_S)

    def start_runner(self, command):
        """A dispatcher or a worker, with the login of `dispatcher`."""
        words = ["sh", "-ec", f". ./dispatcher.env; {command}"]
        process = Process(words, self.folder / "runner.out", environment=self._variables)
        self._stack.callback(process.kill)
        return process

    def start_members(self):
        for node in self.cluster.nodes:
            if not node.running:
                node.start()
        self.run("until raftkv health; do sleep 0.2; done")

    def leader(self):
        statuses = json.loads(self.run(". ./root.env; raftkv status -o json"))
        return next((self.cluster[each["name"]] for each in statuses if each["role"] == "leader"), None)

    def client(self, user):
        tls = raftkv.Tls(ca_file=self._variables["RAFTKV_CACERT"])
        kv = raftkv.Client(self.cluster.endpoints, tls=tls, user=user, password=f"password of {user}", timeout=60)
        return self._stack.enter_context(kv)

    def steps(self, job_id):
        return " ".join((self.folder / job_id / "steps").read_text().split())

    def wait_step(self, step, *job_ids):
        wait_for_slurm(lambda: all(self.steps(name).endswith(str(step)) for name in job_ids), f"{step} in {job_ids}")

    def release(self, job_id, step):
        (self.folder / job_id / f"hold-{step}").unlink()


@contextmanager
def running_site(slurm, cluster, tmp_path, wheel_folder):
    shutil.copytree(PROJECT / "tests/slurm/team", tmp_path, dirs_exist_ok=True)
    (tmp_path / "header.sh").write_text(HEADER)
    (tmp_path / "ranking").mkdir()
    wheel = build_wheel(wheel_folder)
    with ExitStack() as stack:
        site = Site(tmp_path, cluster, slurm, stack)
        site.run(f"'{sys.executable}' -m venv --without-pip venv")
        pip = f"'{sys.executable}' -m pip --python venv/bin/python install --quiet --disable-pip-version-check"
        site.run(f"{pip} --no-compile --constraint '{PROJECT}/constraints.txt' '{wheel}[server,cert]'")
        assert site.run("python -c 'import raftkv; print(raftkv.__file__)'").startswith(f"{tmp_path}/venv/")
        members = (f"{node.name}={node.client_endpoint}:{node.peer_endpoint.split(':')[1]}" for node in cluster.nodes)
        site.run(f"raftkv cert init {' '.join(members)}")
        for node in cluster.nodes:
            settings = tmp_path / "tls/members" / node.name / "raftkv.toml"
            settings.write_text(settings.read_text().replace("/etc/raftkv", str(settings.parent)))
            node.program = (f"{tmp_path}/venv/bin/raftkv",)
            node.flags["config"] = str(settings)
            node.environment["PYTHONPATH"] = ""
        site.start_members()
        site.run("sh users.sh")
        yield site
    for log in sorted(tmp_path.glob("*.out")):
        print(log.name, log_tail(log))
