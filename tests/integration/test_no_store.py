"""A member without a store refuses every request of every protocol, and still says that it repairs itself."""

import http.client
import json
import re

import grpc
import pytest

import raftkv
from raftkv.server.console.server import API, ROUTES, SESSION_ROUTES
from raftkv.server.protocols.etcd.services import GATEWAY, PROCEDURES
from raftkv.server.protocols.http.server import PATHS as PAGES
from raftkv.server.replica.no_store import NoStore
from raftkv.wire import commands, protocol
from raftkv_jepsen.machines.cluster import SMALL_LOG
from tests.support.in_process import run_in_process
from tests.support.processes.damage import damage
from tests.support.processes.grpc_targets import grpc_target
from tests.support.processes.store_files import MAGIC_AT, fill, store_of
from tests.support.processes.users import ENVIRONMENT, REQUESTS, ROOT, all_operations, found
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

# All that is answered. They are named here, so that an addition to the member's own lists fails this test.
OPERATIONS = {protocol.PING, protocol.STATUS}
PATHS = {"/": 200, "/status": 200, "/metrics": 200, "/version": 200, "/livez": 200, "/readyz": 503, "/health": 503}
SERVICE = "/grpc.health.v1.Health/"


def request(node, method, path, **headers):
    connection = http.client.HTTPConnection(node.client_endpoint, timeout=10)
    try:
        body = b"{}" if method == "POST" else None
        connection.request(method, path, body, {"Content-Type": "application/json", **headers})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def check_native_protocol(node):
    unknown = 99_999
    named = {number for name, number in vars(protocol).items() if name.isupper() and type(number) is int}
    operations = (all_operations() | named | {unknown}) - OPERATIONS - {protocol.ACK}
    asked = [REQUESTS.get(operation, [operation]) for operation in operations]
    asked += [[command[0], commands.SERIALIZABLE, *command[2:]] for command in asked if command[0] in commands.READS]
    asked += [[protocol.AUTHENTICATE, *ROOT], [protocol.BACKUP_OPEN, {"stale": True}]]
    asked += [REQUESTS[commands.PUT]] * 3 + [REQUESTS[commands.GET]] * 3  # runs of these take a shorter way
    with node.connect(login=None) as connection:
        for command, request_id in zip(asked, connection.send(*asked), strict=True):
            error = commands.error_of(connection.answer(request_id))
            assert (error.code, error.message) == ("unreachable", NoStore.LOST.value), command
        assert connection.call([protocol.PING]) == [commands.OK]
        assert connection.hello_answer["cluster_id"], "a member that joins must not take the cluster for a new one"


def check_etcd_protocols(node):
    with grpc.insecure_channel(grpc_target(node.client_endpoint), options=[("grpc.enable_retries", 0)]) as channel:
        for path in PROCEDURES:
            responses = channel.stream_stream(path)(iter([b""]), timeout=10)
            if path.startswith(SERVICE):
                assert next(responses)
                responses.cancel()
                continue
            with pytest.raises(grpc.RpcError) as refused:
                next(responses)
            assert refused.value.code() == grpc.StatusCode.UNAVAILABLE, path
        # After `no leader`, Go's client gives up a watch for good. Only a client that asks for that may get it.
        for metadata, text in (((), "request timed out"), ((("hasleader", "true"),), "no leader")):
            with pytest.raises(grpc.RpcError) as refused:
                next(channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([b""]), timeout=10, metadata=metadata))
            assert refused.value.details() == f"etcdserver: {text}"
    for path in GATEWAY:
        status, body = request(node, "POST", f"/v3{path}")
        assert (status, json.loads(body)["code"]) == (503, grpc.StatusCode.UNAVAILABLE.value[0]), path
    assert request(node, "GET", "/v3/watch", Upgrade="websocket", Connection="Upgrade")[0] == 503


def check_http(node):
    routes = [(method, API + path) for path, methods in (SESSION_ROUTES | ROUTES).items() for method in methods]
    routes += [("GET", path) for path in (*PAGES, f"{API}events", "/console", "/console/app.js", "/of-a-later-version")]
    for method, path in (*routes, ("POST", "/members")):
        status, body = request(node, method, path, Accept="text/html")
        if path in PATHS:
            assert status == PATHS[path], (path, body)
        else:
            assert (status, json.loads(body)["message"]) == (503, NoStore.LOST.value), path


def check_what_it_tells(node):
    metrics = request(node, "GET", "/metrics")[1]
    assert 'raftkv_problems{code="repairing"} 1.0' in metrics and "raftkv_has_store 0.0" in metrics
    assert not re.search(r"^\w*(_revision|_db_\w*size\w*|_leases) ", metrics, re.MULTILINE)
    page = request(node, "GET", "/status")[1]
    assert not {"revision", "digest", "db_size_bytes", "db_size_in_use_bytes"} & json.loads(page).keys()
    assert str(node.data_directory) not in page
    assert re.findall(r"127\.0\.0\.1:\d+", page) == [node.client_endpoint]
    for login in ({}, {"RAFTKV_USER": ROOT[0], "RAFTKV_PASSWORD": ROOT[1]}):
        environment = {"RAFTKV_ENDPOINTS": node.client_endpoint, **login}
        (row,) = json.loads(run_in_process("status", "-o", "json", environment=environment).stdout)
        assert (row["name"], row["lacks"], row["revision"], row["db_size_bytes"]) == (node.name, "store", None, None)
        assert f"repairing: {NoStore.LOST.value}" in run_in_process("doctor", environment=environment).stdout.decode()


def check_recover_refuses(node):
    before = sorted(node.data_directory.iterdir())
    for flags in ((), ("--without-log",)):
        done = run_in_process("recover", "--data-dir", str(node.data_directory), "--yes", *flags, environment={})
        assert (done.returncode, len(done.stderr.splitlines())) == (1, 1), done.stderr
        assert b"has lost its store" in done.stderr and b"restore a backup" in done.stderr
    assert sorted(node.data_directory.iterdir()) == before
    # Its last advice cannot help this store, and is not given a second time.
    sums = node.data_directory / "store" / "store.lmdb-sums"
    assert str(sums).encode() in done.stderr
    aside = sums.rename(node.data_directory.with_name("sums"))
    done = run_in_process("recover", "--data-dir", str(node.data_directory), "--yes", environment={})
    assert done.returncode == 1 and b"restore a backup" in done.stderr and b"last resort" not in done.stderr
    aside.rename(sums)


@pytest.mark.long
def test_a_member_without_a_store_refuses_everything(make_cluster):
    cluster = make_cluster(environment=SMALL_LOG | ENVIRONMENT).start()
    fill(cluster)
    found(cluster)
    victim, *others = cluster.nodes
    for node in cluster.nodes:
        node.kill()
    damage(store_of(victim), MAGIC_AT)
    victim.start()
    wait_until(lambda: "repairing" in victim.http_get("/metrics")[1], "the member to wait for a snapshot")
    for check in (check_native_protocol, check_etcd_protocols, check_http, check_what_it_tells):
        check(victim)
    victim.kill()
    check_recover_refuses(victim)

    victim.start()
    for node in others:
        node.start()
    login = {"user": ROOT[0], "password": ROOT[1], "timeout": 60}
    with raftkv.Client(victim.client_endpoint, **login) as kv:
        assert kv.get("a/1", stale=True) == b"1", "it logs in once the member has its users again"
    with raftkv.Client(victim.client_endpoint) as kv, pytest.raises(raftkv.errors.UserEmpty):
        kv.get("a/1", stale=True)


def test_a_member_answers_http_before_it_greets_and_greets_although_its_peers_are_silent(real_cluster):
    """Until its peers have answered or refused, it cannot know that its cluster was not replaced."""
    victim, *others = real_cluster.nodes
    for node in others:
        node.pause()
    victim.kill()
    victim.start()
    wait_until(lambda: victim.http_get("/livez")[0] == 200, "the member to live")
    with victim.connect() as connection:
        assert connection.hello_answer["member_name"] == victim.name


def test_grpc_clients_cannot_connect_to_a_new_member_until_it_has_the_data(make_cluster, closed_address):
    """Go's client never reopens a watch that was refused with `no leader`."""
    cluster = make_cluster(size=1).start()
    new = cluster.add_node("n2", join=cluster.endpoints)
    new.start(environment={"RAFTKV_ADVERTISE_PEER": closed_address})  # so the leader's data does not reach it
    wait_until(lambda: "raftkv_has_store 0.0" in new.http_get("/metrics")[1], "it to wait for data", deadline_s=60)
    with grpc.insecure_channel(grpc_target(new.client_endpoint)) as channel:
        status = channel.unary_unary("/etcdserverpb.Maintenance/Status")
        with pytest.raises(grpc.RpcError, match="failed to connect"):
            status(b"", timeout=30)
        new.kill()
        new.start()
        assert status(b"", timeout=60, wait_for_ready=True)


def test_recover_rebuilds_a_lost_store_from_a_complete_log(real_cluster):
    """It finds the other members in the log, and so refuses while they run."""
    victim = real_cluster.followers()[0]
    with raftkv.Client(real_cluster.endpoints) as kv:
        kv.put("key", "value")
    real_cluster.wait_applied_equal()
    victim.kill()
    for file in store_of(victim).parent.iterdir():
        file.unlink()
    recover = ("recover", "--data-dir", str(victim.data_directory), "--yes")
    assert b"still running" in run_in_process(*recover, environment={}).stderr
    assert not store_of(victim).exists()
    for node in real_cluster.others(victim):
        node.kill()
    done = run_in_process(*recover, environment={})
    assert done.returncode == 0, done.stderr
    victim.start()
    victim.wait_ready()
    with raftkv.Client(victim.client_endpoint) as kv:
        assert kv.get("key") == b"value"
