"""Rank 0 finishes at once. Rank 1 uses the store again when the file in its argument exists."""

import sys
import time
from pathlib import Path

import torch.distributed

store, rank, _ = next(torch.distributed.rendezvous("env://"))
store.add(f"up-{rank}", 1)
store.wait(["up-0", "up-1"])
if rank == 1:
    while not Path(sys.argv[1]).exists():
        time.sleep(0.1)
    store.add("shards", 1)
