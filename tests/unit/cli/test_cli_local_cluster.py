"""Starts, supervises and stops members.

They are fakes that only answer /readyz; tests/integration uses real ones.
"""

import os
import signal
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from raftkv_cli import parent_death
from raftkv_cli.call import Call
from raftkv_cli.commands.dev import choose_layout
from raftkv_cli.connection.settings import Settings
from raftkv_cli.local_cluster import Layout, LocalCluster, consecutive_ports, free_ports, load_layout
from raftkv_cli.signals import SignalInbox
from raftkv_cli.spec import Failed
from tests.support.shell import state_of
from tests.support.systems import IS_LINUX
from tests.support.waiting import wait_until
from tests.unit.cli.fake_members import FAKE_MEMBER, FakeMembers

DEADLINE_SECONDS = 20.0


def call(**options: object) -> Call:
    return Call({}, {f"--{name.replace('_', '-')}": value for name, value in options.items()}, "value", Settings())


def test_a_saved_layout_is_loaded(tmp_path):
    layout = Layout(tmp_path / "d", "dev", consecutive_ports(2379, 3))
    assert [place.client for place in layout.places] == ["127.0.0.1:2379", "127.0.0.1:2381", "127.0.0.1:2383"]
    assert [place.peer for place in layout.places] == ["127.0.0.1:2380", "127.0.0.1:2382", "127.0.0.1:2384"]
    assert load_layout(layout.directory) is None
    layout.save()
    assert load_layout(layout.directory) == layout


def test_options_that_contradict_the_existing_cluster_are_refused(tmp_path):
    made = choose_layout(call(nodes=5, port=3000, cluster_name="x"), tmp_path)
    made.save()
    assert choose_layout(call(), tmp_path) == made
    assert choose_layout(call(nodes=5, port=3000, cluster_name="x"), tmp_path) == made
    assert choose_layout(call(port=0), tmp_path) == made
    for options, complaint in [
        ({"nodes": 3}, "--nodes is 3"),
        ({"port": 1}, "--port is 1"),
        ({"cluster_name": "y"}, "y"),
    ]:
        with pytest.raises(Failed, match=complaint):
            choose_layout(call(**options), tmp_path)


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"cluster_name": "x", "ports": [1]}'])
def test_a_damaged_layout_is_one_line(tmp_path, content):
    (tmp_path / "cluster.json").write_text(content)
    with pytest.raises(Failed, match=r"cluster\.json is damaged"):
        load_layout(tmp_path)


def test_a_directory_with_other_content_is_refused(tmp_path):
    (tmp_path / "thesis.tex").touch()
    with pytest.raises(Failed, match="not a directory of raftkv dev"):
        load_layout(tmp_path)


def test_free_ports_differ():
    ports = [port for pair in free_ports(5) for port in pair]
    assert len(set(ports)) == 10
    assert min(ports) >= 61_000 if IS_LINUX else max(ports) < 49_152, "they are not ephemeral ports"


def test_a_taken_port_is_named_before_anything_starts(tmp_path):
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        port = taken.getsockname()[1]
        layout = Layout(tmp_path / "d", "dev", (*free_ports(1), (port, free_ports(1)[0][0])))
        with FakeMembers(layout) as cluster, pytest.raises(Failed, match=f"127.0.0.1:{port}, the client port of n2"):
            cluster.start()
        assert not layout.directory.exists()


@pytest.mark.slow
def test_members_start_crash_and_stop(tmp_path):
    layout = Layout(tmp_path / "d", "dev", free_ports(3))
    with FakeMembers(layout) as cluster:
        cluster.start()
        for place in layout.places:
            socket.create_connection(place.client.split(":")).close()  # nobody is refused while the members start
        assert cluster.wait_ready(DEADLINE_SECONDS)
        pids = [member.pid for member in cluster.members.values()]
        assert len({os.getpgid(pid) for pid in pids}) == 3
        os.kill(cluster.members["n2"].pid, signal.SIGKILL)
        wait_until(lambda: not cluster.members["n2"].running, "n2 to end", deadline_s=DEADLINE_SECONDS)
        assert [member.place.name for member in cluster.take_deaths()] == ["n2"]
        assert cluster.take_deaths() == []
        assert cluster.members["n2"].log_tail() == ["fake listens"]
        assert cluster.ready_names() == ["n1", "n3"]
        cluster.signal_member("n1", signal.SIGKILL)
        assert cluster.take_deaths() == [], "it was asked to"
        cluster.start_member("n1")
        cluster.start_member("n2")
        assert cluster.wait_ready(DEADLINE_SECONDS)
        cluster.signal_member("n3", signal.SIGSTOP)
    assert not any(member.running for member in cluster.members.values())


@pytest.mark.slow
def test_a_member_that_ignores_sigterm_is_killed(tmp_path):
    class Stubborn(FakeMembers):
        script = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n" + FAKE_MEMBER

    with Stubborn(Layout(tmp_path / "d", "dev", free_ports(1))) as cluster:
        cluster.start()
        assert cluster.wait_ready(DEADLINE_SECONDS)
        cluster.stop(grace_seconds=0.2)
        process = cluster.members["n1"].process
        assert process is not None
        assert process.returncode == -signal.SIGKILL


CHILD = (
    "from raftkv_cli import parent_death; parent_death.end_with_parent(); print('held', flush=True); import signal; "
    "signal.pause()"
)
PARENT = """
import subprocess, sys, os
from raftkv_cli import parent_death
child = subprocess.Popen([sys.executable, "-c", sys.argv[1]], env={**os.environ, **parent_death.environment()},
                         stdout=subprocess.PIPE)
child.stdout.readline()
print(child.pid, flush=True)
sys.stdin.readline()
"""


@pytest.mark.slow
def test_a_child_ends_when_its_parent_is_killed():
    environment = {**os.environ, **parent_death.environment()}
    del environment[parent_death.VARIABLE]
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT, CHILD], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert parent.stdin is not None
    assert parent.stdout is not None
    with parent.stdin, parent.stdout:
        child_pid = int(parent.stdout.readline())
        parent.kill()
        parent.wait()
        # In a container it can stay a zombie, if the first process does not reap it.
        wait_until(lambda: state_of(child_pid) in ("", "Z"), "the child to end", deadline_s=DEADLINE_SECONDS)


def test_a_child_whose_parent_has_already_ended_ends_at_once():
    environment = {**os.environ, **parent_death.environment(), parent_death.VARIABLE: "1"}
    done = subprocess.run([sys.executable, "-c", CHILD], env=environment, capture_output=True, timeout=DEADLINE_SECONDS)
    assert done.returncode == -signal.SIGTERM
    assert done.stdout == b""


def test_signals_only_wake_the_inbox():
    before = signal.getsignal(signal.SIGUSR1)
    with SignalInbox([signal.SIGUSR1]) as inbox:
        assert inbox.wait(0) == set()
        os.kill(os.getpid(), signal.SIGUSR1)
        assert inbox.wait(DEADLINE_SECONDS) == {signal.SIGUSR1}
        assert inbox.wait(0) == set()
    assert signal.getsignal(signal.SIGUSR1) == before


@pytest.mark.slow
def test_members_do_not_run_the_raftkv_of_the_working_directory(tmp_path):
    """As when `raftkv dev` is started in a checkout of another version."""
    (tmp_path / "raftkv_cli").mkdir()
    (tmp_path / "raftkv_cli" / "__main__.py").write_text("raise SystemExit('another version')")
    layout = Layout(tmp_path / "d", "dev", consecutive_ports(2379, 1))
    command = LocalCluster(layout).serve_command(layout.places[0])
    words = [*command[: command.index("serve") + 1], "--help"]
    environment = {**os.environ, **parent_death.environment()}
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout.startswith("usage: raftkv serve"), done.stderr
