"""`Lock.publish`: a merge writes a path that nobody has used, and one transaction then moves the pointer to it.

Nothing here deletes a file. A commit without an answer can still be applied, and a failed merge may have moved its only
input into its draft. The pointer is a bare name, so that machines can mount the folder at different places.
"""

import errno
import inspect
import os
import re
import sys
from functools import partial
from typing import Awaitable, Callable, Final, TypeVar

from raftkv.client.recipes.base.adapter import is_blocking
from raftkv.client.recipes.base.holding import OwnerPlace
from raftkv.client.recipes.base.open_block import check_enclosing_block
from raftkv.client.recipes.base.outages import while_valid
from raftkv.client.recipes.base.paging import ranges_of, read
from raftkv.client.recipes.base.reports import is_success
from raftkv.client.results import KeyValue, TxnResult
from raftkv.client.sansio.outcome import mark_uncertain
from raftkv.client.sansio.txn import CreateRevision, ModRevision, Put, Range, missing
from raftkv.common.full_fsync import full_fsync
from raftkv.errors import InvalidRequest, LockLost, OutcomeUnknown, PreconditionFailed, RaftKVError

_RANDOM_BYTES: Final = 6
"""Tells apart the merges that have one token: those of one hold, and those before and after a restore."""
_LINEAGE_BYTES: Final = 4
_LINEAGE: Final = re.compile(rb"\.\d+\.[0-9a-f]{12}(-[0-9a-f]{8})(?:\.|$)")
"""The end of a name's random part is drawn for a pointer's first result, and inherited by each later one.

So a record can be told from those of a deleted pointer with the same key. A name from another script has no lineage.
"""

T = TypeVar("T")
Merge = Callable[[str | None, str], object]


async def publish(place: OwnerPlace, key: bytes, merge: Merge, folder: str, once: bytes | None) -> str:
    """Implement `AsyncLock.publish`."""
    kv = place.lease.kv
    folder = await _call(kv, partial(_existing_folder, folder))
    reads = [Range(each) for each in (key, once) if each is not None]
    found = await while_valid(kv, place.lease, f"read {os.fsdecode(key)!r}", partial(read, kv, *reads))
    pointer = found[0].kvs[0] if found[0].kvs else None
    old = None if pointer is None else await _call(kv, partial(_existing_result, folder, pointer))
    if once and found[1].kvs:
        # A record is the result's name and the pointer's key. One that a program has written itself may lack the key.
        # Revisions say nothing about it, because an import assigns new ones.
        recorded_name, _, merged_into = found[1].kvs[0].value.partition(b"\n")
        lineages = {_lineage_of(recorded_name), _lineage_of(pointer.value if pointer else b"")} - {""}
        if old is None or merged_into not in (key, b"") or len(lineages) > 1:
            raise InvalidRequest(
                f"{os.fsdecode(once)!r} records a merge into another or a deleted key, not into {os.fsdecode(key)!r}: "
                "use one record for each pointer and input, and delete the records together with their pointer"
            )
        return old

    lineage = _lineage_of(pointer.value) if pointer else f"-{os.urandom(_LINEAGE_BYTES).hex()}"
    name = _fresh_name(key, place.token, lineage)
    new = _join(folder, name)
    check_enclosing_block()
    place.check()
    await _run_merge(kv, merge, old, new)
    check_enclosing_block()  # The merge may have returned early because of a stop or a loss.
    place.check()
    if not _is_url(folder):
        await _call(kv, partial(_make_durable, new))
    await _commit(place, key, pointer, os.fsencode(name), once)
    return new


def _is_url(path: str) -> bool:
    return "://" in path


def _join(folder: str, name: str) -> str:
    return f"{folder.removesuffix('/')}/{name}" if _is_url(folder) else os.path.join(folder, name)


def _existing_folder(folder: str) -> str:
    if folder.startswith("file://"):
        raise InvalidRequest(f"give the folder {folder!r} as a path, so that its results are checked and synced")
    if _is_url(folder):
        return folder
    if not os.path.isdir(folder):
        raise InvalidRequest(f"there is no folder {folder!r}: create or mount the one that all machines share")
    return os.path.join(os.getcwd(), folder) if ".." in folder else os.path.abspath(folder)  # ".." may follow a link


def _existing_result(folder: str, pointer: KeyValue) -> str:
    name = os.fsdecode(pointer.value)
    path = name if _is_url(name) else _join(folder, name)
    if not name or not (_is_url(folder) or os.path.exists(path)):
        key = os.fsdecode(pointer.key)
        raise InvalidRequest(f"{key!r} names {name!r}, which is not in {folder!r}: is that the shared folder?")
    return path


def _lineage_of(name: bytes) -> str:
    return found[1].decode() if (found := _LINEAGE.search(name)) else ""


def _fresh_name(key: bytes, token: int, lineage: str) -> str:
    """Return NAME.TOKEN.RANDOM[.suffix]. The suffix stays last, because libraries choose the format by it."""
    last_part = key.decode(errors="replace").rstrip("/").rpartition("/")[2]
    name = re.sub(r"[^\w.=+-]", "_", last_part)
    return re.sub(r"(?=(\.[A-Za-z]\w*)*$)", f".{token}.{os.urandom(_RANDOM_BYTES).hex()}{lineage}", name, count=1)


async def _run_merge(kv: object, merge: Merge, old: str | None, new: str) -> None:
    """Call `merge`, and raise unless it has run to its end."""
    try:
        result = merge(old, new) if inspect.iscoroutinefunction(merge) else await _call(kv, partial(merge, old, new))
        if not is_blocking(kv) and inspect.isawaitable(result):
            result = await _uncancelled(result)
    except SystemExit as error:
        if is_success(error):  # An enclosing claim would count as done.
            raise RuntimeError("the merge has called sys.exit, so nothing was published: let it return") from error
        raise
    if result is not None:  # It may be False, an exit code, or a process or coroutine that has not finished.
        raise TypeError(f"the merge must return None or raise, but it returned {result!r:.80}: nothing was published")


async def _commit(place: OwnerPlace, key: bytes, old: KeyValue | None, name: bytes, once: bytes | None) -> None:
    kv = place.lease.kv
    shown = repr(os.fsdecode(key))
    record = name + b"\n" + key
    tests = [CreateRevision(place.key) == place.token, ModRevision(key) == (old.mod_revision if old else 0)]
    writes = [Put(key, name)]
    if once:
        tests.append(missing(once))
        writes.append(Put(once, record))
    was_unanswered = False

    async def attempt() -> TxnResult:
        nonlocal was_unanswered
        try:
            return await kv.txn().if_(*tests).then(*writes).else_(*map(Range, (key, once or key, place.key))).commit()
        except RaftKVError as error:
            was_unanswered |= error.may_have_happened
            if was_unanswered:
                mark_uncertain(error)
            raise

    done = await while_valid(kv, place.lease, f"publish {shown}", attempt)
    if done.succeeded:
        return
    # The tests have failed for good, so an earlier attempt has either been applied by now, or never will be.
    now, recorded, held = (each.kvs[0] if each.kvs else None for each in ranges_of(done))
    if recorded is not None and recorded.value in (name, record):
        return
    if was_unanswered and not once and now != old:
        raise OutcomeUnknown(f"{shown} has moved on, and may have named {os.fsdecode(name)} before")
    if held is None:
        raise LockLost(f"{place.lease.what} was lost, so nothing was published")
    raise PreconditionFailed(f"another merge has changed {shown} meanwhile, so this one was not published")


async def _call(kv: object, function: Callable[[], T]) -> T:
    """With asyncio, a blocking call gets a thread, or the lease would not be renewed meanwhile."""
    if is_blocking(kv):
        return function()
    import asyncio

    return await asyncio.to_thread(function)


async def _uncancelled(merging: Awaitable[object]) -> object:
    """A merge that swallows its cancellation has not finished."""
    import asyncio

    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    result = await merging
    if task.cancelling() > before:
        raise asyncio.CancelledError
    return result


def _make_durable(result: str) -> None:
    if not (os.path.isfile(result) or (os.path.isdir(result) and os.listdir(result))):
        raise InvalidRequest(f"the merge has written nothing to {result!r}, so nothing was published")
    _sync_tree(result)
    _sync(os.path.dirname(result))


def _sync_tree(path: str) -> None:
    for entry in list(os.scandir(path)) if os.path.isdir(path) else ():
        if entry.is_dir(follow_symlinks=False) or entry.is_file(follow_symlinks=False):
            _sync_tree(entry.path)
    _sync(path)


def _sync(path: str) -> None:
    is_windows = sys.platform == "win32"  # It syncs only files, and only those that are open for writing.
    if is_windows and os.path.isdir(path):
        return
    descriptor = os.open(path, os.O_RDWR if is_windows else os.O_RDONLY)
    try:
        (full_fsync if sys.platform == "darwin" else os.fsync)(descriptor)
    except OSError as error:
        # Old CIFS and some FUSE file systems cannot sync a folder. A refusal would make `publish` unusable there.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP) or not os.path.isdir(path):
            raise
    finally:
        os.close(descriptor)
