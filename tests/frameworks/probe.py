"""Imported before an example of docs/preemption.md. It reports each step and the final weights, and obeys two files.

While `hold` contains the number of a step, the ranks wait in that step. If `kill` exists, the node of rank 0 is killed
during its next save.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import raftkv.torch
from raftkv.client.process import background_saves, stop_signals

RANK = os.environ["RANK"]
step = None
"""The number of finished steps, or None outside the block."""


def say(text):
    os.write(1, f"{text};\n".encode())


def is_held():
    return os.path.exists("hold") and Path("hold").read_text() == str(step)


def after_step(*_):
    global step
    if step is None:  # FSDP2 creates the optimizer's state with a step.
        return
    step += 1
    say(f"round {os.environ['RAFTKV_ROUND']}, rank {RANK} of {os.environ['WORLD_SIZE']}, step {step}")
    if is_held():
        say(f"holds in step {step}")
    has_reported = False
    while is_held():
        time.sleep(0.05)
        if stop_signals.is_received() and not has_reported:
            say(f"is signalled in step {step}")
            has_reported = True


class stoppable(raftkv.torch.stoppable):
    def __enter__(self):
        global step
        step = sys.modules["__main__"].checkpoints.last_step
        return super().__enter__()

    def __exit__(self, kind, *rest):
        super().__exit__(kind, *rest)
        if kind is None:
            digest = hashlib.sha256()
            for each in sys.modules.get("project", sys.modules["__main__"]).model.parameters():
                digest.update(getattr(each, "_local_tensor", each).detach().numpy().tobytes())
            say(f"weights {digest.hexdigest()}")


class Checkpoints(raftkv.torch.Checkpoints):
    def save(self, step, write, **options):
        def write_and_be_killed(folder):
            background_saves.call_and_wait(lambda: write(folder))
            if RANK == "0":
                os.unlink("kill")
                for path in folder.iterdir():
                    os.truncate(path, path.stat().st_size // 2)
                os.kill(os.getppid(), signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)

        super().save(step, write_and_be_killed if os.path.exists("kill") else write, **options)


register_optimizer_step_post_hook(after_step)
raftkv.torch.stoppable = stoppable
raftkv.torch.Checkpoints = Checkpoints
torch.manual_seed(1)
