"""A rank that makes the same sub-group twice. Argument: the URL."""

import os
import sys

import torch.distributed as dist

import raftkv.torch  # noqa: F401

dist.init_process_group("gloo", init_method=sys.argv[1], rank=0, world_size=1)
for _ in range(2):
    dist.destroy_process_group(dist.new_group([0], use_local_synchronization=True))
    dist.group.WORLD.get_group_store().set("sub//cpu//0/0", "an address, as gloo writes it for several ranks")
os._exit(0)
