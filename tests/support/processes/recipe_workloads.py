"""Workloads that use the recipes while faults are injected."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, closing

import raftkv
from raftkv_jepsen.checkers.verdict import VALID
from raftkv_jepsen.client_runner import ClientRunner
from raftkv_jepsen.clients.native import NativeClient
from raftkv_jepsen.history import OK, HistoryWriter
from raftkv_jepsen.recorder import Recorder
from raftkv_jepsen.workloads.catalogue import chosen, judge
from tests.support.waiting import eventually

PROGRESS_OPERATIONS = {
    **dict.fromkeys(("locks", "readers", "semaphore", "pool"), "acquire"),
    **dict.fromkeys(("queue", "jobs", "gangs"), "acknowledge"),
    "elections": "campaign",
    "counter": "increment",
    "gates": "wait",
    "rendezvous": "leave",
    "ranks": "enter",
}
"""The workloads of recipes, and the operation that shows that one goes on."""
OPERATIONS_EACH = 2
PATIENT_S = 60.0
RANKS = 6


async def goes_on(names, progress):
    """Until each has done more operations. How long that takes depends on the machine, but none may stand still."""
    before = progress()

    def late():
        now = progress()
        return [name for name in names if now[name] < before[name] + OPERATIONS_EACH]

    await eventually(lambda: not late(), deadline_s=PATIENT_S, interval_s=0.1, seen=lambda: f"{late()} stood still")


async def strike(faults, names, progress):
    """One fault after the other, with work before them, during each and after them. `progress()` counts it by name."""
    await goes_on(names, progress)
    for fault in faults:
        print(type(fault).__name__)  # part of a failure's report
        await fault.begin()
        await goes_on(names, progress)
        await fault.end()
    await goes_on(names, progress)


async def run_workloads(names, faults, folder, *, clients=0):
    """Raises AssertionError when one stands still, or breaks a promise.

    Without `clients`, each has as few as it can.
    """
    cluster, history = faults[0].cluster, HistoryWriter(folder / "history.jsonl")
    runner = ClientRunner(
        Recorder(history),
        chosen(names),
        lambda number, _: NativeClient(cluster.endpoints.split(","), {}, cluster_name=None),
        [],
        user_connections={},
        clients=clients,
        rate=150.0,
        seed=1,
    )

    def progress():
        runner.writes_ok()  # raises the exception of a failed workload
        done = ((each.key.partition("/")[0], each.function) for each in history.operations[:] if each.outcome == OK)
        return Counter(name for name, function in done if PROGRESS_OPERATIONS[name] == function)

    with closing(history):
        runner.start()
        try:
            await strike(faults, names, progress)
        finally:
            await asyncio.to_thread(runner.stop)
    assert runner.context.problems == []
    assert [(each.checker, each.findings) for each in judge(history.operations) if each.word != VALID] == []
    async with raftkv.connect(cluster.endpoints, timeout=PATIENT_S) as kv:
        for name in {"jobs", "gangs"} & {*names}:
            await check_jobs(kv, f"{name}/0")


async def check_jobs(kv, name):
    """Each start of a job is an attempt, unless it was given back. Nothing is left of jobs that have ended."""
    for job in await kv.jobs(name).list():
        begun = [line["attempt"] for line in job.history if line["state"] == "running"]
        assert begun == sorted(begun), job.history
        if job.workers == 1:
            returned = [line for line in job.history if line.get("note", "").startswith("given back")]
            assert len(begun) == job.attempt + len(returned), job.history
            if job.state == "succeeded":
                assert sorted(set(begun)) == list(range(1, job.attempt + 1)), job.history
    for table in ("q", "r", "c"):
        assert await kv.get_prefix(f"{name}/{table}/") == []


async def meet(kv, round_, order):
    """One round of one of RANKS clients. Returns its number from the counter, its rank, and the item that it popped."""
    group, store = kv.group("group", ttl=PATIENT_S), kv.rendezvous("run", 0, ttl=PATIENT_S, timeout=PATIENT_S)
    await group.join("new")
    await group.update(str(round_))
    async with store:
        rank = await store.add(f"rank/{round_}", 1) - 1
        await store.set(f"address/{round_}/{rank}", f"10.0.0.{rank}")
        await store.queue_push("told", str(rank))
        await store.barrier(f"all here {round_}", RANKS)
        neighbour = (rank + 1) % RANKS
        assert await store.get(f"address/{round_}/{neighbour}") == b"10.0.0.%d" % neighbour
        popped = int(await store.queue_pop("told"))
    assert [member.value for member in await group.members()] == [b"%d" % round_] * RANKS
    for repetition in range(2):  # on one name, while others are still leaving it
        async with kv.double_barrier("meeting", RANKS, ttl=PATIENT_S, timeout=PATIENT_S):
            order.append(repetition)
    await group.leave()
    return await kv.counter("numbers").add(), rank, popped


async def work_in_order(kv):
    async with kv.queue("line", ttl=PATIENT_S) as queue:
        for number in range(6):
            await queue.put(str(number), priority=number % 3)
        for number in (2, 5, 1, 4, 0, 3):
            async with queue.claim(PATIENT_S) as item:
                assert int(item.value) == number


async def run_patiently(faults):
    """Clients whose calls outlast every fault. An error is a failure, and so is a retry that is applied twice."""
    numbers, views, is_over = [], [], False

    async def rounds(clients):
        while not is_over:
            order = []
            meetings = (meet(kv, len(numbers), order) for kv in clients)
            *results, _ = await asyncio.gather(*meetings, work_in_order(clients[0]))
            given, ranks, popped = zip(*results, strict=True)
            assert sorted(ranks) == sorted(popped) == list(range(RANKS))
            assert order == sorted(order)
            assert await clients[0].count("meeting/") == await clients[0].count("group/") == 0
            numbers.extend(given)
        await clients[0].group("group").join(member="last")

    async def follow(group):
        async for members in group.changes():
            views.append(len(members))
            if [member.name for member in members] == [b"last"]:
                return

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        endpoints = faults[0].cluster.endpoints
        clients = [await stack.enter_async_context(raftkv.connect(endpoints, timeout=PATIENT_S)) for _ in range(RANKS)]
        tasks.create_task(follow(clients[0].group("group")))
        tasks.create_task(rounds(clients))
        await strike(faults, ["rounds"], lambda: {"rounds": len(numbers) // RANKS})
        is_over = True
    assert sorted(numbers) == list(range(1, len(numbers) + 1))
    assert max(views) == RANKS
