"""The data that version 0.6 stores and 0.5.0 does not, and the work that shows that it acts in a later version.

A restore by version 0.6 also records the cluster that it continues. The member `successor` has that record.
"""

import json
import subprocess
import tempfile
from typing import Any

import raftkv

from .common import EXPIRING, HOLD_SECONDS, RAFTKV, SUSPECTS, USERS, VISION, outcome, wait_until
from .contents import kept_lease, revoke_short_leases, run_celery
from .contents_0_4 import connect
from .protocols import Browser

DANA = ("dana", "dana's secret")
"""A user of the role `vision`, which has a quota in the pool `teams`."""


def use_0_6(root: raftkv.Client, endpoints: str) -> None:
    """Keys with a TTL, the usage of a team's member, a suspect machine, and beat's time zones and removed entries."""
    leases_before = set(root.leases())
    root.put(f"{EXPIRING}expires", "first", ttl=HOLD_SECONDS)
    root.put_if_absent(f"{EXPIRING}is-deleted", "first", ttl=HOLD_SECONDS)
    root.put(f"{EXPIRING}is-replaced", "first", ttl=HOLD_SECONDS)
    root.compare_and_set(f"{EXPIRING}is-replaced", "first", "second", ttl=HOLD_SECONDS)

    root.user_add(*DANA)
    root.role_add("vision")
    root.user_grant_role("dana", "vision")
    root.role_grant_permission("vision", "readwrite", prefix="vision/")
    root.role_grant_permission("vision", "write", "raftkv.pools/u/teams")
    root.pool("teams").create({"cpu": 2}, quotas={"vision": {"cpu": 1}})
    run_team_job(endpoints, "first")

    make_suspect(root)
    run_celery("fill-beat", endpoints)
    revoke_short_leases(root, leases_before)


def run_team_job(endpoints: str, job_id: str) -> None:
    """The job names no tenant, so the pool chooses the submitter's role."""
    with connect(endpoints, *DANA) as dana, tempfile.TemporaryDirectory(prefix="raftkv-data-") as directory:
        dana.jobs(VISION).submit("true", job_id=job_id, resources={"cpu": 1})
        words = ["job", "work", "--queue", VISION, "--pool", "teams", "--idle-timeout", "1"]
        words += ["--name", "cpu-1", "--address", "127.0.0.1", "--logs", "logs", "--state-dir", "state"]
        words += ["--endpoints", endpoints, "--user", "root", "--password", USERS["root"]]
        done = subprocess.run([*RAFTKV, *words], cwd=directory, capture_output=True, text=True, timeout=60)
        assert (done.returncode, dana.jobs(VISION).show(job_id).state) == (0, "succeeded"), done.stderr


def make_suspect(root: raftkv.Client) -> None:
    """Two jobs fail on the machine `bad`. One then succeeds on `good`, and the other waits for that machine."""
    good, bad = (root.jobs(SUSPECTS, lease=kept_lease(root), worker=name) for name in ("good:1", "bad:1"))
    good.submit("x", job_id="succeeds-elsewhere", priority=1)
    good.submit("x", job_id="avoids")
    for claim in [bad.claim(0), bad.claim(0)]:
        claim.fail("no such device")
    good.claim(0).complete()
    # A running job of the same sweep would be new evidence, and so would hide the loss of the stored one.
    good.submit("y", job_id="runs", priority=1, labels={"sweep": "other"})
    assert good.claim(0).id == "runs"


def console_cookies(endpoint: str) -> dict[str, str]:
    """The cookies of two logins to the console, of which one has logged out. Only the log has these records."""
    staying, leaving = Browser(endpoint), Browser(endpoint)
    for browser in (staying, leaving):
        browser.post("login", {"user": "ann", "password": USERS["ann"]})
    cookies = {"logged in": staying.cookie, "logged out": leaving.cookie}
    assert leaving.post("logout", {})["problem"] is None
    return cookies


def finish_0_6(endpoints: str) -> None:
    """Raises AssertionError for a wrong result."""
    with connect(endpoints) as root:
        finish_expiring_keys(root)
        before_s = team_seconds(root.jobs(VISION))
        run_team_job(endpoints, "second")
        begin, end = root.jobs(VISION).show("second").history[-2:]
        assert abs(team_seconds(root.jobs(VISION)) - before_s - (end["when"] - begin["when"])) < 0.001
    runs = json.loads(run_celery("finish-beat", endpoints))
    assert runs == {"kept": 2, "removed": 1, "moved": 1}, runs


def finish_suspect(root: raftkv.Client) -> None:
    """The data must be a minute old: for that long, a job avoids its last machine even without evidence."""
    with root.jobs(SUSPECTS, worker="bad:2") as work:
        assert outcome(lambda: work.claim(0)) == "not_acquired", "the machine is suspect"
        work.reinstate("bad")
        assert work.claim(0).complete().id == "avoids"


def finish_expiring_keys(root: raftkv.Client) -> None:
    """The client and the leader both recognize the lease of a key by its id, and remove it with the key."""
    expires, deleted, replaced = root.get_prefix(EXPIRING)
    root.lease_revoke(expires.lease)  # as when its time has passed
    root.put(replaced.key, "third", ttl=HOLD_SECONDS)
    assert replaced.lease not in root.leases()
    root.txn().then(raftkv.Delete(deleted.key)).commit()
    wait_until(lambda: deleted.lease not in root.leases(), "the leader to expire the lease of a deleted key")
    assert [one.value for one in root.get_prefix(EXPIRING)] == [b"third"]


def team_seconds(work: Any) -> float:
    """The usage of the queue, all of which counts for both the team and its member."""
    by_team, by_owner = work.usage(), work.usage(by="owner")
    assert {one.tenant for one in by_team} == {"vision"}, by_team
    assert by_owner == [one._replace(tenant="dana") for one in by_team], by_owner
    return float(sum(one.seconds for one in by_team if one.resource == "cpu"))
