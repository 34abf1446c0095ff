"""The host of a rank for which others wait."""

import pytest

from raftkv.rendezvous.awaited import Awaited, describe
from raftkv.rendezvous.torchrun.hosts import read_hosts
from raftkv.rendezvous.torchrun.records import AGENTS_STORE, Run

RUN = Run(1, 2, 2, round_name="name", names=("a (pid 1)", "b (pid 2)"))
KEYS = [b"0//cpu//0/1", b"0//cpu//0/2", b"0//cpu//0/9", b"0//cpu//0/10", b"0//3//cpu//0/1"]


@pytest.mark.parametrize(
    ("assigned", "missing"),
    [
        (["[0, 10, 0, 10]", "[2, 10, 2, 10]"], "rank 1 on a, rank 2 on b, rank 9 on b, rank 10"),
        ([], "rank 1, rank 2, rank 9, rank 10"),
        (["[0, 10, 0, 10]"], "rank 1, rank 2, rank 9, rank 10"),
        (["{}", "text"], "rank 1, rank 2, rank 9, rank 10"),
    ],
    ids=["nodes of two sizes", "not noted", "partly noted", "another format"],
)
async def test_a_host_is_named_only_if_it_is_known(memory_cluster, assigned, missing):
    kv = memory_cluster.connect()
    async with kv.rendezvous("job.name", AGENTS_STORE) as store:
        for node, value in enumerate(assigned):
            await store.set(f"torchelastic/assigned_ranks/{node}", value)
        text = describe([Awaited(key) for key in KEYS], await read_hosts(kv, "job", RUN))
    assert text.endswith(f"missing: {missing}, rank 1 of process group 3")
