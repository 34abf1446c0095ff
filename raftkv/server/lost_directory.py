"""What a member does when its files were deleted, moved or replaced while it ran (storage/directory_watch.py).

It stops serving, but its process does not exit. Its open store may be the last copy of the data, and a supervisor would
start it again on an empty directory. So it saves the store as a backup file, and then waits for an operator.

The backup is written to the path of the data directory, the one place known to be writable and large enough. A backup
there also stops the next start from treating the directory as that of a new member (storage/foreign_content.py).
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigError, NoSpace, RaftKVError
from raftkv.server.member.member import Member
from raftkv.server.protocols.standby import Standby
from raftkv.server.storage.data_directory import TEMPORARY_SUFFIX
from raftkv.server.storage.foreign_content import RESCUED_PREFIX
from raftkv.server.store.keyspace.lmdb_keyspace import sync_directory
from raftkv.server.support import system_calls
from raftkv.wire import causes
from raftkv.wire.backup import trailer
from raftkv.wire.protocol import DIRECTORY_LOST, DIRECTORY_MOVED, NOT_SAVED_YET

log = logging.getLogger("raftkv.directory")

# The member waits this long before it writes the backup, so that an `rm -r` that is still running does not delete it.
PAUSE_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 5.0
POLL_SECONDS: Final = 0.01


async def hold_data(member: Member, stopped: "asyncio.Future[None]") -> None:
    """Save the store if possible, and report the outcome on the client port until `stopped` is resolved.

    The member must have stopped serving.
    """
    lost = f"{DIRECTORY_LOST}: {member.directory_watch.loss}"
    standby = Standby(member.config, member.tls.get("client"), causes.DIRECTORY_LOST, f"{lost}. It is saving its data")
    async with contextlib.AsyncExitStack() as ports:
        try:
            await ports.enter_async_context(standby)
        except ConfigError as error:
            log.error("%s", error.message)  # The data must be saved even without the client port.
        await asyncio.sleep(PAUSE_SECONDS)
        said, saved = "", None
        while True:
            is_last_attempt = stopped.done()
            # Whatever has deleted the directory may run again, and delete the saved file, too.
            if saved is None or not saved.exists():
                cause, outcome, saved = await _try_to_save(member)
                if outcome != said:
                    said = outcome
                    log.error("%s. %s. `raftkv doctor` says how to go on", lost, outcome)
                    standby.say(cause, f"{lost}. {outcome}")
            if is_last_attempt:
                return
            await asyncio.wait([stopped], timeout=RETRY_SECONDS)


async def _try_to_save(member: Member) -> tuple[str, str, Path | None]:
    """Try to save the store as a backup. Returns a cause, its message, and the backup's path or None."""
    if member.directory_watch.is_moved:
        # Save nothing: that would create a directory at the old path, which would be in the way when the operator moves
        # the original back. If the moved directory is deleted later, the data is saved then.
        text = f"{DIRECTORY_MOVED}: move the directory back, or set data_dir, and restart the member"
        return causes.DIRECTORY_MOVED, text, None
    storage = member.storage
    if not storage.store.cluster_id or member.raft.lacks_store or storage.is_replacing:
        return causes.DIRECTORY_LOST, "It has no store that could be saved", None
    try:
        await _commit(member)
        target, revision = await _write_backup(member)
    except (OSError, RaftKVError) as error:
        text = f"{NOT_SAVED_YET}: it may hold the only copy of the data, and cannot save it yet ({error})"
        return causes.DIRECTORY_NOT_SAVED, text, None
    return causes.DIRECTORY_LOST, f"Its data up to revision {revision} is saved in the backup {target}", target


async def _commit(member: Member) -> None:
    """Commit the store, so that its file has every write that this member has answered. Raises NoSpace."""
    storage, loop = member.storage, asyncio.get_running_loop()
    while storage.is_committing:
        await asyncio.sleep(POLL_SECONDS)
    store = storage.store
    while store.is_applying:
        index = store.applied_index + 1
        store.apply_step(member.raft.held_entries(index, index, 1)[0], is_awaited=False)
    # Write the applied entries to the store file without waiting for the local log to be synced. That is safe,
    # because Raft has already committed them.
    while store.durable_applied_index < store.applied_index and (job := store.start_commit()) is not None:
        try:
            await loop.run_in_executor(storage.commit_thread, job.run)
        except NoSpace:
            store.finish_commit(job)  # After a failed commit, the next `start_commit` returns the same job again.
            raise
        store.finish_commit(job)


async def _write_backup(member: Member) -> tuple[Path, int]:
    """Write the store to a backup file. Returns its path and its revision. Raises OSError, RaftKVError."""
    folder = member.directory.path
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    target = folder / time.strftime(f"{RESCUED_PREFIX}%Y-%m-%dT%H%M%SZ.rkv", time.gmtime())
    partial = target.with_suffix(TEMPORARY_SUFFIX)
    try:
        made = await member.storage.copy_to(partial)
        await asyncio.get_running_loop().run_in_executor(member.storage.snapshot_thread, _finish, partial, target)
    finally:
        partial.unlink(missing_ok=True)
    return target, made.revision


def _finish(partial: Path, target: Path) -> None:
    """Append a trailer to make the copied store file a backup. This works in place, as a second copy may not fit."""
    with partial.open("r+b") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
        file.write(trailer(file.tell(), digest))
        file.flush()
        system_calls.fsync(file.fileno())
    partial.rename(target)
    for folder in (target.parent, target.parent.parent):
        sync_directory(str(folder))
