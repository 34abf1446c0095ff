"""torchrun on a real etcd cluster: `--rdzv-backend=raftkv --rdzv-endpoint=etcd://...`."""

import os
import re
import signal
import sys

import pytest

from raftkv_jepsen.machines.etcd_program import binary
from raftkv_jepsen.machines.process import RAFTKV
from tests.etcd_clients import tls_servers
from tests.support.etcd import OverEtcd

from .hosts import groups, wait_for_group
from .programs import STEPS, finish, output_of

guarded = tls_servers.guarded

PHASE_S_MAX = 900
TORCHRUN = (
    *(sys.executable, "-m", "torch.distributed.run"),
    *("--rdzv-backend=raftkv", "--rdzv-id=on-etcd", "--local-addr=127.0.0.1", "--nnodes=2"),
)

pytestmark = [pytest.mark.long, pytest.mark.skipif(binary() is None, reason="etcd is not installed")]


@pytest.fixture
def etcd():
    with OverEtcd(3) as cluster:
        yield cluster.start()


def kill_the_worker_of(node):
    os.kill(int(re.findall(r"^rank \d+ of \d+, pid (\d+)", output_of(node), re.MULTILINE)[-1]), signal.SIGKILL)


@pytest.mark.parametrize("options", [(), ("--run-path", "--start-method=fork")], ids=["started", "forked"])
def test_a_job_survives_its_workers_a_node_and_the_leader_of_etcd(etcd, start, end, options):
    def torchrun():
        return start(*TORCHRUN, f"--rdzv-endpoint={etcd.endpoints}", "--max-restarts=9", *options, str(STEPS), str(end))

    def fail_a_worker():
        met = [len(groups(node)) for node in nodes]
        kill_the_worker_of(nodes[0])
        wait_for_group(nodes, after=met)

    nodes = [torchrun(), torchrun()]
    wait_for_group(nodes, 240)
    fail_a_worker()

    leader = etcd.leader()
    leader.kill()
    fail_a_worker()  # the round begins during the election
    shown = finish(start(*RAFTKV, "rendezvous", "show", "on-etcd", "--endpoints", etcd.endpoints, "--timeout=60"))
    assert "workers failed on 127.0.0.1" in shown

    leader.start()
    leader.wait_ready()
    etcd.leader().kill()
    nodes.sort(key=lambda node: groups(node)[-1])
    met = len(groups(nodes[1]))
    nodes[0].terminate()  # that of rank 0, with the listener
    nodes[0].wait(120)
    nodes[0] = torchrun()
    wait_for_group(nodes, 240, after=[0, met])

    end.touch()
    for node in nodes:
        assert "has finished" in finish(node)


@pytest.mark.parametrize("kind", ["etcd"])
def test_a_job_on_an_etcd_that_demands_certificates(guarded, start, end):
    """One node has the settings in its options, the other one in its environment."""
    endpoints, (ca, certificate, key) = (
        f"etcds://{guarded.servers.endpoints}",
        (guarded.ca, guarded.certificate, guarded.key),
    )
    options = f"--rdzv-endpoint={endpoints}", f"--rdzv-conf=ca_file={ca},cert_file={certificate},key_file={key}"
    variables = {"RAFTKV_ENDPOINTS": endpoints, "RAFTKV_CACERT": ca, "RAFTKV_CERT": certificate, "RAFTKV_KEY": key}
    end.touch()
    for node in start(*TORCHRUN, *options, str(STEPS), str(end)), start(*TORCHRUN, str(STEPS), str(end), **variables):
        assert "has finished" in finish(node, 240)
