"""A client process that works on the cluster during the upgrade, with the raftkv of its interpreter.

    python load.py ENDPOINTS NAME NAMES USER PASSWORD

NAMES lists all such processes, separated by commas. The process prints the number of its acknowledged increments after
each one. After SIGTERM it finishes its work and prints a summary as JSON. It fails at the first wrong result and at the
first error. It uses only the public library, so that every version can run it.
"""

import asyncio
import inspect
import json
import signal
import sys
import time

import raftkv

PAUSE_S = 0.005
LEASE_TTL_S = 15.0
KEY_TTL_S = 2.0
EXPIRY_POLL_S = 0.1
EXPIRY_DELAY_S_MAX = 60.0  # each change of the leader extends a lease
CALL_TIMEOUT_S = 20.0
CLOCK_INTERVAL_S = 0.01


class Load:
    """Tasks that share one client."""

    def __init__(self, name, names):
        self.name = name
        self.names = names
        self.ending = asyncio.Event()
        self.counted = 0
        self.stalled_s = 0.0
        """The time during which this process got no CPU."""
        self.longest_increment_s = 0.0
        """Without the time in `stalled_s`."""
        self.acquisitions = {}
        self.jobs_submitted = 0
        self.watched = dict.fromkeys(names, 0)

    async def run(self, endpoints, user, password):
        async with raftkv.connect(endpoints, timeout=CALL_TIMEOUT_S, user=user, password=password) as kv:
            clock = asyncio.create_task(self.measure_stalls())
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.count(kv))
                tasks.create_task(self.watch(kv))
                tasks.create_task(self.keep_lease(kv))
                tasks.create_task(self.let_keys_expire(kv))
                tasks.create_task(self.acquire_repeatedly(kv, "lock", lambda: kv.lock("shared", ttl=LEASE_TTL_S)))
                tasks.create_task(self.run_jobs(kv))
                if not endpoints.startswith("etcd://"):  # etcd has no pools
                    tasks.create_task(self.acquire_repeatedly(kv, "pool", lambda: WholePool(kv)))
            clock.cancel()

    async def measure_stalls(self):
        while True:
            before_s = time.monotonic()
            await asyncio.sleep(CLOCK_INTERVAL_S)
            self.stalled_s += max(0.0, time.monotonic() - before_s - CLOCK_INTERVAL_S)

    async def count(self, kv):
        """Increments a counter that no other process changes, so each answer is one more than the last."""
        while not self.ending.is_set():
            began_s, stalled_s = time.monotonic(), self.stalled_s
            number = await kv.increment(f"count/{self.name}")
            took_s = time.monotonic() - began_s - (self.stalled_s - stalled_s)
            self.longest_increment_s = max(self.longest_increment_s, took_s)
            assert number == self.counted + 1, f"{self.name} counted from {self.counted} to {number}"
            self.counted = number
            await kv.put(f"watched/{self.name}", str(number))
            print(number, flush=True)
            await asyncio.sleep(PAUSE_S)
        await kv.put(f"watched/{self.name}", "end")

    async def watch(self, kv):
        """Checks that one watch delivers every number of every process once and in order."""
        running = set(self.names)
        async with kv.watch(prefix="watched/", start_revision=1) as watch:
            async for event in watch:
                name, value = event.key.decode().removeprefix("watched/"), event.value.decode()
                if value != "end":
                    last = self.watched[name]
                    assert int(value) == last + 1, f"{self.name} watched {name}: {value} came after {last}"
                    self.watched[name] = last + 1
                    continue
                running.remove(name)
                if not running:
                    return
        raise AssertionError("the watch ended")

    async def keep_lease(self, kv):
        """Holds a lease, a lock and a job for the whole time."""
        jobs = kv.jobs(f"long-{self.name}", ttl=LEASE_TTL_S)
        job = await jobs.submit("runs through the upgrade")
        claim = await jobs.claim()
        async with kv.lease(LEASE_TTL_S) as lease, kv.lock(f"held-{self.name}", ttl=LEASE_TTL_S) as lock:
            await kv.put(f"lease/{self.name}", "kept", lease=lease.id)
            await self.ending.wait()
            assert not lease.lost.is_set(), "the client lost its lease"
            assert await kv.get(f"lease/{self.name}") == b"kept", "the lease ended although the client renewed it"
            await lock.guard().put(f"still-held/{self.name}", "")
        await claim.complete()
        assert (await jobs.show(job.id)).state == "succeeded"

    async def let_keys_expire(self, kv):
        """Writes a key with a TTL, and again when it has expired. It must neither end early nor stay."""
        key = f"expires/{self.name}"
        while not self.ending.is_set():
            due_s = time.monotonic() + KEY_TTL_S
            if "ttl" in inspect.signature(kv.put).parameters:
                await kv.put(key, "", ttl=KEY_TTL_S)
            else:  # a library before 0.6
                await kv.put(key, "", lease=(await kv.lease_grant(KEY_TTL_S)).id)
            while await kv.get(key) is not None:
                assert time.monotonic() < due_s + EXPIRY_DELAY_S_MAX, f"{key} does not expire"
                await asyncio.sleep(EXPIRY_POLL_S)
            assert time.monotonic() >= due_s, f"{key} expired early"

    async def run_jobs(self, kv):
        """Submits a job to the queue of all processes, and runs one, which may be that of another process."""
        jobs = kv.jobs("shared-jobs", ttl=LEASE_TTL_S)
        while not self.ending.is_set():
            await jobs.submit(self.name)
            self.jobs_submitted += 1
            claim = await jobs.claim()
            await claim.guard().increment("job-runs")
            await claim.complete()
            await asyncio.sleep(PAUSE_S)

    async def acquire_repeatedly(self, kv, name, make):
        """Appends the fencing token to a key by a read and a write. Two holders at once would lose a token."""
        self.acquisitions[name] = 0
        while not self.ending.is_set():
            async with make() as holder:
                before = await kv.get(f"tokens/{name}", b"")
                await holder.guard().put(f"tokens/{name}", before + b" %d" % holder.token)
                self.acquisitions[name] += 1
            await asyncio.sleep(PAUSE_S)


class WholePool:
    """A grant of the whole pool, as a block."""

    def __init__(self, kv):
        self._pool = kv.pool("merge")

    async def __aenter__(self):
        self._grant = await self._pool.acquire({"machines": 1}, ttl=LEASE_TTL_S)
        return self._grant

    async def __aexit__(self, *_):
        await self._grant.release()


async def main(endpoints, name, names, user, password):
    load = Load(name, names.split(","))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, load.ending.set)
    await load.run(endpoints, user, password)
    summary = {
        "library": raftkv.__file__,
        "counted": load.counted,
        "longest_increment_s": round(load.longest_increment_s, 3),
        "acquisitions": load.acquisitions,
        "jobs_submitted": load.jobs_submitted,
        "watched": load.watched,
    }
    print(json.dumps(summary), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
