"""Workers of torch's RPC, each of which calls the next one.

Started by the tests: `rpc_workers.py INIT_METHOD COUNT`.
"""

import os
import sys
from unittest import mock

import torch.multiprocessing
from torch.distributed import rpc

from raftkv.torch import RaftKVStore


def own_name() -> str:
    return rpc.get_worker_info().name


def main(rank: int, init_method: str, count: int) -> None:
    options = rpc.TensorPipeRpcBackendOptions(init_method=init_method)
    with mock.patch.object(RaftKVStore, "get", autospec=True, side_effect=RaftKVStore.get) as get:
        rpc.init_rpc(f"worker{rank}", rank=rank, world_size=count, rpc_backend_options=options)
    called = rpc.rpc_sync((rank + 1) % count, own_name)
    sys.stdout.write(f"{called} is called by {own_name()} after {get.call_count} single reads\n")
    sys.stdout.flush()
    rpc.shutdown()
    os._exit(0)  # a thread of gloo's may abort the interpreter's exit (pytorch#190489)


if __name__ == "__main__":
    os.environ["TP_SOCKET_IFNAME"] = "lo"
    workers = int(sys.argv[2])
    torch.multiprocessing.start_processes(main, (sys.argv[1], workers), nprocs=workers, start_method="fork")
