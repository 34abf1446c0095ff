"""The user's module in the examples of docs/preemption.md: a tiny model, and its data. An epoch has 64 steps.

The final weights depend on each batch, on the optimizer's state and, with Trainer, on the random numbers.
"""

import functools
import itertools
import multiprocessing
import os
import sys
from pathlib import Path

import probe
import torch
from torch.utils.data import DataLoader

multiprocessing.set_start_method("fork")  # as the page says

STEPS_PER_EPOCH = 64
DROPOUT = 0.2 if "TrainerCallback" in Path(sys.argv[0]).read_text() else 0.0


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(DROPOUT), torch.nn.Linear(16, 2))

    def forward(self, inputs, return_loss=True):
        if not self.training:
            probe.say(f"evaluation after step {probe.step}")
        return {"loss": (self.layers(inputs) - inputs[:, :2]).square().mean()}


def batch_of(step):
    next(batches)  # The loader's workers have to survive the signals.
    first = (2 * step + int(os.environ["RANK"])) * 8 % len(data)
    return {"inputs": data[first : first + 8]}


def evaluate(model):
    model.eval()
    with torch.no_grad():
        model(inputs=data[:8])
    model.train()


model = Model()
make_optimizer = functools.partial(torch.optim.Adam, lr=0.01)
optimizer = make_optimizer(model.parameters())
data = torch.rand(2 * 8 * STEPS_PER_EPOCH, 4)
dataset = [{"inputs": inputs} for inputs in data]
validation_set = dataset[:16]
loader = DataLoader(dataset, batch_size=8, num_workers=2)
validation_loader = DataLoader(validation_set, batch_size=8)
batches = itertools.chain.from_iterable(itertools.repeat(loader))

if lightning := sys.modules.get("lightning"):  # Its import would cost the other examples seconds.
    batches = itertools.repeat(None)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch_of(self.global_step))  # Lightning restarts the loader within an epoch.

        def validation_step(self, batch):
            if not self.trainer.sanity_checking:
                self.model(**batch)

        def configure_optimizers(self):
            return optimizer

    module = Module()
