"""The program of test_lasting_merges.py: `merger.py KIND FOLDER` merges the files of `inputs/` until it is killed.

The kind `once` uses only what version 0.9 has. A result is a folder with the list of its inputs, and with weights that
are made from that list. Its size is fixed, so that a disk has room for a known number of results.
"""

import asyncio
import hashlib
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import raftkv

LOCK, POINTER, RECORDS = "locks/model", "models/model", "merged/"
TTL_S = 3
KEEP = 4
RESULT_BYTES = 512 * 1024
LIST_BYTES = 128 * 1024


class Invalid(Exception):
    pass


def weights_of(inputs):
    return hashlib.shake_128(" ".join(inputs).encode()).digest(RESULT_BYTES - LIST_BYTES)


def load(path):
    """The inputs of a result. Raises Invalid if it is incomplete or has an input twice."""
    inputs = Path(path, "inputs").read_text().split()
    if Path(path, "weights").read_bytes() != weights_of(inputs) or len(set(inputs)) != len(inputs):
        raise Invalid(path)
    return inputs


def merge(old, new, todo):
    inputs = [*(load(old) if old else []), *todo]
    os.mkdir(new)
    Path(new, "inputs").write_text(" ".join(inputs).ljust(LIST_BYTES))
    time.sleep(random.uniform(0, 0.3))
    Path(new, "weights").write_bytes(weights_of(inputs))
    if random.random() < 0.15:
        raise OSError("the result has failed its validation")


def choose(kv):
    """Some inputs that have no record at the moment. Other mergers choose the same ones."""
    recorded = {each.key.decode() for each in kv.range(prefix=RECORDS, keys_only=True).kvs}
    waiting = (RECORDS + name for name in sorted(os.listdir("inputs")))
    return [each for each in waiting if each not in recorded][: random.randint(1, 12)]


def with_blocking(kv, folder, inputs):
    with kv.lock(LOCK, ttl=TTL_S) as lock:
        lock.publish(POINTER, merge, folder=folder, inputs=inputs, keep=KEEP)


def with_asyncio(_, folder, inputs):
    async def publish():
        async with raftkv.AsyncClient() as kv, kv.lock(LOCK, ttl=TTL_S) as lock:
            async with asyncio.timeout(random.choice([0.1, 60, 60])):
                await lock.publish(POINTER, merge, folder=folder, inputs=inputs, keep=KEEP)

    asyncio.run(publish())


def with_command(_, folder, inputs):
    options = [f"--ttl={TTL_S}", f"--publish={POINTER}", f"--folder={folder}", f"--keep={KEEP}"]
    options += [f"--input={each}" for each in inputs]
    subprocess.call([sys.executable, "-m", "raftkv", "lock", LOCK, *options, "--", sys.executable, __file__])


def with_once(kv, folder, _):
    def merge_and_note(old, new):
        try:
            merge(old, new, [once])
        finally:
            if os.path.exists(new):
                Path("written-by-once", Path(new).name).touch()

    time.sleep(random.uniform(0, 4))  # An undo cannot cross these merges, so they leave some time for it.
    with kv.lock(LOCK, ttl=TTL_S) as lock:
        once = RECORDS + max(os.listdir("inputs"))
        lock.publish(POINTER, merge_and_note, folder=folder, once=once)


def main(kind, folder):
    publish = globals()[f"with_{kind}"]
    with raftkv.Client() as kv:
        while True:
            try:
                if inputs := choose(kv):
                    publish(kv, folder, inputs)
            except (OSError, raftkv.errors.RaftKVError) as error:
                print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
            time.sleep(0.1)


if __name__ == "__main__":
    if sys.argv[1:]:
        main(*sys.argv[1:])
    else:
        old_path = os.environ["RAFTKV_OLD"]
        merge(
            None if old_path == os.devnull else old_path, os.environ["RAFTKV_NEW"], os.environ["RAFTKV_INPUTS"].split()
        )
