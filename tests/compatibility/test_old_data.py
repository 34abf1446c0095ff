"""This version opens what earlier releases stored: data directories of members and of `raftkv dev`, and backups.

Each folder format-* holds the data of one release and the answers of that release. write_data.py wrote both.
"""

import json
import re
import signal
import time
from pathlib import Path
from typing import Any, Iterable, Iterator

import pytest

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import RAFTKV, Process, raftkv_environment, run_raftkv
from tests.support.waiting import wait_until

from . import (
    common,
    contents,
    contents_0_4,
    contents_0_6,
    contents_0_7,
    contents_0_8,
    contents_0_9,
    contents_0_10,
    protocols,
    questions,
)
from .states import wait_equal
from .stored import ALONE, LAST_FORMAT, Opened, folders_with, unpack

pytestmark = pytest.mark.integration

ROOT = ("root", common.USERS["root"])
# Each folder costs `make test` the start of a cluster.
partly_quick = pytest.mark.parametrize(
    "data",
    folders_with("cluster.json", lambda path: [] if path.name == LAST_FORMAT else [pytest.mark.slow]),
    indirect=True,
)


@pytest.fixture
def root(opened: Opened) -> Iterator[raftkv.Client]:
    """A client of the opened cluster with all permissions."""
    with raftkv.Client(opened.cluster.endpoints, user=ROOT[0], password=ROOT[1], timeout=20) as kv:
        yield kv


def answers(kv: raftkv.Client, expected: Iterable[str]) -> dict[str, Any]:
    """The answers of this version to those questions that the release was asked."""
    found = {name: question(kv) for name, question in questions.QUESTIONS.items() if name in expected}
    return as_json(found)


def as_json(value: Any) -> Any:
    """Tuples become lists, as in the stored answers."""
    return json.loads(json.dumps(value))


# These tests share one cluster, in the order of this file. The lease and the session of the first two run out after
# about 100 s. Only the last seven tests change data.


@pytest.mark.slow
def test_a_lease_keeps_its_remaining_time(opened: Opened, root: raftkv.Client) -> None:
    """The lease does not begin anew, and it does not end before the time that its owner was told."""
    fading = opened.expected["fading lease"]
    remaining = root.lease_ttl(fading["id"]).remaining
    passed_s = time.monotonic() - opened.started_s
    assert fading["remaining"] - passed_s <= remaining <= fading["promised"]


@pytest.mark.slow
def test_a_repeated_write_gets_its_first_answer(opened: Opened) -> None:
    """The writes of a session are sent again and are not applied again. A session that had ended stays unknown."""
    endpoints, expected = opened.cluster.endpoints.split(","), opened.expected
    for name in ("session", "ended session"):
        found = protocols.write_in_session(endpoints, bytes.fromhex(expected[name]), ROOT, register=False)
        assert found == expected[f"{name} answers"]
    if session := expected.get("session of 0.7"):
        writes = protocols.SESSION_WRITES_OF_0_7
        found = protocols.write_in_session(endpoints, bytes.fromhex(session["id"]), ROOT, register=False, writes=writes)
        assert found == session["answers"]


@partly_quick
def test_all_answers_are_those_of_the_release(opened: Opened, root: raftkv.Client) -> None:
    found = answers(root, opened.expected)
    assert found == {name: opened.expected[name] for name in found}


@pytest.mark.slow
def test_users_have_their_passwords_and_permissions(opened: Opened) -> None:
    assert questions.logins(opened.cluster.endpoints) == opened.expected["logins"]


@partly_quick
def test_every_member_opens_its_own_data(opened: Opened) -> None:
    """One member replays its whole log, one reads its store, one has a received snapshot. All reach one state, without
    a new snapshot from another member.
    """
    cluster, expected = opened.cluster, opened.expected
    cluster.wait_ready()
    wait_equal(cluster)
    assert {status["cluster_id"] for status in cluster.statuses().values()} == {expected["cluster id"]}
    for node in cluster.nodes:
        assert protocols.content_hash(node.client_endpoint) == expected["content hash"], node.name
        metrics = node.http_get("/metrics")[1]
        assert re.search(r"^raftkv_snapshots_installed_total 0", metrics, re.MULTILINE), node.name
        assert node.status()["damage_found"] == [], node.name


@pytest.mark.slow
def test_replaying_the_log_does_not_undo_a_logout(opened: Opened) -> None:
    """n1 applies both logins again, so only the stored logout makes it refuse one of the cookies."""
    if "cookies" not in opened.expected:
        pytest.skip("versions up to 0.5.0 stored no logout")
    endpoint, cookies = opened.cluster.nodes[0].client_endpoint, opened.expected["cookies"]
    users = {name: protocols.Browser(endpoint, cookie).session()["user"] for name, cookie in cookies.items()}
    assert users == {"logged in": "ann", "logged out": None}


@pytest.mark.slow
def test_holders_finish_and_waiters_continue(opened: Opened, root: raftkv.Client) -> None:
    """The fencing tokens of the old holders are valid. What they held goes to the next in line."""
    held, expected = opened.expected["held"], opened.expected
    with root.jobs("train") as jobs:
        assert jobs.complete("runs", held["job"], "loss 0.05").state == "succeeded"
        queued = [job for job in expected["jobs"] if job["state"] == "queued" and job["workers"] == 1]
        in_order = sorted(queued, key=lambda job: -job["priority"])
        assert [jobs.claim(0).id for _ in queued] == [job["id"] for job in in_order]
    root.pool("merge").release("holds", held["grant"])
    assert {one.id: one.state for one in root.pool("merge").queue()} == {
        "waits-first": "granted",
        "waits-behind": "granted",
    }
    root.lease_revoke(held["lease"])
    with root.lock("merge", timeout=10), root.queue("merges") as merges:
        values = [merges.claim(0).value.decode("latin-1") for _ in expected["queue"]]
        assert values == [item[1] for item in expected["queue"]]
    assert root.increment("number") == 43
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_jobs_and_tasks_of_celery_are_finished(opened: Opened) -> None:
    if "fleet" not in opened.expected:
        pytest.skip("version 0.1 had neither Celery nor these jobs")
    contents.finish_0_3(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_limits_quotas_and_sweeps_hold(opened: Opened) -> None:
    if "sweeps" not in opened.expected:
        pytest.skip("versions up to 0.3.0 had neither store format 2 nor sweeps")
    contents_0_4.finish_0_4(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_ttls_team_usage_suspect_machines_and_the_records_of_beat_hold(opened: Opened, root: raftkv.Client) -> None:
    if "expiring" not in opened.expected:
        pytest.skip("versions up to 0.5.0 had none of these")
    contents_0_6.finish_suspect(root)
    contents_0_6.finish_0_6(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_detached_claims_freed_jobs_and_the_leases_of_writes_hold(opened: Opened) -> None:
    if "pods" not in opened.expected:
        pytest.skip("versions up to 0.6.1 had none of these")
    contents_0_7.finish_0_7(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_reports_of_executors_hold_and_recipes_keep_other_data(opened: Opened) -> None:
    if "reports" not in opened.expected:
        pytest.skip("versions up to 0.7.1 had none of these")
    contents_0_8.finish_0_8(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_records_of_merges_and_stopped_claims_hold(opened: Opened) -> None:
    if "stopped" not in opened.expected:
        pytest.skip("versions up to 0.8.0 had none of these")
    contents_0_9.finish_0_9(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_kept_results_measured_use_and_the_jobs_of_a_dispatcher_hold(opened: Opened) -> None:
    if "launched" not in opened.expected:
        pytest.skip("versions up to 0.9.0 had none of these")
    contents_0_10.finish_0_10(opened.cluster.endpoints)
    wait_equal(opened.cluster)


@pytest.mark.slow
def test_raftkv_dev_starts_the_stored_cluster(data: Path, addresses: None, tmp_path: Path) -> None:
    expected = json.loads((data / "dev.json").read_text())
    unpack(data / "dev.tar.xz", tmp_path / "data")
    output = tmp_path / "output"
    process = Process(
        [*RAFTKV, "dev", "--data-dir", str(tmp_path / "data")],
        tmp_path / "log",
        environment=raftkv_environment(ALONE),
        stdout_path=output,
    )

    def is_ready() -> bool:
        assert process.exit_code is None, process.log_text()
        return output.read_text().endswith("ready\n")

    try:
        wait_until(is_ready, "raftkv dev to be ready", deadline_s=60, seen=output.read_text)
        with raftkv.Client(f"{common.HOST}:{common.DEV_PORT}", timeout=20) as kv:
            assert answers(kv, expected) == expected
    finally:
        process.send(signal.SIGTERM)
        process.wait_exit(20)


@pytest.mark.slow
def test_backups_are_verified_and_restored(data: Path, tmp_path: Path) -> None:
    """One backup is from `raftkv snapshot save`, one from a client of etcd.

    Both hold the same store, so one is started.
    """
    expected = json.loads((data / "backup.json").read_text())
    unpack(data / "backup.tar.xz", tmp_path)
    statuses = expected.pop("status")
    for name, status in statuses.items():
        assert json.loads(snapshot("status", str(tmp_path / name), "-o", "json")) == status
    with Cluster(ClusterOptions(size=1, cluster_name="new", environment=ALONE)) as cluster:
        (node,) = cluster.nodes
        member = ("--name", node.name, "--cluster-name", "new")
        snapshot("restore", str(tmp_path / "backup-etcd.db"), "--data-dir", str(tmp_path / "other"), *member)
        place = ("--data-dir", str(node.data_directory), "-o", "json")
        revision = json.loads(snapshot("restore", str(tmp_path / "backup.rkv"), *place, *member))["revision"]
        # The first revision of a restored cluster depends on the time. The recorded one is that of the release's own
        # restore, which has 16 digits with 0.5.0. A restore exceeds those only if it replaces that data, as below.
        recorded = expected["keys"]["revision"]
        assert max(statuses["backup.rkv"]["revision"], recorded if recorded < 10**14 else 0) < revision < 10**14
        expected["keys"]["revision"], expected["content hash"][1] = revision, str(revision)
        cluster.start()
        asked = [name for name in questions.QUESTIONS if name in expected]
        assert as_json(questions.ask(node.client_endpoint, asked)) == expected
        if "fleet" in expected:
            contents.finish_0_3(node.client_endpoint)


@pytest.mark.slow
@pytest.mark.parametrize("folder", folders_with("restored.tar.xz"))
def test_a_restored_member_keeps_its_revision_and_renews_no_lease_of_the_backup(folder: Path) -> None:
    expected = json.loads((folder / "backup.json").read_text())
    del expected["status"]
    with Cluster(ClusterOptions(size=1, cluster_name="new", environment=ALONE)) as cluster:
        unpack(folder / "restored.tar.xz", cluster.directory)
        endpoint = cluster.start().endpoints
        assert as_json(questions.ask(endpoint, [name for name in questions.QUESTIONS if name in expected])) == expected
        with raftkv.Client(endpoint, user="root", password=common.USERS["root"]) as kv:
            request = {"ID": kv.leases()[0]}
        answer = protocols.gateway(endpoint, "lease/keepalive", request, protocols.root_token(endpoint))
        assert "TTL" not in json.loads(answer)["result"], "to a client of etcd, the lease has expired"


@pytest.mark.slow
@pytest.mark.parametrize("folder", folders_with("restored.tar.xz"))
def test_a_restore_that_replaces_restored_data_exceeds_its_revision(folder: Path, tmp_path: Path) -> None:
    unpack(folder / "backup.tar.xz", tmp_path)
    unpack(folder / "restored.tar.xz", tmp_path)
    place = ("--data-dir", str(tmp_path / "n1"), "--name", "n1", "--cluster-name", "new", "--replace", "-o", "json")
    revision = json.loads(snapshot("restore", str(tmp_path / "backup.rkv"), *place))["revision"]
    assert revision > json.loads((folder / "backup.json").read_text())["keys"]["revision"]


@pytest.mark.slow
@pytest.mark.parametrize("folder", folders_with("successor.tar.xz"))
def test_a_restored_member_recognizes_the_backups_of_its_predecessor(folder: Path, tmp_path: Path) -> None:
    """`--keep` spares the last of them. It would spare all backups of another cluster."""
    unpack(folder / "backup.tar.xz", tmp_path)
    backups = [tmp_path / f"raftkv-2020-01-0{day}T000000Z.rkv" for day in (1, 2)]
    for path in backups:
        path.write_bytes((tmp_path / "backup.rkv").read_bytes())
    with Cluster(ClusterOptions(size=1, cluster_name=common.CLUSTER_NAME, environment=ALONE)) as cluster:
        unpack(folder / "successor.tar.xz", cluster.directory)
        login = ("--endpoints", cluster.start().endpoints, "--user", ROOT[0], "--password", ROOT[1])
        snapshot("save", str(tmp_path), "--keep", "1d", *login)
    assert [path.exists() for path in backups] == [False, True]


def snapshot(*words: str) -> str:
    """The output of `raftkv snapshot`."""
    done = run_raftkv("snapshot", *words, deadline_s=60)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()
