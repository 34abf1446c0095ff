"""Trains with a DataLoader, and at SIGTERM saves for so many seconds. Started by the tests: `saving.py SECONDS`."""

import os
import signal
import sys
import time

from torch.utils.data import DataLoader

signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
for step, _ in enumerate(DataLoader(range(10**9), num_workers=1, multiprocessing_context="fork")):
    if step == 0:
        print("training with", os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT"), flush=True)
    time.sleep(0.05)
    if signals:
        time.sleep(float(sys.argv[1]))
        print("saved after signals:", len(signals), flush=True)
        break
