"""Prints a pickle of each public value type, and what Python's own operations give for it, as JSON.

The signatures in surface-X.Y.json do not show what `vars`, `len` or a pattern make of a result. The values come from
public calls to a real member, because a result can differ from an object that its class has built.

To record release X.Y, at its commit:

    python -m tests.compatibility.record_values > tests/compatibility/values-X.Y.json
"""

import base64
import dataclasses
import pickle
from contextlib import suppress

import raftkv

from .record_surface import running_member, written


def values_of_keys(kv):
    lease = kv.lease_grant(600)
    with kv.watch(prefix="k") as watch:
        put = kv.put("k", "v", lease=lease.id)
        batch = next(watch.batches())
    return {
        "GrantedLease": lease,
        "LeaseInfo": kv.lease_ttl(lease.id, keys=True),
        "PutResult": put,
        "WatchBatch": batch,
        "Event": batch.events[0],
        "KeyValue": kv.get_kv("k"),
        "WaitResult": kv.wait_for(["k"]),
        "RangeResult": kv.range(prefix="k"),
        "RangeResult, empty": kv.range(prefix="none"),
        "TxnResult": kv.txn().then(raftkv.Get("k")).commit(),
        "TxnResult, failed": kv.txn().if_(raftkv.missing("k")).then(raftkv.Get("k")).commit(),
        "DeleteResult": kv.delete_range("k", "l"),
        "DeleteResult, empty": kv.delete_range("k", "l"),
    }


def values_of_recipes(kv):
    kv.queue("queue").put("x")
    pool, group = kv.pool("pool"), kv.group("group")
    pool.create(machines={"m": {"gpu": 2}})
    group.join("v", member="a")
    with (
        kv.lock("lock", owner="a") as lock,
        kv.semaphore("semaphore", 2, owner="a") as semaphore,
        kv.election("election").lead("a") as election,
        pool.acquire({"gpu": 1}, tenant="t", request_id="r"),
    ):
        return {
            "Holder": lock.queue()[0],
            "SemaphoreStatus": semaphore.status(),
            "Entry": semaphore.status().held[0],
            "Leader": election.leader(),
            "GroupMember": group.members()[0],
            "Item": kv.queue("queue").items()[0],
            "PoolInfo": pool.info(),
            "PoolMachine": pool.machines()[0],
            "PoolRequest": pool.explain("r"),
        }


def values_of_jobs(kv):
    with kv.jobs("jobs", worker="m:1", resources={"gpu": 1}) as jobs:
        submitted = jobs.submit("x", job_id="a", resources={"gpu": 1}, labels={"sweep": "s"}, tenant="t")
        with jobs.claim(60):
            worker = jobs.workers()[0]
        jobs.drain("other", reason="repair")
        waiting = jobs.submit("x", job_id="c")
        return {
            "NewJob": raftkv.NewJob("x", priority=1, labels={"a": "b"}),
            "Job": jobs.show("a"),
            "Job, submitted": submitted,
            "JobSummary": jobs.summary(),
            "Worker": worker,
            "DrainedMachine": jobs.drained()[0]._replace(who="a"),  # the recording must not name this machine
            "Usage": jobs.usage()[0],
            "NewJob, with sigterm": raftkv.NewJob("x", sigterm="all"),
            "Job, with sigterm": jobs.submit("x", job_id="b", sigterm="command"),
            "Job, from a list": jobs.list(limit=1)[0],
            "Job, reported as waiting": jobs.report_waiting("c", "no free GPU", if_revision=waiting.revision),
        }


def values_of_the_cluster(kv):
    kv.role_add("team")
    kv.role_grant_permission("team", "read", prefix="team/")
    kv.role_set_quota("team", leases=10)
    return {
        "Member": kv.members()[0],
        "AuthStatus": kv.auth_status(),
        "Permission": kv.role_get("team")[0],
        "Quota": kv.role_quotas("team").popitem()[1],
    }


def arguments():
    operands = raftkv.Value, raftkv.Version, raftkv.CreateRevision, raftkv.ModRevision, raftkv.Lease
    return {
        **{operand.__name__: operand("k") for operand in operands},
        "Compare": raftkv.Value("k") == "v",
        "Put": raftkv.Put("k", "v"),
        "Delete": raftkv.Delete("k"),
        "Get": raftkv.Get("k"),
        "Range": raftkv.Range(prefix="k"),
        "Tls": raftkv.Tls(ca_file="ca.pem"),
    }


def values():
    """One or more values of each type. A name begins with that of the type."""
    with running_member() as address, raftkv.Client(address, timeout=60) as kv:
        found = values_of_keys(kv) | values_of_recipes(kv) | values_of_jobs(kv) | values_of_the_cluster(kv)
    return found | arguments()


def matched_items(value):
    match value:
        case [*items]:
            return items
    raise TypeError("it is no sequence")


def slots(value):
    return [name for cls in type(value).__mro__ for name in vars(cls).get("__slots__", ())]


def behaviour(value):
    """What each operation gives, as far as it does not depend on the run. An operation that raises is left out."""
    operations = {
        "vars": lambda: " ".join(name for name in vars(value) if not name.startswith("_")),
        "asdict": lambda: " ".join(value._asdict() if isinstance(value, tuple) else dataclasses.asdict(value)),
        "len": lambda: len(value),
        "truth": lambda: bool(value),
        "unpacking": lambda: [type(item).__name__ for item in value],
        "reversed": lambda: len([*reversed(value)]),
        "match": lambda: len(matched_items(value)),
    }
    found = {}
    for name, operation in operations.items():
        with suppress(TypeError):
            found[name] = operation()
    return found


def content(value):
    """The value as plain JSON, so that a pickle that loads with other content is noticed."""
    if isinstance(value, dict):
        return {str(name): content(each) for name, each in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return content(value._asdict())
    if isinstance(value, list | tuple):
        return [*map(content, value)]
    if dataclasses.is_dataclass(value):
        return content(dataclasses.asdict(value))
    if type(value).__module__.startswith("raftkv"):
        return {name: content(getattr(value, name)) for name in slots(value)}
    return value if isinstance(value, str | int | float | None) else repr(value)


def recording():
    return {
        name: {
            "pickle": base64.b64encode(pickle.dumps(value, 4)).decode(),
            "content": content(value),
            "behaviour": behaviour(value),
        }
        for name, value in values().items()
    }


if __name__ == "__main__":
    print(written(recording()))
