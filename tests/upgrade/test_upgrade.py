"""Members of an old version and of this one form one cluster, so that a cluster can be upgraded member by member."""

import json
import os
import re
import signal
import time
import urllib.request
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv_jepsen.machines.cluster import SMALL_LOG
from raftkv_jepsen.machines.process import Process
from tests.compatibility.states import wait_equal
from tests.support import instant_slurm
from tests.support.waiting import wait_until

from .leadership import connect, move_leader
from .version import DEADLINE_S

pytestmark = pytest.mark.integration

LOAD = Path(__file__).with_name("load.py")
ROOT = ("root", "root's secret")
UNATTENDED_TTL_S = 600.0
ELECTION_TIMEOUT = {"RAFTKV_ELECTION_TIMEOUT_MS": "6000"}
WAIT_S_MAX = 5.0
"""A leadership transfer takes some ten milliseconds, on a busy machine up to a second. Members that were started again
wait longer than this before they stand for election, so a client that waited for an election timeout is noticed on any
machine.
"""


class Loads:
    """Client processes, by name."""

    def __init__(self, cluster, old, new):
        endpoints = cluster.endpoints.split(",")
        programs = {
            "old": (old, ",".join(endpoints)),
            "new": (new, ",".join(endpoints)),
            "etcd": (new, "etcd://" + ",".join(reversed(endpoints))),  # the same library, through gRPC
        }
        self.processes = {}
        for name, (version, endpoints_text) in programs.items():
            words = (version.python, str(LOAD), endpoints_text, name, ",".join(programs), *ROOT)
            log_path = cluster.directory / f"load-{name}.log"
            self.processes[name] = Process(words, log_path, environment=version.environment())

    def counted(self):
        """The acknowledged increments of each process. Raises AssertionError when a process has ended."""
        found = {}
        for name, process in self.processes.items():
            text = process.log_text()
            assert process.exit_code is None, f"the client {name!r} ended with {process.exit_code}:\n{text[-5000:]}"
            whole_lines = text.split("\n")[:-1]
            assert all(map(str.isdigit, whole_lines)), f"the client {name!r} reports an error:\n{text[-5000:]}"
            found[name] = int(whole_lines[-1]) if whole_lines else 0
        return found

    def wait_progress(self, when, more=50):
        """Waits until each process has made `more` increments from now on."""
        before = self.counted()
        wait_until(
            lambda: all(count >= before[name] + more for name, count in self.counted().items()),
            f"all clients to make progress {when}",
            deadline_s=DEADLINE_S,
            seen=lambda: (before, self.counted()),
        )

    def finish(self):
        """The summaries of all processes."""
        for process in self.processes.values():
            process.send(signal.SIGTERM)
        for name, process in self.processes.items():
            code = process.wait_exit(DEADLINE_S)
            assert code == 0, f"the client {name!r} ended with {code}:\n{process.log_text()[-5000:]}"
        return {name: json.loads(process.log_text().splitlines()[-1]) for name, process in self.processes.items()}

    def close(self):
        for process in self.processes.values():
            process.kill()


def wait_expired(cluster, loads):
    """Waits until the key of each client has expired, and was written again."""
    with connect(cluster) as kv:
        since = kv.range("a").revision
        wait_until(
            lambda: sum(one.create_revision > since for one in kv.get_prefix("expires/")) == len(loads.processes),
            "the keys of all clients to expire",
            deadline_s=DEADLINE_S,
            seen=loads.counted,
        )


def wait_agreed(cluster):
    """Waits until a quorum agrees on a digest of the newest entries. A member with another digest stops itself."""
    mark = max(status["commit_index"] for status in cluster.statuses().values())
    wait_until(
        lambda: any(status["digest_agreed_index"] > mark for status in cluster.statuses().values()),
        "the members to agree on a digest",
        deadline_s=DEADLINE_S,
        seen=cluster.statuses,
    )
    assert all(node.running for node in cluster.nodes)
    # One that finds other content than its own in the others repairs itself, and runs on.
    assert not any(status.get("damage_found") for status in cluster.statuses().values())


@pytest.fixture
def old_cluster(make_cluster, old):
    """Three members of the old version, with authentication enabled."""
    cluster = make_cluster(environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"})
    old.start(*cluster.nodes)
    with connect(cluster) as kv:
        kv.pool("merge").create({"machines": 1})
        kv.user_add(*ROOT)
        kv.user_grant_role("root", "root")
        kv.auth_enable()
    for node in cluster.nodes:
        node.login = ROOT
        node.environment.update(ELECTION_TIMEOUT)
    return cluster


@pytest.fixture
def loads(old_cluster, old, new):
    """Clients of both versions at work on the old cluster."""
    loads = Loads(old_cluster, old, new)
    try:
        loads.wait_progress("on the old cluster")
        yield loads
    finally:
        loads.close()


def test_members_are_upgraded_one_by_one_under_load(old_cluster, loads, old, new):
    """Old and new members lead in turn, and one member goes back to the old version. No write is lost or applied twice,
    and no client waits for an election timeout.
    """
    granted_s = time.monotonic()
    with connect(old_cluster) as kv:
        unattended = kv.lease_grant(UNATTENDED_TTL_S)
        kv.put("unattended", "here", lease=unattended.id)
    last = old_cluster.leader()
    for count, node in enumerate(old_cluster.others(last), 1):
        new.replace(node)
        loads.wait_progress(f"with {count} new members and an old leader")
        wait_expired(old_cluster, loads)
        wait_agreed(old_cluster)
        move_leader(old_cluster, node)
        loads.wait_progress(f"with {count} new members and a new leader")
        wait_expired(old_cluster, loads)
        wait_agreed(old_cluster)
        move_leader(old_cluster, last)
    new.replace(last)
    loads.wait_progress("on the new cluster")
    old.replace(last)
    loads.wait_progress("with a member that went back to the old version")
    wait_agreed(old_cluster)
    seen = loads.finish()

    wait_equal(old_cluster)
    assert Path(seen["old"]["library"]).is_relative_to(old.packages)
    assert not Path(seen["new"]["library"]).is_relative_to(old.packages)
    counted = {name: summary["counted"] for name, summary in seen.items()}
    with connect(old_cluster) as kv:
        for name, summary in seen.items():
            assert kv.get(f"count/{name}") == b"%d" % summary["counted"], name
            assert summary["watched"] == counted, name
        for name in ("lock", "pool"):
            tokens = [int(token) for token in kv.get(f"tokens/{name}", b"").split()]
            assert tokens == sorted(tokens), f"{name}: a later holder has a smaller token"
            assert len(tokens) == sum(summary["acquisitions"].get(name, 0) for summary in seen.values()), name
        submitted = [summary["jobs_submitted"] for summary in seen.values()]
        assert all(submitted) and kv.get("job-runs") == b"%d" % sum(submitted)
        ends = [(job.state, job.attempt) for job in kv.jobs("shared-jobs").list()]
        assert ends == [("succeeded", 1)] * sum(submitted)
        remaining = kv.lease_ttl(unattended.id).remaining
        assert UNATTENDED_TTL_S - (time.monotonic() - granted_s) <= remaining <= UNATTENDED_TTL_S
        assert kv.get("unattended") == b"here"
    longest = {name: summary["longest_increment_s"] for name, summary in seen.items()}
    assert max(longest.values()) < WAIT_S_MAX, longest


def test_members_and_then_the_dispatcher_are_upgraded_while_a_batch_job_runs(old_cluster, loads, old, new, tmp_path):
    instant_slurm.install(tmp_path / "slurm")
    (tmp_path / "header.sh").write_text("#!/bin/bash\n")
    variables = {"RAFTKV_ENDPOINTS": old_cluster.endpoints, "RAFTKV_USER": ROOT[0], "RAFTKV_PASSWORD": ROOT[1]}
    variables["PATH"] = f"{tmp_path}/slurm{os.pathsep}{os.environ['PATH']}"

    def start_dispatcher(version):
        words = ["env", "-C", tmp_path, *version.raftkv, "job", "dispatch", "slurm", "header.sh", "--queue", "q"]
        environment = version.environment(**variables)
        process = Process([*map(str, words), "--interval", "0.2"], tmp_path / "dispatcher.log", environment=environment)
        stack.callback(process.kill)
        return process

    def submit(version, name, command="true"):
        line = f"echo {name} >> {tmp_path}/runs && {command}"
        version.run(*version.raftkv, "job", "submit", "--queue", "q", "--id", name, line, **variables)
        names.append(name)

    def run_a_job_of_each_version(when):
        for name, version in (("old", old), ("new", new)):
            submit(version, f"{name}-{when}")
            assert jobs.wait(names[-1], timeout=DEADLINE_S).state == "succeeded"
        loads.wait_progress(when)

    names = []
    with ExitStack() as stack:
        stack.callback(instant_slurm.kill_all, tmp_path / "slurm")
        jobs = stack.enter_context(connect(old_cluster)).jobs("q")
        dispatcher = start_dispatcher(old)
        submit(old, "long", f"until test -e {tmp_path}/done; do sleep 0.2; done")
        wait_until(lambda: jobs.show("long").state == "running", "the long job", deadline_s=DEADLINE_S)
        leader = old_cluster.leader()
        for node in (*old_cluster.others(leader), leader):
            new.replace(node)
            run_a_job_of_each_version(f"after-{node.name}")
        assert dispatcher.exit_code is None, dispatcher.log_text()
        dispatcher.send(signal.SIGTERM)
        dispatcher.wait_exit(DEADLINE_S)
        start_dispatcher(new)
        run_a_job_of_each_version("after-the-dispatcher")
        (tmp_path / "done").touch()
        jobs.wait("long", timeout=DEADLINE_S)
        assert [(job.id, job.state, job.attempt) for job in jobs.list()] == [(name, "succeeded", 1) for name in names]
    assert sorted((tmp_path / "runs").read_text().split()) == sorted(names)
    loads.finish()


@pytest.mark.parametrize("leader_version", ["old", "new"])
def test_a_member_takes_a_snapshot_from_the_other_version(make_cluster, old, new, leader_version):
    """Afterwards the leader is killed, and members of both versions elect the next one."""
    cluster = make_cluster(environment=SMALL_LOG)
    leader, behind, other = cluster.nodes
    sender, receiver = (old, new) if leader_version == "old" else (new, old)
    sender.start(leader, other)
    receiver.start(behind)
    move_leader(cluster, leader)
    assert behind.terminate(DEADLINE_S) == 0
    with connect(cluster) as kv:
        for number in range(200):
            kv.put(f"bulk/{number}", b"x" * 16_000)
    leader.wait_compacted()
    receiver.start(behind)
    wait_equal(cluster)
    assert re.search(r"^raftkv_snapshots_installed_total [1-9]", behind.http_get("/metrics")[1], re.MULTILINE)
    assert behind.own_dump() == leader.own_dump()

    leader.kill()
    cluster.leader([behind, other])
    with connect(cluster) as kv:
        kv.put("after", "the election")
    sender.start(leader)
    wait_equal(cluster)


@pytest.mark.parametrize("refused_version", ["old", "new"])
def test_a_member_that_was_removed_while_it_was_down_is_told_by_the_other_version(
    make_cluster, old, new, refused_version
):
    cluster = make_cluster()
    gone, *others = cluster.nodes
    refused, refusing = (old, new) if refused_version == "old" else (new, old)
    refusing.start(*cluster.nodes)
    refused.replace(gone)
    assert gone.terminate(DEADLINE_S) == 0
    cluster.leader(others)
    with connect(cluster) as kv:
        kv.member_remove(gone.name)
    assert gone.start().wait_exit(DEADLINE_S) == 0
    assert "this member was removed from the cluster" in gone.daemon.log_text()


def test_the_console_shows_members_of_both_versions(old_cluster, new):
    leader = old_cluster.leader()
    upgraded = old_cluster.others(leader)[0]
    new.replace(upgraded)
    login = {"Authorization": "Basic " + b64encode(":".join(ROOT).encode()).decode()}

    def ask(route):
        request = urllib.request.Request(f"http://{upgraded.client_endpoint}/api/v1/{route}", headers=login)
        with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
            return json.load(answer)

    def roles():
        return {member["name"]: member["role"] for member in ask("cluster")["members"]}

    expected = {node.name: "leader" if node is leader else "follower" for node in old_cluster.nodes}
    wait_until(lambda: roles() == expected, "all members to be shown", deadline_s=DEADLINE_S, seen=roles)
    with connect(old_cluster) as kv:
        kv.put("after", "the question")
        with kv.lock("merge", owner="ci-7"):
            wait_until(lambda: [row["name"] for row in ask("locks?search=merge")["items"]] == ["merge"], "the lock")
    for route in ("keys", "queues", "pools", "runs", "charts"):
        assert ask(route)["stale"] is False, route
    wait_equal(old_cluster)
