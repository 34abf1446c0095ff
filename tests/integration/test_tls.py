"""Three members with mutual TLS on both ports: what works as without, who is kept out, and certificates that change
meanwhile.
"""

import asyncio
import datetime
import json
import os
import shlex
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trustme

import raftkv
from raftkv.errors import PermissionDenied, RaftKVError, Unreachable
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions, Place
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import RAFTKV, run_raftkv
from tests.support.in_process import run_in_process
from tests.support.real_cluster import StartCluster, clusters_key
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


class Shop:
    """A CA and certificates of it, in files."""

    def __init__(self, directory: Path) -> None:
        self.ca = trustme.CA()
        self.directory = directory
        self.ca_file = self._write("ca.pem", self.ca.cert_pem)

    def _write(self, name: str, blob: trustme.Blob) -> str:
        path = str(self.directory / name)
        blob.write_to_path(path + ".new")
        os.replace(path + ".new", path)
        return path

    def issue(
        self, stem: str, *names: str, common_name: str | None = None, ca: trustme.CA | None = None, **more: Any
    ) -> tuple[str, str]:
        """Certificate and key, over what was there."""
        issued = (ca or self.ca).issue_cert(*names, common_name=common_name, **more)
        certificate = self._write(f"{stem}.pem", issued.cert_chain_pems[0])
        return certificate, self._write(f"{stem}-key.pem", issued.private_key_pem)

    def settings(self, name: str) -> dict[str, str]:
        """Both ports of a member."""
        own, peer = self.issue(name, "127.0.0.1", name), self.issue(f"peer-{name}", host_of(name))
        return {
            "RAFTKV_CERT_FILE": own[0],
            "RAFTKV_KEY_FILE": own[1],
            "RAFTKV_TRUSTED_CA_FILE": self.ca_file,
            "RAFTKV_CLIENT_CERT_AUTH": "true",
            "RAFTKV_PEER_CERT_FILE": peer[0],
            "RAFTKV_PEER_KEY_FILE": peer[1],
            "RAFTKV_PEER_TRUSTED_CA_FILE": self.ca_file,
            "RAFTKV_PEER_CLIENT_CERT_AUTH": "true",
        }


def host_of(name: str) -> str:
    """Each member has an address of its own to the others, all of them on loopback."""
    return f"127.0.1.{name.removeprefix('n')}"


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


class Town:
    """A cluster with TLS, and one client's certificate."""

    def __init__(self, shop: Shop, cluster: Cluster) -> None:
        self.shop = shop
        self.cluster = cluster
        self.tls = raftkv.Tls(shop.ca_file, *shop.issue("client", "client", common_name="root"))
        self.endpoints = ",".join(f"https://{node.client_endpoint}" for node in cluster.nodes)

    def client(self, **options: Any) -> raftkv.Client:
        options.setdefault("tls", self.tls)
        return raftkv.Client(self.endpoints, **options)

    def run(self, *words, **environment):
        """Exit code, output and errors."""
        given = {"RAFTKV_CACERT": self.tls.ca_file, "RAFTKV_CERT": self.tls.cert_file, "RAFTKV_KEY": self.tls.key_file}
        ran = run_in_process(*words, environment={"RAFTKV_ENDPOINTS": self.endpoints, **given, **environment})
        return ran.returncode, ran.stdout.decode(), ran.stderr.decode()

    def statuses(self) -> list[dict[str, Any]]:
        code, said, _ = self.run("status", "-o", "json", "--timeout", "2")
        return list(json.loads(said)) if code == 0 else []

    def leader(self) -> Node:
        def found() -> str:
            return next((row["name"] for row in self.statuses() if row["role"] == "leader"), "")

        return self.cluster[wait_until(found, "a leader", deadline_s=30)]


@pytest.fixture
def town(make_cluster, shop):
    """Serving, for a test that leaves it changed."""
    return start(make_cluster, shop)


@pytest.fixture(scope="module")
def lasting_town(tmp_path_factory):
    made = []

    def make(**options):
        made.append(Cluster(ClusterOptions(**options)))
        return made[-1]

    yield start(make, Shop(tmp_path_factory.mktemp("shop")))
    for cluster in made:
        cluster.close()


@pytest.fixture
def shared_town(lasting_town, request):
    """One for the file; a member that a test has ended is started again."""
    request.node.stash[clusters_key] = [lasting_town.cluster]
    return serving(lasting_town)


def start(make_cluster: StartCluster, shop: Shop) -> Town:
    ports = PortReservations()
    places = [Place(f"127.0.0.1:{ports.take()}", f"{host_of(f'n{i}')}:{ports.take()}") for i in range(1, 4)]
    cluster = make_cluster(places=places)
    cluster.at_close(ports.close)
    for node in cluster.nodes:
        node.environment.update(shop.settings(node.name))
    return serving(Town(shop, cluster))


def serving(town):
    for node in town.cluster.nodes:
        if not node.running:
            node.start()
    wait_until(lambda: town.run("health", "--timeout", "2")[0] == 0, "all members to be ready", deadline_s=40)
    return town


def test_clients_and_command_line_through_the_death_of_a_leader(shared_town):
    town = shared_town
    with town.client() as kv:
        kv.put("a", "1")
        town.leader().kill()
        kv.put("b", "2", timeout=20)
        assert (kv.get("a"), kv.get("b")) == (b"1", b"2")

    async def scenario() -> None:
        async with raftkv.connect(town.endpoints, tls=town.tls) as kv:
            await asyncio.gather(*[kv.put(f"k{i}", b"x" * 1000) for i in range(500)])
            assert (await kv.range(prefix="k", count_only=True)).count == 500
            async with kv.watch("w") as watch:
                await watch.started()
                await kv.put("w", "1")
                assert (await anext(watch)).kv.value == b"1"

    asyncio.run(scenario())
    assert town.run("get", "a")[1] == "1\n"


def test_a_client_with_wrong_tls_settings_is_refused_with_the_reason(shared_town, make_cluster):
    town = shared_town
    shop = town.shop
    expired = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
    late = shop.issue("late", "client", not_after=expired)
    foreign = shop.issue("foreign", "client", ca=trustme.CA())

    def refusal(tls):
        """The message, or None if a busy machine has let no handshake come to its end."""
        with town.client(tls=tls, timeout=4) as kv, pytest.raises(Unreachable) as refused:
            kv.put("kept out", "1")
        assert not refused.value.may_have_happened
        message = refused.value.message
        return None if message.count("(timed out)") == len(town.cluster.nodes) else message

    def is_kept_out(tls, told):
        assert told in wait_until(lambda: refusal(tls), "a handshake to end", deadline_s=60)

    cases = (
        (raftkv.Tls(), "no TLS"),
        (town.tls._replace(server_name="elsewhere"), "not valid for 'elsewhere'"),
        (raftkv.Tls(shop.ca_file), "a client certificate"),
        (raftkv.Tls(shop.ca_file, *late), ""),
        (raftkv.Tls(shop.ca_file, *foreign), ""),
    )
    with ThreadPoolExecutor() as pool:  # each tries until its time is over
        list(pool.map(is_kept_out, *zip(*cases, strict=True)))
    plain = ",".join(node.client_endpoint for node in town.cluster.nodes)
    nothing = {"RAFTKV_CACERT": "", "RAFTKV_CERT": "", "RAFTKV_KEY": ""}
    code, _, error = town.run("get", "a", "--timeout", "1", RAFTKV_ENDPOINTS=plain, **nothing)
    assert (code, error.count("\n")) == (4, 1)
    with town.client() as kv:
        assert kv.get("kept out") is None
    plain_cluster = make_cluster(size=1).start()
    with (
        raftkv.Client(f"https://{plain_cluster.nodes[0].client_endpoint}", tls=town.tls, timeout=1) as kv,
        pytest.raises(Unreachable),
    ):
        kv.get("a")
    with raftkv.Client(plain_cluster.nodes[0].client_endpoint) as kv:
        kv.put("a", "still serving")


def test_a_client_that_offers_http1_and_http2_gets_the_pages(shared_town):
    """curl, browsers and Prometheus offer HTTP/2 first; gRPC offers nothing else."""
    town = shared_town
    assert town.tls.ca_file and town.tls.cert_file
    host, _, port = town.cluster.nodes[0].client_endpoint.rpartition(":")
    for offered, chosen in ((["h2", "http/1.1"], "http/1.1"), (["http/1.1"], "http/1.1"), (["h2"], "h2"), ([], None)):
        context = ssl.create_default_context(cafile=town.tls.ca_file)
        context.load_cert_chain(town.tls.cert_file, town.tls.key_file)
        if offered:
            context.set_alpn_protocols(offered)
        with (
            socket.create_connection((host, int(port)), timeout=20) as plain,
            context.wrap_socket(plain, server_hostname=host) as line,
        ):
            assert line.selected_alpn_protocol() == chosen
            if chosen != "h2":
                line.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
                with line.makefile("rb") as answer:
                    assert answer.readline() == b"HTTP/1.1 200 OK\r\n"
                    assert answer.read().endswith(b'{"health":"true","reason":""}')


def test_every_member_shows_the_others_in_the_console(shared_town):
    town = shared_town
    context = ssl.create_default_context(cafile=town.tls.ca_file)
    context.load_cert_chain(town.tls.cert_file, town.tls.key_file)

    def ask(node: Node, path: str) -> Any:
        url = f"https://{node.client_endpoint}/api/v1/{path}"
        return urllib.request.urlopen(url, context=context, timeout=20)

    for node in town.cluster.nodes:
        with ask(node, "session") as answer:
            assert "Secure" in answer.headers["Set-Cookie"]

        def sees_all(node: Node = node) -> bool:
            with ask(node, "cluster") as answer:
                members = json.load(answer)["members"]
            return len(members) == 3 and all(member["data_bytes"] for member in members)

        wait_until(sees_all, f"{node.name} to have heard from all")


def test_certificates_change_while_everybody_works(shared_town):
    town = shared_town
    stopped = False
    written = 0

    async def scenario() -> None:
        nonlocal written

        async def write(kv: Any) -> None:
            nonlocal written
            while not stopped:
                written += 1
                await kv.put(f"n{written}", "1")

        # Connections live for two seconds, so that new ones are made all the time.
        async with raftkv.connect(town.endpoints, tls=town.tls, connection_lifetime=2.0) as kv:
            writers = [asyncio.create_task(write(kv)) for _ in range(4)]
            await asyncio.to_thread(rotate)
            for writer in writers:
                await writer

    def rotate() -> None:
        nonlocal stopped
        try:
            for _ in range(2):
                before = {node.name: serial_of(town, node) for node in town.cluster.nodes}
                for node in town.cluster.nodes:
                    town.shop.settings(node.name)
                for node in town.cluster.nodes:
                    wait_until(
                        lambda node=node, before=before: serial_of(town, node) != before[node.name],
                        f"{node.name} to show its new certificate",
                        deadline_s=20,
                    )
        finally:
            stopped = True

    asyncio.run(scenario())
    assert written > 0
    with town.client() as kv:
        assert kv.range(prefix="n", count_only=True).count == written
    for node in town.cluster.nodes:
        metrics = metrics_of(town, node)
        for port in ("client", "peer"):
            end = metrics[f'raftkv_certificate_not_after_seconds{{port="{port}"}}']
            assert end == ssl.cert_time_to_seconds(shown_by(town, node)["notAfter"]), "one CA, which issues all alike"
        assert metrics['raftkv_certificate_reloads_total{outcome="ok",port="client"}'] >= 2


def test_a_wrong_renewal_and_the_end_of_a_ca_are_reported(shared_town):
    town, node = shared_town, shared_town.cluster.nodes[0]

    def wait_for_doctor(condition):
        wait_until(lambda: condition(town.run("doctor")[1]), "doctor", deadline_s=20, seen=lambda: town.run("doctor"))

    def ends_in_use():
        metrics = metrics_of(town, node)
        return {metrics[f'raftkv_certificate_not_after_seconds{{port="{port}"}}'] for port in ("client", "peer")}

    authorities, end = Path(town.shop.ca_file), datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=3)
    trusted = authorities.read_bytes()
    try:
        authorities.write_bytes(trusted + town.shop.ca.issue_cert("ending", not_after=end).cert_chain_pems[0].bytes())
        wait_for_doctor(lambda said: f"{node.name}: has a certificate that ends in 3 days, in {authorities}" in said)
        # Each port reloads on its own, and takes no new CA file while it refuses its new certificate.
        wait_until(lambda: ends_in_use() == {int(end.timestamp())}, "both ports", deadline_s=20, seen=ends_in_use)
        town.shop.issue(f"peer-{node.name}", "elsewhere.test")
        wait_for_doctor(lambda said: f"problem: {node.name}: certificate_unused" in said and "would refuse" in said)
        assert metrics_of(town, node)['raftkv_problems{code="certificate_unused"}'] == 1
        assert ends_in_use() == {int(end.timestamp())}
    finally:
        authorities.write_bytes(trusted)
        town.shop.settings(node.name)
    wait_for_doctor(lambda said: "certificate" not in said)


def test_the_command_of_a_lock_reaches_the_cluster_that_the_options_name(shared_town, monkeypatch):
    town = shared_town
    monkeypatch.chdir(town.shop.directory)
    files = [f"--{name}={Path(path).name}" for name, path in zip(("cacert", "cert", "key"), town.tls, strict=False)]
    put = f'cd / && {shlex.join(RAFTKV)} put guarded v --guard "$RAFTKV_LOCK_KEY:$RAFTKV_LOCK_TOKEN"'
    done = run_raftkv("lock", "merge", "--endpoints", town.endpoints, *files, "--", "sh", "-c", put)
    assert (done.returncode, done.stdout) == (0, b"OK\n"), done.stderr


def metrics_of(town: Town, node: Node) -> dict[str, float]:
    """What a member tells Prometheus."""
    context = client_context(town)
    with urllib.request.urlopen(f"https://{node.client_endpoint}/metrics", context=context, timeout=10) as page:
        lines = [line for line in page.read().decode().splitlines() if not line.startswith("#")]
    return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines)}


def serial_of(town: Town, node: Node) -> str:
    """Of the certificate that a member shows now."""
    return str(shown_by(town, node)["serialNumber"])


def client_context(town: Town) -> ssl.SSLContext:
    assert town.tls.cert_file
    context = ssl.create_default_context(cafile=town.shop.ca_file)
    context.load_cert_chain(town.tls.cert_file, town.tls.key_file)
    return context


def shown_by(town: Town, node: Node) -> Any:
    """The certificate that a member shows now."""
    context = client_context(town)
    host, _, port = node.client_endpoint.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=10) as line,
        context.wrap_socket(line, server_hostname=host) as tls,
    ):
        return tls.getpeercert()


def test_a_member_with_the_certificate_of_another_is_not_heard(make_cluster, shop):
    town = start(make_cluster, shop)
    victim = next(node for node in town.cluster.nodes if node is not town.leader())
    other = next(node for node in town.cluster.nodes if node is not victim)
    assert victim.terminate() == 0
    victim.environment["RAFTKV_PEER_CERT_FILE"] = str(shop.directory / f"peer-{other.name}.pem")
    victim.environment["RAFTKV_PEER_KEY_FILE"] = str(shop.directory / f"peer-{other.name}-key.pem")
    # It even says that it listens where the other one does.
    port = victim.peer_endpoint.rpartition(":")[2]
    victim.environment["RAFTKV_ADVERTISE_PEER"] = f"{host_of(other.name)}:{port}"
    victim.start()
    wait_until(
        lambda: any(
            f"the certificate that '{victim.name}' shows is that of '{other.name}'" in node.log_path.read_text()
            for node in town.cluster.nodes
            if node is not victim
        ),
        "the others to say why they do not listen",
        deadline_s=30,
    )
    with town.client() as kv:
        kv.put("a", "two are enough", timeout=20)
    # One that does not answer has its name from the others, and on a busy machine those may not answer in time either.
    row = wait_until(
        lambda: next((row for row in town.statuses() if row["name"] == victim.name), None), "its row", deadline_s=30
    )
    assert row["leader"] in ("", None), "nobody told it, or it has ended because a majority refuses it"


@pytest.mark.long
def test_a_cluster_that_lives_is_not_recovered_however_it_speaks(town):
    stopped = next(node for node in town.cluster.nodes if node is not town.leader())
    assert stopped.terminate() == 0
    words = ("recover", "--yes", "--data-dir", str(stopped.data_directory))
    code, _, error = town.run(*words)
    assert (code, "still running" in error) == (1, True), error
    code, _, error = town.run(*words, RAFTKV_CACERT="", RAFTKV_CERT="", RAFTKV_KEY="")
    assert (code, "set --cacert, --cert and --key" in error) == (1, True), error
    for node in town.cluster.nodes:
        node.kill()
    code, _, error = town.run(*words)
    assert code == 0, error


def test_the_name_in_a_certificate_is_the_user_in_every_protocol(town):
    shop = town.shop
    nobody = raftkv.Tls(shop.ca_file, *shop.issue("eve", "client", common_name="eve"))
    ann = raftkv.Tls(shop.ca_file, *shop.issue("ann", "client", common_name="ann"))
    with town.client() as root:  # whose certificate says so
        root.put("a/1", "1")
        root.put("b/1", "1")
        for user in ("root", "ann"):
            root.user_add(user, None)
        root.user_grant_role("root", "root")
        root.role_add("a")
        root.role_grant_permission("a", "readwrite", prefix="a/")
        root.user_grant_role("ann", "a")
        root.auth_enable()  # for members know each other by their certificates
        assert root.get("b/1") == b"1"
        assert sorted(root.user_list()) == ["ann", "root"]
    with town.client(tls=ann, timeout=20) as kv:
        kv.put("a/2", "2")
        for forbidden in (lambda: kv.get("b/1"), lambda: kv.put("b/1", "2"), lambda: kv.user_add("more", None)):
            with pytest.raises(PermissionDenied):
                forbidden()
    with town.client(tls=nobody, timeout=20) as kv, pytest.raises(RaftKVError) as refused:
        kv.get("a/1")
    assert not isinstance(refused.value, Unreachable)
    for node in town.cluster.nodes:
        assert etcdctl(node, ann, "get", "a/2", "--print-value-only").stdout == "2\n"
        denied = etcdctl(node, ann, "get", "b/1")
        assert denied.returncode != 0
        assert "permission denied" in denied.stderr
        # As in etcd, whose gateway is a client of its own with a certificate of its own: a name counts there only with
        # a login.
        assert page(node, ann, "/v3/kv/range", b'{"key": "YS8x"}') == 400
        assert page(node, ann, "/members") == 200
        assert page(node, nobody, "/members") in (401, 403)
        assert [page(node, tls, "/api/v1/keys/YS8x") for tls in (ann, nobody)] == [200, 403]
        assert page(node, ann, "/api/v1/keys/Yi8x") == 403
        assert [page(node, ann, f"/kv/{key}") for key in ("a/1", "b/1")] == [200, 403]
        assert page(node, nobody, "/kv/a/1") == 403


def etcdctl(node: Node, tls: raftkv.Tls, *words: str) -> "subprocess.CompletedProcess[str]":
    assert tls.ca_file and tls.cert_file and tls.key_file
    files = ["--cacert", tls.ca_file, "--cert", tls.cert_file, "--key", tls.key_file]
    program = str(Path(sys.executable).with_name("etcdctl"))
    return subprocess.run(
        [program, "--endpoints", f"https://{node.client_endpoint}", *files, *words],
        env={**os.environ, "ETCDCTL_API": "3"},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def page(node: Node, tls: raftkv.Tls, path: str, body: bytes | None = None) -> int:
    """The HTTP status."""
    assert tls.cert_file
    context = ssl.create_default_context(cafile=tls.ca_file)
    context.load_cert_chain(tls.cert_file, tls.key_file)
    request = urllib.request.Request(f"https://{node.client_endpoint}{path}", body)
    try:
        with urllib.request.urlopen(request, timeout=10, context=context) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def test_handshakes_that_never_end_stop_nobody(shared_town):
    town = shared_town
    node = town.cluster.nodes[0]
    host, _, port = node.client_endpoint.rpartition(":")
    hanging = [socket.create_connection((host, int(port)), timeout=5) for _ in range(300)]
    try:
        with raftkv.Client(f"https://{node.client_endpoint}", tls=town.tls, timeout=20) as kv:
            kv.put("a", "1")
            assert kv.get("a") == b"1"
    finally:
        for line in hanging:
            line.close()


@pytest.mark.parametrize("left_out", [(), ("RAFTKV_TRUSTED_CA_FILE", "RAFTKV_CLIENT_CERT_AUTH")])
def test_a_member_joins_over_tls(town, left_out):
    """Without a CA for its clients, it verifies the member that it asks with the CA of its peers."""
    asked = town.cluster.nodes[0]
    settings = {name: value for name, value in town.shop.settings("n4").items() if name not in left_out}
    joining = town.cluster.add_node("n4", join=asked.client_endpoint, environment=settings)
    joining.environment["RAFTKV_ADVERTISE_PEER"] = joining.peer_endpoint = (
        f"{host_of('n4')}:{joining.peer_endpoint.rpartition(':')[2]}"
    )
    joining.start()
    wait_until(
        lambda: any(row["name"] == "n4" and row["role"] == "follower" for row in town.statuses()),
        "n4 to be a voter",
        deadline_s=40,
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "patch", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_green_threads_use_a_connection_again_after_a_pause(shared_town, patch):
    program = f"""{patch}
import time, raftkv
with raftkv.Client({shared_town.endpoints!r}, tls=raftkv.Tls(*{shared_town.tls[:3]!r})) as kv:
    kv.put("green", "x")
    time.sleep(1.5)
    print(kv.get("green"))
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=90, check=False)
    assert ran.stdout == "b'x'\n", ran.stderr
