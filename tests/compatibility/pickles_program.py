"""Pickles all that a release can pickle, with the library of that release: `pickles_program.py ENDPOINT PREFIX`.

It prints one pickle: for each object, the name of its type, its plain fields, and its own pickle. A call that the
release does not have is left out, and so is an object that the release cannot load again.
"""

import dataclasses
import pickle
import sys
from contextlib import ExitStack, suppress

import raftkv

RECIPES = {
    "lock": (),
    "semaphore": (2,),
    "election": (),
    "barrier": (),
    "double_barrier": (2,),
    "queue": (),
    "counter": (),
    "group": (),
    "follow": (),
    "pool": (),
    "jobs": (),
    "rendezvous": (),
}


def calls(endpoint, prefix, stack):
    """Functions that each give one object. Later ones rely on the effects of earlier ones."""
    kv = stack.enter_context(raftkv.Client(endpoint, timeout=60))
    for client in (kv, raftkv.AsyncClient(endpoint)):
        yield lambda client=client: client
        yield lambda client=client: client.guarded("key", 5)
        for name, arguments in RECIPES.items():
            yield lambda client=client, name=name, arguments=arguments: getattr(client, name)(prefix, *arguments)
    for name in ("Value", "Version", "CreateRevision", "ModRevision", "Lease", "Delete", "Get", "exists", "NewJob"):
        yield lambda name=name: getattr(raftkv, name)("k")
    yield lambda: raftkv.Put("k", "v")
    yield lambda: raftkv.Range(prefix="k")
    yield lambda: raftkv.Tls(ca_file="ca.pem")
    for name in ("NotHeld", "MemberNotFound", "LearnerNotReady", "NotALearner"):
        yield lambda name=name: getattr(raftkv.errors, name)("text")

    key = f"{prefix}/key"
    watch = stack.enter_context(kv.watch(key, start_revision=kv.put(key, "v").revision))
    batch = next(watch.batches())
    yield from (lambda: batch, lambda: batch.events[0], lambda: kv.get_kv(key), lambda: kv.range(key))
    yield from (lambda: kv.wait_for([key]), lambda: kv.txn().then(raftkv.Get(key)).commit())
    yield from (lambda: kv.lease_grant(60), lambda: kv.members()[0], kv.auth_status)
    kv.role_add(prefix)
    kv.role_grant_permission(prefix, "read", prefix="team/")
    yield lambda: kv.role_get(prefix)[0]

    lock = stack.enter_context(kv.lock(f"{prefix}/lock"))
    semaphore = stack.enter_context(kv.semaphore(f"{prefix}/semaphore", 2))
    election = kv.election(f"{prefix}/election")
    election.campaign("a")
    group, queue, pool = kv.group(f"{prefix}/group"), kv.queue(f"{prefix}/queue"), kv.pool(prefix)
    group.join("v")
    queue.put("x")
    try:
        pool.create(machines={"m": {"gpu": 2}})
    except TypeError:  # The first release has no machines.
        pool.create({"gpu": 2})
    stack.enter_context(pool.acquire({"gpu": 1}, request_id=prefix))
    yield from (lock.guard, lambda: lock.queue()[0], lambda: semaphore.status(), election.leader)
    yield lambda: group.members()[0]
    yield from (lambda: queue.items()[0], pool.info, lambda: pool.machines()[0], lambda: pool.explain(prefix))

    jobs = stack.enter_context(kv.jobs(f"{prefix}/jobs"))
    jobs.submit("x", job_id="a", labels={"sweep": "s"})
    with jobs.claim(60):
        yield lambda: jobs.workers()[0]
    yield from (lambda: jobs.show("a"), lambda: jobs.list(limit=1)[0], lambda: jobs.summary())
    yield from (lambda: jobs.usage()[0], lambda: jobs.drain("m"), lambda: jobs.drained()[0])


def plain_fields(value):
    """The public fields of a value that hold a text or a number."""
    is_dataclass = dataclasses.is_dataclass(value)
    names = [field.name for field in dataclasses.fields(value)] if is_dataclass else getattr(value, "_fields", ())
    fields = {name: getattr(value, name) for name in names if not name.startswith("_")}
    return {name: each for name, each in fields.items() if type(each) in (str, bytes, int, float, bool)}


def pickles(endpoint, prefix):
    found = []
    with ExitStack() as stack:
        for call in calls(endpoint, prefix, stack):
            with suppress(AttributeError, TypeError, IndexError, pickle.PicklingError, raftkv.errors.InvalidRequest):
                value = call()
                if type(value).__module__.startswith("raftkv"):
                    pickled = pickle.dumps(value)
                    pickle.loads(pickled)
                    found.append((type(value).__name__, plain_fields(value), pickled))
    return found


if __name__ == "__main__":
    sys.stdout.buffer.write(pickle.dumps(pickles(*sys.argv[1:])))
