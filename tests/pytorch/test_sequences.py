"""Jobs that start again, grow, shrink and lose hosts, while the cluster loses its leader again and again.

Each host is a network namespace, so a worker reaches the others only at addresses that they can reach, too.
"""

import re
import sys
from itertools import permutations

import pytest

import raftkv
from tests.support.waiting import wait_until

from .hosts import HOSTS, MEMBERS, HostProcess, agent, fails, groups, tail, wait_for_group
from .programs import SCRIPTS, STEPS, finish, output_of

PHASE_S_MAX = 600

pytestmark = [pytest.mark.integration, pytest.mark.netns]


def faults(names=("", "killed", "cut off")):
    """What happens to the leader of the cluster."""
    values = [pytest.param(name, id=name or "healthy", marks=pytest.mark.long) for name in names]
    return pytest.mark.parametrize("fault", values)


@faults()
def test_the_same_command_five_times_of_which_the_third_fails(site, end, fault):
    end.touch()
    for number in range(5):
        code = 3 * (number == 2)
        nodes = [agent(site, host, "again", end, code, nodes="2") for host in HOSTS[:2]]
        site.strike(fault)
        for node in nodes:
            fails(node) if code else finish(node)
            assert "has finished" in output_of(node)


@faults()
def test_two_jobs_at_once(site, end, fault):
    """Each on the same two hosts. A third one under the same id is refused."""
    jobs = {name: [agent(site, host, name, end, nodes="2") for host in HOSTS[:2]] for name in ("one", "two")}
    site.strike(fault)
    for nodes in jobs.values():
        wait_for_group(nodes)
    third = agent(site, HOSTS[2], "two", end, nodes="2")
    site.strike(fault)
    fails(third)
    assert f"run 'two' is already running on {site.address(HOSTS[0])}" in output_of(third)
    end.touch()
    for nodes in jobs.values():
        for node in nodes:
            finish(node)


@faults()
def test_an_elastic_job_whose_nodes_join_leave_and_are_lost(site, end, fault):
    def start(host):
        site.strike(fault)
        nodes[host] = agent(
            site, host, f"elastic-{fault}", end, nodes="1:3", conf="last_call_timeout=5", max_restarts=99
        )
        wait_for_group(nodes.values())

    def stop(host, how):
        site.strike(fault)
        node = nodes.pop(host)
        how(node)
        node.wait(60)
        wait_for_group(nodes.values())

    def host_of_rank_0():
        return next(host for host, node in nodes.items() if groups(node)[-1][0] == "0")

    nodes = {}
    for host in HOSTS:
        start(host)
    for how in (HostProcess.terminate, HostProcess.kill):
        host = host_of_rank_0()
        stop(host, how)
        start(host)
    stop(host_of_rank_0(), HostProcess.kill)
    end.touch()
    for node in nodes.values():
        finish(node)


@pytest.mark.long
def test_a_job_whose_hosts_did_not_reach_the_cluster_for_longer_than_the_ttl(site, end):
    """Its workers go on, and then another node joins them."""

    def start(host):
        conf = "last_call_timeout=5,ttl=4,client_timeout=2"
        nodes.append(agent(site, host, "outage", end, nodes="2:3", conf=conf, max_restarts=9))

    nodes = []
    for host in HOSTS[:2]:
        start(host)
    wait_for_group(nodes)
    met = [groups(node) for node in nodes]
    for member in MEMBERS:
        site.network.isolate(member, HOSTS)
    with raftkv.Client(site.cluster.endpoints) as kv:
        wait_until(lambda: not kv.count("rdzv/outage.nodes/g"), "the nodes to count as lost", deadline_s=60)
    site.network.heal()
    start(HOSTS[2])
    wait_for_group(nodes)
    assert [groups(node)[:-1] for node in nodes] == [*met, []], "the outage ended no worker"
    end.touch()
    for node in nodes:
        finish(node)


@faults()
def test_ranks_that_restart_one_after_the_other_on_one_url(site, end, fault):
    def start(rank):
        master = site.address(HOSTS[0])
        return site.python(HOSTS[rank], STEPS, end, INIT_METHOD=url, RANK=str(rank), WORLD_SIZE="3", MASTER_ADDR=master)

    run_id = f"restarts-{fault.replace(' ', '-')}"
    url = f"raftkv://{site.cluster.endpoints}/{run_id}?ttl=10"  # so that the test need not wait long for its end
    ranks = [start(rank) for rank in range(3)]
    wait_for_group(ranks)
    for order in permutations(range(3)):
        site.strike(fault)
        ranks[order[0]].kill()
        for rank in order:
            fails(ranks[rank])
            ranks[rank] = start(rank)
        wait_for_group(ranks)
    for rank in ranks:
        rank.kill()
    with raftkv.Client(site.cluster.endpoints) as kv:
        wait_until(
            lambda: not kv.range(prefix=f"rdzv/{run_id}", count_only=True).count, "the keys to expire", deadline_s=60
        )
    site.strike(fault)
    ranks = [start(rank) for rank in range(3)]
    wait_for_group(ranks)
    end.touch()
    for rank in ranks:
        finish(rank)


@pytest.mark.parametrize("method", ["fork", "spawn"])
@faults(names=("killed", "cut off"))
def test_workers_of_a_data_loader(site, method, fault):
    words = (site.cluster.endpoints, f"loader-{method}-{fault}", method, "10")
    trainer = site.python(HOSTS[0], SCRIPTS / "loader.py", *words)
    for epoch in (1, 20, 40):
        wait_until(
            lambda epoch=epoch: f"epoch {epoch}\n" in output_of(trainer) or trainer.poll() is not None,
            f"epoch {epoch}",
            deadline_s=90,
            seen=lambda: tail(trainer),
        )
        site.strike(fault)
    assert finish(trainer).endswith("loaded\n")


@pytest.mark.long
def test_a_script_of_accelerate_on_hosts_that_run_a_member(site):
    """As docs/preemption.md says: under torchrun, with accelerate's settings in the environment."""
    script, settings = SCRIPTS / "accelerated.py", {"ACCELERATE_MIXED_PRECISION": "bf16"}
    nodes = [agent(site, host, "accelerated", nodes="2", script=script, **settings) for host in MEMBERS[:2]]
    said = "".join(map(finish, nodes))
    assert {line for line in said.splitlines() if " with " in line} == {
        f"rank {rank} of 2 with bf16: 2" for rank in (0, 1)
    }


@pytest.mark.long
@pytest.mark.parametrize("names", ["known", "unknown"])
def test_master_addr_is_the_name_of_the_host_of_rank_0(site, start, tmp_path, names):
    """Without --local-addr, torch uses the host's name. A host that cannot resolve it is refused."""
    (tmp_path / "nobody-dies").touch()

    def torchrun(host):
        known = HOSTS[:2] if names == "known" else [host]
        lines = ["127.0.0.1 localhost", *(f"{site.address(name)} {name}" for name in known), ""]
        (tmp_path / host).write_text("\n".join(lines))
        with_a_name = 'hostname "$0" && mount --bind "$1" /etc/hosts && shift && exec "$@"'
        return start(
            *(*site.network.inside(host), "unshare", "--uts", "--mount", "sh", "-c", with_a_name, host),
            *(str(tmp_path / host), sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=raftkv"),
            *(f"--rdzv-endpoint={site.cluster.endpoints}", f"--rdzv-id=names-{names}", "--nnodes=2"),
            *(str(SCRIPTS / "elastic.py"), "0", str(tmp_path / "nobody-dies"), "5"),
            GLOO_SOCKET_IFNAME="eth0",
        )

    nodes = [torchrun(host) for host in HOSTS[:2]]
    if names == "unknown":
        wait_until(lambda: any(node.poll() == 1 for node in nodes), "a node to give up", deadline_s=180)
        (said,) = (output_of(node) for node in nodes if node.poll() == 1)
        assert "cannot reach the listener of rank 0" in said and "--local-addr" in said
    else:
        (master,) = {re.search(r"rank \d of 2 at (\S+),", finish(node))[1] for node in nodes}
        assert master in HOSTS
