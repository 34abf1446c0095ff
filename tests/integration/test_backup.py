"""`raftkv snapshot`: what save fetches, what status finds, and the cluster that restore makes of it."""

import errno
import json
import os
import re
import shutil
import socket
import time
import zlib
from pathlib import Path
from subprocess import CompletedProcess

import pytest

import raftkv
from raftkv.errors import Compacted, NoQuorum, NotLeader
from raftkv.server.store.backup import BackupWriter
from raftkv.wire.protocol import BACKUP_OPEN
from raftkv_jepsen.machines.node import Node
from tests.compatibility.protocols import gateway
from tests.support.in_process import run_in_process
from tests.support.processes.bulk import put_all
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def snapshot(*words):
    done = run_in_process("snapshot", *words, environment={})
    return CompletedProcess(words, done.returncode, done.stdout.decode(), done.stderr.decode())


@pytest.mark.parametrize(("keep", "left"), [("3", 3), ("1", 1), ("3s", 1), ("7200", 1)])
def test_a_small_number_without_a_unit_also_keeps_that_many_backups(shared_cluster, tmp_path, keep, left):
    endpoints = ("--endpoints", shared_cluster.nodes[0].client_endpoint)
    old = [tmp_path / f"raftkv-2026-01-0{day}T000000Z.rkv" for day in (4, 3, 2, 1)]
    assert snapshot("save", str(old[0]), *endpoints).returncode == 0
    for file in old[1:]:
        file.write_bytes(old[0].read_bytes())
    saved = snapshot("save", str(tmp_path), "--keep", keep, *endpoints)
    assert saved.returncode == 0, saved.stderr
    assert [file for file in old if file.exists()] == old[: left - 1]
    assert ("has no unit" in saved.stderr) == (keep in ("3", "1"))


def test_a_folder_of_backups_keeps_the_last_ones(shared_cluster, tmp_path):
    """Old ones are deleted once a new one is whole, and other files stay."""
    node = shared_cluster.nodes[0]
    old, other = tmp_path / "raftkv-2026-01-01T000000Z.rkv", tmp_path / "mine.rkv"
    assert snapshot("save", str(old), "--endpoints", node.client_endpoint).returncode == 0
    other.touch()
    with socket.socket() as nobody:  # it does not listen
        nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        failed = snapshot("save", str(tmp_path), "--keep", "7d", "--timeout", "1", "--endpoints", address)
    assert failed.returncode != 0
    assert sorted(tmp_path.iterdir()) == [other, old]
    began = time.time()
    saved = snapshot("save", str(tmp_path), "--keep", "7d", "--endpoints", node.client_endpoint, "-o", "json")
    assert saved.returncode == 0, saved.stderr
    file = Path(json.loads(saved.stdout)["file"])
    assert sorted(tmp_path.iterdir()) == [other, file]
    assert snapshot("status", str(file)).returncode == 0
    assert began - 1 <= last_backup_at(node) <= time.time() + 1
    refused = snapshot("save", str(tmp_path / "one.rkv"), "--keep", "7d", "--endpoints", node.client_endpoint)
    assert "--keep needs a folder" in refused.stderr


@pytest.mark.parametrize(("owner", "step"), [(BackupWriter, "write"), (os, "fsync"), (os, "rename")])
def test_a_backup_that_was_not_saved_does_not_count(shared_cluster, tmp_path, monkeypatch, owner, step):
    def fail(*arguments):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    node = shared_cluster.nodes[0]
    before = last_backup_at(node)
    with monkeypatch.context() as patches:
        patches.setattr(owner, step, fail)
        failed = snapshot("save", str(tmp_path), "--keep", "7d", "--endpoints", node.client_endpoint)
    assert (failed.returncode, last_backup_at(node), list(tmp_path.iterdir())) == (1, before, [])
    assert snapshot("save", str(tmp_path), "--endpoints", node.client_endpoint).returncode == 0
    assert last_backup_at(node) > before
    assert node.status()["days_since_backup"] == 0


@pytest.mark.parametrize(("files_max", "keep", "left"), [(3, "7d", 0), (1, "7d", 1), (3, "36500d", 3)])
def test_keep_makes_room_on_a_full_volume(shared_cluster, tmp_path, monkeypatch, files_max, keep, left):
    """It deletes neither the last backup nor one that has not expired."""

    def write(writer, data, write=BackupWriter.write):
        if len(list(tmp_path.iterdir())) > files_max:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(writer, data)

    endpoints = ("--endpoints", shared_cluster.nodes[0].client_endpoint)
    old = [tmp_path / f"raftkv-2026-01-0{day}T000000Z.rkv" for day in (3, 2, 1)]
    assert snapshot("save", str(old[0]), *endpoints).returncode == 0
    for file in old[1:]:
        file.write_bytes(old[0].read_bytes())
    monkeypatch.setattr(BackupWriter, "write", write)
    saved = snapshot("save", str(tmp_path), "--keep", keep, *endpoints, "-o", "json")
    if left:
        assert (saved.returncode, sorted(tmp_path.iterdir(), reverse=True)) == (1, old[:left])
        assert "shorten --keep" in saved.stderr
    else:
        (new,) = tmp_path.iterdir()
        assert sorted(json.loads(saved.stdout)["deleted"], reverse=True) == list(map(str, old))
        assert snapshot("status", str(new)).returncode == 0


def test_a_saved_member_becomes_a_new_cluster(real_cluster, tmp_path):
    file, follower = tmp_path / "backup.rkv", real_cluster.followers()[0]
    with raftkv.Client(real_cluster.endpoints) as kv:
        put_all(real_cluster.leader(), ((b"k%d" % number, b"v%d" % number * 100) for number in range(500)))
        kv.delete("k7")
        token = kv.put("lock", "mine").revision
        real_cluster.wait_applied_equal()
        saved = snapshot("save", str(file), "--endpoints", follower.client_endpoint, "-o", "json")
        assert saved.returncode == 0, saved.stderr
        assert json.loads(saved.stdout)["revision"] == token, "everything acknowledged before is in it"
        kv.put("later", "not in it")
    looked = snapshot("status", str(file), "-o", "json")
    assert looked.returncode == 0, looked.stderr
    found = json.loads(looked.stdout)
    assert (found["revision"], found["records"], found["members"]) == (token, 500, ["n1", "n2", "n3"])
    for node in real_cluster.nodes:
        node.kill()

    node = real_cluster.add_node("r1", join="")
    del node.flags["join"]
    node.cluster_name = "second"
    made = snapshot(
        "restore",
        str(file),
        "--data-dir",
        str(node.data_directory),
        "--name",
        "r1",
        "--cluster-name",
        "second",
        "-o",
        "json",
    )
    assert made.returncode == 0, made.stderr
    assert json.loads(made.stdout)["source_cluster_name"] == found["cluster_name"] != "second"
    first_revision = json.loads(made.stdout)["revision"]
    assert first_revision > token + 10**9
    real_cluster.nodes[:] = [node]
    real_cluster.cluster_name = "second"
    node.start()
    node.wait_ready()
    with raftkv.Client(node.client_endpoint) as kv:
        assert kv.range(prefix="k", count_only=True).count == 499
        assert kv.get("later") is None
        with pytest.raises(Compacted):
            kv.range("lock", revision=token)
        assert kv.put("lock", "again").revision == first_revision + 1
    assert node.status()["cluster_id"] != found["cluster_id"]
    second = real_cluster.add_node("r2", join=node.client_endpoint)
    second.start()
    second.wait_ready()
    wait_until(lambda: all_vote(node), "r2 to vote", deadline_s=20)
    real_cluster.wait_applied_equal()


def test_a_restore_reuses_no_lease_or_token_of_an_earlier_cluster(make_cluster, tmp_path):
    """The same file is restored twice, and the data of the first restore is gone by then."""
    cluster = make_cluster(size=1).start()
    (node,), file = cluster.nodes, str(tmp_path / "backup.rkv")

    def renewed_s(lease_id):
        """As a client of etcd sees it."""
        answer = json.loads(gateway(node.client_endpoint, "lease/keepalive", {"ID": lease_id}))
        return int(answer["result"].get("TTL", 0))

    with raftkv.Client(node.client_endpoint) as kv:
        saved = kv.lease_grant(600).id
        tokens = [kv.put("lock", "held", lease=saved).revision]
    assert snapshot("save", file, "--endpoints", node.client_endpoint).returncode == 0
    leases = [saved]
    for _ in range(2):
        node.kill()
        shutil.rmtree(node.data_directory)
        assert snapshot("restore", file, "--data-dir", str(node.data_directory), "--name", node.name).returncode == 0
        cluster.start()
        with raftkv.Client(node.client_endpoint) as kv:
            new = kv.lease_grant(600).id
            assert [renewed_s(lease_id) for lease_id in (*leases, new)] == [0] * len(leases) + [600]
            assert kv.get("lock") == b"held", "others wait for its TTL, within which the holder stops"
            leases.append(new)
            tokens.append(kv.put("token", "").revision)
    assert tokens == sorted(set(tokens))


def test_without_a_quorum_there_is_only_a_stale_backup(real_cluster, tmp_path):
    behind, ahead = real_cluster.followers()
    leader, folder = real_cluster.leader(), tmp_path / "backups"
    folder.mkdir()
    behind.kill()
    with raftkv.Client(leader.client_endpoint) as kv:
        revision = kv.put("missed", "by one").revision
    old, endpoints = folder / "raftkv-2026-01-01T000000Z.rkv", f"{behind.client_endpoint},{ahead.client_endpoint}"
    saved = json.loads(snapshot("save", str(old), "--endpoints", endpoints, "-o", "json").stdout)
    assert (saved["endpoint"], saved["revision"], saved["stale"]) == (ahead.client_endpoint, revision, False)
    counted = last_backup_at(ahead)

    leader.kill()
    refused = snapshot("save", str(folder), "--keep", "7d", "--endpoints", endpoints, "--timeout", "3")
    assert (refused.returncode, list(folder.iterdir())) == (4, [old]), refused.stderr
    assert "--stale" in refused.stderr
    with ahead.connect() as connection, pytest.raises((NoQuorum, NotLeader)):
        connection.call([BACKUP_OPEN, {}])
    stale = snapshot("save", str(folder), "--stale", "--endpoints", endpoints, "-o", "json")
    saved = json.loads(stale.stdout)
    assert (saved["revision"], saved["stale"]) == (revision, True) and saved["file"].endswith("-stale.rkv")
    assert "no quorum has confirmed" in stale.stderr
    assert snapshot("status", saved["file"]).returncode == 0
    assert last_backup_at(ahead) == counted


def last_backup_at(node):
    page = node.http_get("/metrics")[1]
    return float(re.search(r"^raftkv_last_backup_timestamp_seconds (\S+)$", page, re.MULTILINE)[1])


def all_vote(node: Node) -> bool:
    with raftkv.Client(node.client_endpoint) as kv:
        return [member.voter for member in kv.members()] == [True, True]


async def test_the_asyncio_client_fetches_one_too(healthy, tmp_path):
    parts: list[bytes] = []
    async with raftkv.connect(healthy.nodes[1].client_endpoint) as kv:
        await kv.put("big", b"v" * 1_000_000)
        healthy.wait_applied_equal()
        made = await kv.backup(parts.append)
    data = b"".join(parts)
    assert (len(data), zlib.crc32(data)) == (made["size_bytes"], made["checksum"])
    assert len(parts) > 1
    file = tmp_path / "backup.rkv"
    # The second is what the last release wrote, and the third is cut.
    for content, code, warning in ((data, 0, ""), (data[:-48], 0, "no checksum"), (data[: -48 - 4096], 1, "truncated")):
        file.write_bytes(content)
        shown = snapshot("status", str(file))
        assert (shown.returncode, warning in shown.stderr, bool(shown.stderr)) == (code, True, bool(warning))


def test_a_backup_through_a_pipe(healthy, tmp_path):
    saved = run_in_process("snapshot", "save", "-", "--endpoints", healthy.nodes[0].client_endpoint, environment={})
    assert (saved.returncode, saved.stderr) == (0, b"")
    file = tmp_path / "backup.rkv"
    file.write_bytes(saved.stdout)
    assert snapshot("status", str(file)).returncode == 0


def test_a_damaged_backup_or_an_existing_target_is_refused_in_one_line(healthy, tmp_path, closed_address):
    file = tmp_path / "backup.rkv"
    endpoint = healthy.nodes[0].client_endpoint
    assert snapshot("save", str(file), "--endpoints", endpoint).returncode == 0
    again = snapshot("save", str(file), "--endpoints", endpoint)
    both = snapshot("save", str(tmp_path), "--stale", "--keep", "7d", "--endpoints", endpoint)
    nobody = snapshot("save", str(tmp_path / "c"), "--endpoints", closed_address, "--timeout", "1")
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    flipped, short = tmp_path / "flipped", tmp_path / "short"
    flipped.write_bytes(data)
    short.write_bytes(file.read_bytes()[:-1])
    full = tmp_path / "full"
    full.mkdir()
    (full / "something").touch()
    for done, code, text in (
        (again, 2, "exists already"),
        (snapshot("save", str(file), "--without-users"), 2, "not an option of save, but of restore"),
        (snapshot("save", ""), 2, "FILE is empty"),
        (both, 2, "--stale and --keep exclude each other"),
        (nobody, 4, "connection refused"),
        (snapshot("status", str(flipped)), 1, "is damaged"),
        (snapshot("status", str(short)), 1, "truncated"),
        (snapshot("status", str(tmp_path / "none")), 1, "there is no file"),
        (snapshot("restore", str(flipped), "--data-dir", str(tmp_path / "d"), "--name", "x"), 1, "is damaged"),
        (snapshot("restore", str(file), "--data-dir", str(full), "--name", "x"), 2, "is not empty"),
        (snapshot("restore", str(file), "--name", "x"), 2, "needs --data-dir"),
        (snapshot("sav", "x"), 2, "did you mean save?: save, status, restore"),
    ):
        assert done.returncode == code, (text, done.stderr)
        assert text in done.stderr
        assert len(done.stderr.splitlines()) == 1
    assert not (tmp_path / "d").exists()
    assert not list(tmp_path.glob("*.part"))
