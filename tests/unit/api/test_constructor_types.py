"""Type checkers know the arguments of what a user calls first."""

import os
import subprocess
import sys

import pytest

from tests.contract.snippets import snippets
from tests.support.replay import PROJECT

WRONG = {
    'raftkv.Client("a:1", tiemout=3)': "tiemout",
    'raftkv.connect("a:1", tiemout=3)': "tiemout",
    'raftkv.AsyncClient("a:1", timeout="3")': "timeout",
    'raftkv.Client("a:1").lock("x", tiemout=3)': "tiemout",
    'raftkv.Client("a:1").lock("x").acquire(tiemout=3)': "acquire",
    "raftkv.Nonsense": "Nonsense",
    'KV.put("k", 3)': "put",
    "KV.count(5)": "count",
    'KV.wait("k", until="differs").value': "None",
    'KV.take("in/", "3")': "take",
    'KV.lock("x").guard().take("in/", moveto="out/")': "moveto",
    'KV.watch("k").poll("3")': "poll",
    'KV.range(prefix="a", sort_by="colour")': "sort_by",
    'KV.txn().if_("k")': "if_",
    'KV.lease("10")': "lease",
    'KV.semaphore("x", "2")': "semaphore",
    'KV.queue("x").put(object())': "put",
    'KV.pool("x").set(capacty={"gpu": 1})': "capacty",
    'KV.queue("x").claim().acknowledge()': "acknowledge",
    'KV.jobs("x").claim(timeout="3")': "claim",
    'KV.jobs("x").list(state="suceeded")': "state",
    'KV.jobs("x").work(async_handler)': "work",
    'KV.jobs("x").work(generator)': "work",
    'raftkv.connect().jobs("x").work(plain_handler).close()': "work",
    'KV.election("x").campaign(3)': "campaign",
    'KV.counter("x").add("1")': "add",
    'KV.pool("x").acquire("gpu")': "acquire",
    'KV.lock("x", lease=7)': "lease",
    'KV.pool("x").acquire({"gpu": 1}, lease=KV.lease_grant(10))': "lease",
    'KV.queue("x").claim().lost.isset()': "isset",
    'KV.jobs("x").claim().lost.wait("3")': "wait",
    'KV.pool("x").acquire({"gpu": 1}).preempted.wait("3")': "wait",
}
RIGHT = """
from datetime import timedelta
from typing import Iterator
import raftkv

def merge(lock: raftkv.Lock, job: raftkv.AsyncJobClaim, error: raftkv.Unreachable) -> None:
    lock.release()

def holds(a: raftkv.AsyncLock, b: raftkv.AsyncJobClaim, c: raftkv.AsyncKeptLease, kv: raftkv.Client) -> None:
    raftkv.stoppable(a, b, c, kv.lock("x"), kv.semaphore("x", 2), kv.election("x"), kv.lease(10))
    mixed = [kv.lock("x"), kv.lease(10), kv.jobs("x").claim()]  # mypy makes this a list of `object`
    raftkv.stoppable(*mixed)

def types(kv: raftkv.Client) -> None:
    token: int = kv.lock("x").acquire(5)
    is_held: bool = kv.lock("x").acquire(blocking=False)
    kv.lock("x", lease=kv.lease(10))
    kv.lock("x", ttl=timedelta(minutes=1))
    watch: raftkv.Watch = kv.watch("k")
    found: list[raftkv.KeyValue] = [kv.wait("k"), kv.wait("k", until="changed", after=7)]
    guarded: raftkv.Guarded = kv.lock("x").guard()
    has_share: bool = kv.semaphore("x", 2).acquire(blocking=False)

async def block(kv: raftkv.AsyncClient) -> None:
    async with kv.queue("x").claim() as item:
        value: bytes = item.value
    async with kv.election("x").lead("host-a") as leader:
        await leader.guard().put("k", "v")

async def same(kv: raftkv.AsyncClient) -> None:
    token: int = await kv.lock("x").acquire(5)
    is_held: bool = await kv.lock("x").acquire(blocking=False)

async def async_handler(claim: object) -> dict[str, float]:
    await raftkv.connect().jobs("x").work(async_handler)
    return {"loss": 0.07}

def generator(claim: object) -> Iterator[str]:
    yield "a"

def plain_handler(claim: object) -> None:
    raftkv.Client().jobs("x").work(plain_handler)
    raftkv.Client().jobs("x").submit({"model": 7})

KV = kv = raftkv.Client("a:1")
"""
RIGHT += next(code for code in snippets("docs/client.md") if "kv.start(" in code)


@pytest.mark.slow
def test_mypy_finds_each_wrong_argument(tmp_path):
    pytest.importorskip("mypy", reason="mypy is not installed: make setup")
    program = tmp_path / "program.py"
    program.write_text("\n".join([RIGHT, *WRONG]))
    words = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", str(program)]
    done = subprocess.run(words, capture_output=True, text=True, env=os.environ | {"MYPYPATH": str(PROJECT)})
    errors = [line for line in done.stdout.splitlines() if ": error:" in line]
    assert len(errors) == len(WRONG), done.stdout + done.stderr
    for number, (error, name) in enumerate(zip(errors, WRONG.values(), strict=True), RIGHT.count("\n") + 2):
        assert f"program.py:{number}: " in error  # mypy's cache remembers the folder of an earlier run
        assert name in error
