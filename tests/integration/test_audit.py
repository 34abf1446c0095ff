"""The audit trail of real members: one line for each action, by every protocol, and none at a replay."""

import http.client
import json
import os
import subprocess
import sys
from base64 import b64encode

import pytest

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS
from raftkv.doctor import diagnose
from raftkv.errors import AuthFailed, PermissionDenied
from raftkv.server.storage import audit_notes, recovery
from raftkv.wire import users
from raftkv.wire.protocol import AUTHENTICATE
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.processes.users import ANN, ENVIRONMENT, ROOT, found
from tests.support.waiting import wait_until

from ..unit.common.pipes import fill, read_until

pytestmark = pytest.mark.integration

WITH_SMALL_QUEUE = """
import runpy
from raftkv.common import queued_output
queued_output.QUEUE_BYTES_MAX = 20_000
runpy.run_module("raftkv_cli", run_name="__main__")
"""


@pytest.fixture(scope="module")
def audited():
    environment = ENVIRONMENT | {"RAFTKV_LOG_FORMAT": "json", "RAFTKV_LOG_LEVEL": "error"}
    with Cluster(ClusterOptions(environment=environment)) as cluster:
        found(cluster.start())
        yield cluster


def connect(endpoints, login):
    return raftkv.Client(endpoints, user=login[0], password=login[1], timeout=20)


def lines_of(cluster):
    """Each member's lines, once it has written all that it has queued."""
    found_lines = []
    for node in cluster.nodes:
        mark = f"mark {node.log_path.stat().st_size}"
        with pytest.raises(AuthFailed), node.connect() as connection:
            connection.call([AUTHENTICATE, mark, ""])
        wait_until(lambda node=node, mark=mark: mark in node.log_path.read_text(), "the end of the log")
        text = node.log_path.read_text()
        assert "secret" not in text
        assert "scrypt" not in text
        lines = [json.loads(line) for line in text.splitlines() if '"raftkv.audit"' in line]
        found_lines += [line for line in lines if not (line["user"] or "").startswith("mark")]
    return found_lines


@pytest.fixture
def new_lines(audited):
    before = lines_of(audited)

    def read():
        lines = sorted((line for line in lines_of(audited) if line not in before), key=lambda line: line["time"])
        assert all(line["address"].startswith("127.0.0.1:") for line in lines)
        return [(line["user"], line["action"], line["object"], line["outcome"]) for line in lines]

    return read


def post(node, path, body, **headers):
    connection = http.client.HTTPConnection(node.client_endpoint, timeout=20)
    try:
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json", **headers})
        return json.loads(connection.getresponse().read())
    finally:
        connection.close()


def basic(name, password):
    return "Basic " + b64encode(f"{name}:{password}".encode()).decode()


@pytest.mark.parametrize("scheme", ["", "etcd://"])
def test_native_and_grpc_through_a_follower(audited, new_lines, scheme):
    endpoint, name = scheme + audited.followers()[0].client_endpoint, f"u{len(scheme)}"
    with connect(endpoint, ROOT) as root, connect(endpoint, ANN) as ann:
        root.user_add(name, "a secret")
        root.role_add(name)
        with pytest.raises(PermissionDenied):
            ann.user_delete(name)
        with root.lock("a/lock"):
            pass
        lock = root.lock("a/lock")
        token = lock.acquire()
        key = lock.key.decode()
        assert root.lock("a/lock").break_hold(token)
    with pytest.raises(AuthFailed), connect(endpoint, ("ann", "wrong secret")) as wrong:
        wrong.get("a/1")
    assert new_lines() == [
        ("root", "user.add", name, "ok"),
        ("root", "role.add", name, "ok"),
        ("ann", "user.delete", name, "refused"),
        ("root", "lock.break", key, "ok"),
        ("ann", "login", "", "refused"),
    ]


@pytest.mark.long
def test_gateway_pages_and_console(audited, new_lines):
    node = audited.followers()[0]
    root, ann = (
        post(node, "/v3/auth/authenticate", {"name": name, "password": password})["token"]
        for name, password in (ROOT, ANN)
    )
    post(node, "/v3/auth/role/add", {"name": "json"}, Authorization=root)
    post(node, "/v3/auth/user/add", {"name": "json", "password": "secret"}, Authorization=ann)
    post(node, "/v3/maintenance/defragment", {}, Authorization=root)
    post(node, "/v3/maintenance/alarm", {"action": 2, "alarm": 1, "memberID": 7}, Authorization=root)
    post(node, "/members", {"remove": ["n9"]}, Authorization=basic(*ANN))
    post(audited.leader(), "/members", {"remove": ["n9"]}, Authorization=basic(*ROOT))
    post(node, "/members", {}, Authorization=basic("page", "secret"))
    post(node, "/api/v1/login", {"user": "console", "password": "secret"}, Authorization="x")
    assert sorted(new_lines(), key=str) == sorted(
        [
            ("root", "role.add", "json", "ok"),
            ("ann", "user.add", "json", "refused"),
            ("root", "defrag", "", "ok"),
            ("root", "alarm", "7", "ok"),
            ("ann", "member.change", "{}", "refused"),
            ("root", "member.change", '{"remove": ["n9"]}', "refused"),
            ("page", "login", "", "refused"),
            (None, "member.change", "{}", "refused"),
            ("console", "login", "", "refused"),
        ],
        key=str,
    )


@pytest.mark.long
def test_pools_and_jobs(audited, new_lines):
    with audited.leader().connect() as connection:
        connection.call([users.ROLE_GRANT_PERMISSION, 0, "a", users.READWRITE, b"raftkv.pools/u/p", b""])
    with connect(audited.endpoints, ROOT) as root, connect(audited.endpoints, ANN) as ann:
        pool = root.pool("p")
        pool.create(capacity={"gpu": 2})
        pool.acquire({"gpu": 1}, tenant="root").release()
        pool.acquire({"gpu": 1}, tenant="ann").release()  # root's own request, whatever its tenant
        grant = ann.pool("p").acquire({"gpu": 1})
        pool.release(grant.id, grant.token)
        ann.jobs("a/jobs").submit("x", job_id="j")
        root.jobs("a/jobs").cancel("j")
        assert [line["user"] for line in ann.jobs("a/jobs").show("j").history][-2:] == ["ann", "root"]
    assert new_lines()[1:] == [("root", "pool.set", "p", "ok"), ("root", "pool.end-grant", grant.id, "ok")]


@pytest.mark.long
def test_a_restart_repeats_no_line(audited, new_lines):
    node = audited.followers()[0]
    node.kill()
    node.start()
    audited.wait_ready()
    audited.wait_applied_equal()
    assert new_lines() == []


@pytest.mark.long
def test_backup_restore_and_recover(audited, new_lines, tmp_path, caplog):
    with connect(audited.endpoints, ROOT) as root, (tmp_path / "b.rkv").open("wb") as file:
        root.backup(file.write)
    assert new_lines() == [("root", "backup", "", "ok")]
    recovery.restore(tmp_path / "b.rkv", tmp_path / "d", name="n1", cluster_name=None, limits=DEFAULT_LIMITS)
    recovery.recover(tmp_path / "d", DEFAULT_LIMITS)
    for _ in range(2):
        audit_notes.report(tmp_path / "d")
    lines = [record.audit for record in caplog.records if record.name == "raftkv.audit"]
    assert [(line["action"], line["object"]) for line in lines] == [
        ("restore", str(tmp_path / "b.rkv")),
        ("recover", str(tmp_path / "d")),
    ]


@pytest.mark.long
@pytest.mark.parametrize("reader_returns", [True, False])
def test_a_member_serves_and_stops_while_its_log_is_not_read(reader_returns):
    reader, writer = os.pipe()
    fill(writer)
    with Cluster(ClusterOptions(size=1)) as cluster:
        node = cluster.nodes[0]
        node.program = (sys.executable, "-c", WITH_SMALL_QUEUE)
        member = subprocess.Popen(node.arguments(), stderr=writer, env=raftkv_environment())
        try:
            with raftkv.Client(cluster.endpoints, timeout=60) as kv:
                pool = kv.pool("p")
                pool.create(capacity={"gpu": 1})
                quotas = {f"{number:064}": {"gpu": 1} for number in range(40)}
                while not (dropped := kv.status()[0]["log_lines_dropped"]):
                    pool.set(quotas=quotas)
                assert f"raftkv_log_lines_dropped_total {dropped}.0" in node.http_get("/metrics")[1]
                assert any("has dropped" in finding.text for finding in diagnose(kv.status(), kv.members()))
            if reader_returns:
                read_until(reader, "lines were dropped here")
            member.terminate()
            assert member.wait(10) == 0
            if reader_returns:
                read_until(reader, "raftkv: stopped\n")
        finally:
            member.kill()
            member.wait()
            os.close(reader)
            os.close(writer)


def test_a_password_in_a_user_name_reaches_no_log_and_no_error(audited, caplog):
    caplog.set_level("DEBUG", "raftkv")
    name, errors = "ann:secret", []
    with connect(audited.endpoints, ROOT) as root, connect(audited.endpoints, ANN) as ann:
        for kv in (root, ann):
            calls = [(kv.user_get,), (kv.user_delete,), (kv.user_change_password, "x")]
            for call, *rest in [*calls, (kv.user_grant_role, "root"), (kv.user_revoke_role, "root")]:
                with pytest.raises((raftkv.errors.UserNotFound, PermissionDenied)) as raised:
                    call(name, *rest)
                errors.append(raised.value)
        for call, *names in ((root.user_grant_role, "root", name), (root.role_delete, name)):
            with pytest.raises(raftkv.errors.RoleNotFound):
                call(*names)
        root.user_add("bob:secret", None)
        root.user_add("team:carl", "x")
        root.user_grant_role("team:carl", "root")
    with connect(audited.endpoints, ("team:carl", "x")) as kv:
        kv.role_add("made by carl")
    errors.append(kv := connect(audited.endpoints, (name, "")))
    with pytest.raises(AuthFailed) as raised, kv:
        kv.get("k")
    gateway = http.client.HTTPConnection(audited.nodes[0].client_endpoint, timeout=20)
    gateway.request("POST", "/v3/auth/authenticate", json.dumps({"name": name, "password": ""}))
    assert gateway.getresponse().status != 200
    gateway.close()
    assert "secret" not in f"{[*errors, raised.value]} {caplog.text}"
    shown = {(line["user"], line["action"], line["object"]) for line in lines_of(audited)}
    assert shown >= {
        ("ann:***", "login", ""),
        ("root", "user.passwd", "ann:***"),
        ("root", "user.grant-role", "team:carl"),
        ("team:carl", "role.add", "made by carl"),
    }
