"""The data that version 0.8 stores and 0.7.1 does not, and the work that shows that it acts in a later version.

Locks and double barriers have no new keys, but 0.8 tells their keys from other data by stored leases and versions. The
new keys of torch are in torchrun_program.py.
"""

import raftkv

from .common import BATCH, MIXED, READY_SECONDS_MAX, outcome
from .contents import kept_lease, revoke_short_leases
from .contents_0_4 import connect

REASON, LINK = "no free GPU", "https://batch.invalid/7"
OTHER_DATA = tuple(f"{MIXED}{name}" for name in ("lock/20270101-20270107-w", "barrier/m/notes", "dataset/ready"))
"""The keys of another program, which are named like those of recipes."""


def use_0_8(root: raftkv.Client) -> None:
    """The reports of an executor, a requeued job, and recipes that share their names with other data."""
    leases_before = set(root.leases())
    report_as_executor(root)

    for key in OTHER_DATA:
        root.put(key, "first")
        root.put(key, "second")
    lease = kept_lease(root)
    for owner in ("is-overwritten", "reads"):
        root.lock(f"{MIXED}lock", owner=owner, shared=True, lease=lease).acquire(READY_SECONDS_MAX)
    root.put(root.lock(f"{MIXED}lock").queue()[0].key, "has no lease")
    root.double_barrier(f"{MIXED}barrier", 1, lease=lease).enter(READY_SECONDS_MAX)
    revoke_short_leases(root, leases_before)


def report_as_executor(root: raftkv.Client) -> None:
    """Each job is named after what has happened to it."""
    executor = root.jobs(BATCH, worker="executor:1")
    work = root.jobs(BATCH, lease=kept_lease(root), worker="node:1")
    for job_id in ("waits", "never-started", "was-killed", "was-requeued"):
        job = executor.submit("x", job_id=job_id, attempts=2 if job_id == "was-killed" else 1)
        executor.report_waiting(job_id, REASON, if_revision=job.revision, link=LINK)
    work.claim(0, job_id="was-requeued").nack()  # as `job claim --requeue-exit-code` does
    work.claim(0, job_id="was-killed")
    for job_id, error in (("never-started", "no such image"), ("was-killed", "out of memory")):
        executor.fail_attempt(job_id, error, if_revision=executor.show(job_id).revision)


def finish_0_8(endpoints: str) -> None:
    """Raises AssertionError for a wrong result."""
    with connect(endpoints) as root:
        finish_reports(root)
        finish_recipes(root)


def finish_reports(root: raftkv.Client) -> None:
    """The executor's text is the reason until the job starts. A failed attempt counts, and a requeued one does not."""
    with root.jobs(BATCH, worker="node:2") as work:
        assert [job.id for job in work.list() if REASON in work.explain(job.id)] == ["waits"]
        seen = work.show("waits").revision
        assert work.report_waiting("waits", REASON, if_revision=seen).revision == seen
        for job_id, attempt in (("waits", 1), ("was-killed", 2), ("was-requeued", 1)):
            job = work.claim(READY_SECONDS_MAX, job_id=job_id).complete()
            assert (job.state, job.attempt, job.progress, job.link) == ("succeeded", attempt, "", ""), job
        assert outcome(lambda: work.fail_attempt("waits", "too late", if_revision=seen)) == "precondition_failed"


def finish_recipes(root: raftkv.Client) -> None:
    """The stored entries hold until their lease expires. Afterwards, the recipes delete only their own keys."""
    lock, barrier = root.lock(f"{MIXED}lock"), root.double_barrier(f"{MIXED}barrier", 1)
    assert outcome(lambda: lock.acquire(0)) == "not_acquired"
    assert outcome(lambda: barrier.enter(0)) == "not_acquired"
    assert outcome(lambda: root.double_barrier(f"{MIXED}dataset", 1).enter(READY_SECONDS_MAX)) == "invalid_request"
    root.lease_revoke(root.get_kv(lock.queue()[0].key).lease)
    lock.acquire(READY_SECONDS_MAX)
    lock.release()
    barrier.enter(READY_SECONDS_MAX)
    barrier.leave(READY_SECONDS_MAX)
    left = {one.key.decode(): one.value for one in root.get_prefix(MIXED)}
    assert left == dict.fromkeys(OTHER_DATA, b"second"), left
