"""With default options, a command that ignores SIGTERM is gone before the next holder starts."""

import os
import signal
from contextlib import ExitStack

import pytest

import raftkv
from tests.contract.support import RAFTKV, Process, Relay, run_raftkv, wait_until

pytestmark = pytest.mark.integration

WRITER = """trap 'echo term-$1 >> events' TERM
echo started-$1 >> events
while [ -e writer.sh ]; do echo old >> events; sleep 0.05 & wait; done
"""
STUBBORN = "setsid sh writer.sh child & exec sh writer.sh parent"
VERBS = {
    "lock": ("", "lock {}"),
    "semaphore": ("", "semaphore {} --capacity 1"),
    "elect": ("", "elect {}"),
    "pool": ("pool create {} gpu=1", "pool acquire {} gpu=1"),
    "queue": ("queue put {} item", "queue claim {}"),
    "job": ("job submit --queue {} --attempts 3 payload", "job claim --queue {}"),
}


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


class Site:
    """A holder that reaches the cluster through a relay, and a successor that reaches it directly."""

    def __init__(self, cluster, folder, opened):
        self.name, self._endpoints, self._folder, self._opened = os.urandom(4).hex(), cluster.endpoints, folder, opened
        self.link = opened.enter_context(ExitStack())
        self._relay = self.link.enter_context(Relay(cluster.endpoints))
        # Otherwise the holder would learn the member's own address, and could not be cut off.
        cluster.nodes[0].environment["RAFTKV_ADVERTISE"] = self._relay.address
        cluster.start()
        self.kv = opened.enter_context(raftkv.Client(cluster.endpoints, timeout=20))
        (folder / "events").touch()
        (folder / "writer.sh").write_text(WRITER)
        opened.callback((folder / "writer.sh").unlink)

    def hold(self, *options, verb="lock", script=STUBBORN):
        if setup := VERBS[verb][0].format(self.name):
            assert run_raftkv(*setup.split(), "--endpoints", self._endpoints).returncode == 0
        return self._start("holder", verb, script, "--endpoints", self._relay.address, "--ttl", "6", *options)

    def run_successor(self, verb="lock"):
        """Returns what the holder's command has written after the successor's command started."""
        successor = self._start("successor", verb, "echo new >> events; sleep 1", "--endpoints", self._endpoints)
        assert successor.wait_exit(90) == 0
        events = self.events()
        return events[events.index("new") + 1 :]

    def events(self):
        return (self._folder / "events").read_text().split()

    def wait_for(self, *events):
        wait_until(lambda: set(events) <= set(self.events()), str(events), deadline_s=60)

    def _start(self, log, verb, script, *options):
        words = [*RAFTKV, *VERBS[verb][1].format(self.name).split(), *options, "--", "sh", "-c", script]
        process = Process(words, self._folder / f"{log}.log")
        self._opened.callback(process.kill)
        return process


@pytest.fixture
def site(make_cluster, tmp_path):
    with ExitStack() as opened:
        yield Site(make_cluster(size=1), tmp_path, opened)


@pytest.mark.parametrize(
    ("verb", "fault"),
    [
        ("lock", "cut off"),
        ("lock", "suspended"),
        *(long("lock", fault) for fault in ("killed late", "terminated", "no watchdog")),
        *(long(verb, "cut off") for verb in VERBS if verb != "lock"),
    ],
)
def test_a_holder_never_writes_beside_its_successor(site, verb, fault):
    holder = site.hold("--grace", "600", verb=verb)
    site.wait_for("started-parent", "started-child")
    assert "--ttl 2400" in holder.log_text()
    if fault == "suspended":
        holder.send(signal.SIGSTOP)
    else:
        site.link.close()
    if fault == "killed late":
        site.wait_for("term-parent")
        holder.kill()
    elif fault == "terminated":
        holder.send(signal.SIGTERM)
    elif fault == "no watchdog":
        os.kill(watchdog_of(holder.pid), signal.SIGKILL)
    assert site.run_successor(verb) == []
    assert site.events().count("term-parent") == (0 if fault == "no watchdog" else 1)
    holder.send(signal.SIGCONT)
    assert holder.wait_exit(60) == (-signal.SIGKILL if fault == "killed late" else 1), holder.log_text()


def watchdog_of(pid):
    """The watchdog is the holder's first child."""
    with open(f"/proc/{pid}/task/{pid}/children") as file:
        return int(file.read().split()[0])


@pytest.mark.long
def test_a_command_can_ask_to_keep_its_grace_period(site):
    site.hold("--no-stop-before-expiry", "--grace", "600")
    site.wait_for("started-parent")
    site.link.close()
    assert "old" in site.run_successor()


@pytest.mark.long
def test_the_wait_and_the_command_can_both_outlast_the_ttl(site):
    with site.kv.lock(site.name) as lock:
        holder = site.hold(script="sleep 7; exit 42")
        wait_until(lambda: len(lock.queue()) == 2, "the waiter", deadline_s=60)
        assert not lock.lost.wait(7)
    assert holder.wait_exit(60) == 42


@pytest.mark.long
def test_a_job_whose_stopped_command_exits_with_0_is_not_completed(site):
    script = "trap 'echo term >> events; exit 0' TERM; echo started >> events; sleep 100 & wait"
    holder = site.hold(verb="job", script=script)
    site.wait_for("started")
    holder.send(signal.SIGSTOP)
    site.wait_for("term")
    holder.send(signal.SIGCONT)
    assert holder.wait_exit(60) == 1
    assert site.run_successor("job") == []


@pytest.mark.long
def test_a_child_with_its_own_session_and_environment_is_stopped_although_its_parent_exits(site):
    site.hold(script="env -i setsid sh writer.sh child; true")
    site.wait_for("started-child")
    site.link.close()
    assert site.run_successor() == []


def test_a_writer_in_the_background_is_stopped_before_the_expiry_too(site):
    holder = site.hold(script="setsid sh writer.sh child & until [ -s events ]; do sleep 0.05; done")
    holder.wait_logged("waiting for processes", deadline_s=60)
    site.link.close()
    assert site.run_successor() == []
    assert holder.wait_exit(60) == 1


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("option", ["--stop-before-expiry", "--no-stop-before-expiry"])
def test_the_options_need_a_command(cli, recording_cluster, verb, option):
    answer = cli(*VERBS[verb][1].format("name").split(), option)
    assert answer.code == 2
    assert option in answer.stderr
