"""Jobs of four ranks through each of the ways in, and a worker of torchrun that fails."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from datetime import timedelta
from functools import partial

import pytest

from raftkv_jepsen.machines.process import RAFTKV

from .programs import SCRIPTS, finish, output_of, script, start_proxy, tcp_store

RANKS = 4


def expect_ranks(*hosts):
    """All have met, and counted the same."""
    said = [line for host in hosts for line in finish(host).splitlines() if line.startswith("rank ")]
    assert sorted(said) == [f"rank {rank} of {RANKS}: 10" for rank in range(RANKS)]


def test_ranks_meet_by_the_init_method_and_again_at_once(shared_cluster, fork):
    """The ranks end by os._exit, so the keys of the first run are still there when the second one starts."""
    url = f"raftkv://{shared_cluster.endpoints}/job-1"
    for _ in range(2):
        expect_ranks(fork(SCRIPTS / "ranks.py", url, "0,1,2,3", RANKS))


def test_the_init_method_names_the_ranks_that_are_missing(shared_cluster):
    import torch.distributed as dist

    import raftkv.torch  # noqa: F401 -- registers raftkv://

    url = f"raftkv://{shared_cluster.endpoints}/job-4"
    with pytest.raises(dist.DistStoreError, match="waiting for 2 of 3 ranks: 0, 2"):
        dist.init_process_group("gloo", init_method=url, rank=1, world_size=3, timeout=timedelta(seconds=1))


def test_ranks_wait_for_each_other_beyond_the_timeout_that_rpc_sets_for_calls(shared_cluster):
    from raftkv.torch import rendezvous

    def join(rank):
        store, _, _ = next(rendezvous(f"raftkv://{shared_cluster.endpoints}/job-6?rank={rank}&world_size=2"))
        with closing(store):
            store.set_timeout(timedelta(milliseconds=1))
            return store.add("count", 1)

    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(join, 0)
        assert not wait([early], timeout=0.5).done
        assert {join(1), early.result(60)} == {1, 2}


@pytest.mark.long
def test_rpc_workers_read_all_names_and_addresses_at_once(shared_cluster, start):
    said = finish(start(*script("rpc_workers.py", f"raftkv://{shared_cluster.endpoints}/job-5", "3")))
    assert sorted(line for line in said.splitlines() if line.startswith("worker")) == [
        f"worker{rank} is called by worker{(rank - 1) % 3} after 0 single reads" for rank in range(3)
    ]


def test_an_unmodified_script_meets_through_the_proxy(shared_cluster, ports, start, fork):
    """Two hosts share it, with a key."""
    key, port = {"TORCH_TCPSTORE_TLS_PSK": "k" * 32}, ports.take()
    start_proxy(partial(start, **key), shared_cluster.endpoints, "job-3", port)
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "TORCHELASTIC_USE_AGENT_STORE": "True", **key}
    hosts = [fork(SCRIPTS / "ranks.py", "env://", ranks, RANKS, **common) for ranks in ("0,2", "1,3")]
    expect_ranks(*hosts)


@pytest.fixture
def entry_point():
    """torchrun finds the backend by the entry point of the installed package."""
    from importlib.metadata import entry_points

    names = [point.name for point in entry_points(group="torchrun.handlers")]
    assert "raftkv" in names, "the package is installed without its entry points: pip install -e ."


def test_torchrun_forms_a_new_group_when_a_worker_dies(shared_cluster, start, tmp_path, entry_point):
    command = (
        *(sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=raftkv", "--rdzv-id=run-1"),
        *(f"--rdzv-endpoint={shared_cluster.endpoints}", "--local-addr=127.0.0.1", "--nnodes=2", "--nproc-per-node=1"),
        *("--max-restarts=3", "--monitor-interval=0.5", str(SCRIPTS / "elastic.py"), "1", str(tmp_path / "died"), "10"),
    )
    agents = [start(*command) for _ in range(2)]
    said = [finish(agent, 200) for agent in agents]
    assert (tmp_path / "died").exists()
    finished = {line for text in said for line in text.splitlines() if "has finished" in line}
    assert finished == {"rank 0 has finished", "rank 1 has finished"}, said
    assert all("at 127.0.0.1, restart" in text for text in said), "workers meet at the address of rank 0"


def test_a_second_proxy_is_refused_until_the_first_has_stopped(shared_cluster, ports, start):
    first = start_proxy(start, shared_cluster.endpoints, "job-8", port := ports.take())
    assert tcp_store(port).add("ranks", 1) == 1
    words = *RAFTKV, "torch-proxy", "--endpoints", shared_cluster.endpoints, "--run-id=job-8"
    for place, advice in (("127.0.0.1:0", "already has a proxy"), ("0.0.0.0:0", "set TORCH_TCPSTORE_TLS_PSK")):
        refused = start(*words, f"--listen={place}")
        assert refused.wait(60) in (1, 2)
        (line,) = output_of(refused).splitlines()
        assert advice in line
    first.terminate()
    finish(first)
    start_proxy(start, shared_cluster.endpoints, "job-8", port)
    assert tcp_store(port).add("ranks", 1) == 1


def test_a_proxy_ends_when_it_is_told_to(shared_cluster, ports, start):
    proxy = start_proxy(start, shared_cluster.endpoints, "job-9", ports.take())
    os.killpg(proxy.pid, signal.SIGTERM)
    assert "ready:" in finish(proxy, 30)
    assert "Traceback" not in output_of(proxy)
