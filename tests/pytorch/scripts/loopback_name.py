"""A rank on a host whose name resolves to loopback. Its default group works, as one of NCCL would.

It prints the interface that gloo has after `stoppable` and `Checkpoints`. CHOSEN is the user's own choice.
"""

import ctypes
import os
import socket
import sys
from datetime import timedelta

import torch.distributed as dist

import raftkv.torch

CLONE_NEWUTS = 0x04000000

assert ctypes.CDLL(None).unshare(CLONE_NEWUTS) == 0
socket.sethostname("localhost")
dist.init_process_group("gloo", init_method=os.environ.get("INIT_METHOD"), timeout=timedelta(seconds=20))
os.environ.pop("GLOO_SOCKET_IFNAME")
if "CHOSEN" in os.environ:
    os.environ["GLOO_SOCKET_IFNAME"] = os.environ["CHOSEN"]
with raftkv.torch.stoppable(save=print) as check:
    check()
    raftkv.torch.Checkpoints(sys.argv[1])
print(f"interface {os.environ.get('GLOO_SOCKET_IFNAME')};", flush=True)
