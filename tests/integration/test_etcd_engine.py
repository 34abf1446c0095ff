"""The client's verbs on a real etcd, and on raftkv's own etcd API: both clients, the same words as on raftkv."""

import asyncio
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Iterator

import grpc.aio
import pytest

import raftkv
from raftkv.client.sansio.txn import Delete, Get, Put, Range, Value
from raftkv.errors import (
    AuthFailed,
    ClientClosed,
    DeadlineExceeded,
    FencingTokenStale,
    LeaseExists,
    LeaseNotFound,
    NotANumber,
    PermissionDenied,
    PoolNotFound,
    RaftKVError,
    RequestTooLarge,
    TooManyOperations,
    Unreachable,
    Unsupported,
    UserNotFound,
    WatchCompacted,
)
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.etcd_program import binary
from tests.support.etcd import EtcdCluster, OverEtcd, OverStrictEtcd
from tests.support.in_process import raftkv_
from tests.support.processes.users import ENVIRONMENT
from tests.support.real_cluster import StartCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.skipif(binary() is None, reason="etcd is not installed")]

PAGE = Path(__file__).resolve().parents[2] / "docs" / "etcd-engine.md"


@pytest.fixture(scope="module")
def one_etcd() -> Iterator[OverEtcd]:
    with OverEtcd(1) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def strict_etcd() -> Iterator[OverStrictEtcd]:
    with OverStrictEtcd() as cluster:
        cluster.start()
        yield cluster


@pytest.fixture(params=["etcd", "strict etcd", "raftkv's etcd API"])
def endpoints(request: pytest.FixtureRequest) -> str:
    """Of a cluster in which each test uses keys of its own."""
    if request.param in ("etcd", "strict etcd"):
        return str(request.getfixturevalue("one_etcd" if request.param == "etcd" else "strict_etcd").endpoints)
    healthy: Cluster = request.getfixturevalue("healthy")
    return healthy.endpoints if request.param == "raftkv" else "etcd://" + healthy.endpoints


ALSO_NATIVE = pytest.mark.parametrize("endpoints", ["etcd", "raftkv"], indirect=True)
# For tests with more load than the relay of the strict etcd can pass on in time.
WITHOUT_THE_RELAY = pytest.mark.parametrize("endpoints", ["etcd", "raftkv's etcd API"], indirect=True)


@pytest.fixture
def kv(endpoints: str) -> Iterator[raftkv.Client]:
    with raftkv.Client(endpoints) as client:
        yield client


@ALSO_NATIVE
def test_each_key_is_taken_once_and_in_order(kv, endpoints):
    kv.txn().then(*(Put(f"inbox/{number:03}", str(number)) for number in range(100))).commit()
    guarded = kv.guarded("taker", kv.put("taker", "").revision)
    (moved,) = guarded.take("inbox/", move_to="doing/")
    assert moved == kv.get_kv("doing/000") and moved.value == b"0"
    kv.delete("taker")
    with pytest.raises(FencingTokenStale):
        guarded.take("inbox/")

    def take_all(_):
        with raftkv.Client(endpoints, timeout=30) as own:
            return [int(pair.value) for pairs in iter(lambda: own.take("inbox/", 7), []) for pair in pairs]

    with ThreadPoolExecutor(3) as threads:
        shares = list(threads.map(take_all, range(3)))
    assert all(share == sorted(share) for share in shares)
    assert sorted(number for share in shares for number in share) == list(range(1, 100))
    for number in range(3):
        kv.put(f"large/{number}", bytes(700_000))
    assert [len(kv.take("large/", 3, move_to="moved/")) for _ in range(4)] == [1, 1, 1, 0]


@ALSO_NATIVE
def test_a_wait_for_anything_below_a_prefix(kv):
    old = kv.put("news/old", "").revision
    assert kv.wait_prefix("news/").key == b"news/old"
    with kv.watch(prefix="news/") as watch:
        cancelled, waiting = (kv.start(lambda kv: kv.wait_prefix("news/", after=old, timeout=30)) for _ in range(2))
        with pytest.raises(DeadlineExceeded, match="news/"):
            kv.wait_prefix("news/", after=old, timeout=3)  # its first read has to be answered in this time
        assert watch.poll(0) is None and watch.poll(0.05) is None
        assert cancelled.cancel()
        kv.put("news/new", "")
        assert waiting.result(30).key == kv.wait_prefix("news/", after=old).key == b"news/new"
        assert wait_until(lambda: watch.poll(0), "the event").key == b"news/new"


def test_keys(kv: raftkv.Client) -> None:
    first = kv.put("keys/a", "1")
    assert kv.put("keys/a", "2", prev_kv=True).prev_kv == (b"keys/a", first.revision, first.revision, 1, 0, b"1")
    assert (kv.get("keys/a"), kv.get("keys/a", stale=True), kv.get("keys/none", "x")) == (b"2", b"2", "x")
    kv.put("keys/b", "3")
    assert [pair.key for pair in kv.range(prefix="keys/", sort_by="value", descending=True).kvs] == [
        b"keys/b",
        b"keys/a",
    ]
    assert kv.range(prefix="keys/", limit=1).more
    assert (kv.count("keys/"), len(list(kv.scan("keys/", page_keys=1)))) == (2, 2)
    assert kv.range("keys/a", revision=first.revision).kvs[0].value == b"1"
    assert (kv.increment("keys/n", 5), kv.increment("keys/n", -7)) == (5, -2)
    assert (kv.append("keys/s", "ab"), kv.append("keys/s", "c"), kv.get("keys/s")) == (2, 3, b"abc")
    with pytest.raises(NotANumber):
        kv.increment("keys/s")
    with pytest.raises(RequestTooLarge):
        kv.put("keys/large", b"x" * (3 << 20))
    assert (kv.compare_and_set("keys/a", "2", "4"), kv.compare_and_set("keys/a", "2", "5")) == (True, False)
    assert (kv.put_if_absent("keys/c", ""), kv.put_if_absent("keys/c", "")) == (True, False)
    done = kv.txn().if_(Value("keys/a") == b"4").then(Put("keys/a", "6"), Get("keys/a"), Delete("keys/b")).commit()
    assert done.succeeded and done.responses[1].kvs[0].value == b"6" and done.responses[2].deleted == 1
    other = kv.txn().if_(Value("keys/a") == b"4").then(Put("keys/a", "7")).else_(Get("keys/a")).commit()
    assert not other.succeeded and other.responses[0].kvs[0].value == b"6"
    assert (kv.delete("keys/c"), kv.delete("keys/c"), kv.delete_prefix("keys/")) == (1, 0, 3)


def test_keys_only_leaves_out_nothing_but_the_values(kv):
    with kv.lease(60) as lease:
        kv.txn().then(*(Put(f"listed/{number:03}", "v", lease=lease.id) for number in range(100))).commit()
        then = kv.put("listed/050", "changed").revision
        for options in [{}, {"limit": 32}, {"limit": 33}, {"limit": 100}, {"sort_by": "mod"}, {"revision": then - 1}]:
            whole = kv.range(prefix="listed/", **options)
            expected = whole._replace(kvs=[pair._replace(value=b"") for pair in whole.kvs])
            assert whole.kvs[0].lease == lease.id
            assert kv.range(prefix="listed/", keys_only=True, **options)[1:] == expected[1:]
            (nested,) = kv.txn().then(Range(prefix="listed/", keys_only=True, **options)).commit().responses
            assert nested.kvs == expected.kvs


def test_a_waiter_that_gives_up_does_not_let_the_next_one_pass_the_holder(kv):
    holder, impatient, patient = (kv.lock("passed") for _ in range(3))
    with holder, ThreadPoolExecutor(2) as threads:
        giving_up = threads.submit(impatient.acquire, 1)
        wait_until(lambda: giving_up.done() or kv.count(prefix="passed/") == 2, "the first waiter has queued")
        waiting = threads.submit(patient.acquire, 2)
        for attempt in (giving_up, waiting):
            assert isinstance(attempt.exception(), raftkv.NotAcquired)
        assert not holder.lost.is_set()


@pytest.mark.parametrize("operations", [129, 20_000, 200_000])
@WITHOUT_THE_RELAY
def test_a_transaction_above_the_limit_is_refused_and_not_applied(endpoints, operations):
    with raftkv.Client(endpoints, timeout=60, attempt_timeout=20) as kv:
        with pytest.raises((TooManyOperations, RequestTooLarge)) as refusal:
            kv.txn().then(*(Put(f"far/{number}", "x") for number in range(operations))).commit()
        assert not refusal.value.may_have_happened and kv.count(prefix="far/") == 0


def test_the_expiry_and_the_revision_of_a_key(kv: raftkv.Client) -> None:
    assert (kv.set_ttl("expiry", 600), kv.get_ttl("expiry")) == (False, None)
    revision = kv.put("expiry", "v", if_revision=0).revision
    assert kv.set_ttl("expiry", 600) and 500 < (kv.get_ttl("expiry") or 0) <= 600
    assert (kv.set_ttl("expiry", None), kv.get_ttl("expiry"), kv.get("expiry")) == (True, float("inf"), b"v")
    with pytest.raises(raftkv.PreconditionFailed) as raised:
        kv.delete("expiry", if_revision=revision)
    assert (kv.delete("expiry", if_revision=raised.value.details["mod_revision"]), kv.leases()) == (1, [])


def test_guards_and_leases(kv: raftkv.Client) -> None:
    with kv.lease(5) as lease:
        token = kv.put("guards/lock", "", lease=lease.id).revision
        mine = kv.guarded("guards/lock", token)
        assert (mine.increment("guards/n"), mine.put_if_absent("guards/k", "v")) == (1, True)
        assert kv.lease_ttl(lease.id, keys=True).keys == [b"guards/lock"]
        assert kv.leases() == [lease.id], "what the client has for itself is nobody's lease"
        assert 0 < lease.valid_for <= lease.ttl
        with pytest.raises(LeaseExists):
            kv.lease_grant(5, lease_id=lease.id)
        with kv.lease(5, shared_id=77) as shared, kv.lease(5, shared_id=77) as too:
            assert shared.id == too.id == 77
        kv.lease_revoke(77)
    for write in (
        lambda: mine.put("guards/k", "w"),
        lambda: mine.increment("guards/n"),
        lambda: mine.delete("guards/k"),
        kv.txn().then(mine.txn().then(Put("guards/k", "w"))).commit,
    ):
        with pytest.raises(FencingTokenStale):
            write()
    for no_token in (0, None, -1, "5", 2**63):
        without_lock = kv.guarded("guards/lock", no_token)
        for write, *arguments in ((without_lock.put, "guards/k", "w"), (without_lock.take, "guards/")):
            with pytest.raises(raftkv.errors.InvalidRequest):
                write(*arguments)
    for gone in (kv.lease_keep_alive_once, kv.lease_ttl, kv.lease_revoke):
        with pytest.raises(LeaseNotFound):
            gone(lease.id)


def test_after_a_suspended_time_leases_have_ended(kv: raftkv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """That of a lock, and that of the client's own session."""
    kv.put("suspended", "1")
    sessions = kv._kv_engine._dispatcher._sessions
    with kv.lock("suspended-lock", ttl=10) as lock:
        assert (lock.lost.is_set(), sessions.lease_id is None) == (False, False)
        read = time.clock_gettime
        monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + 100)  # as when the machine wakes up
        assert (lock.lost.is_set(), lock.valid_for, sessions.lease_id) == (True, 0, None)
        kv.put("suspended", "2")
        assert sessions.lease_id is not None
        with pytest.raises(raftkv.LockLost):
            lock.release()


def test_watches_and_waits(kv: raftkv.Client) -> None:
    began = kv.put("seen/a", "0").revision
    with (
        kv.watch(prefix="seen/", start_revision=began, prev_kv=True) as watch,
        kv.watch(prefix="seen/", only="delete") as deletions,
    ):
        kv.put("seen/a", "1")
        kv.txn().then(Put("seen/b", "2"), Delete("seen/a")).commit()
        batches = watch.batches()
        assert [event.value for event in next(batches).events] == [b"0"]
        event = next(batches).events[0]
        assert (event.type, event.value, event.prev_kv and event.prev_kv.value) == ("put", b"1", b"0")
        assert sorted((event.type, event.key) for event in next(batches).events) == [
            ("delete", b"seen/a"),
            ("put", b"seen/b"),
        ]
        assert next(deletions).key == b"seen/a"
    waiting = threading.Thread(target=lambda: kv.wait_for(["seen/x", "seen/y"], timeout=30))
    waiting.start()
    kv.put("seen/x", "")
    kv.put("seen/y", "")
    waiting.join()
    assert [pair is not None for pair in kv.wait_for(["seen/no", "seen/b"], any=True, timeout=5).kvs] == [False, True]
    assert kv.wait("seen/gone", until="deleted") is None
    # Long enough for the first look to be answered: without any answer it would be Unreachable.
    with pytest.raises(DeadlineExceeded):
        kv.wait("seen/no", timeout=3)


@WITHOUT_THE_RELAY
async def test_asyncio(endpoints: str) -> None:
    async with raftkv.connect(endpoints, timeout=60) as kv:  # fifty increments run in turn, in the time of one call
        numbers = await asyncio.gather(*(kv.increment("many/n") for _ in range(50)))
        assert sorted(numbers) == list(range(1, 51))
        async with kv.watch(prefix="many/") as watch:
            await kv.put("many/k", "v")
            assert (await anext(watch)).key == b"many/k"
        waiting = [asyncio.ensure_future(kv.wait(f"many/{n}", timeout=30)) for n in range(100)]
        await asyncio.gather(*(kv.put(f"many/{n}", "") for n in range(100)))
        assert all(await asyncio.gather(*waiting))
        cancelled = asyncio.ensure_future(kv.wait("many/never", timeout=30))
        await kv.get("many/k")
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        async with kv.lease(5) as lease:
            assert lease.valid_for > 0
        under_way = asyncio.ensure_future(kv.wait("many/never", timeout=30))
        await kv.get("many/k")
    with pytest.raises(ClientClosed):
        await under_way
    with pytest.raises(ClientClosed):
        await kv.get("many/k")
    async with asyncio.timeout(30):  # gRPC ends its own in a turn or two
        while len(asyncio.all_tasks()) > 1:
            await asyncio.sleep(0)


@pytest.mark.parametrize("call", ["renewal", "wait", "watch"])
async def test_a_stream_that_grpc_cancels_is_opened_again(one_etcd, monkeypatch, call):
    """gRPC does so when the connection breaks while it sends a request, and its reader gets CancelledError."""
    cancelled = asyncio.Event()
    stream_stream = grpc.aio.StreamStreamMultiCallable.__subclasses__()[0]
    open_stream = stream_stream.__call__

    def cancel_the_first(*arguments, **options):
        stream = open_stream(*arguments, **options)
        if not cancelled.is_set():
            cancelled.set()
            stream.cancel()
        return stream

    monkeypatch.setattr(stream_stream, "__call__", cancel_the_first)
    async with raftkv.connect(one_etcd.endpoints) as kv, asyncio.timeout(30):
        lease = await kv.lease_grant(60)
        key = f"cancelled/{call}"
        start = (await kv.put("cancelled", "")).revision

        async def use_a_stream():
            if call == "renewal":
                return await kv.lease_keep_alive_once(lease.id)
            if call == "wait":
                return await kv.wait_for([key], timeout=30)
            async with kv.watch(key, start_revision=start) as events:
                return await anext(aiter(events))

        using = asyncio.create_task(use_a_stream())
        await cancelled.wait()
        await kv.put(key, "", lease=lease.id)
        await asyncio.wait([using])
        assert not using.cancelled() and using.result()
        await kv.lease_revoke(lease.id)


def test_features_that_etcd_lacks_raise_unsupported(kv: raftkv.Client) -> None:
    kv.put("safe", "")
    refused: list[Any] = [
        lambda: kv.pool("gpu").create({"machines": 3}),
        lambda: kv.pool("gpu").info(),
        lambda: kv.backup(lambda data: None),
        lambda: kv.member_change(demote=["n1"]),
        lambda: kv.member_change(remove=["n1", "n2"]),
    ]
    for call in refused:
        with pytest.raises(Unsupported):
            call()
    assert PoolNotFound.code != Unsupported.code


def test_the_cluster(one_etcd: OverEtcd) -> None:
    with raftkv.Client(one_etcd.endpoints) as kv:
        (row,) = kv.status()
        assert (row["role"], row["leader"], row["errors"]) == ("leader", "n1", [])
        (member,) = kv.members()
        assert (member.id, member.name, "etcd://" + member.address) == (row["id"], "n1", one_etcd.endpoints)
        assert kv.ping() > 0
        assert kv.defragment(member.address)["after_bytes"] > 0
        kv.put("old", "1")
        revision = kv.put("old", "2").revision
        assert kv.compact(revision) >= revision
        with pytest.raises(WatchCompacted), kv.watch("old", start_revision=1) as watch:
            next(watch)


def test_a_new_member_gets_no_vote_before_it_runs(one_etcd, closed_address):
    with raftkv.Client(one_etcd.endpoints, timeout=30) as kv:
        with pytest.raises(Unsupported, match="learner=True"):
            kv.member_add("n2", closed_address)
        assert len(kv.members()) == 1
        added = kv.member_add("n2", closed_address, learner=True)
        (member,) = (member for member in kv.members() if member.id == added)
        assert member.learner and member.peer_address == closed_address
        kv.put("still/served", "yes")
        kv.member_remove(str(added))  # etcd knows no name for it yet
        assert len(kv.members()) == 1


def test_calls_to_a_closed_port_raise_unreachable(closed_address: str) -> None:
    with raftkv.Client(f"etcd://{closed_address}", timeout=0.5) as kv:
        for call in (lambda: kv.get("k"), lambda: kv.put("k", "v"), lambda: kv.watch("k").started()):
            with pytest.raises(Unreachable) as error:
                call()
            assert not error.value.may_have_happened
        assert kv.status()[0]["role"] == "unreachable"


def test_silence_is_doubt() -> None:
    """A member that stands still: reads end in time, and a write says that it may have happened."""
    with OverEtcd(1) as etcd:
        etcd.start()
        with raftkv.Client(etcd.endpoints, timeout=1) as kv:
            kv.put("k", "v", timeout=30)
            etcd.nodes[0].pause()
            began_at = time.monotonic()
            with pytest.raises(RaftKVError) as read:
                kv.get("k")
            assert not read.value.may_have_happened
            with pytest.raises(DeadlineExceeded) as write:
                kv.put("k", "w")
            assert write.value.may_have_happened
            assert time.monotonic() - began_at < 60
            etcd.nodes[0].resume()
            kv.put("k", "x", timeout=30)
            assert kv.get("k", timeout=30) == b"x"


def test_users() -> None:
    with OverEtcd(1) as etcd:
        etcd.start()
        with raftkv.Client(etcd.endpoints) as kv:
            kv.user_add("root", "r")
            kv.role_add("root")
            kv.user_grant_role("root", "root")
            kv.user_add("ann", "a")
            kv.role_add("own")
            kv.role_grant_permission("own", "readwrite", prefix="own/")
            kv.user_grant_role("ann", "own")
            assert kv.role_get("own")[0].kind == "readwrite"
            with pytest.raises(UserNotFound):
                kv.user_get("nobody")
            kv.auth_enable()
        with raftkv.Client(etcd.endpoints, user="ann", password="wrong") as kv, pytest.raises(AuthFailed):
            kv.get("own/k")
        ann = raftkv.Client(etcd.endpoints, user="ann", password="a")
        with ann, pytest.raises(PermissionDenied, match="session=False"):
            ann.put("own/k", "v")
        with raftkv.Client(etcd.endpoints, user="ann", password="a", session=False) as kv:
            kv.put("own/k", "v")
            with pytest.raises(PermissionDenied):
                kv.get("theirs")
        with (
            raftkv.Client(etcd.endpoints, user="root", password="r") as root,
            raftkv.Client(etcd.endpoints, user="ann", password="a") as kv,
        ):
            assert root.auth_status().enabled
            root.role_grant_permission("own", "readwrite", prefix="raftkv-sessions/")
            with kv.watch("own/k") as watch:
                assert kv.put("own/k", "w").revision == next(watch).revision
            with pytest.raises(PermissionDenied), kv.watch("theirs") as watch:
                next(watch)
            with pytest.raises(PermissionDenied):
                kv.wait("theirs", timeout=20)
            root.user_change_password("ann", "b")  # ends her logins
            with pytest.raises(AuthFailed):
                kv.get("own/k")
            root.user_change_password("ann", "a")
            assert kv.get("own/k") == b"w", "logged in anew"


def test_logins_outlive_restarts_and_a_late_start_of_authentication() -> None:
    """After a restart etcd 3.5.1 knows no token, and answers a watch with `permission denied`."""
    with OverEtcd(1) as etcd:
        etcd.start()
        with (
            raftkv.Client(etcd.endpoints, timeout=20) as root,
            raftkv.Client(etcd.endpoints, user="ann", password="a", timeout=20) as ann,
        ):
            ann.put("own/k", "before there are users")
            for name in ("root", "ann"):
                root.user_add(name, name[0])
                root.role_add(name)
                root.user_grant_role(name, name)
            for prefix in ("own/", "raftkv-sessions/"):
                root.role_grant_permission("ann", "readwrite", prefix=prefix)
            root.auth_enable()
            assert ann.get("own/k") == b"before there are users"
            with ann.watch("own/k") as watch:
                assert ann.put("own/k", "1").revision == next(watch).revision
                etcd.nodes[0].kill()
                etcd.nodes[0].start()
                etcd.nodes[0].wait_ready()
                assert ann.put("own/k", "2").revision == next(watch).revision
            with pytest.raises(PermissionDenied), ann.watch("theirs") as watch:
                next(watch)

        async def watch_without_a_call_before() -> None:
            async with raftkv.connect(etcd.endpoints, user="ann", password="a", timeout=20) as kv:
                async with kv.watch("own/k", start_revision=1) as watch:
                    assert (await anext(watch)).key == b"own/k"
                    etcd.nodes[0].kill()
                    etcd.nodes[0].start()
                    await kv.put("own/k", "end")
                    async for event in watch:
                        if event.value == b"end":
                            break
                with pytest.raises(PermissionDenied):
                    async with kv.watch("theirs") as watch:
                        await anext(watch)

        asyncio.run(watch_without_a_call_before())


def test_a_user_with_only_write_permission_revokes_a_lease(make_cluster: StartCluster) -> None:
    """Current releases of etcd, and raftkv, show the keys of a lease only to those who may read them."""
    cluster = make_cluster(size=1, environment=ENVIRONMENT).start()
    with raftkv.Client(cluster.endpoints, timeout=20) as root:
        for name in ("root", "ann"):
            root.user_add(name, name)
            root.role_add(name)
            root.user_grant_role(name, name)
        root.role_grant_permission("ann", "write", prefix="own/")
        root.auth_enable()
    with raftkv.Client(f"etcd://{cluster.endpoints}", user="ann", password="ann", timeout=20, session=False) as ann:
        lease = ann.lease_grant(60)
        ann.put("own/k", "v", lease=lease.id)
        assert ann.lease_revoke(lease.id) == 0
        with pytest.raises(LeaseNotFound):
            ann.lease_revoke(lease.id)


@pytest.mark.long
def test_a_watch_leaves_a_silent_member() -> None:
    """Within 9 s, and the time for a busy machine."""
    with OverEtcd(3) as etcd:
        etcd.start()
        silent = etcd.others(etcd.leader())[0]
        rest = ",".join(node.client_endpoint for node in etcd.others(silent))
        with (
            raftkv.Client(f"etcd://{silent.client_endpoint},{rest}") as kv,
            raftkv.Client(f"etcd://{rest}", timeout=20) as other,
            kv.watch("k") as watch,
        ):
            watch.started()
            silent.pause()
            began_at = time.monotonic()
            other.put("k", "v")
            assert next(watch).value == b"v"
            assert time.monotonic() - began_at < 25
            silent.resume()


async def test_tls(tmp_path: Path) -> None:
    """With a certificate of ours, without one, and by those who do not speak TLS."""
    trustme = pytest.importorskip("trustme")
    authority = trustme.CA()

    def write(name: str, blob: Any) -> str:
        blob.write_to_path(str(tmp_path / name))
        return str(tmp_path / name)

    own, ann = authority.issue_cert("127.0.0.1"), authority.issue_cert("ann@example.com")
    ca = write("ca.pem", authority.cert_pem)
    flags = {
        "cert-file": write("own.pem", own.cert_chain_pems[0]),
        "key-file": write("own-key.pem", own.private_key_pem),
        "trusted-ca-file": ca,
        "client-cert-auth": "true",
    }
    tls = raftkv.Tls(ca, write("ann.pem", ann.cert_chain_pems[0]), write("ann-key.pem", ann.private_key_pem))
    with EtcdCluster(size=1, flags=flags) as etcd:
        etcd.nodes[0].start()
        with raftkv.Client(f"etcds://{etcd.endpoints}", tls=tls) as kv:
            kv.put("k", "v", timeout=60)
            assert kv.get("k") == b"v"
        async with raftkv.connect(f"etcds://{etcd.endpoints}", tls=tls) as too:
            assert await too.increment("n") == 1
        for strange in (
            raftkv.Client(f"etcds://{etcd.endpoints}", tls=raftkv.Tls(ca), timeout=1),
            raftkv.Client(f"etcds://{etcd.endpoints}", timeout=1),
            raftkv.Client(f"etcd://{etcd.endpoints}", timeout=1),
        ):
            with strange, pytest.raises(Unreachable):
                strange.get("k")


def test_the_command_line(one_etcd: OverEtcd) -> None:
    def run(*words):
        code, said, error = raftkv_(one_etcd, *words)
        return code, said + error

    assert run("put", "line", "1") == (0, "OK\n")
    assert run("get", "line") == (0, "1\n")
    assert run("lock", "line", "--", "sh", "-c", "echo under $RAFTKV_LOCK_NAME") == (0, "under line\n")
    code, said = run("pool", "list")
    assert code != 0 and "state machine" in said
    code, said = run("health")
    assert code != 0 and "etcd" in said


def test_the_page_does_what_it_says(one_etcd: OverEtcd) -> None:
    code = re.search(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert code is not None
    exec(compile(code[1].replace("etcd://127.0.0.1:2379", one_etcd.endpoints), str(PAGE), "exec"), {})
    with raftkv.Client(one_etcd.endpoints) as kv:
        assert kv.counter("merges").value() == 1
