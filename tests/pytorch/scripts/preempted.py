"""Trains a model with a DataLoader in a `stoppable` block, and prints a digest of its weights.

Files in the current folder steer it: it waits after its third step while `hold` exists, and its last rank fails in the
place that the file `crash` names.
"""

import atexit
import hashlib
import itertools
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import raftkv.torch

STEPS = 12


def crash_in(place):
    if rank == size - 1 and Path("crash").exists() and Path("crash").read_text() == place:
        raise ValueError(f"a crash in {place}")


def save():
    crash_in("save")
    time.sleep(float(os.environ.get("SAVE_S", "0")))
    torch.save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"rank-{rank}.pt")
    print(f"rank {rank} has saved step {step};", flush=True)


@atexit.register
def exit_slowly():
    print("the rank is exiting;", flush=True)
    time.sleep(float(os.environ.get("EXIT_S", "0")))


signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"own handler;\n"))
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 1)))
optimizer = torch.optim.Adam(model.parameters())
inputs = torch.randn(size, 4 * STEPS, 8)[rank]
step = 0
if Path(f"rank-{rank}.pt").exists():
    saved = torch.load(f"rank-{rank}.pt")
    step = saved["step"]
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
loader = DataLoader(
    TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=4, num_workers=1, multiprocessing_context="fork"
)
with raftkv.torch.stoppable(save=save) as check:
    for features, target in itertools.islice(loader, step, None):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(features), target).backward()
        optimizer.step()
        step += 1
        check()
        if step == 3 and Path("hold").exists():
            print(f"rank {rank} holds, pid {os.getpid()};", flush=True)
            while True:
                crash_in("step")
                time.sleep(0.05)
                check()
weights = b"".join(each.detach().numpy().tobytes() for each in model.parameters())
print(f"weights {hashlib.sha256(weights).hexdigest()} after step {step};", flush=True)
dist.destroy_process_group()
os._exit(0)
