"""A worker that works until a file exists. Started by the tests, mostly through torchrun: `steps.py FILE [EXIT_CODE]`.

It prints `rank R of W, pid P, at MASTER_ADDR` when its group has met, and `rank R has finished` at the end.
"""

import multiprocessing
import os
import signal
import socket
import sys
import time
from contextlib import nullcontext
from datetime import timedelta

import torch
import torch.distributed as dist


def connect_to_master(rank: int) -> None:
    """Rank 0 opens a socket of its own at MASTER_ADDR, and the others connect to it."""
    address = os.environ["MASTER_ADDR"]
    port = torch.zeros(1, dtype=torch.int64)
    with socket.create_server((address, 0)) if rank == 0 else nullcontext() as server:
        if server is not None:
            port[0] = server.getsockname()[1]
        dist.broadcast(port, 0)
        if server is None:
            socket.create_connection((address, int(port)), 10).close()
        dist.barrier()


def main(end: str, code: int = 0) -> None:
    signal.signal(
        signal.SIGTERM, signal.SIG_DFL
    )  # with --run-path, workers inherit the agent's handler, which waits for gloo
    url = os.environ.get("INIT_METHOD")
    place = {} if url is None else {"rank": int(os.environ["RANK"]), "world_size": int(os.environ["WORLD_SIZE"])}
    dist.init_process_group("gloo", init_method=url, timeout=timedelta(seconds=60), **place)
    rank, size = dist.get_rank(), dist.get_world_size()
    sys.stdout.write(f"rank {rank} of {size}, pid {os.getpid()}, at {os.environ['MASTER_ADDR']}\n")
    sys.stdout.flush()
    connect_to_master(rank)
    ended, agent = torch.zeros(1), os.getppid()
    while not ended.item():
        time.sleep(0.05)  # a step of work
        if os.getppid() != agent:
            os._exit(1)  # the host is lost: without raftkv's backend, nothing else ends this process
        ended = torch.tensor([float(rank == 0 and os.path.exists(end))])
        dist.all_reduce(ended)
    sys.stdout.write(f"rank {rank} has finished\n")
    sys.stdout.flush()
    dist.destroy_process_group()
    if code or multiprocessing.parent_process() is None:  # with --run-path, torchrun waits for the script to return
        os._exit(code)  # a thread of gloo's may abort the interpreter's exit (pytorch#190489)


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
