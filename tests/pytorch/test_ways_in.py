"""All ways into a training job behave alike, on a cluster with TLS and users, and with the rights of docs/auth.md.

Each test starts all ways side by side, because they mostly wait.
"""

import re
from datetime import timedelta

import pytest
import trustme

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.process import RAFTKV
from tests.support.in_process import run_in_process

from .agents import fails, wait_for
from .programs import SCRIPTS, finish, output_of

SCRIPT = SCRIPTS / "way_in.py"
WAYS = {
    "torchrun": (
        *("torchrun", "--rdzv-backend=raftkv", "--rdzv-endpoint={endpoints}", "--rdzv-id={run}"),
        *("--rdzv-conf=keep_alive_interval=2", "--local-addr=127.0.0.1"),
        *("--no-python", "sh", "-c", "echo ready:; sleep 600"),
    ),
    "url": (SCRIPT, "url", "{endpoints}", "{run}"),
    "RaftKVStore": (SCRIPT, "RaftKVStore", "{endpoints}", "{run}"),
    "Lighthouse": (SCRIPT, "Lighthouse", "{endpoints}", "{run}"),
    "torch-proxy": ("torch-proxy", "--endpoints={endpoints}", "--run-id={run}", "--listen=127.0.0.1:0"),
    "torch-lighthouse": ("torch-lighthouse", "--endpoints={endpoints}", "--job={run}", "--min-replicas=1"),
}


class Guarded:
    """One member, and the variables with which the user `ann` reaches it."""

    def __init__(self, start, fork, folder):
        self._start, self._fork = start, fork
        ca, ca_file, own = trustme.CA(), str(folder / "ca.pem"), str(folder / "member.pem")
        ca.cert_pem.write_to_path(ca_file)
        ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
        self.variables = {"RAFTKV_CACERT": ca_file, "RAFTKV_USER": "ann", "RAFTKV_PASSWORD": "first"}
        options = {"RAFTKV_CERT_FILE": own, "RAFTKV_KEY_FILE": own, "RAFTKV_ALLOW_INSECURE_PEERS": "true"}
        self.cluster = Cluster(ClusterOptions(size=1, environment=options))
        (self.member,) = self.cluster.nodes
        self.endpoints = self.member.client_endpoint

    def client(self, **login):
        return raftkv.Client(self.endpoints, tls=raftkv.Tls(self.variables["RAFTKV_CACERT"]), timeout=60, **login)

    def enter(self, way, run="", **variables):
        words = [str(word).format(endpoints=self.endpoints, run=run or f"run-{way}") for word in WAYS[way]]
        if way.startswith("torch-"):
            return self._start(*RAFTKV, *words, **self.variables | variables)
        return self._fork(*words, **self.variables | variables)


@pytest.fixture
def guarded(start, fork, tmp_path):
    made = Guarded(start, fork, tmp_path)
    with made.cluster:
        made.member.start()
        with made.client() as kv:
            kv.role_add("team")
            for prefix in ("rdzv/run-", "rdzv/speech_run-7"):
                kv.role_grant_permission("team", "readwrite", prefix=prefix)
            for key in ("rdzv-state/run-torchrun", "rdzv-state/speech/run-7"):
                kv.role_grant_permission("team", "readwrite", key=key)
            for user, role in (("root", "root"), ("ann", "team")):
                kv.user_add(user, "first")
                kv.user_grant_role(user, role)
            kv.auth_enable()
        yield made


def test_a_start_in_an_outage_names_the_address_soon_waits_and_uses_the_variables(guarded):
    guarded.member.kill()
    started = [guarded.enter(way) for way in WAYS]
    for process in started:
        wait_for(process, "waiting for the cluster for up to", deadline_s=25)  # less than the client's timeout
        assert f"{guarded.endpoints} (connection refused)" in output_of(process)
    guarded.member.start()
    for process in started:
        wait_for(process, "ready:")


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [
        ({"RAFTKV_PASSWORD": "wrong"}, "auth_failed"),
        pytest.param({"RAFTKV_USER": "", "RAFTKV_PASSWORD": ""}, "user_empty", marks=pytest.mark.long),
        pytest.param({"run": "theirs"}, "permission_denied", marks=pytest.mark.long),
    ],
)
def test_a_refused_start_fails_with_its_cause(guarded, wrong, cause):
    for process in [guarded.enter(way, **wrong) for way in WAYS]:
        assert process.wait(60) != 0
        assert re.search(cause.replace("_", "_?"), output_of(process), re.IGNORECASE)  # the code, or the error's class


@pytest.mark.long
def test_a_start_without_tls_is_explained_and_ends_at_sigterm(guarded):
    for process in [guarded.enter(way, RAFTKV_CACERT="") for way in WAYS]:
        wait_for(process, "TLS", deadline_s=25)
        process.terminate()
        process.wait(20)
        assert "Traceback" not in output_of(process)


@pytest.mark.long
def test_a_changed_password_is_not_called_an_outage(guarded):
    from torch.distributed import TCPStore

    started = {way: guarded.enter(way) for way in WAYS}
    for process in started.values():
        wait_for(process, "ready:")
    port = int(re.search(r"MASTER_PORT=(\d+)", output_of(started["torch-proxy"]))[1])
    rank = TCPStore("127.0.0.1", port, wait_for_workers=False)
    with guarded.client(user="root", password="first") as kv:
        kv.user_change_password("ann", "second")
    rank.set("a", "1")
    for process in started.values():
        wait_for(process, "auth_failed")
        assert "unreachable" not in output_of(process)


def test_an_id_with_a_slash_needs_the_documented_rights(guarded):
    node, denied = (guarded.enter("torchrun", run) for run in ("speech/run-7", "vision/run-7"))
    wait_for(node, "ready:")
    environment = {"RAFTKV_ENDPOINTS": guarded.endpoints, **guarded.variables}
    for words, answer in (
        (["list"], b"speech/run-7"),
        (["show", "speech/run-7"], b"running"),
        (["close", "speech/run-7"], b"OK"),
    ):
        ran = run_in_process("rendezvous", *words, environment=environment)
        assert answer in ran.stdout, ran.stderr
    assert "closed by ann" in fails(node)
    assert "rdzv-state/vision/run-7 and the prefix rdzv/vision_run-7" in fails(denied)


@pytest.mark.long
def test_a_wait_of_the_store_keeps_its_timeout_and_names_an_outage(guarded, monkeypatch):
    from torch.distributed import DistStoreError

    from raftkv.torch import RaftKVStore

    for name, value in guarded.variables.items():
        monkeypatch.setenv(name, value)
    used, new = (RaftKVStore(guarded.endpoints, "run-1", 0) for _ in range(2))
    assert used.num_keys() == 0
    guarded.member.kill()
    for store in (used, new):
        with pytest.raises(DistStoreError, match=r"timed out.*connection refused"):
            store.clone().wait(["never"], timedelta(seconds=1))
        store.close()


@pytest.mark.parametrize(
    ("conf", "variables", "stranger"),
    [
        ("ttl=30", {}, "is refused: .*TORCH_TCPSTORE_TLS"),
        pytest.param("ttl=30", {"TORCH_TCPSTORE_TLS_PSK": "k" * 32}, "is refused", marks=pytest.mark.long),
        pytest.param("master=rank0", {}, "has read", marks=pytest.mark.long),
    ],
    ids=["default", "own key", "open"],
)
def test_the_nodes_of_a_job_meet_with_a_teams_rights_and_keep_their_order(guarded, fork, conf, variables, stranger):
    with guarded.client(user="root", password="first") as kv:
        for prefix in ("rdzv/vision_", "rdzv-state/vision_"):
            kv.role_grant_permission("team", "readwrite", prefix=prefix)
    job = {"RAFTKV_JOB_QUEUE": "vision/train", "RAFTKV_JOB_ID": "big", "RAFTKV_JOB_START": "17"}
    words = "torchrun", "--rdzv-backend=raftkv", f"--rdzv-endpoint={guarded.endpoints}", f"--rdzv-conf={conf}"
    script = "--nnodes=2", "--run-path", "--start-method=fork", SCRIPTS / "ordered.py"
    variables = guarded.variables | job | variables
    for node in [fork(*words, f"--local-addr=127.0.0.{host}", *script, **variables) for host in (2, 3)]:
        assert re.search(f"run 'vision_train_big-17'.*a stranger {stranger}", finish(node), re.DOTALL)
