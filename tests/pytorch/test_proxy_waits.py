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


def test_a_rank_reads_what_another_has_set(shared_cluster, ports, start):
    start_proxy(start, shared_cluster.endpoints, "order", port := ports.take())
    writer, reader = tcp_store(port), tcp_store(port)
    for shard in range(30):
        for key in ("epoch", "seed", "shard"):
            writer.set(key, str(shard))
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
