"""On real members, a wait finds what is there however short its timeout is, and otherwise blames nobody."""

import subprocess
import sys

import pytest

import raftkv
from raftkv_jepsen.machines.process import raftkv_environment

pytestmark = pytest.mark.integration

WAITS = {
    "wait": lambda kv, key, timeout: kv.wait(key, timeout=timeout),
    "wait_for": lambda kv, key, timeout: kv.wait_for([key, "none"], until="changed", any=True, timeout=timeout),
    "wait_prefix": lambda kv, key, timeout: kv.wait_prefix(key, timeout=timeout),
    "get": lambda kv, key, timeout: kv.rendezvous("short", 0).get(key, timeout),
    "store.wait": lambda kv, key, timeout: kv.rendezvous("short", 0).wait([key], timeout) or True,
}


@pytest.mark.parametrize("timeout", [0, 1e-5, 0.05])
def test_a_short_wait(healthy, kv, timeout):
    kv.put("present", "")
    kv.rendezvous("short", 0).set("present", "1")
    for wait in WAITS.values():
        with raftkv.Client(healthy.endpoints) as new:  # it has to connect first
            assert wait(new, "present", timeout)
            with pytest.raises(raftkv.DeadlineExceeded) as error:
                wait(new, "absent", timeout)
            assert "answer" not in error.value.message
    kv.barrier("open").wait(timeout)


async def test_a_wait_that_has_run_out_blames_nobody(healthy):
    async with raftkv.connect(healthy.endpoints) as kv:
        for timeout in (0, 1):
            with pytest.raises(raftkv.DeadlineExceeded, match=rf"'absent' \(exists\): .* not hold within {timeout} s$"):
                await kv.wait("absent", timeout=timeout)


@pytest.mark.parametrize("verb", ["lock config", "semaphore config --capacity 1"])
def test_a_command_does_not_delete_the_lock_that_it_runs_under(healthy, kv, verb):
    kv.put("config/old", "")
    raftkv_ = f"{sys.executable} -m raftkv_cli"
    script = f"{raftkv_} del config/ --prefix && {raftkv_} put config/new 1"
    environment = raftkv_environment({"RAFTKV_ENDPOINTS": healthy.endpoints})
    subprocess.run([*raftkv_.split(), *verb.split(), "--", "sh", "-c", script], env=environment, check=True, timeout=60)
    assert (kv.get("config/old"), kv.get("config/new")) == (None, b"1")


@pytest.mark.long
def test_a_wait_does_not_blame_an_outage_that_is_over(healthy, kv):
    waiting = kv.start(lambda kv: kv.wait("absent", timeout=8))
    others = [node for node in healthy.nodes if node is not healthy.leader()]
    for node in others:
        node.pause()
    with pytest.raises(raftkv.RaftKVError):
        kv.put("during", "the outage", timeout=3)
    for node in others:
        node.resume()
    with pytest.raises(raftkv.DeadlineExceeded, match="did not hold"):
        waiting.result()
