"""`Lock.publish` applies each input once, wherever it is interrupted."""

import asyncio
import errno
import fcntl
import os
import random
import shutil
import stat
import tempfile
import threading
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

import raftkv
from raftkv.common import file_trees
from raftkv.errors import InvalidRequest, LockLost, OutcomeUnknown, PreconditionFailed
from raftkv.locks import pointer


class Killed(BaseException):
    pass


@pytest.mark.parametrize("seed", range(3))
def test_each_input_counts_once_after_a_fault_at_each_step(raftkv_cluster, tmp_path, monkeypatch, seed):
    steps = ("before read", "after read", "merge", "sync", "before publish", "after publish")
    faults = [(step, kind) for step in steps for kind in ("kill", "break")] + [("after publish", "no answer")]
    random.Random(seed).shuffle(faults)
    pending = {}
    while_valid = pointer.while_valid

    def reach(step):
        match pending.pop(step, None):
            case "kill":
                raise Killed
            case "no answer":
                raise OutcomeUnknown("no answer")
            case "break":
                kv.delete(lock.key)

    def interrupted(client, held, what, attempt):
        async def request():
            reach(f"before {what.split()[0]}")
            result = await attempt()
            reach(f"after {what.split()[0]}")
            return result

        return while_valid(client, held, what, request)

    def add(old, new):
        Path(new).write_text("partial")
        reach("merge")
        Path(new).write_text(f"{Path(old).read_text() if old else ''} {number}")

    monkeypatch.setattr(pointer, "while_valid", interrupted)
    monkeypatch.setattr(os, "fsync", lambda _: reach("sync"))
    with raftkv.Client() as kv:
        for number, (step, kind) in enumerate(faults):
            pending[step] = kind
            before = kv.get("total")
            with suppress(Killed, LockLost), kv.lock("a") as lock:
                lock.publish("total", add, folder=tmp_path, once=f"merged/{number}")
            assert not pending
            assert (kv.get("total") != before) == (step == "after publish")
            with kv.lock("a") as lock:
                path = lock.publish("total", add, folder=tmp_path, once=f"merged/{number}")
            assert list(map(int, Path(path).read_text().split())) == list(range(number + 1))


@pytest.mark.parametrize("files", [[""], ["config", "shards/0"]], ids=["file", "folder"])
def test_the_result_and_its_name_are_durable_before_the_pointer_moves(raftkv_cluster, tmp_path, monkeypatch, files):
    """A name is durable only once its folder is synced. Otherwise a power failure leaves a pointer to nothing."""
    synced = set()

    def save(old, new):
        for name in files:
            Path(new, name).parent.mkdir(parents=True, exist_ok=True)
            Path(new, name).touch()

    def record_sync(descriptor):
        if kv.get("model") is None:
            synced.add(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", record_sync)
    with raftkv.Client() as kv, kv.lock("a") as lock:
        lock.publish("model", save, folder=tmp_path)
    assert [path for path in (tmp_path, *tmp_path.rglob("*")) if path.stat().st_ino not in synced] == []


@pytest.mark.parametrize(
    ("fails_for", "number", "is_published"),
    [
        (stat.S_ISDIR, errno.EINVAL, True),
        (stat.S_ISDIR, errno.ENOTSUP, True),
        (stat.S_ISDIR, errno.EIO, False),
        (stat.S_ISREG, errno.EINVAL, False),
    ],
)
def test_a_file_system_that_cannot_sync_folders(raftkv_cluster, tmp_path, monkeypatch, fails_for, number, is_published):
    def sync(descriptor):
        if fails_for(os.fstat(descriptor).st_mode):
            raise OSError(number, "cannot sync")

    monkeypatch.setattr(os, "fsync", sync)
    with raftkv.Client() as kv, kv.lock("a") as lock:
        with nullcontext() if is_published else pytest.raises(OSError, match="cannot sync"):
            lock.publish("model", lambda old, new: Path(new).touch(), folder=tmp_path)
        assert (kv.get("model") is not None) == is_published


def test_on_macos_the_result_leaves_the_cache_of_the_drive(raftkv_cluster, tmp_path, monkeypatch):
    commands = []
    monkeypatch.setattr(file_trees, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: commands.append(command))
    with raftkv.Client() as kv, kv.lock("a") as lock:
        lock.publish("model", lambda old, new: Path(new).touch(), folder=tmp_path)
    assert commands == [51, 51], "F_FULLFSYNC for the file and for its folder"


async def test_asyncio_publishes_a_folder_and_refuses_mistakes(raftkv_cluster, tmp_path):
    def save(old, new):
        os.mkdir(new)
        Path(new, "weights").touch()

    async with raftkv.AsyncClient() as kv, kv.lock("a") as lock, kv.lock("b", shared=True) as reader:
        path = await lock.publish("model", save, folder=tmp_path)
        for holder, merge, folder, message in (
            (reader, save, tmp_path, "shared lock"),
            (lock, save, tmp_path / "missing", "no folder"),
            (lock, save, tmp_path.as_uri(), "as a path"),
            (lock, save, path, "is not in"),
            (lock, lambda old, new: None, tmp_path, "written nothing"),
            (lock, lambda old, new: Path(f"{new}.npy").touch(), tmp_path, "if a library adds '.npy'"),
            (lock, save, Path("s3://bucket"), "looks like a URL"),
        ):
            with pytest.raises(InvalidRequest, match=message):
                await holder.publish("model", merge, folder=folder)
        assert await kv.get_text("model") == Path(path).name


def test_the_record_of_a_deleted_pointer_skips_no_input(raftkv_cluster, tmp_path):
    def publish(shard):
        return lock.publish("total.txt", lambda old, new: Path(new).touch(), folder=tmp_path, once=shard)

    with raftkv.Client() as kv, kv.lock("a") as lock:
        publish("first")
        kv.delete("total.txt")
        kv.delete("raftkv.results/total.txt")
        for shard in ("second", "third"):
            with pytest.raises(InvalidRequest, match="deleted"):
                publish("first")
            publish(shard)
        (tmp_path / "total.9.XxXxXxXx").touch()
        kv.put("total.txt", "total.9.XxXxXxXx")  # as a script of the program does
        with pytest.raises(InvalidRequest, match="may lack recorded inputs"):
            publish("fourth")
        kv.delete("raftkv.results/total.txt")
        assert publish("fourth") == publish("second")


async def test_of_two_overlapping_merges_into_an_object_store_one_is_refused(raftkv_cluster):
    both = asyncio.Barrier(2)

    async def upload(old, new):
        await both.wait()

    async with raftkv.AsyncClient() as kv, kv.lock("a") as lock:
        merges = (lock.publish("clicks.parquet", upload, folder="s3://bucket/") for _ in range(2))
        first, second = await asyncio.gather(*merges, return_exceptions=True)
        assert {type(first), type(second)} == {str, PreconditionFailed}
        assert f"s3://bucket/{await kv.get_text('clicks.parquet')}" in (first, second)


async def test_a_merge_that_swallows_its_cancellation_is_not_published(raftkv_cluster):
    async def upload(old, new):
        limit.reschedule(0)
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async with raftkv.AsyncClient() as kv, kv.lock("a") as lock:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await lock.publish("model", upload, folder="s3://bucket")
        assert await kv.get("model") is None


@pytest.mark.parametrize("is_folder", [False, True])
def test_local_files_in_place_of_a_url_are_refused_until_the_merge_removes_them(
    raftkv_cluster, tmp_path, monkeypatch, is_folder
):
    def stage(old, new):
        path = Path(new, "shards/0") if is_folder else Path(new)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("weights")

    def stage_and_remove(old, new):
        stage(old, new)
        shutil.rmtree(new) if is_folder else os.remove(new)

    monkeypatch.chdir(tmp_path)
    with raftkv.Client() as kv, kv.lock("a") as lock:
        with pytest.raises(InvalidRequest, match="delete the local files after the upload"):
            lock.publish("model", stage, folder="s3://bucket/models", once="merged/1")
        assert (kv.get("model"), kv.get("merged/1")) == (None, None)
        for merge in (stage_and_remove, lambda old, new: os.makedirs(f"{new}/shards")):
            assert lock.publish("model", merge, folder="s3://bucket/models").endswith(kv.get_text("model"))


@pytest.mark.parametrize(
    ("folder", "path"),
    [
        ("s3://bucket/a?region=eu&scheme=http", "s3://bucket/a/{}?region=eu&scheme=http"),
        ("s3://bucket/a/?region=eu", "s3://bucket/a/{}?region=eu"),
        ("s3://bucket/why?", "s3://bucket/why?/{}"),
        ("https://store.invalid/put?path=a", "https://store.invalid/put?path=a/{}"),
    ],
)
def test_the_name_goes_before_the_options_of_a_url(raftkv_cluster, folder, path):
    seen = []
    with raftkv.Client() as kv, kv.lock("a") as lock:
        first = lock.publish("model", lambda old, new: None, folder=folder)
        assert first == path.format(kv.get_text("model"))
        lock.publish("model", lambda old, new: seen.append(old), folder=folder)
    assert seen == [first]


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EACCES])
def test_an_empty_result_is_refused_only_on_a_full_disk(raftkv_cluster, tmp_path, monkeypatch, number):
    def refuse(**_):
        raise OSError(number, "no probe")

    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    is_full = number != errno.EACCES
    with raftkv.Client() as kv, kv.lock("a") as lock:
        with pytest.raises(OSError, match="its disk is full") if is_full else nullcontext():
            lock.publish("model", lambda old, new: Path(new).touch(), folder=tmp_path)
        assert (kv.get("model") is None) == is_full
        lock.publish("model", lambda old, new: Path(new).write_text("just fits") and None, folder=tmp_path)


class BlockedMerge:
    """A plain function that returns only when the test says so."""

    def __init__(self):
        self.may_return = threading.Event()
        self.has_begun = asyncio.Event()
        self.has_returned = False
        self._loop = asyncio.get_running_loop()

    def __call__(self, old, new):
        self._loop.call_soon_threadsafe(self.has_begun.set)
        self.may_return.wait(60)
        self.has_returned = True
        raise ValueError("nobody sees this")


async def let_others_run():
    for _ in range(200):
        await asyncio.sleep(0)


@pytest.mark.parametrize("cancellations", [1, 3])
async def test_the_lock_is_released_only_after_the_thread_of_a_cancelled_merge(raftkv_cluster, tmp_path, cancellations):
    merge = BlockedMerge()

    async def hold():
        async with kv.lock("a", ttl=600) as lock:
            await lock.publish("model", merge, folder=tmp_path)

    async with raftkv.AsyncClient() as kv:
        holding = asyncio.create_task(hold())
        await merge.has_begun.wait()
        for _ in range(cancellations):
            holding.cancel()
            await let_others_run()
        is_locked = await kv.lock("a").locked()
        merge.may_return.set()
        with pytest.raises(asyncio.CancelledError):
            await holding
        assert (is_locked, await kv.lock("a").locked(), await kv.get("model")) == (True, False, None)


@pytest.mark.slow
async def test_the_caller_can_stop_its_cancelled_merge_and_the_next_one_waits_for_that(raftkv_cluster, tmp_path):
    merge = BlockedMerge()

    async def second(old, new):
        assert merge.has_returned
        os.close(os.open(new, os.O_CREAT))

    async with raftkv.AsyncClient() as kv, kv.lock("a", ttl=600) as lock:
        first = asyncio.create_task(lock.publish("model", merge, folder=tmp_path))
        await merge.has_begun.wait()
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        assert not merge.has_returned
        next_one = asyncio.create_task(lock.publish("model", second, folder=tmp_path))
        await asyncio.wait([next_one], timeout=0.2)
        merge.may_return.set()
        assert Path(await next_one).name == await kv.get_text("model")


@pytest.mark.slow
async def test_a_break_ends_the_wait_for_a_cancelled_merge_that_hangs(raftkv_cluster, tmp_path):
    merge = BlockedMerge()
    async with raftkv.AsyncClient() as kv:
        with pytest.raises(LockLost):  # noqa: PT012
            async with kv.lock("a", ttl=600) as lock:
                merging = asyncio.create_task(lock.publish("model", merge, folder=tmp_path))
                await merge.has_begun.wait()
                merging.cancel()
                await asyncio.wait([merging])
                await lock.break_hold(lock.token)
    assert not merge.has_returned
    merge.may_return.set()
