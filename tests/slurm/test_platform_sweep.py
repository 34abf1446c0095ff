"""One sweep on the platform, under `job work` and under Slurm, as the person who has submitted it sees it.

The trainings save with `Checkpoints`, and a dependent job folds their results with `inputs` and `keep`. The test
follows the jobs only through `job list`, `job logs` and the console.
"""

import json
import re
import signal
import ssl
import subprocess
import time

import pytest

from tests.slurm.daemons import CPUS, wait_for_slurm
from tests.slurm.dispatcher import DISPATCH
from tests.slurm.installed_site import OUTAGE_S, TORCH
from tests.support.processes.console import Browser, to_id

pytestmark = pytest.mark.skipif(not TORCH.exists(), reason="torch is not installed: make torch")

RATES = {"calm": 0.1, "preempted": 0.1, "other": 0.01, "late": 0.001}
DISTURBED = ("preempted", "other")


class Workers:
    """A preemption is the SIGTERM that the machine of a worker gets, and its replacement starts at once."""

    options = ""

    def __init__(self, site, slurm):
        self._site = site

    def start(self):
        words = "--queue train --name w1 --logs logs --state-dir state --resources cpu=8"
        self.process = self._site.start_runner(f"exec raftkv job work {words}")

    def preempt(self):
        self.process.send(signal.SIGTERM)
        wait_for_slurm(lambda: self.process.exit_code is not None, "the worker to exit")
        self.start()


class Dispatcher:
    options = "--sbatch partition=low --sbatch nodelist=n1"

    def __init__(self, site, slurm):
        self._site, self._slurm = site, slurm

    def start(self):
        self.process = self._site.start_runner(DISPATCH)

    def preempt(self):
        self._slurm("sbatch", "-p", "urgent", "-w", "n1", "-c", str(CPUS), "-o", "/dev/null", "--wrap", "true")


class Ann:
    """The user. Jobs have the names of RATES here, or their ids."""

    def __init__(self, site, options):
        self._site, self._options = site, options

    def run(self, script):
        return self._site.run(f". ./ann.env; export RAFTKV_QUEUE=train RAFTKV_TIMEOUT=30; {script}")

    def submit(self, fold, *names):
        (self._site.folder / "commands.txt").write_text("".join(f"./train {name} {RATES[name]}\n" for name in names))
        self.run(f"raftkv job submit --here --sweep lr commands.txt {self._options}")
        self.run(f"raftkv job submit --here --id {fold} --needs-label sweep=lr -- python fold.py")

    def jobs(self):
        listed = json.loads(self.run("raftkv job list -o json"))
        return {job["payload"].split()[-2] if job["labels"] else job["id"]: job for job in listed}

    def on_terminal(self):
        spawn = "import pty; pty.spawn(['sh', '-c', 'stty cols 200 rows 50; raftkv job list'])"
        return self.run(f'python -c "{spawn}" < /dev/null')

    def runners(self):
        return {row["state"] for row in self.console()[0].items("workers?dispatchers=true")}

    def states(self):
        return {name: job["state"] for name, job in self.jobs().items()}

    def log(self, name, options=""):
        return self.run(f"raftkv job logs {self.jobs()[name]['id']} {options}")

    def wait_logged(self, text, *names):
        for name in names:
            wait_for_slurm(lambda name=name: self.states()[name] == "running" and text in self.log(name), text)

    def console(self):
        """The console of a follower, and the path of the queue there."""
        leader = wait_for_slurm(self._site.leader, "a leader")
        member = next(node for node in self._site.cluster.nodes if node.running and node is not leader)
        browser = Browser(member, ssl.create_default_context(cafile=self._site.folder / "tls/ca.pem"))
        browser.get("session")
        browser.post("login", {"user": "ann", "password": "password of ann"})
        return browser, f"queues/{browser.until_listed('queues', 'train')['id']}"

    def in_console(self, name):
        browser, queue = self.console()
        (row,) = (row for row in browser.items(f"{queue}/jobs") if row["job"] == self.jobs()[name]["id"])
        path = f"{queue}/jobs/{row['id']}"
        page = browser.get(path)
        assert page["state"] == row["state"]
        return page, [browser.post(f"{path}/log", {"path": log["path"]})["text"] for log in page["logs"]]


def starts(texts):
    return [int(step) for text in texts for step in re.findall(r"from step (\d+)", text)]


@pytest.mark.parametrize("slurm", ["22.05"], indirect=True)
@pytest.mark.parametrize("kind", [Workers, Dispatcher])
def test_a_sweep_is_folded_once_and_its_owner_is_told_the_truth(slurm, site, kind):
    runner = kind(site, slurm)
    ann = Ann(site, runner.options)
    for name in RATES:
        (site.folder / name).mkdir()
        for file in ("steps", *(("hold-3", "hold-6") if name in DISTURBED else ())):
            (site.folder / name / file).touch()
    (site.folder / "crash-once").touch()

    ann.submit("fold-1", "calm", *DISTURBED)
    assert ann.states() == {**dict.fromkeys(("calm", *DISTURBED), "queued"), "fold-1": "submitted"}
    assert "3 are left" in ann.in_console("fold-1")[0]["why"]
    assert all(f"./train {name}" in ann.on_terminal() for name in ("calm", *DISTURBED))
    runner.start()
    site.wait_step(3, *DISTURBED)
    wait_for_slurm(lambda: ann.states()["calm"] == "succeeded", "the undisturbed training")
    assert starts(map(ann.log, DISTURBED)) == [0, 0]

    # The leader is killed, and the trainings are preempted. They go on from their checkpoints.
    wait_for_slurm(site.leader, "a leader").kill()
    runner.preempt()
    ann.wait_logged("from step 3", *DISTURBED)
    assert [ann.jobs()[name]["attempt"] for name in DISTURBED] == [1, 1]
    assert starts(ann.in_console("preempted")[1]) == [0, 3]
    site.start_members()

    # The worker or the dispatcher is killed. Batch jobs go on, and the jobs of a worker save and stop.
    site.wait_step(6, *DISTURBED)
    runner.process.kill()
    if kind is Workers:
        site.wait_step("saved", *DISTURBED)
    wait_for_slurm(lambda: "not_answering" in ann.runners(), "the console to show the killed runner")
    assert ("not answering: w1" in ann.on_terminal()) == (kind is Workers)
    assert (ann.in_console("other")[0]["why"] is not None) == (kind is Workers)
    runner.start()
    ann.wait_logged("from step 6" if kind is Workers else "from step 3", *DISTURBED)

    # One training finishes during an outage, in which `job list` does not pretend to know anything.
    for node in site.cluster.nodes:
        node.kill()
    returns_at = time.monotonic() + OUTAGE_S
    for name in DISTURBED:
        (site.folder / name / "hold-6").unlink(missing_ok=True)
    with pytest.raises(subprocess.CalledProcessError) as refused:
        ann.run("raftkv job list --timeout 2")
    assert (refused.value.returncode, refused.value.output) == (4, "")
    time.sleep(max(0, returns_at - time.monotonic()))
    site.start_members()

    # The first fold crashes after it has written its draft. The second has only the line that was added to the sweep.
    wait_for_slurm(lambda: set(ann.states().values()) == {"succeeded"}, "the first fold")
    ann.submit("fold-2", *RATES)
    wait_for_slurm(lambda: set(ann.states().values()) == {"succeeded"}, "the second fold")

    found = ann.jobs()
    attempts = {"calm": 1, "late": 1, "fold-1": 2, "fold-2": 1} | dict.fromkeys(DISTURBED, 2 if kind is Workers else 1)
    assert {name: job["attempt"] for name, job in found.items()} == attempts
    assert found["preempted"]["result"] == found["calm"]["result"] != found["other"]["result"]
    assert starts(ann.in_console("preempted")[1]) == ([0, 3, 6] if kind is Workers else [0, 3])
    folds = [ann.log("fold-1", "--attempt 1"), ann.log("fold-1"), ann.log("fold-2")]
    assert [re.findall(r"folding (\d)", log) for log in folds] == [["3"], ["3"], ["1"]]

    browser, queue = ann.console()
    compared = {row["job"]: (row["state"], row["result"]) for row in browser.items(f"{queue}/sweeps/{to_id('lr')}")}
    assert compared == {found[name]["id"]: ("succeeded", found[name]["result"]) for name in RATES}
    ranking = site.folder / "ranking" / site.client("merger").get_text("speech/ranking")
    lines = sorted(f"./train {name} {rate} {found[name]['result']}" for name, rate in RATES.items())
    assert sorted(ranking.read_text().splitlines()) == lines
    assert len(list(ranking.parent.iterdir())) == 2, "the draft of the crashed fold is deleted"
    assert runner.process.exit_code is None
