"""The work of dispatched jobs: `python trainer.py [SAVE_S [EXIT_CODE]]`. It notes what it does in the file ID.steps.

Its first run trains until it is stopped, and needs 12 s to save. Its second run succeeds.
"""

import fcntl
import os
import sys
import time

import raftkv


def save():
    time.sleep(float(sys.argv[1]) if sys.argv[1:] else 12)
    print("saved", file=steps, flush=True)
    if sys.argv[2:]:
        os._exit(int(sys.argv[2]))


if __name__ == "__main__":
    with open(os.environ["RAFTKV_JOB_ID"] + ".steps", "a") as steps, raftkv.stoppable(save=save) as check:
        is_first = steps.tell() == 0
        try:
            fcntl.flock(steps, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("overlapped", file=steps)
        print("began" if is_first else "resumed", file=steps, flush=True)
        while is_first:
            check()
            time.sleep(0.2)
