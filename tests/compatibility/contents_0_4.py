"""The data that version 0.4 can store and 0.3.0 cannot, and the work with which a later version finishes it.

`use_0_4` leaves keys that stay as they are, so all keys and revisions of its cluster can be compared. `use_imported`
leaves the rest: the leader rewrites the timer of `cron`, for example.
"""

import json
import subprocess
import sys
import time
from contextlib import chdir
from pathlib import Path
from typing import Any

import raftkv

from .common import CALENDAR, LAB, LATER_SECONDS, READY_SECONDS_MAX, USERS, outcome, run, wait_in_thread, wait_until
from .contents import kept_lease, revoke_short_leases

CEM = ("cem", "cem's secret")
"""A user of the role `speech`, which is a tenant and has quotas."""
QUOTA_BYTES = 200_000
DELAYED_JOBS = 66
"""The first 64 have a lease each, and the others are in the index of delays."""


def connect(endpoints: str, user: str = "root", password: str = USERS["root"]) -> raftkv.Client:
    return raftkv.Client(endpoints, user=user, password=password, timeout=20)


def use_0_4(root: raftkv.Client, endpoints: str) -> None:
    """The records of store format 2, a RESERVED entry in the log, and jobs with owners, sweeps, a drain and usage."""
    leases_before = set(root.leases())
    root.limits_set({"txn_operations_max": 200, "leases_max": 54_321})
    root.user_add(*CEM)
    root.role_add("speech")
    root.user_grant_role("cem", "speech")
    root.role_grant_permission("speech", "readwrite", prefix="lab/")
    root.role_grant_permission("speech", "write", "raftkv.pools/u/shared")
    cem = connect(endpoints, *CEM)  # it stays open, because closing it would release what it holds
    hold = kept_lease(cem)
    end_job_from_reserve(root, cem, hold)
    root.role_set_quota("speech", bytes=QUOTA_BYTES, leases=50, pool_requests=2)
    share_pool(root, cem, hold)
    submit_sweeps(cem, hold)
    revoke_short_leases(root, leases_before)


def end_job_from_reserve(root: raftkv.Client, cem: raftkv.Client, hold: Any) -> None:
    """The role's quota refuses the plain report, so the client repeats it as RESERVED."""
    work = cem.jobs("lab/full", lease=hold, worker="gpu-1:1")
    work.submit("x", job_id="ends-above-the-quota")
    claim = work.claim(0)
    root.role_set_quota("speech", bytes=1)
    assert outcome(lambda: cem.put("lab/refused", "")) == "no_space"
    claim.complete("r" * 4000)  # more than the keys that the report deletes


def share_pool(root: raftkv.Client, cem: raftkv.Client, hold: Any) -> None:
    """A full pool with fair shares. The tenant that holds less has asked later, and is next."""
    shared, own = root.pool("shared"), kept_lease(root)
    shared.create({"gpu": 4}, share=True, tenant_weights={"speech": 3, "*": 1}, classes={"batch": 0}, weight_max=5)
    shared.set(quotas={"speech": {"gpu": 3}})
    shared.acquire({"gpu": 3}, request_id="root-holds", lease=own)
    cem.pool("shared").acquire({"gpu": 1}, request_id="speech-holds", lease=hold)
    wait_in_thread(lambda: shared.acquire({"gpu": 3}, request_id="root-waits", lease=own))
    wait_until(lambda: len(shared.queue()) == 3, "the third request of the shared pool")
    wait_in_thread(lambda: cem.pool("shared").acquire({"gpu": 2}, request_id="speech-waits", lease=hold))
    wait_until(lambda: len(shared.queue()) == 4, "the fourth request of the shared pool")


def submit_sweeps(cem: raftkv.Client, hold: Any) -> None:
    """A sweep that one more failure cancels, jobs that wait for labels, and a drained machine."""
    work = cem.jobs(LAB, lease=hold, worker="gpu-1:1", resources={"gpu": 8})
    options = {"labels": {"sweep": "lr"}, "max_failures": 2, "attempts": 1, "resources": {"gpu": 2}, "tenant": "speech"}
    work.submit_all(raftkv.NewJob("x", job_id=f"lr-{number}", **options) for number in range(4))
    work.submit("x", job_id="follows-the-sweep", follows_labels={"sweep": "lr"})
    claim = work.claim(0)
    time.sleep(0.01)  # an attempt of less than a millisecond has no record of usage
    claim.complete()
    work.claim(0).fail("the loss is not a number")
    place = {"directory": "/srv/lab", "env": {"SEED": "7"}, "priority_class": "batch"}
    work.submit("x", job_id="prepares", labels={"step": "first"}, hold=True, **place)
    work.submit("x", job_id="needs-a-label", needs_labels={"step": "first"})
    work.drain("gpu-1", reason="new driver")


def finish_0_4(endpoints: str) -> None:
    """The stored limits, quotas, owners and counts hold. Raises AssertionError for a wrong result."""
    with connect(endpoints) as root, connect(endpoints, *CEM) as cem:
        root.txn().then(*(raftkv.Get(f"many/{number}") for number in range(200))).commit()
        assert outcome(lambda: cem.put("lab/large", "x" * QUOTA_BYTES)) == "no_space"
        shared = cem.pool("shared")
        assert outcome(lambda: shared.acquire({"gpu": 1}, timeout=0)) == "too_many_pool_requests"
        token = shared.explain("root-holds").token
        assert outcome(lambda: shared.release("root-holds", token)) == "permission_denied"
        shared.release("speech-holds", shared.explain("speech-holds").token)
        root.pool("shared").release("root-holds", token)
        assert "speech-holds" not in {one.id for one in shared.queue()}
        finish_sweeps(cem)


def finish_sweeps(cem: raftkv.Client) -> None:
    with cem.jobs(LAB, worker="gpu-1:2", resources={"gpu": 8, "raftkv.runs": "commands"}) as work:
        assert outcome(lambda: work.claim(0)) == "not_acquired", "the machine is drained"
        work.reinstate("gpu-1")
        work.claim(0).fail("the second failure of the sweep")
        work.unblock("prepares")
        for _ in range(3):
            work.claim(READY_SECONDS_MAX).complete()
        states = {job.id: job.state for job in work.list() if job.state != "succeeded"}
        assert states == {"lr-1": "failed", "lr-2": "failed", "lr-3": "cancelled"}, states


def use_imported(endpoint: str, directory: Path) -> None:
    """Jobs with `cron`, indexed delays, sums of usage, jobs of `job work`, and runs of torchrun."""
    with connect(endpoint) as kv, kv.jobs(CALENDAR, worker="gpu-2:1", resources={"gpu": 1}) as work:
        work.submit("true", job_id="has-a-log")
        work.submit("sleep 60 &", job_id="has-leftovers")
        login = ("--endpoints", endpoint, "--user", "root", "--password", USERS["root"])
        folders = ("--logs", str(directory / "logs"), "--state-dir", str(directory / "state"))
        machine = ("--name", "gpu-3", "--address", "127.0.0.1", "--idle-timeout", "2")
        with chdir(directory):  # The job stores the directory of its worker, which must not be the checkout.
            run("job", "work", "--queue", CALENDAR, *machine, *folders, *login)
        assert work.show("has-a-log").logs
        assert work.show("has-leftovers").logs[0]["leftovers"]

        def has_sums() -> bool:
            """One report in 16 folds the records of usage into sums."""
            job = work.submit("x", resources={"gpu": 1})
            work.claim(0).complete()
            work.remove(job.id)
            return bool(kv.count(f"{CALENDAR}/raftkv.usage/day/"))

        wait_until(has_sums, "the sums of usage")
        work.submit_all(
            raftkv.NewJob("x", job_id=f"later-{number}", delay=LATER_SECONDS) for number in range(DELAYED_JOBS)
        )
        assert kv.count(f"{CALENDAR}/e/")
        # Whatever the date, these make no run, except in the five minutes after such a time.
        leap_day = {"cron": "0 3 29 2 *", "zone": "Europe/Berlin", "missed": "skip"}
        work.submit("x", job_id="on-leap-days", **leap_day)
        work.submit("x", job_id="is-chained", needs=["on-leap-days"], **leap_day)
        wait_until(lambda: not kv.count(f"{CALENDAR}/raftkv.cron/new/"), "the leader to check the new jobs")
    program = Path(__file__).with_name("torchrun_program.py")
    subprocess.run([sys.executable, str(program), endpoint, "root", USERS["root"]], check=True, timeout=120)


def finish_imported(endpoint: str) -> None:
    """The leader acts on the stored leases of `cron` and of the delays, and a stored run can be closed.

    Raises AssertionError for a wrong result.
    """
    with connect(endpoint) as kv, kv.jobs(CALENDAR) as work:
        timer = f"{CALENDAR}/raftkv.cron/timer"
        # The end of these leases is time that passes.
        for one in [*kv.get_prefix(timer), *kv.get_prefix(f"{CALENDAR}/e/"), *kv.get_prefix(f"{CALENDAR}/d/")]:
            outcome(lambda one=one: one.lease and kv.lease_revoke(one.lease))
        wait_until(lambda: kv.get(timer), "the leader to check the jobs with cron")

        def states() -> set[str]:
            return {job.state for job in work.list() if job.id.startswith("later-")}

        wait_until(lambda: states() == {"queued"}, "the leader to queue the delayed jobs")
    login = ("--endpoints", endpoint, "--user", "root", "--password", USERS["root"])
    run("rendezvous", "close", "runs", *login)
    assert [one["state"] for one in json.loads(run("rendezvous", "show", "runs", "-o", "json", *login))] == ["closed"]
