"""Writes the data of one release for test_old_data.py: data directories, backups, and what that release answers about
them.

    .venv/bin/python tests/compatibility/write_data.py tests/compatibility/format-1-v0.3

This takes three minutes and writes cluster, repaired, dev and backup, each as .tar.xz with the data and as .json with
the answers. format-1 was written by commit 25f5eab, which repaired no logs, and format-1-v0.3 by commit 4482de43.

To add the data of a later release, check that release out elsewhere, run `make setup` there, and run this file with the
interpreter of that checkout and a new folder. This file uses only what a release promises to keep: the library, the
command line, etcd's JSON gateway and the client protocol.

The three members of `cluster` hold the same state in different forms:

    n1  everything is in the log, the store is empty; killed by SIGKILL during writes
    n2  everything is in the store, the log is compacted; stopped by SIGTERM
    n3  joined later: the store is a received snapshot, the rest is in the log; killed by SIGKILL

Two members of `repaired` have found damage in their logs, and have cut them:

    n1  has the whole log, with a last write that only n3 has acknowledged, too
    n2  has caught up after its repair, and was stopped before the last write
    n3  has lost the last write, and has not caught up: it must not vote for n2
"""

import base64
import hashlib
import http.client
import io
import json
import lzma
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Callable, Iterable, Iterator, Mapping, NoReturn, Sequence
from urllib.parse import quote

import msgpack

import raftkv
from raftkv import Delete, Get, Put, RaftKVError, Value, Version, missing

RAFTKV = (sys.executable, str(Path(sys.executable).with_name("raftkv")))
HOST = "127.0.0.1"

# The stored data contains these names, passwords and ports, so they must not change. Other tests take ports above
# 10000.
CLUSTER_NAME = "old"
USERS = {"root": "root's secret", "ann": "ann's secret", "bob": "bob's secret"}
CLIENT_PORTS = {"n1": 9311, "n2": 9313, "n3": 9315}
PEER_PORTS = {"n1": 9312, "n2": 9314, "n3": 9316}
DEV_PORT = 9321
RESTORED_PORT = 9323

HOLD_SECONDS = 7200.0
"""Time to live of the lease that carries locks, grants and claims. No client renews it after the data is written."""
FADING_SECONDS = 240.0
"""Time to live of a lease that no client renews.

After half of it, the log gives the next leader only the other half.
"""
SESSION_MS = 100_000
"""Time to live of a client session. One session ends while the script waits for half of FADING_SECONDS."""
READY_SECONDS_MAX = 30.0
LATER_SECONDS = 7000.0
"""Of delays and time limits of jobs. None of them passes during a test."""
LASTING_SECONDS_MIN = 600.0
"""A lease with a shorter time to live could end during a test, and change the answers."""
FLEET, NIGHTLY = "fleet", "teams/nightly"
"""The job queues with what version 0.3 has added."""


# Questions. The release that writes the data answers them, and so does every later version. Each answer names the
# fields that it contains, so that a later version can add fields. The form of an answer must not change: add a question
# instead.


def text(data: bytes) -> str:
    """Bytes as text for JSON. Long ones are shown as length and hash."""
    if len(data) <= 100:
        return data.decode("latin-1")
    return f"{len(data)} bytes, SHA-256 {hashlib.sha256(data).hexdigest()}"


def rows(kvs: Sequence[Any]) -> list[Any]:
    return [[text(kv.key), text(kv.value), kv.create_revision, kv.mod_revision, kv.version, kv.lease] for kv in kvs]


def keys(kv: raftkv.Client) -> Any:
    """Every key and value with its revisions, version and lease, and the store's revision."""
    found = kv.range(prefix="")
    return {"revision": found.revision, "count": found.count, "rows": rows(found.kvs)}


def compact_revision(kv: raftkv.Client) -> int:
    """The oldest revision that can be read."""
    try:
        kv.range("a", revision=1)
    except RaftKVError as error:
        return int(error.details["compact_revision"])
    raise AssertionError("revision 1 can be read although history was compacted")


def compaction(kv: raftkv.Client) -> Any:
    """The oldest revision that can be read, and the error for the one before it."""
    first = compact_revision(kv)
    return [first, outcome(lambda: kv.range("a", revision=first - 1))]


def past(kv: raftkv.Client) -> Any:
    """All keys at some revisions between the oldest and the newest."""
    first, last = compact_revision(kv), kv.range("a").revision
    return {str(at): rows(kv.range(prefix="", revision=at).kvs) for at in range(first, last, (last - first) // 3)}


def events(kv: raftkv.Client) -> Any:
    """Every change since the compaction, from a watch that begins in the past."""
    last = kv.range("a").revision
    found = []
    with kv.watch(prefix="", start_revision=compact_revision(kv), prev_kv=True) as watch:
        for batch in watch.batches():
            for event in batch.events:
                before = text(event.prev_kv.value) if event.prev_kv else None
                found.append([event.type, event.revision, text(event.key), text(event.value or b""), before])
            if batch.revision >= last:
                return found
    raise AssertionError("the watch ended")


def leases(kv: raftkv.Client) -> Any:
    """Granted time to live and keys. The remaining time changes, so it has a test of its own."""
    found = [kv.lease_ttl(lease_id, keys=True) for lease_id in sorted(kv.leases())]
    return [[lease.id, lease.ttl, [text(key) for key in lease.keys]] for lease in found]


def queue(kv: raftkv.Client) -> Any:
    items = kv.queue("merges").items()
    return [[text(item.id), text(item.value), item.priority, item.attempts, item.claimed] for item in items]


JOB_FIELDS = (
    "id",
    "payload",
    "state",
    "priority",
    "attempt",
    "attempts_max",
    "run_limit",
    "workers",
    "labels",
    "progress",
    "result",
    "error",
    "dead",
    "owners",
    "history",
    "revision",
    "has_ended",
)


def jobs(kv: raftkv.Client) -> Any:
    """An old client also shows the labels in which later versions keep their fields."""
    listed = [{name: getattr(job, name) for name in JOB_FIELDS} for job in kv.jobs("train").list()]
    for job in listed:
        job["labels"] = {label: text for label, text in job["labels"].items() if label.strip("+") != "raftkv"}
    return listed


JOB_FIELDS_OF_0_3 = (
    *("pause", "keep", "keep_failed", "needs", "follows", "waits_for", "unmet", "starts", "every", "runs", "link"),
    *("returns", "retry_timed_out", "progress_limit", "priority_before", "resources", "failed_on"),
)


def fleet(kv: raftkv.Client) -> Any:
    """Jobs with all options of version 0.3, and their workers."""
    found = {}
    for name in (FLEET, NIGHTLY):
        work = kv.jobs(name)
        found[name] = {
            "jobs": [{field: getattr(job, field) for field in JOB_FIELDS + JOB_FIELDS_OF_0_3} for job in work.list()],
            "workers": [[one.name, one.resources, one.jobs, one.failures, one.is_set_aside] for one in work.workers()],
            "paused": work.is_paused(),
        }
    return found


def machines(kv: raftkv.Client) -> Any:
    """A pool of machines: what each has and holds, and the requests with their machines."""
    hosts = kv.pool("hosts")
    return {
        "machines": [[one.name, one.capacity, one.used, one.requests] for one in hosts.machines()],
        "line": [[one.id, one.state, one.token, one.demand, one.machines] for one in hosts.queue()],
    }


def letters(kv: raftkv.Client) -> Any:
    """A queue with an item that has failed and one that is delayed."""
    items = kv.queue("letters")
    return {
        "items": [[text(item.value), item.attempts, item.claimed] for item in items.items()],
        "failed": [[text(item.value), item.attempts] for item in items.failed()],
    }


def pool(kv: raftkv.Client) -> Any:
    """Capacity, settings, and all requests in order, with the reason why one waits."""
    info = kv.pool("merge").info()
    line = [
        [one.id, one.state, one.token, one.tenant, one.demand, one.ahead, one.reason]
        for one in kv.pool("merge").queue()
    ]
    return {"capacity": info.capacity, "used": info.used, "settings": info.settings, "line": line}


def recipes(kv: raftkv.Client) -> Any:
    """Holders and waiters of the other recipes, with their fencing tokens."""
    standing = kv.semaphore("gpu", 8).standing()
    leader = kv.election("scheduler").leader()
    return {
        "lock": [[text(one.key), one.token, text(one.owner), one.holds] for one in kv.lock("merge").queue()],
        "semaphore": [standing.capacity, [[one.created, one.weight, one.priority] for one in standing.held]],
        "election": None if leader is None else [text(leader.value), leader.token],
        "group": [[text(one.name), text(one.value), one.joined] for one in kv.group("workers").members()],
        "counter": kv.counter("builds").value(),
    }


def access(kv: raftkv.Client) -> Any:
    """Users with their roles, and roles with their permissions."""
    permitted = {
        role: [[kind, text(key), text(end)] for kind, key, end in kv.role_get(role)] for role in kv.role_list()
    }
    return {
        "enabled": kv.auth_status().enabled,
        "users": {user: kv.user_get(user) for user in kv.user_list()},
        "roles": permitted,
    }


def members(kv: raftkv.Client) -> Any:
    return sorted([one.id, one.name, one.peer_address, one.voter, one.learner] for one in kv.members())


QUESTIONS_OF_0_1 = (keys, compaction, past, events, leases, queue, jobs, pool, recipes, access, members)
QUESTIONS_OF_0_3 = (fleet, machines, letters)
QUESTIONS: Mapping[str, Callable[[raftkv.Client], Any]] = {
    each.__name__: each for each in (*QUESTIONS_OF_0_1, *QUESTIONS_OF_0_3)
}


def has_0_3(release: str) -> bool:
    """Whether a release has `take`, pools of machines, Celery, and all options of jobs."""
    return [int(number) for number in release.split(".")[:2]] >= [0, 3]


def questions_of(release: str) -> list[str]:
    return list(QUESTIONS) if has_0_3(release) else [each.__name__ for each in QUESTIONS_OF_0_1]


def outcome(action: Callable[[], Any]) -> Any:
    """The value that was read, "done" for any other result, or the code of the error."""
    try:
        found = action()
    except RaftKVError as error:
        return error.code
    return text(found) if isinstance(found, bytes) else "done"


def logins(endpoints: str) -> dict[str, Any]:
    """What each user may do. Nothing is changed: the compare of each transaction fails."""
    found: dict[str, Any] = {}
    for name, password in USERS.items():
        with raftkv.Client(endpoints, user=name, password=password) as kv:
            found[name] = {
                "reads its own": outcome(lambda kv=kv: kv.get("ann/1")),
                "reads all": outcome(lambda kv=kv: kv.get_prefix("")),
                "writes": outcome(lambda kv=kv: kv.txn().if_(missing("ann/1")).then(Put("ann/1", "never")).commit()),
                "writes elsewhere": outcome(
                    lambda kv=kv: kv.txn().if_(missing("versions")).then(Put("other", "")).commit()
                ),
                "lists users": outcome(kv.user_list),
            }
    with raftkv.Client(endpoints, user="ann", password="bob's secret") as kv:
        found["a wrong password"] = outcome(lambda: kv.get("ann/1"))
    with raftkv.Client(endpoints) as kv:
        found["nobody"] = outcome(lambda: kv.get("ann/1"))
    return found


NOT_RESTORED = ("compaction", "past", "events", "members")
"""A restored cluster has no history and has new members."""


def ask(endpoints: str, questions: Iterable[str] = QUESTIONS) -> dict[str, Any]:
    """The answers of a cluster with authentication enabled."""
    with raftkv.Client(endpoints, user="root", password=USERS["root"], timeout=20) as kv:
        found = {name: QUESTIONS[name](kv) for name in questions}
    return {**found, "logins": logins(endpoints), "content hash": content_hash(endpoints.split(",")[0])}


# etcd's JSON gateway.


def gateway(endpoint: str, path: str, body: Mapping[str, Any], token: str = "") -> str:
    """The body of the answer. Raises AssertionError for an error status."""
    connection = http.client.HTTPConnection(endpoint, timeout=20)
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token} if token else {})
        response = connection.getresponse()
        data = response.read().decode()
        assert response.status == 200, (path, response.status, data)
        return data
    finally:
        connection.close()


def root_token(endpoint: str) -> str:
    return str(json.loads(gateway(endpoint, "auth/authenticate", {"name": "root", "password": USERS["root"]}))["token"])


def content_hash(endpoint: str) -> Any:
    """The hash of one member's keys and history. `etcdctl endpoint hashkv` compares it between members."""
    answer = json.loads(gateway(endpoint, "maintenance/hashkv", {}, root_token(endpoint)))
    return [answer["hash"], answer["compact_revision"]]


def b64(data: str) -> str:
    return base64.b64encode(data.encode()).decode()


# The client protocol, for a session whose writes are sent twice.

PREFACE = b"RKV1"
HELLO, ACK, AUTHENTICATE = 96, 97, 125
PUT, TXN, INCREMENT = 1, 3, 4


class Connection:
    """A connection to one member. It sends one request at a time."""

    def __init__(self, endpoint: str, session: bytes, login: tuple[str, str] | None) -> None:
        host, _, port = endpoint.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=20)
        self._unpacker = msgpack.Unpacker(raw=False, strict_map_key=False)
        self._last_id = 0
        self._socket.sendall(PREFACE)
        try:
            self.call([HELLO, {"protocol": 1, "cluster_name": None, "session": session, "client": "write_data"}])
            if login is not None:
                assert self.call([AUTHENTICATE, *login])[0] == 0, "the login was refused"
        except BaseException:
            self.close()
            raise

    def acknowledge(self, ack_below: int, *, register: bool) -> None:
        self._socket.sendall(msgpack.packb([0, 0, [ACK, ack_below, register]]))

    def call(self, command: Sequence[Any]) -> list[Any]:
        """The answer, which may be a failure."""
        self._last_id += 1
        self._socket.sendall(msgpack.packb([self._last_id, 0, command]))
        while True:
            for request_id, answer in self._unpacker:
                assert request_id == self._last_id, "the answer belongs to the only request"
                return list(answer)
            data = self._socket.recv(65536)
            assert data, "the member closed the connection"
            self._unpacker.feed(data)

    def close(self) -> None:
        self._socket.close()


SESSION_WRITES: Sequence[Sequence[Any]] = (
    [INCREMENT, 1, b"session/counter", 5],
    [PUT, 2, b"session/key", b"first", 0, 0],
    [PUT, 3, b"session/key", b"second", 0, 1],
    [TXN, 4, [], [[PUT, 0, b"session/key", b"third", 0, 1]], []],
    [INCREMENT, 5, b"session/key", 1],
    [INCREMENT, 6, b"session/counter", 7],
)
"""Position 1 of each is its sequence number in the session. The fifth fails: the value is not a number."""


def write_in_session(
    endpoints: Sequence[str], session: bytes, login: tuple[str, str] | None, *, register: bool
) -> list[Any]:
    """The leader's answers to SESSION_WRITES. Of a failure, only the code and `may_have_happened`: its text may change.

    When the leader changes, all are sent again. The session prevents that any is applied twice.
    """

    def ask_leader() -> list[Any] | None:
        for endpoint in endpoints:
            connection = Connection(endpoint, session, login)
            try:
                connection.acknowledge(1, register=register)
                answers = [connection.call(command) for command in SESSION_WRITES]
            finally:
                connection.close()
            if not any(answer[:2] == [1, "not_leader"] for answer in answers):
                return [plain(answer[:3] if answer[0] else answer) for answer in answers]
        return None

    answers: list[Any] = wait_until(ask_leader, "a leader that answers all writes")
    return answers


def plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return text(value)
    return [plain(item) for item in value] if isinstance(value, list) else value


# The data.


def fill(kv: raftkv.Client) -> None:
    """Keys, values, versions, deletions, transactions and leases, in all forms that are stored differently."""
    for number in range(60):
        kv.put(f"many/{number:03}", f"value {number}")
    for number in range(25):
        kv.put("versions", f"version {number}")
    kv.put("empty", "")
    kv.put(b"\0", b"\0\xff")
    kv.put(b"\xff\xfe", bytes(range(256)))
    for length in (447, 448, 449, 479, 480, 481, 510, 511, 512, 1000, 16384):  # LMDB keys have at most 511 bytes
        kv.put("long/".ljust(length - 1, "k") + "a", f"{length} a")
        kv.put("long/".ljust(length - 1, "k") + "b", f"{length} b")
    kv.delete("long/".ljust(511, "k") + "b")
    kv.put("large", b"".join(b"%015d\n" % number for number in range(1 << 16)))
    kv.put("large/other", b"".join(b"%015d\n" % number for number in range(20_000)))
    kv.increment("number", 40)
    kv.increment("number", 2)
    kv.append("appended", "a")
    kv.append("appended", "b")
    for name in ("gone", "back"):
        kv.put(name, "was here")
        kv.delete(name)
    kv.put("back", "again")
    kv.delete_prefix("many/04")
    kv.txn().if_(Value("number") == "42", missing("gone")).then(
        Put("txn/1", "a"),
        Delete("txn/2"),
        Get("number"),
        kv.txn().if_(Version("txn/1") == 1).then(Put("txn/3", "nested")),
    ).else_(Put("txn/1", "b")).commit()
    held = kv.put("guard", "mine")
    kv.guarded("guard", held.revision).put("guarded", "done")
    assert outcome(lambda: kv.guarded("guard", 1).put("guarded", "refused")) == "fencing_token_stale"
    short, revoked = kv.lease_grant(2), kv.lease_grant(60)
    kv.put("lease/short", "goes", lease=short.id)
    kv.put("lease/revoked", "goes", lease=revoked.id)
    kv.lease_revoke(revoked.id)


def rewrite(kv: raftkv.Client) -> None:
    """Changes after the compaction. Some old keys stay untouched."""
    for number in range(20):
        kv.put("versions", f"later version {number}")
        kv.put(f"many/{number:03}", f"later value {number}")
    for length in (449, 480, 512, 1000):
        kv.put("long/".ljust(length - 1, "k") + "a", f"{length} again")
    kv.delete("long/".ljust(479, "k") + "b")
    kv.delete("txn/3")
    kv.put("large/other", "small now")


def through_etcd(endpoint: str) -> None:
    """Commands that only clients of etcd send."""
    gateway(endpoint, "kv/put", {"key": b64("versions"), "ignore_value": True})
    alarm = {"memberID": 7, "alarm": "NOSPACE"}
    gateway(endpoint, "maintenance/alarm", {"action": "ACTIVATE", **alarm})
    gateway(endpoint, "maintenance/alarm", {"action": "DEACTIVATE", **alarm})
    major, minor, _ = json.loads(gateway(endpoint, "maintenance/status", {}))["version"].split(".")
    gateway(endpoint, "maintenance/downgrade", {"action": "ENABLE", "version": f"{major}.{int(minor) - 1}.0"})
    gateway(endpoint, "maintenance/downgrade", {"action": "CANCEL"})


def add_users(kv: raftkv.Client) -> None:
    """Ann may write below ann/, bob may read there."""
    for name, password in USERS.items():
        kv.user_add(name, password)
    kv.user_add("left", "unused")
    kv.user_delete("left")
    kv.user_add("certificate", None)
    kv.user_grant_role("root", "root")
    for role, user in (("writes", "ann"), ("reads", "bob")):
        kv.role_add(role)
        kv.user_grant_role(user, role)
    kv.role_grant_permission("writes", "readwrite", prefix="ann/")
    kv.role_grant_permission("reads", "read", "ann/1")
    kv.role_grant_permission("reads", "write", "bob", "bob0")
    kv.put("ann/1", "hers")
    kv.auth_enable()


def use_recipes(kv: raftkv.Client, hold: Any) -> dict[str, int]:
    """Jobs, a queue, a pool, locks and so on, all on the lease `hold`.

    Waiters are threads that end with this process.
    """
    work = kv.jobs("train", lease=hold, worker="gpu-7")
    for job_id, options in {
        "succeeds": {"priority": 9},
        "fails": {"priority": 8, "attempts": 1},
        "runs": {"priority": 7, "run_limit": 7000.0, "labels": {"team": "speech"}},
        "tried twice": {"priority": 6},
        "is cancelled": {},
        "waits": {"labels": {"team": "vision"}},
        "waits in front": {"priority": 5},
        "is on hold": {"hold": True},
        "needs a gang": {"workers": 4, "priority": -1},
    }.items():
        work.submit(f"train --name '{job_id}'", job_id=job_id, **options)
    work.claim(0).complete("loss 0.07")
    work.claim(0).fail("out of memory")
    running = work.claim(0)
    running.heartbeat("epoch 3 of 10")
    work.claim(0).fail("try again")
    work.cancel("is cancelled")

    merges = kv.queue("merges", lease=hold)
    for number, priority in enumerate((0, 0, 5, 0, -5, 5)):
        merges.put(f"model-{number}", priority=priority)
    merges.claim(0).ack()
    merges.claim(0).give_back()
    merges.claim(0)

    merge = kv.pool("merge")
    merge.create({"machines": 4, "mem_gb": 64}, classes={"urgent": 100}, quotas={"*": {"machines": 4}}, grace=60)
    grant = merge.acquire({"machines": 3}, tenant="speech", request_id="holds", lease=hold)
    wait_in_thread(lambda: merge.acquire({"machines": 2}, klass="urgent", request_id="waits-first", lease=hold))
    wait_until(lambda: len(merge.queue()) == 2, "the second request of the pool")
    wait_in_thread(lambda: merge.acquire({"machines": 1}, request_id="waits-behind", lease=hold))
    wait_until(lambda: len(merge.queue()) == 3, "the third request of the pool")

    kv.lock("merge", lease=hold, owner="first").acquire()
    wait_in_thread(kv.lock("merge", lease=hold, owner="second").acquire)
    wait_until(lambda: len(kv.lock("merge").queue()) == 2, "the lock's second place")
    kv.semaphore("gpu", 8, weight=3, priority=1, lease=hold).acquire()
    kv.election("scheduler", lease=hold).campaign("host-a:9000")
    kv.group("workers", lease=hold).join("10.0.0.7:9000", member="worker-7")
    kv.counter("builds").add(7)
    return {"job": running.token, "grant": grant.token, "lease": hold.id}


def use_0_3(kv: raftkv.Client, endpoints: str) -> None:
    """What version 0.3 has added. `finish_0_3` does all the work that this leaves."""
    leases_before = set(kv.leases())
    hold = kept_lease(kv)
    for number in range(4):
        kv.put(f"inbox/{number}", f"letter {number}")
    kv.take("inbox/")
    kv.take("inbox/", 2, move_to="taken/")

    items = kv.queue("letters", lease=hold, attempts=1)
    items.put("fails")
    items.claim(0).nack()
    assert outcome(lambda: items.claim(0)) == "not_acquired"
    items = kv.queue("letters", lease=hold)
    items.put("is delayed")
    items.claim(0).nack(delay=LATER_SECONDS)

    hosts = kv.pool("hosts")
    hosts.create(machines={"m1": {"gpu": 4}, "m2": {"gpu": 2}, "gone": {"gpu": 1}})
    hosts.set(machines={"m3": {"gpu": 1}, "gone": None})
    hosts.acquire({"gpu": 3}, request_id="on-m1", lease=hold)
    hosts.acquire({"gpu": 1}, avoid=["m1", "m3"], request_id="on-m2", lease=hold)
    wait_in_thread(lambda: hosts.acquire({"gpu": 4}, request_id="waits-for-m1", lease=hold))
    wait_until(lambda: len(hosts.queue()) == 3, "the third request for a machine")

    kv.rendezvous("run-7", ttl=HOLD_SECONDS).set("address", "10.0.0.7:29500")
    submit_fleet(kv, hold)
    run_celery("fill", endpoints)
    for lease_id in set(kv.leases()) - leases_before:
        outcome(lambda one=lease_id: kv.lease_ttl(one).ttl < LASTING_SECONDS_MIN and kv.lease_revoke(one))


def kept_lease(kv: raftkv.Client) -> Any:
    """A lease that outlives this process."""
    return kv.lease(HOLD_SECONDS).__enter__()


def submit_fleet(kv: raftkv.Client, hold: Any) -> None:
    """A job in each state that the options of version 0.3 lead to.

    Each is the only one in the queue when it is claimed.
    """
    broken = kv.jobs(FLEET, lease=kept_lease(kv), worker="broken:1")
    broken.submit("x", job_id="fails-often", attempts=9)
    for _ in range(9):  # so often that the machine is set aside for an hour
        broken.claim(0).fail("no such device")

    work = kv.jobs(FLEET, lease=hold, worker="host-7:1", resources={"gpu": "a100", "mem_gb": 80})

    def start(job_id: str, **options: Any) -> Any:
        work.submit("x", job_id=job_id, **options)
        return work.claim(READY_SECONDS_MAX)

    start("times-out", run_limit=2)
    wait_until(lambda: work.show("times-out").state == "timed_out", "the run limit")
    start("is-kept-failed", attempts=1, keep_failed=LATER_SECONDS).fail("out of memory")
    start("is-kept", keep=LATER_SECONDS, resources={"gpu": "a100", "mem_gb": 40}).complete({"loss": 0.07})
    start("pauses", pause=LATER_SECONDS).fail("try again")
    start("is-given-back").nack(delay=LATER_SECONDS)
    limits = {"run_limit": LATER_SECONDS, "retry_timed_out": True, "progress_limit": LATER_SECONDS}
    start("reports", **limits).heartbeat("epoch 3", link="https://example.org/log")

    other = kv.jobs(FLEET, lease=kept_lease(kv), worker="host-8:1")
    wait_in_thread(lambda: other.claim(READY_SECONDS_MAX))
    start("is-half-done", workers=2).complete("rank done")
    work.submit("x", job_id="loses-its-worker")
    kv.jobs(FLEET, lease=kept_lease(kv), worker="host-9:1").claim(READY_SECONDS_MAX)

    work.submit("x", job_id="starts-later", after=LATER_SECONDS)
    work.submit("x", job_id="recurs", every=LATER_SECONDS)
    work.submit("x", job_id="needs-two", needs=["is-kept", "reports"])
    work.submit("x", job_id="needs-a-failed-one", needs=["is-kept-failed"])
    work.submit("x", job_id="follows", follows=["is-half-done"])
    work.submit("x", job_id="wants-h100", resources={"gpu": "h100"})
    work.submit("x", job_id="is-prioritized", labels={"team": "speech"})
    work.prioritize("is-prioritized", 10)
    nightly = kv.jobs(NIGHTLY)
    nightly.submit("x", job_id="is-paused")
    nightly.pause()


def run_celery(action: str, endpoints: str) -> str:
    """The output of celery_program.py."""
    url = f"raftkv://root:{quote(USERS['root'])}@{endpoints}"
    words = [sys.executable, str(Path(__file__).with_name("celery_program.py")), action, url]
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout


def finish_0_3(endpoints: str) -> None:
    """Does all the work that `use_0_3` has left, as a later version finds it.

    Raises AssertionError for a wrong result.
    """
    with raftkv.Client(endpoints, user="root", password=USERS["root"], timeout=20) as kv:
        assert [one.value for one in kv.take("inbox/", 10) + kv.take("taken/", 10)] == [
            b"letter %d" % number for number in (3, 1, 2)
        ]
        hosts = kv.pool("hosts")
        hosts.release("on-m1", hosts.explain("on-m1").token)
        assert {one.id: one.machines for one in hosts.queue()} == {
            "on-m2": {"hosts": "m2"},
            "waits-for-m1": {"hosts": "m1"},
        }
        finish_fleet(kv)
    assert json.loads(run_celery("finish", endpoints)) == {
        "results": {
            "first-part": {"sum": 3, "again": False},
            "taken": {"sum": 11, "again": True},
            "ordinary": {"sum": 15, "again": False},
            "total": 10,
        },
        "order": ["urgent", "ordinary"],
        "reports": 2,
    }


def finish_fleet(kv: raftkv.Client) -> None:
    """The old tokens are valid, the leader acts on the old leases, and in the end each job has succeeded."""
    with kv.jobs(FLEET, worker="new:1", resources={"gpu": "h100"}) as work:

        def states() -> dict[str, str]:
            return {job.id: job.state for job in work.list()}

        for job_id in ("reports", "is-half-done"):
            (claim,) = (one for one in kv.get_prefix(f"{FLEET}/c/{job_id}/") if one.lease)
            assert work.complete(job_id, claim.create_revision, "done").state == "succeeded"
        # The end of these leases is a worker that fails, and time that passes. No worker runs, so only the leader can
        # act.
        for one in [*kv.get_prefix(f"{FLEET}/c/loses-its-worker/"), *kv.get_prefix(f"{FLEET}/d/")]:
            outcome(lambda one=one: kv.lease_revoke(one.lease))
        due = ("loses-its-worker", "pauses", "is-given-back", "starts-later", "recurs.1", "needs-two", "follows")
        wait_until(lambda: {states().get(job_id) for job_id in due} == {"queued"}, "the leader to queue what is due")
        work.cancel("recurs")
        for job_id in ("fails-often", "times-out", "is-kept-failed"):
            work.retry(job_id)
        done: list[str] = []
        work.work(lambda claim: done.append(claim.id), timeout=0)
        assert done[0] == "is-prioritized" and len(done) == len(set(done)), done
        unsuccessful = {job_id: state for job_id, state in states().items() if state != "succeeded"}
        assert unsuccessful == {"recurs": "cancelled"}, unsuccessful
    with kv.jobs(NIGHTLY) as nightly:
        assert outcome(lambda: nightly.claim(0)) == "not_acquired"
        nightly.resume()
        assert nightly.claim(0).complete().state == "succeeded"


def fill_member(endpoint: str, release: str) -> None:
    """Data of every kind that `release` knows, for a new cluster of one member."""
    with raftkv.Client(endpoint, timeout=20) as kv:
        fill(kv)
        through_etcd(endpoint)
        add_users(kv)
    root = raftkv.Client(endpoint, user="root", password=USERS["root"], timeout=20)
    root.compact(root.range("a").revision - 60)
    rewrite(root)
    use_recipes(root, kept_lease(root))
    if has_0_3(release):
        use_0_3(root, endpoint)


def wait_in_thread(action: Callable[[], Any]) -> None:
    threading.Thread(target=action, daemon=True).start()


# Members, as processes.


def wait_until(condition: Callable[[], Any], what: str, seconds_max: float = READY_SECONDS_MAX) -> Any:
    """The first true value of `condition`."""
    ends_s = time.monotonic() + seconds_max
    while not (value := condition()):
        assert time.monotonic() < ends_s, f"waited {seconds_max:g} s for {what}"
        time.sleep(0.02)
    return value


def is_ready(endpoint: str) -> bool:
    return http_status(endpoint, "/readyz") == 200


def http_status(endpoint: str, path: str) -> int:
    """0 when nobody answers."""
    connection = http.client.HTTPConnection(endpoint, timeout=2)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except (OSError, http.client.HTTPException):
        return 0
    finally:
        connection.close()


def run(*words: str) -> str:
    return subprocess.run([*RAFTKV, *words], check=True, capture_output=True, text=True, timeout=60).stdout


class Members:
    """Daemons with data directories in one folder. The end of the block kills those that still run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> "Members":
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def start(self, name: str, client_port: int, peer_port: int, *flags: str, **limits: int) -> str:
        """Starts a member, which is not ready yet. Returns its client endpoint."""
        endpoint = f"{HOST}:{client_port}"
        environment = {f"RAFTKV_LIMITS_{limit.upper()}": str(value) for limit, value in limits.items()}
        words = ["--name", name, "--data-dir", str(self.directory / name), "--listen", endpoint]
        words += ["--listen-peer", f"{HOST}:{peer_port}", "--allow-insecure-peers", *flags]
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                [*RAFTKV, "serve", *words], env={**os.environ, **environment}, stdout=log, stderr=log
            )
        return endpoint

    def stop(self, name: str, number: signal.Signals) -> None:
        process = self.processes.pop(name)
        process.send_signal(number)
        process.wait(20)


def pack(directory: Path, target: Path) -> None:
    """A tar.xz that depends only on names and contents. Logs of the processes are left out."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(directory.rglob("*")):
            entry = tarfile.TarInfo(str(path.relative_to(directory)))
            if path.is_dir():
                entry.type = tarfile.DIRTYPE
                tar.addfile(entry)
            elif path.name != "log" and path.suffix != ".log":
                entry.size = path.stat().st_size
                with path.open("rb") as file:
                    tar.addfile(entry, file)
    # A dictionary larger than the archive stores what the members have in common only once.
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 3, "dict_size": 1 << 26}]
    target.write_bytes(lzma.compress(data.getvalue(), filters=filters))


def save_json(target: Path, document: Mapping[str, Any]) -> None:
    """One line for each key, event or item, so that a diff is readable."""
    target.write_text("".join(lines(document, "")) + "\n")


def lines(value: Any, indent: str) -> Iterator[str]:
    inner = indent + " "
    if isinstance(value, dict) and len(json.dumps(value)) > 300:
        items = [[f"{inner}{json.dumps(key)}: ", *lines(item, inner)] for key, item in sorted(value.items())]
        yield "{\n" + ",\n".join("".join(item) for item in items) + f"\n{indent}}}"
    elif isinstance(value, list) and len(json.dumps(value)) > 300:
        yield "[\n" + ",\n".join(f"{inner}{json.dumps(item)}" for item in value) + f"\n{indent}]"
    else:
        yield json.dumps(value)


SMALL = {"wal_segment_bytes": 256 * 1024, "session_ttl_ms": SESSION_MS}
ONLY_LOG = {**SMALL, "commit_interval_ms": 3_600_000}
ONLY_STORE = {**SMALL, "commit_interval_ms": 50, "log_retained_entries_max": 100, "log_retained_bytes_max": 65536}


def write_cluster(target: Path, directory: Path, members: Members) -> None:
    """Three members and their answers, and backups of one member."""
    founders = ",".join(f"{name}={HOST}:{PEER_PORTS[name]}" for name in ("n1", "n2"))
    flags = ("--cluster-name", CLUSTER_NAME, "--initial-cluster", founders)
    first = members.start("n1", CLIENT_PORTS["n1"], PEER_PORTS["n1"], *flags, **ONLY_LOG)
    second = members.start("n2", CLIENT_PORTS["n2"], PEER_PORTS["n2"], *flags, "--priority", "10", **ONLY_STORE)
    wait_until(lambda: is_ready(first) and is_ready(second), "two members")
    expected: dict[str, Any] = {}
    with raftkv.Client([first, second], timeout=20) as kv:
        granted_s = time.monotonic()
        fading = kv.lease_grant(FADING_SECONDS)
        kv.put("lease/fading", "stays", lease=fading.id)
        fill(kv)
        through_etcd(second)
        ended = os.urandom(16)
        write_in_session([first, second], ended, None, register=True)
        add_users(kv)

    root = raftkv.Client([first, second], user="root", password=USERS["root"], timeout=20)
    root.member_add("n4", f"{HOST}:1", learner=True)
    root.member_remove("n4")
    join = ("--cluster-name", CLUSTER_NAME, "--join", second, "--join-user", f"root:{USERS['root']}")
    third = members.start("n3", CLIENT_PORTS["n3"], PEER_PORTS["n3"], *join, **ONLY_LOG)
    everybody = [first, second, third]
    wait_until(lambda: [one.voter for one in root.members()] == [True] * 3 and is_ready(third), "n3 to vote")
    root.compact(root.range("a").revision - 60)
    rewrite(root)
    expected["held"] = use_recipes(root, kept_lease(root))
    use_0_3(root, ",".join(everybody))
    wait_until(lambda: time.monotonic() > granted_s + FADING_SECONDS / 2 + 2, "half of the lease", FADING_SECONDS)
    session = os.urandom(16)
    login = ("root", USERS["root"])
    expected["session"] = session.hex()
    expected["ended session"] = ended.hex()
    expected["session answers"] = write_in_session(everybody, session, login, register=True)
    expected["ended session answers"] = write_in_session(everybody, ended, login, register=False)
    write_backups(target, directory, second)

    # n1 is killed during writes, so the others have entries that n1 lacks.
    writing = subprocess.Popen([sys.executable, __file__, "keep-writing", ",".join(everybody)], stdout=subprocess.PIPE)
    assert writing.stdout is not None
    for _ in range(20):
        writing.stdout.readline()
    members.stop("n1", signal.SIGKILL)
    writing.terminate()
    writing.communicate()

    expected |= ask(f"{second},{third}")
    expected["cluster id"] = root.status()[1]["cluster_id"]
    expected["fading lease"] = {
        "id": fading.id,
        "promised": FADING_SECONDS / 2,
        "remaining": root.lease_ttl(fading.id).remaining,
    }
    members.stop("n3", signal.SIGKILL)
    members.stop("n2", signal.SIGTERM)
    pack(members.directory, target / "cluster.tar.xz")
    save_json(target / "cluster.json", expected)


def keep_writing(endpoints: str) -> None:
    """Prints a line for each write, until SIGTERM."""
    with raftkv.Client(endpoints, user="root", password=USERS["root"], timeout=20) as kv:
        for number in range(1000):
            kv.put("burst", f"{number}")
            print(number, flush=True)


def write_repaired(target: Path, members: Members) -> None:
    """Three members, of which two have repaired their logs. See the header of this file."""
    names = ("n1", "n2", "n3")
    endpoints = {name: f"{HOST}:{CLIENT_PORTS[name]}" for name in names}
    founders = ",".join(f"{name}={HOST}:{PEER_PORTS[name]}" for name in names)

    def start(name: str) -> None:
        flags = ("--cluster-name", CLUSTER_NAME, "--initial-cluster", founders)
        members.start(name, CLIENT_PORTS[name], PEER_PORTS[name], *flags, **ONLY_LOG)

    def has(name: str, key: str) -> bool:
        with raftkv.Client(endpoints[name]) as own:
            return is_ready(endpoints[name]) and own.get(key, stale=True) is not None

    def damage_and_start(name: str, value: str) -> None:
        overwrite(sorted((members.directory / name / "wal").glob("*.wal")), value.encode())
        start(name)
        wait_until(lambda: (members.directory / name / "damaged" / "wal").exists(), f"{name} to find the damage")
        wait_until(lambda: http_status(endpoints[name], "/livez") == 200, f"{name} to run with the log that is left")

    for name in names:
        start(name)
    wait_until(lambda: all(map(is_ready, endpoints.values())), "three members")
    with raftkv.Client(list(endpoints.values()), timeout=20) as kv:

        def write(key: str, value: str, witness: str) -> None:
            kv.put(key, value)
            kv.put(f"{key}/behind", "")  # damage in the last record would look like a write that a crash has torn
            wait_until(lambda: has(witness, f"{key}/behind"), f"{witness} to have {key}")

        write("first", "n2 loses this and gets it again", "n2")
        members.stop("n2", signal.SIGKILL)
        damage_and_start("n2", "n2 loses this and gets it again")
        write("second", "after the repair of n2", "n2")
        members.stop("n2", signal.SIGTERM)
        write("last", "n3 loses this, so only n1 has it", "n3")
        expected = {"keys": keys(kv)}
    members.stop("n1", signal.SIGKILL)
    members.stop("n3", signal.SIGKILL)
    damage_and_start("n3", "n3 loses this, so only n1 has it")
    members.stop("n3", signal.SIGTERM)
    pack(members.directory, target / "repaired.tar.xz")
    save_json(target / "repaired.json", expected)


def overwrite(files: Iterable[Path], value: bytes) -> None:
    """Damages a stored value wherever these files have it."""
    damaged = [path for path in files if value in path.read_bytes()]
    assert damaged, f"no file has {value!r}"
    for path in damaged:
        path.write_bytes(path.read_bytes().replace(value, b"?" * len(value)))


def write_backups(target: Path, directory: Path, endpoint: str) -> None:
    """A backup from `raftkv snapshot save`, one as `etcdctl snapshot save` makes it, and the answers of a restored
    cluster.
    """
    folder = directory / "backup"
    folder.mkdir()
    login = ("--endpoints", endpoint, "--user", "root", "--password", USERS["root"])
    run("snapshot", "save", str(folder / "backup.rkv"), *login)
    parts = gateway(endpoint, "maintenance/snapshot", {}, root_token(endpoint)).splitlines()
    data = b"".join(base64.b64decode(json.loads(part)["result"].get("blob", "")) for part in parts)
    (folder / "backup-etcd.db").write_bytes(data)
    expected: dict[str, Any] = {"status": {}}
    for path in sorted(folder.iterdir()):
        expected["status"][path.name] = json.loads(run("snapshot", "status", str(path), "-o", "json"))
    with Members(directory / "restored") as restored:
        restored.directory.mkdir()
        member = ("--name", "r1", "--cluster-name", "new")
        run("snapshot", "restore", str(folder / "backup.rkv"), "--data-dir", str(restored.directory / "r1"), *member)
        found = restored.start("r1", RESTORED_PORT, RESTORED_PORT + 1, "--cluster-name", "new")
        wait_until(lambda: is_ready(found), "the restored member")
        expected |= ask(found, [name for name in QUESTIONS if name not in NOT_RESTORED])
    pack(folder, target / "backup.tar.xz")
    save_json(target / "backup.json", expected)


def write_dev(target: Path, directory: Path) -> None:
    """The directory of `raftkv dev` with one member and without authentication."""
    data_dir = directory / "dev"
    words = ("dev", "--nodes", "1", "--port", str(DEV_PORT), "--data-dir", str(data_dir))
    environment = {**os.environ, "RAFTKV_LIMITS_WAL_SEGMENT_BYTES": str(SMALL["wal_segment_bytes"])}
    process = subprocess.Popen([*RAFTKV, *words], stdout=subprocess.DEVNULL, env=environment)
    endpoint = f"{HOST}:{DEV_PORT}"
    try:
        wait_until(lambda: is_ready(endpoint), "raftkv dev")
        with raftkv.Client(endpoint) as kv:
            for number in range(30):
                kv.put("key", f"{number}")
            lease = kv.lease_grant(HOLD_SECONDS)
            kv.put("leased", "value", lease=lease.id)
            kv.compact(10)
            expected = {
                name: QUESTIONS[name](kv) for name in ("keys", "compaction", "past", "events", "leases", "members")
            }
    finally:
        process.terminate()
        process.wait(20)
    pack(data_dir, target / "dev.tar.xz")
    save_json(target / "dev.json", expected)


def main(target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for variable in [name for name in os.environ if name.startswith("RAFTKV_")]:
        del os.environ[variable]
    with ExitStack() as stack:
        directory = Path(tempfile.mkdtemp(prefix="raftkv-data-"))
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        write_dev(target, directory)
        (directory / "repaired").mkdir()
        with Members(directory / "repaired") as repaired:
            write_repaired(target, repaired)
        (directory / "members").mkdir()
        write_cluster(target, directory, stack.enter_context(Members(directory / "members")))
    for path in sorted(target.iterdir()):
        print(f"{path}: {path.stat().st_size} bytes")
    end()


def end() -> NoReturn:
    """An orderly exit would release the locks, grants and claims."""
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["keep-writing", endpoints]:
            keep_writing(endpoints)
        case ["fill", endpoint, release]:  # this one and the next two are for tests/upgrade
            fill_member(endpoint, release)
            end()
        case ["ask", endpoints, release]:
            print(json.dumps(ask(endpoints, questions_of(release))))
        case ["finish", endpoints, release]:
            if has_0_3(release):
                finish_0_3(endpoints)
        case [target]:
            main(Path(target))
