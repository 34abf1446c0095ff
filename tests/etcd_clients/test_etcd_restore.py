"""`raftkv snapshot restore` of files that a real etcd wrote: both then give the same answers. Damage is refused."""

import json
import os
import re
import shutil
import signal
import struct
from contextlib import ExitStack, closing
from dataclasses import replace
from random import Random
from unittest import mock

import grpc
import pytest

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS, MIB
from raftkv.errors import Corruption, RaftKVError
from raftkv.server.storage.etcd_file.bbolt import BboltFile
from raftkv.server.storage.recovery import restore
from raftkv.server.storage.restore_sources import open_etcd_file
from raftkv.server.store.new_cluster import REVISION_STEP
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SmallDisk
from raftkv_jepsen.machines.etcd_program import binary
from raftkv_jepsen.machines.process import run_raftkv
from tests.differential.compare import comparable
from tests.differential.real import Etcd, EtcdWatch, rpc_range
from tests.differential.stories import (
    COMPACT,
    DELETE,
    GRANT,
    KEEP_ALIVE,
    LEASE_IDS,
    LEASES,
    PUT,
    RANGE,
    TIME_TO_LIVE,
    TXN,
    StoryGenerator,
)
from tests.support.etcd import EtcdCluster

from .etcdctl import Etcdctl

pytestmark = pytest.mark.integration

QUICK = {"bcrypt-cost": "4", "heartbeat-interval": "10", "election-timeout": "100"}
END = b"the last key"


class Api:
    """etcd's API of either server."""

    def __init__(self, endpoint):
        self.channel = grpc.insecure_channel(endpoint, [("grpc.max_receive_message_length", 64 * MIB)])

    def close(self):
        self.channel.close()

    def __call__(self, method, request):
        assert method is not KEEP_ALIVE, "it is a stream"
        call = self.channel.unary_unary(method.path, method.request.SerializeToString, method.response_type.FromString)
        try:
            return comparable(request, call(request, timeout=60))
        except grpc.RpcError as error:
            return Status(error.code().value[0], error.details())

    def events(self, start, last):
        """All events from a revision on, with the versions before them."""
        create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=start, prev_kv=True)
        call = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch", rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString
        )
        with closing(EtcdWatch(call(iter([rpc.WatchRequest(create_request=create)]), timeout=60))) as watch:
            return watch.read_until(last)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def start_etcd(stack):
    def start(**flags):
        flags = {**QUICK, "log-level": "info", **flags}  # `stop` reads the log
        return stack.enter_context(EtcdCluster(size=1, flags=flags)).start().nodes[0]

    return start


@pytest.fixture
def target(stack):
    """One member of raftkv, not started."""
    return stack.enter_context(Cluster(ClusterOptions(size=1)))


@pytest.fixture
def api(stack):
    return lambda node: stack.enter_context(closing(Api(node.client_endpoint)))


def save(endpoint, path, *flags):
    Etcdctl(endpoint, *flags)("snapshot", "save", str(path))
    return path


def stop(etcd):
    """Returns its database. etcd serves clients before it handles SIGTERM, which until then kills it."""
    etcd.process.wait_logged("notifying init daemon")
    etcd.process.send(signal.SIGTERM)
    etcd.process.wait_exit(60)
    return etcd.data_directory / "member" / "snap" / "db"


def run_restore(file, directory, *flags):
    words = ("snapshot", "restore", str(file), "--data-dir", str(directory), "--name", "n1", "--cluster-name", "test")
    return run_raftkv(*words, *flags)


def restored(file, target, *flags):
    """Starts the member. Returns what the command has said."""
    done = run_restore(file, target["n1"].data_directory, "-o", "json", *flags)
    assert done.returncode == 0, done.stderr
    target.start()
    return json.loads(done.stdout), done.stderr.decode()


def story_of(seed):
    """Without leases that could expire meanwhile, or whose id the server draws."""
    return [
        (method, request)
        for method, request in StoryGenerator(seed).story(300)
        if method not in (None, KEEP_ALIVE) and (method is not GRANT or (request.ID and request.TTL in (1000, 7777)))
    ]


def assert_same_answers(real, ours):
    last = real(PUT, rpc.PutRequest(key=END)).header.revision
    assert ours(PUT, rpc.PutRequest(key=END)).header.revision == last
    readable = []
    for revision in range(1, last + 2):
        answer = real(RANGE, rpc_range(revision=revision))
        assert ours(RANGE, rpc_range(revision=revision)) == answer, revision
        readable += [] if isinstance(answer, Status) else [revision]
    # etcd 3.5.1 loses a deletion at the compacted revision itself, in its own time.
    for start in readable[1 :: max(1, len(readable) // 3)]:
        assert ours.events(start, last) == real.events(start, last), start
    assert ours(LEASES, rpc.LeaseLeasesRequest()) == real(LEASES, rpc.LeaseLeasesRequest())
    for request in (rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=True) for lease_id in LEASE_IDS):
        assert ours(TIME_TO_LIVE, request) == real(TIME_TO_LIVE, request)
    # With a key more than the story has, etcd would sort equal values in another order.
    assert ours(DELETE, rpc.DeleteRangeRequest(key=END)) == real(DELETE, rpc.DeleteRangeRequest(key=END))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))])
def test_both_give_the_same_answers_and_go_on_alike(start_etcd, target, api, tmp_path, seed):
    # The file of a stopped member is from a second etcd, because a restart makes etcd 3.5.1 forget negative lease ids.
    etcds, story = [start_etcd() for _ in range(1 + seed % 2)], story_of(seed)
    (real, *others), half = map(api, etcds), len(story) // 2
    for method, request in story[:half]:
        for each in (real, *others) if method is not COMPACT or seed % 3 != 2 else ():
            each(method, request)
    file = stop(etcds[1]) if others else save(etcds[0].client_endpoint, tmp_path / "etcd.db")
    small_commits = replace(DEFAULT_LIMITS, commit_bytes=4000)
    restore(file, target["n1"].data_directory, name="n1", cluster_name="test", limits=small_commits)
    ours = api(target.start()["n1"])
    assert_same_answers(real, ours)
    for method, request in story[half:]:
        assert ours(method, request) == real(method, request), request
    assert_same_answers(real, ours)


@pytest.mark.long
def test_users_keep_their_passwords_and_rights_on_a_member_that_joins(start_etcd, target, tmp_path):
    etcd, long_password = start_etcd(), "ü" * 50
    ctl = Etcdctl(etcd.client_endpoint)
    for words in (
        *("user add root:secret", "user grant-role root root", "user add certified --no-password"),
        *(f"user add anna:{long_password}", "role add team", "user grant-role anna team"),
        *("role grant-permission team readwrite team/ --prefix", "role grant-permission team read a b"),
        *("put team/1 x", "put other y", "auth enable"),
    ):
        ctl(*words.split())
    file = save(etcd.client_endpoint, tmp_path / "etcd.db", "--user=root:secret")
    restored(file, target)
    joined = target.add_node("n2", join=target.endpoints, environment={"RAFTKV_JOIN_USER": "root:secret"})
    joined.start()
    joined.wait_ready()

    real, ours = (Etcdctl(node.client_endpoint, "--user=root:secret") for node in (etcd, joined))
    for words in ("user list", "user get anna --detail", "role list", "role get team", "auth status"):
        assert ours(*words.split()) == real(*words.split())
    anna = Etcdctl(joined.client_endpoint, f"--user=anna:{long_password}")
    assert anna("get", "team/1") == "team/1\nx\n"
    assert "permission denied" in anna.refused("get", "other")
    for login in ("anna:wrong", "certified:any"):
        assert b"authentication failed" in Etcdctl(joined.client_endpoint, f"--user={login}").run("get", "a").stderr
    ours("user", "passwd", "anna", "--interactive=false", given="new\n")
    assert b"authentication failed" in anna.run("get", "team/1").stderr
    assert Etcdctl(joined.client_endpoint, "--user=anna:new")("get", "team/1") == "team/1\nx\n"

    assert run_restore(file, tmp_path / "open", "--without-users").returncode == 0


@pytest.mark.long
def test_the_cluster_gets_limits_with_which_the_data_can_be_written_again(start_etcd, target, api, tmp_path):
    etcd = start_etcd(**{"max-request-bytes": str(8 * MIB), "max-txn-ops": "1000"})
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"%d" % number)) for number in range(300)]
    writes = [
        (PUT, rpc.PutRequest(key=b"k" * 20_000)),
        (PUT, rpc.PutRequest(key=b"large", value=Random(0).randbytes(5 * MIB))),
        (TXN, rpc.TxnRequest(success=puts)),
    ]
    real = api(etcd)
    assert not any(isinstance(real(*write), Status) for write in writes)
    document, _ = restored(save(etcd.client_endpoint, tmp_path / "etcd.db"), target)
    assert set(document["limits_raised"]) == {
        *("key_bytes_max", "value_bytes_max", "request_bytes_max", "txn_operations_max")
    }
    joined = target.add_node("n2", join=target.endpoints)
    joined.start()
    joined.wait_ready()
    ours = api(joined)
    for write in writes:
        assert ours(*write) == real(*write)
    assert ours(RANGE, rpc.RangeRequest(key=b"large")) == real(RANGE, rpc.RangeRequest(key=b"large"))

    real(PUT, rpc.PutRequest(key=b"\x1b" * 70_000))
    done = run_restore(save(etcd.client_endpoint, tmp_path / "long.db"), tmp_path / "refused")
    assert done.returncode == 1 and b"has or had a key of 70000 bytes" in done.stderr and b"\x1b" not in done.stderr
    assert not (tmp_path / "refused").exists()


def test_an_empty_etcd_and_one_that_runs(start_etcd, target, api):
    etcd = start_etcd()
    done = run_restore(etcd.data_directory / "member/snap/db", target["n1"].data_directory)
    assert done.returncode == 1 and b"belongs to an etcd that is running" in done.stderr
    document, warnings = restored(stop(etcd), target)
    assert (document["revision"], document["source_cluster_name"]) == (1, None) and "no checksum" in warnings
    assert api(target["n1"])(PUT, rpc.PutRequest(key=b"a")).header.revision == 2


def test_the_slips_of_a_move_are_named(start_etcd):
    etcd = start_etcd()
    said = run_raftkv("export", "--endpoints", etcd.client_endpoint, "--timeout", "1").stderr
    assert b"write etcd:// in front of the endpoints" in said
    etcd.kill()
    assert b"etcd's file member/snap/db" in run_raftkv("snapshot", "status", str(etcd.data_directory)).stderr
    file = etcd.data_directory / "member/snap/db"
    assert b"this etcd was killed" in run_raftkv("snapshot", "status", str(file)).stderr
    etcd.start()
    etcd.wait_ready()
    assert b"killed" not in run_raftkv("snapshot", "status", str(stop(etcd))).stderr


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory):
    """With branches, values that cover several pages, a lease, and a deletion at the compacted revision 402."""
    if binary() is None:
        pytest.skip("etcd is not installed")
    with Etcd() as etcd:
        etcd.call(GRANT, rpc.LeaseGrantRequest(ID=7, TTL=1000))
        for number in range(400):
            value = b"v" * (9000 if number % 100 == 50 else 20)
            etcd.call(PUT, rpc.PutRequest(key=b"key/%d" % (number % 200), value=value, lease=7 * (number % 2)))
        etcd.call(DELETE, rpc.DeleteRangeRequest(key=b"key/0"))
        etcd.call(COMPACT, rpc.CompactionRequest(revision=402, physical=True))
        return save(etcd.endpoint, tmp_path_factory.mktemp("snapshot") / "etcd.db")


def test_status_describes_it_and_its_revision_is_that_of_the_compaction(snapshot):
    document = json.loads(run_raftkv("snapshot", "status", str(snapshot), "-o", "json").stdout)
    expected = {"written_by": "etcd", "revision": 402, "compact_revision": 402, "leases": 1, "members": ["n1"]}
    assert document.items() >= expected.items()


def test_an_older_snapshot_gives_out_no_revision_again(snapshot, target, api):
    document, _ = restored(snapshot, target, "--raise-revision")
    assert document["revision"] > 402 + REVISION_STEP
    ours = api(target["n1"])
    assert ours(RANGE, rpc_range(count_only=True)).count == 199
    assert "compacted" in ours(RANGE, rpc_range(revision=402))[1]


@pytest.mark.long
def test_the_revision_is_kept_unless_the_replaced_data_has_a_higher_one(snapshot, tmp_path):
    def revision_after(*flags):
        place = ("--data-dir", str(tmp_path / "n1"), "--name", "n1", "--replace", "-o", "json")
        return json.loads(run_raftkv("snapshot", "restore", str(snapshot), *place, *flags).stdout)["revision"]

    assert [revision_after(), revision_after()] == [402, 402]
    assert revision_after("--raise-revision") < revision_after()


def test_a_restore_that_was_killed_can_run_again(snapshot, tmp_path):
    (tmp_path / "building.tmp" / "store").mkdir(parents=True)
    (tmp_path / "building.tmp" / "store" / "store.lmdb").write_bytes(b"half")
    assert restore(snapshot, tmp_path, name="n1", cluster_name=None, limits=DEFAULT_LIMITS).revision == 402


def with_records(monkeypatch, name, change):
    """Makes each file of etcd seem to have `change(records)` in one bucket. No etcd 3.5.1 writes such files."""
    items = BboltFile.items

    def changed_items(file, bucket):
        return change(list(items(file, bucket))) if bucket == name else items(file, bucket)

    monkeypatch.setattr(BboltFile, "items", changed_items)


def test_keys_whose_lease_etcd_has_lost_stay(snapshot, target, monkeypatch):
    with_records(monkeypatch, b"lease", lambda _: [])
    done = restore(snapshot, target["n1"].data_directory, name="n1", cluster_name="test", limits=DEFAULT_LIMITS)
    assert ["1 leases that etcd had lost, the first of them 7" in note for note in done.notes] == [True]
    with raftkv.Client(target.start().endpoints) as kv:
        lease = kv.lease_ttl(7, keys=True)
        assert len(lease.keys) == 100 and lease.remaining > 100 * 365 * 86_400
        kv.lease_revoke(7)
        assert kv.count("key/") == 99


def test_a_file_with_a_bumped_revision_goes_on_at_that_revision(snapshot, target, api, monkeypatch):
    """`etcdutl snapshot restore --bump-revision 1000 --mark-compacted` adds an empty record, and compacts there."""
    bumped = struct.pack(">QcQ", 1402, b"_", 0)
    with_records(monkeypatch, b"key", lambda records: [*records, (bumped, b"")])
    with_records(monkeypatch, b"meta", lambda records: [*records, (b"scheduledCompactRev", bumped)])
    restore(snapshot, target["n1"].data_directory, name="n1", cluster_name="test", limits=DEFAULT_LIMITS)
    ours = api(target.start()["n1"])
    assert ours(RANGE, rpc_range(count_only=True)).count == 199
    assert "compacted" in ours(RANGE, rpc_range(revision=402))[1]
    assert ours(PUT, rpc.PutRequest(key=b"a")).header.revision == 1403


def test_a_disk_that_fills_at_any_step_of_the_restore_keeps_the_old_data(snapshot, target, api, stack, tmp_path):
    try:
        disk = SmallDisk(tmp_path / "disk", 16 * MIB)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no small disk: {error}")
    stack.callback(disk.unmount)
    directory = disk.path / "data"
    assert run_restore(snapshot, directory).returncode == 0

    def files():
        """Without lock files and the empty file that is reserved for the log."""
        found = (file for file in directory.rglob("*") if file.is_file() and not re.search("(?i)lock|tmp", file.name))
        return {file: file.read_bytes() for file in found}

    before, filler = files(), disk.path / "filler"
    disk.fill()
    size_bytes = filler.stat().st_size
    for free_kib in range(0, 4096, 128):
        os.truncate(filler, size_bytes - free_kib * 1024)
        if (done := run_restore(snapshot, directory, "--replace")).returncode == 0:
            break
        assert (done.returncode, len(done.stderr.splitlines())) == (1, 1), done.stderr
        assert re.search(rb"disk is full|[Nn]o space", done.stderr), done.stderr
        assert files() == before
    assert free_kib and done.returncode == 0, "it fails at first, and succeeds with enough room"
    target["n1"].data_directory = shutil.copytree(directory, tmp_path / "larger disk")
    assert api(target.start()["n1"])(RANGE, rpc_range(count_only=True)).count == 199


@pytest.mark.long
def test_a_million_keys(start_etcd, target, api, tmp_path):
    etcd = start_etcd(**{"max-request-bytes": str(8 * MIB), "max-txn-ops": "5000"})
    real = api(etcd)
    for first in range(0, 1_000_000, 5000):
        pairs = (rpc.PutRequest(key=b"key/%07d" % n, value=b"%100d" % n) for n in range(first, first + 5000))
        assert real(TXN, rpc.TxnRequest(success=[rpc.RequestOp(request_put=pair) for pair in pairs])).succeeded
    file = save(etcd.client_endpoint, tmp_path / "etcd.db")
    restore(file, target["n1"].data_directory, name="n1", cluster_name="test", limits=DEFAULT_LIMITS)
    ours = api(target.start()["n1"])
    assert ours(RANGE, rpc_range(count_only=True)).count == 1_000_000
    for first in range(0, 1_000_000, 99_900):
        page = rpc.RangeRequest(key=b"key/%07d" % first, range_end=b"key/%07d" % (first + 1000))
        assert ours(RANGE, page) == real(RANGE, page)


@pytest.mark.parametrize("damage", ["bit", "checksum", "last byte", "half", "pages", "first page", "no meta"])
def test_a_damaged_file_is_refused_and_leaves_nothing(snapshot, tmp_path, damage):
    data = snapshot.read_bytes()
    middle = len(data) // 8192 * 4096

    def flipped(data, at):
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

    file = tmp_path / "damaged.db"
    file.write_bytes(
        {
            "bit": flipped(data, middle + 2000),
            "checksum": flipped(data, len(data) - 1),
            "last byte": data[:-1],
            "half": data[: middle + 32],
            "pages": data[:middle],
            "first page": data[:512],
            "no meta": flipped(data[:-32], 4096 + 40),
        }[damage]
    )
    with pytest.raises(Corruption, match="is a file of etcd, but is damaged"):
        restore(file, tmp_path / "new", name="n1", cluster_name=None, limits=DEFAULT_LIMITS)
    assert list(tmp_path.iterdir()) == [file]


def test_without_a_checksum_a_branch_to_an_outdated_page_is_refused(snapshot, tmp_path):
    """As a free page from before the compaction would, the first leaf begins with an earlier revision."""
    data, file = snapshot.read_bytes()[:-32], tmp_path / "db"
    first, earlier = (struct.pack(">QcQ", revision, b"_", 0) for revision in (203, 3))
    pages = [data[start : start + 4096] for start in range(0, len(data), 4096)]
    is_leaf = struct.pack("<H", 2)
    file.write_bytes(b"".join(page.replace(first, earlier) if page[8:10] == is_leaf else page for page in pages))
    with pytest.raises(Corruption, match="does not begin with the key that leads to it"), open_etcd_file(file):
        pass


def without_earlier_versions_of_pages(file):
    """The file's bytes, with zeros for each free page that begins with the same key as a page in use.

    A branch to such a page gives a valid file of other content, so no reader can notice it. How many there are depends
    on when etcd has committed.
    """
    with (
        mock.patch.object(BboltFile, "_page", autospec=True, side_effect=BboltFile._page) as read,
        open_etcd_file(file),
    ):
        in_use = {call.args[1] for call in read.call_args_list}
    data, first_keys = bytearray(file.read_bytes()), {}
    for number in range(2, len(data) // 4096):
        stated, kind, _, _, *element = struct.unpack_from("<QHHIIII", data, number * 4096)
        if stated == number and kind in (1, 2):  # a branch, a leaf
            offset, key_bytes = element[kind - 1 : kind + 1]
            start = number * 4096 + 16 + offset
            first_keys[number] = bytes(data[start : start + key_bytes])
    used_keys = {first_keys[number] for number in in_use}
    for number in first_keys.keys() - in_use:
        if first_keys[number] in used_keys:
            data[number * 4096 : (number + 1) * 4096] = bytes(4096)
    return bytes(data)


@pytest.mark.parametrize("flips", [150, pytest.param(5000, marks=pytest.mark.long)])
def test_without_a_checksum_a_flipped_bit_is_refused_or_loses_no_key(snapshot, tmp_path, flips):
    """A changed key or value cannot be noticed. The bits are in the headers of pages and elements."""
    file, random = tmp_path / "db", Random(0)
    file.write_bytes(snapshot.read_bytes()[:-32])
    with open_etcd_file(file) as etcd:
        count, refused = etcd.events_count, 0
    data = without_earlier_versions_of_pages(file)
    file.write_bytes(data)
    with open_etcd_file(file) as etcd:
        assert etcd.events_count == count
    for _ in range(flips):
        damaged = bytearray(data)
        damaged[random.randrange(0, len(data), 4096) + random.randrange(20, 80)] ^= 1 << random.randrange(8)
        damaged[random.randrange(0, len(data), 4096) + random.randrange(16)] ^= 1 << random.randrange(8)
        file.write_bytes(damaged)
        try:
            with open_etcd_file(file) as etcd:
                assert etcd.events_count == count
        except RaftKVError:
            refused += 1
    assert refused > flips // 10
