"""Adds each result of the sweep `lr` to the ranking, unless the ranking has it already."""

import os
from pathlib import Path

import raftkv


def add(old, new, todo):
    print("folding", len(todo), flush=True)
    Path(new).write_text((Path(old).read_text() if old else "") + "".join(lines[key] for key in todo))
    if Path("crash-once").exists():
        Path("crash-once").unlink()
        os._exit(3)


with raftkv.Client(user="ann", password="password of ann", timeout=60) as kv:
    jobs = kv.jobs("train").list(labels={"sweep": "lr"})
    lines = {f"speech/merged/{job.id}": f"{job.payload.splitlines()[-1]} {job.result}\n" for job in jobs}
with raftkv.Client(user="merger", password="password of merger", timeout=60) as kv, kv.lock("speech/lock") as lock:
    lock.publish("speech/ranking", add, folder="ranking", inputs=list(lines), keep=1)
