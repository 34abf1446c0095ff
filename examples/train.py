"""Trains a small model with any number of ranks, and saves a checkpoint after each epoch.
docs/quick-start.md runs it.
"""

import os
import uuid

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

CHECKPOINT = "checkpoint.pt"  # Each job needs its own, in a folder that all its hosts share.
EPOCHS = int(os.environ.get("EPOCHS", "50"))


def save(state):
    """Replaces the checkpoint in one step. A rank that is killed here leaves a .new file, which you can delete."""
    name = f"{CHECKPOINT}.{uuid.uuid4().hex}.new"  # A host that was cut off may be saving too.
    with open(name, "wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file)  # Otherwise a power failure can destroy the only checkpoint.
    os.replace(name, CHECKPOINT)


def main():
    dist.init_process_group("gloo")  # "cpu:gloo,cuda:nccl" with GPUs
    model, first = torch.nn.Linear(8, 1), 0
    if os.path.exists(CHECKPOINT):  # continue where the last group of ranks stopped
        saved = torch.load(CHECKPOINT)
        model.load_state_dict(saved["model"])
        first = saved["epoch"] + 1
        if first >= EPOCHS and dist.get_rank() == 0:
            print(f"{CHECKPOINT} has all {EPOCHS} epochs: delete it to train again", flush=True)
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)  # With momentum or Adam, save its state too.
    inputs = torch.randn(4096, 8, generator=torch.Generator().manual_seed(1))
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=64, sampler=sampler, num_workers=2)
    for epoch in range(first, EPOCHS):
        sampler.set_epoch(epoch)
        for features, target in loader:
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(features), target)
            loss.backward()
            optimizer.step()
        if dist.get_rank() == 0:
            save({"model": model.module.state_dict(), "epoch": epoch})
            print(f"epoch {epoch} with {dist.get_world_size()} ranks: loss {loss.item():.4f}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
