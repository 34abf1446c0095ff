"""What torch's own clients read through a proxy, and what is reported while they wait."""

import subprocess
import sys

import pytest

from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment
from tests.support.waiting import wait_until

from .programs import finish, output_of, start_proxy, tcp_store

LATE_RANK = """
import os, time
import torch.distributed as dist
while os.environ["RANK"] == "1" and not os.path.exists("end"):
    time.sleep(0.1)
dist.init_process_group("gloo")
dist.barrier()
os._exit(0)
"""
DDP = """
import os, sys
import torch
import torch.distributed as dist
dist.init_process_group("gloo")
dist.new_group([0, 1])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
for step in range(3):
    model(torch.ones(2)).sum().backward()
    if sys.argv[1:] and dist.get_rank() == 1:
        dist.group.WORLD.get_group_store().set(sys.argv[1], str(step))
    dist.barrier()
os._exit(0)
"""


@pytest.mark.parametrize("proxies", [1, 2])
def test_a_rank_reads_what_another_has_set(shared_cluster, ports, start, proxies):
    listeners = [ports.take() for _ in range(proxies)]
    for port in listeners:
        start_proxy(start, shared_cluster.endpoints, f"order-{proxies}", port)
    writer, reader = tcp_store(listeners[0]), tcp_store(listeners[-1])
    for shard in range(30):
        for key in ("epoch", "seed", "shard"):
            writer.set(key, str(shard))
        if proxies > 1:
            writer.get("epoch")  # the manual's advice
        assert int(reader.get("shard")) == shard


@pytest.mark.long
def test_a_hanging_start_names_the_missing_rank(shell, shared_cluster, tmp_path, end):
    def shown():
        words = [*RAFTKV, "rendezvous", "show", "hangs", "--endpoints", shared_cluster.endpoints]
        return subprocess.run(words, env=raftkv_environment({}), capture_output=True, text=True, check=False).stdout

    (tmp_path / "late.py").write_text(LATE_RANK)
    agents = [shell("hangs", f"{sys.executable} late.py", "2") for _ in range(2)]
    wait_until(
        lambda: any("missing: rank 1 on 127.0.0.1" in output_of(one) for one in agents), "the notice", deadline_s=120
    )
    wait_until(lambda: "missing: rank 1 on 127.0.0.1" in shown(), "the note")
    end.touch()
    assert "".join(map(finish, agents)).count("ranks have waited") == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("master", "key", "warnings"), [("loopback", "", 0), ("loopback", "best", 1), ("rank0", "best", 0)]
)
def test_only_an_exposed_program_is_told_of_the_weaker_order(shell, tmp_path, master, key, warnings):
    (tmp_path / "ddp.py").write_text(DDP)
    line = f"TORCH_DIST_INIT_BARRIER=1 {sys.executable} ddp.py {key}"
    said = "".join(map(finish, [shell(f"order-{master}-{key}", line, "2", f"master={master}") for _ in range(2)]))
    assert said.count("read a key back") == said.count("master=rank0") == warnings, said
