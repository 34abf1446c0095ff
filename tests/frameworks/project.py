"""The user's module in the examples of docs/preemption.md: a tiny model, and its data.

The model counts its steps in a buffer and prints them, so the output shows which state a rank has loaded. After the
first periodic checkpoint, steps are slow until the file `hurry` exists.
"""

import itertools
import os
import sys
import time

import torch

FIRST_CHECKPOINT = 100


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, inputs):
        self.steps += 1
        place = f"round {os.environ['RAFTKV_ROUND']}, rank {os.environ['RANK']} of {torch.distributed.get_world_size()}"
        print(f"{place}, step {int(self.steps)};", flush=True)
        if self.steps > FIRST_CHECKPOINT and not os.path.exists("hurry"):
            time.sleep(1)
        return {"loss": self.layer(inputs).square().mean()}


def batch_of(step):
    return next(batches)


model = Model()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
dataset = [{"inputs": inputs} for inputs in torch.rand(1024, 4)]
loader = torch.utils.data.DataLoader(dataset, batch_size=8, num_workers=2)
batches = itertools.chain.from_iterable(itertools.repeat(loader))

if lightning := sys.modules.get("lightning"):  # Its import would cost the other examples seconds.

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return optimizer

    module = Module()
