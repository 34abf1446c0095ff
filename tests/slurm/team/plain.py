"""A training as in docs/stopping.md. Its result depends on each step, and on their order."""

import hashlib
import json
from pathlib import Path

from pace import STEPS, hold, note

import raftkv

CHECKPOINT = Path("checkpoint")


def save():
    Path("draft").write_text(json.dumps([step, weights]))
    Path("draft").rename(CHECKPOINT)
    note("saved")


step, weights = json.loads(CHECKPOINT.read_text()) if CHECKPOINT.exists() else (0, "")
with raftkv.stoppable(save=save) as check:
    while step < STEPS:
        check()
        step += 1
        weights = hashlib.sha256(f"{weights} {step}".encode()).hexdigest()
        note(step)
        hold(step, check)
Path("result").write_text(weights)
