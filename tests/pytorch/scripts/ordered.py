"""Two ranks read and overwrite each other's values across barriers. A client without their key then tries to read."""

import os
from datetime import timedelta

import torch.distributed as dist

dist.init_process_group("gloo")
place = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
store, rank = dist.TCPStore(*place), dist.get_rank()
for step in range(50):
    if rank == 0:
        store.multi_set(["a", "b"], ["1", "2"])
        store.set("shard", str(step))
        store.set("last", "first")
    dist.barrier()
    if rank == 1:
        store.set("last", "second")
        assert store.get("shard") == str(step).encode()
    dist.barrier()
    assert store.get("last") == b"second"
    dist.barrier()
os.environ.pop("TORCH_TCPSTORE_TLS_PSK", None)
try:
    dist.TCPStore(*place, timeout=timedelta(seconds=2)).get("shard")
    print("a stranger has read", flush=True)
except dist.DistError as error:
    print(f"a stranger is refused: {error}", flush=True)
dist.barrier()
dist.destroy_process_group()
