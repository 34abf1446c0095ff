"""Pieces of log files: which ones are read, and which ones a worker sends."""

import asyncio
import json
import os

import pytest

from raftkv.jobs.fleet import log_files
from raftkv.jobs.fleet.log_files import Piece, Wanted, read_piece
from raftkv.jobs.fleet.log_transfer import LogServer, LogUnavailable, fetch_piece
from raftkv.jobs.storage.keys import LogKeys
from raftkv.testing import Cluster
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM

NAME = "a.1.7.log"


@pytest.mark.parametrize("text", [b"", b"\n", b"one", b"one\ntwo\n", b"one\n\n\nfour is long\nfive"])
def test_the_last_lines_are_those_of_tail(tmp_path, monkeypatch, text):
    monkeypatch.setattr(log_files, "PIECE_BYTES", 3)
    (tmp_path / NAME).write_bytes(text)
    lines = text.splitlines(keepends=True)
    for count in range(7):
        piece = read_piece(str(tmp_path / NAME), Wanted(lines=count))
        assert text[piece.offset :] == b"".join(lines[max(len(lines) - count, 0) :])
        assert (piece.data, piece.skipped_bytes) == (text[piece.offset :][:3], 0)


def test_a_span_leaves_out_the_beginning_and_a_truncated_file_begins_again(tmp_path):
    (tmp_path / NAME).write_bytes(b"0123456\n89")
    path = str(tmp_path / NAME)
    assert read_piece(path, Wanted(2, span_bytes=3)) == Piece(7, b"\n89", 10, 5)
    assert read_piece(path, Wanted(lines=1, span_bytes=4)) == Piece(8, b"89", 10, 0)
    assert read_piece(path, Wanted(lines=2, span_bytes=4)) == Piece(6, b"6\n89", 10, 6)
    assert read_piece(path, Wanted(11)).offset == 0


@pytest.fixture
async def served(tmp_path):
    """A client, the directory from which machine `m` serves queue `q`, and the paths that it still writes."""
    cluster, directory, written = Cluster(upkeep=False), tmp_path / "q", set()
    directory.mkdir()
    kv = cluster.connect()
    serving = asyncio.create_task(LogServer(kv, "m", written).serve(b"q/", str(directory)))
    yield kv, directory, written
    assert not serving.done()
    serving.cancel()
    await asyncio.gather(serving, return_exceptions=True)
    cluster.close()


async def test_a_piece_comes_from_the_worker_and_leaves_nothing_in_the_cluster(served):
    kv, directory, _ = served
    (directory / NAME).write_bytes(data := os.urandom(log_files.PIECE_BYTES + 5))
    log = {"machine": "m", "path": f"/elsewhere/{NAME}"}
    first = await fetch_piece(kv, b"q/", log, Wanted())
    assert first.data + (await fetch_piece(kv, b"q/", log, Wanted(first.end))).data == data
    assert (await kv.get_prefix("q/"), await kv.leases()) == ([], [])


async def test_a_worker_waits_for_the_output_of_a_running_job(served):
    kv, directory, written = served
    (directory / NAME).write_bytes(b"old\n")
    written.add(str(directory / NAME))
    log = {"machine": "m", "path": NAME}
    fetching = asyncio.create_task(fetch_piece(kv, b"q/", log, Wanted(4), waits=True))
    assert not (await asyncio.wait([fetching], timeout=0.05))[0]
    (directory / NAME).write_bytes(b"old\nnew\n")
    assert (await fetching).data == b"new\n"


async def test_a_worker_serves_nothing_but_the_logs_of_the_queue(served, tmp_path):
    kv, directory, _ = served
    (tmp_path / NAME).write_text("secret")
    (directory / "notes.txt").write_text("secret")
    (directory / "link.1.7.log").symlink_to(tmp_path / NAME)
    os.mkfifo(directory / "pipe.1.7.log")
    for name in ("notes.txt", "link.1.7.log", "pipe.1.7.log", str(tmp_path / NAME)):
        with pytest.raises(LogUnavailable, match="m cannot read it"):
            await fetch_piece(kv, b"q/", {"machine": "m", "path": name}, Wanted())
    keys, fields = LogKeys(b"q/"), {"name": NAME, "waits": False, **Wanted()._asdict()}
    forged = [{"name": f"../{NAME}"}, {"name": str(tmp_path / NAME)}, {"offset": -1}, {"name": "\ud800.1.7.log"}]
    for value in ("", "[" * 5000, *(json.dumps(fields | each) for each in forged)):
        lease = (await kv.lease_grant(60)).id
        await kv.put(keys.request("m", lease), value, lease=lease)
        await kv.wait_for([keys.answer(lease)], timeout=10)
        assert [*json.loads(await kv.get(keys.answer(lease)))] == ["problem"]


async def test_a_machine_without_a_worker_is_said_to_be_down(served):
    with pytest.raises(LogUnavailable, match="other is down"):
        await fetch_piece(served[0], b"q/", {"machine": "other", "path": NAME}, Wanted())


async def test_a_full_cluster_is_named_as_the_reason():
    cluster = Cluster(upkeep=False)
    try:
        cluster.answer([ALARM, 0, 1, NOSPACE, True])
        with pytest.raises(LogUnavailable, match="the cluster is too full"):
            await fetch_piece(cluster.connect(), b"q/", {"machine": "m", "path": NAME}, Wanted())
    finally:
        cluster.close()
