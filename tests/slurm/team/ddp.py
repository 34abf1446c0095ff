"""A training as in docs/preemption.md."""

import hashlib
import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist
from pace import STEPS, hold, note

import raftkv.torch


def write(folder):
    if rank == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, folder / "state.pt")


def save():
    checkpoints.save(step, write)
    if rank == 0:
        note("saved")


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=float(os.environ.get("LR", "0.001")))
batches = torch.randn(dist.get_world_size(), STEPS, 4, 8)[rank]
checkpoints = raftkv.torch.Checkpoints("checkpoints", keep=2)
if step := checkpoints.last_step:
    state = torch.load(checkpoints.folder_of(step) / "state.pt")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
with raftkv.torch.stoppable(save=save) as check:
    print("from step", step, flush=True)
    while step < STEPS:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(batches[step]), batches[step].sum(1, keepdim=True)).backward()
        optimizer.step()
        step += 1
        check()
        if rank == 0:
            note(step)
        hold(step, check)
if rank == 0:
    weights = b"".join(each.detach().numpy().tobytes() for each in model.parameters())
    Path("result").write_text(hashlib.sha256(weights).hexdigest())
    shutil.copyfile("result", os.environ["RAFTKV_JOB_RESULT_FILE"])
dist.destroy_process_group()
