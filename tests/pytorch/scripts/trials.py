"""A process that makes and ends several process groups and RPC agents. Arguments: endpoints, run id."""

import os
import sys
import threading

import torch.distributed as dist
from torch.distributed import rpc

import raftkv
import raftkv.torch
from raftkv_jepsen.machines.waiting import wait_until

endpoints, run_id = sys.argv[1:]
url = f"raftkv://{endpoints}/{run_id}?ttl=10"  # short, but a busy machine must not let it expire


def group():
    dist.init_process_group("gloo", init_method=url, rank=0, world_size=1)
    dist.new_group([0])
    dist.distributed_c10d._get_default_store().clone().set("from", "a clone")
    dist.destroy_process_group()


def agent():
    options = rpc.TensorPipeRpcBackendOptions(init_method=url, _transports=["uv"], _channels=["basic"])
    rpc.init_rpc("only", rank=0, world_size=1, rpc_backend_options=options)
    rpc.shutdown()


def has_no_threads():
    return not [thread for thread in threading.enumerate() if thread.name.startswith("raftkv")]


def open_files():
    wait_until(has_no_threads, "the threads to end")
    return len(os.listdir("/proc/self/fd"))


for trial in (group, agent):
    trial()
    before = open_files()
    for _ in range(3):
        trial()
    assert open_files() <= before, f"{trial.__name__}: {before} files before, and now {open_files()}"

# A store that the program has taken from its group works after the group's end.
dist.init_process_group("gloo", init_method=url, rank=0, world_size=1)
kept = dist.distributed_c10d._get_default_store()
of_group = dist.PrefixStore("mine", dist.group.WORLD.get_group_store())
of_group.set("key", "value")
dist.destroy_process_group()
assert kept.add("number", 1) == 1
assert not has_no_threads()
del kept
open_files()
with raftkv.Client(endpoints) as kv:
    wait_until(
        lambda: not kv.range(prefix=f"rdzv/{run_id}", count_only=True).count, "the keys to expire", deadline_s=60
    )
try:
    of_group.add("number", 1)
except Exception as error:
    print(error, flush=True)
os._exit(0)
