"""Lets the test follow and hold a training, through files in the training's folder."""

import time
from pathlib import Path

STEPS = 9


def note(text):
    with open("steps", "a") as steps:
        print(text, file=steps)


def hold(step, check):
    """Stays in a step, as if that took long, while the file hold-STEP exists."""
    while Path(f"hold-{step}").exists():
        time.sleep(0.2)
        check()
