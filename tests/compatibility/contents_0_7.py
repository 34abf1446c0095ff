"""The data that version 0.7 stores and 0.6.0 does not, and the work that shows that it acts in a later version.

The new keys of torch are in torchrun_program.py, and the new answers of a session in protocols.py.
"""

import json
import subprocess
import tempfile
from pathlib import Path

import raftkv

from .common import HOLD_SECONDS, LEASED, PODS, RAFTKV, READY_SECONDS_MAX, STOPS, USERS, outcome, run, wait_until
from .contents import kept_lease, revoke_short_leases
from .contents_0_4 import connect

TOKENS = "tokens-of-pods"
"""The key with the token of each claim in PODS, as a dispatcher would hand it to a pod."""
RUNS_COMMANDS = {"raftkv.runs": "commands"}
"""A worker with only this resource looks like a `job work` of 0.6.0 that has stopped answering."""
ADDED_MEMBER = ("n3=n3.invalid", "--host", "third.invalid")
"""The arguments of `raftkv cert member`."""


def use_0_7(root: raftkv.Client) -> None:
    """Claims by id, detached claims, jobs with `sigterm`, a job of a gone machine, and leases that a write granted."""
    leases_before = set(root.leases())
    hand_out_claims(root)

    gone = root.jobs(STOPS, lease=kept_lease(root), worker="gone:1", resources=RUNS_COMMANDS)
    operator = root.jobs(STOPS, worker="operator:1")
    for sigterm in ("command", "all"):
        operator.submit("true", job_id=sigterm, sigterm=sigterm)
    operator.submit("true", job_id="is-freed")
    gone.claim(0)
    assert operator.declare_gone("gone") == ["is-freed"]

    root.lock(f"{LEASED}lock", owner="first", ttl=HOLD_SECONDS).acquire()
    revision = root.put(f"{LEASED}keys/by-revision", "first").revision
    root.put(f"{LEASED}keys/by-revision", "second", ttl=HOLD_SECONDS, if_revision=revision)
    root.put(f"{LEASED}keys/kept-value", "first")
    assert root.set_ttl(f"{LEASED}keys/kept-value", HOLD_SECONDS)
    revoke_short_leases(root, leases_before)


def hand_out_claims(root: raftkv.Client) -> None:
    """Each job is named after what `finish_claims` does with it. Only the claim of `by-id` is not detached."""
    work, tokens = root.jobs(PODS, lease=kept_lease(root), worker="dispatcher:1"), {}
    for job_id in ("by-id", "is-taken-over", "is-reported", "expires", "is-retried"):
        work.submit("x", job_id=job_id)
        claim = work.claim(0, job_id=job_id)
        tokens[job_id] = claim.token if job_id == "by-id" else claim.detach(HOLD_SECONDS)
    work.cancel("is-retried")
    work.retry("is-retried")
    root.put(TOKENS, json.dumps(tokens))


def certificate_files(folder: Path) -> dict[str, str]:
    """The text of each file that `raftkv cert` writes. The files of private keys are left empty."""
    options = ("--cluster-name", "prod", "--client-cert-auth", "--host", "kv.invalid")
    run("cert", "init", "n1=192.0.2.1", "n2=[2001:db8::2]:3379:3380", *options, "--dir", str(folder))
    run("cert", "member", *ADDED_MEMBER, "--dir", str(folder))
    run("cert", "user", "ann", "--dir", str(folder))
    run("cert", "user", "guest", "--days", "7", "--dir", str(folder))
    run("cert", "renew", "n1", "--host", "first.invalid", "--dir", str(folder))
    files = {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}
    return {name: "" if "PRIVATE KEY" in text else text for name, text in files.items()}


def finish_0_7(endpoints: str) -> None:
    """Raises AssertionError for a wrong result."""
    with connect(endpoints) as root:
        finish_claims(root)
        finish_stops(root, endpoints)
        finish_leased_writes(root)


def finish_claims(root: raftkv.Client) -> None:
    """The tokens are valid. The lease of a detached claim is recognized by its id, and is revoked with the claim."""
    tokens = json.loads(root.get(TOKENS))
    leases = {job_id: root.get_prefix(f"{PODS}/u/{job_id}/")[0].lease for job_id in tokens}
    with root.jobs(PODS, worker="pod:1") as work:
        for job_id in tokens:
            assert outcome(lambda job_id=job_id: work.claim(0, job_id=job_id)) == "not_acquired", job_id
        work.claim(0, job_id="is-taken-over", token=tokens["is-taken-over"]).complete()
        for job_id in ("by-id", "is-reported"):
            work.heartbeat(job_id, tokens[job_id])
            work.complete(job_id, tokens[job_id])
        root.lease_revoke(leases["expires"])  # as when its time has passed
        assert outcome(lambda: work.nack("is-retried", tokens["is-retried"])) == "fencing_token_stale"
        for job_id in ("expires", "is-retried"):
            work.claim(READY_SECONDS_MAX, job_id=job_id).complete()
        assert {job.state for job in work.list()} == {"succeeded"}
        assert [work.show(job_id).attempt for job_id in ("is-taken-over", "expires")] == [1, 2]
    assert set(leases.values()) & set(root.leases()) == {leases["by-id"]}


def finish_stops(root: raftkv.Client, endpoints: str) -> None:
    """The freed job starts at once. Only a worker that knows `sigterm` gets the others, and they keep the option."""
    with root.jobs(STOPS, worker="older:1", resources=RUNS_COMMANDS) as older:
        freed = older.claim(0).complete()
        assert (freed.id, freed.attempt) == ("is-freed", 2)
        assert outcome(lambda: older.claim(0)) == "not_acquired"
    words = ["job", "work", "--queue", STOPS, "--idle-timeout", "1"]
    words += ["--name", "cpu-1", "--address", "127.0.0.1", "--logs", "logs", "--state-dir", "state"]
    words += ["--endpoints", endpoints, "--user", "root", "--password", USERS["root"]]
    with tempfile.TemporaryDirectory(prefix="raftkv-data-") as directory:
        done = subprocess.run([*RAFTKV, *words], cwd=directory, capture_output=True, text=True, timeout=60)
    succeeded = {job.id: job.sigterm for job in root.jobs(STOPS).list(state="succeeded")}
    assert (done.returncode, succeeded) == (0, {"command": "command", "all": "all", "is-freed": ""}), done.stderr


def finish_leased_writes(root: raftkv.Client) -> None:
    """The lock is held until its lease expires, and the lease of a key is removed with the key."""
    lock = root.lock(f"{LEASED}lock")
    assert outcome(lambda: lock.acquire(0)) == "not_acquired"
    root.lease_revoke(root.get_kv(lock.queue()[0].key).lease)
    lock.acquire(READY_SECONDS_MAX)
    lock.release()

    keys = root.get_prefix(f"{LEASED}keys/")
    assert [0 < root.get_ttl(one.key) <= HOLD_SECONDS for one in keys] == [True, True]
    for one in keys:
        assert root.delete(one.key, if_revision=one.mod_revision) == 1
    wait_until(lambda: {one.lease for one in keys}.isdisjoint(root.leases()), "the leases of deleted keys to expire")
