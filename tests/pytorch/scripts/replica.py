"""A replica of a torchft job, of one rank: `replica.py NAME LOG SECONDS_PER_STEP GLOO_TIMEOUT_S`.

It prints `pid P`, and writes a line for each committed step: time, quorum, step, number of participants, and the weight
after the step. Each step adds random numbers to the weight, so two replicas have the same one only if they have taken
all steps together.
"""

import os
import random
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp
from torchft import Manager, ProcessGroupGloo


def main(name: str, log: str, work_s: float, timeout_s: float) -> None:
    sys.stdout.write(f"pid {os.getpid()}\n")
    sys.stdout.flush()
    weight = torch.zeros(1, dtype=torch.float64)
    if "MASTER_PORT" not in os.environ:  # torchrun has a store for each replica
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "RANK": "0", "WORLD_SIZE": "1"}
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=timeout_s)),
        load_state_dict=lambda state: weight.copy_(state["weight"]),
        state_dict=lambda: {"weight": weight.clone()},
        min_replica_size=2,
        use_async_quorum=False,
        replica_id=name,
        hostname="127.0.0.1",
        timeout=timedelta(seconds=10),
    )
    with Path(log).open("a", buffering=1) as lines:
        while True:
            manager.start_quorum()
            time.sleep(work_s)
            gradient = torch.tensor([float(random.randrange(1 << 20))], dtype=torch.float64)
            manager.allreduce(gradient, reduce_op=ReduceOp.SUM).wait()
            if manager.should_commit():
                weight += gradient
                step, size = manager.current_step(), manager.num_participants()
                lines.write(f"{time.time():.3f} {manager._quorum_id} {step} {size} {weight.item():.0f}\n")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], *map(float, sys.argv[3:]))
