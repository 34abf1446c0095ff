"""How a member repairs damaged data. It destroys nothing before it knows that the data can be replaced.

| damaged | the member |
|---|---|
| a bit of the store, the log, member.json or peers.json | flips it back: the checksum locates the bit |
| more than a bit of the store, and the log is complete from entry 1 | puts the store aside, and replays the log |
| more than a bit of the store | restarts without it. The file stays until a snapshot from the leader replaces it |
| the store differs from that of a quorum | puts it aside, because that quorum has the data, and gets a snapshot |
| more than a bit of the log | goes on with what remains (server/member/startup.py, wal/damage.py) |
| more than a bit of member.json or peers.json | stops: its identity and its known peers cannot be reconstructed |

`repair` handles every error about the store, both at startup and while running. Replaced files are kept for
investigation in the folder `damaged` of the data directory, until newer ones arrive or space is short.
"""

import contextlib
import logging
import os
import shutil
from pathlib import Path
from typing import Final

from raftkv.errors import Corruption, Diverged
from raftkv.server.storage.damage_notes import FOLDER, NAME, is_noted, note, recent
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.store.keyspace.keyspace import META, TABLE_NAMES
from raftkv.server.store.keyspace.lock_file import remove_lock_file
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX, FindValue, PageSums, remove_sums
from raftkv.server.store.meta import STATE_KEY, unpack_state
from raftkv.server.support.repairs import without_repair
from raftkv.server.wal.disk import RealDisk
from raftkv.server.wal.recovery import LogFiles, Recovered, contents, read_log
from raftkv.server.wal.segment import DAMAGED_SUFFIX
from raftkv.wire.causes import DIVERGED_LABEL, STORE_DIVERGED, cause_of_note

log = logging.getLogger("raftkv.repair")

# The member gives up after this many repairs in a row without becoming ready. If each new store is damaged again, the
# disk is failing.
ATTEMPTS_MAX: Final = 3

# A member whose store differs from a quorum's repairs itself at most this often per day. A bug could cause the
# difference again and again, and each repair transfers the whole store.
DIVERGENCES_PER_DAY_MAX: Final = 3

_ATTEMPTS_NAME: Final = "attempts"

# This environment variable describes the store's damage to the process that restarts for a repair. A file is not used,
# because any later start must check the store again: an operator may have replaced the store meanwhile.
_STORE_DAMAGE_VARIABLE: Final = "_RAFTKV_STORE_DAMAGE"


def repair(error: Corruption | Diverged, directory: DataDirectory, *, allowed: bool) -> bool:
    """Handle an error that has stopped the member. Returns True if a restart will complete the repair.

    `directory` is locked, and nothing writes to its store any more. Raises Corruption, OSError.
    """
    path, is_diverged = directory.path, isinstance(error, Diverged)
    if not allowed or not (is_diverged or Path(str(error.details.get("file", ""))).parent == directory.store_path):
        return False
    repaired_pages = _check_and_flip_back(directory)
    if repaired_pages:
        note(path, f"a bit of {directory.store_file} had flipped, in {repaired_pages} pages")
        return True
    if is_diverged and recent(path, STORE_DIVERGED) >= DIVERGENCES_PER_DAY_MAX:
        log.error("it has diverged %d times in a day: keep its data, and report a bug", DIVERGENCES_PER_DAY_MAX)
        return False
    if _attempts(path) >= ATTEMPTS_MAX:
        log.error("the store was damaged again before this member was ready: the disk is failing")
        return False
    found = without_repair(error)
    if is_diverged and cause_of_note(found) != STORE_DIVERGED:
        found = f"{DIVERGED_LABEL}: {found}"  # The note must count towards the limit, whatever the error's message is.
    # Each start finds the same damage until it is repaired, so the damage may already be recorded.
    is_new = not is_noted(path, found)
    if is_new or is_diverged:
        note(path, found)
    if repaired_pages == 0 and "offset" in error.details and is_new:
        # A page failed its checksum but passes now, so the read was faulty. If this recurs, the store is replaced.
        log.error("%s. A second check finds the store intact, so this member starts again with it", found)
        _count_attempt(path)
    elif is_diverged or _has_all_entries(directory):
        log.error("%s. The log is intact, so this member repairs itself", found)
        put_store_aside(directory)
    else:
        log.error("%s. This member repairs itself if another one sends it a store. Until then the file stays", found)
        log.warning(
            "if no copy is left, delete %s%s to go on with the damaged store", directory.store_file, SUMS_SUFFIX
        )
        os.environ[_STORE_DAMAGE_VARIABLE] = found
    return True


def take_store_damage() -> str:
    """Return the description of the damage that `repair` found before it restarted this process.

    If it is not empty, the member must start without its store.
    """
    return os.environ.pop(_STORE_DAMAGE_VARIABLE, "")


def _check_and_flip_back(directory: DataDirectory) -> int | None:
    """Correct single flipped bits in the store. Returns the number of repaired pages, or None for other damage.

    This needs no other member, so nothing is lost even if a bit flips on all members at the same time.
    """
    try:
        sums = PageSums(str(directory.store_file), flips_back=True)
    except (Corruption, FileNotFoundError):
        return None
    sums.close()
    return sums.repaired_pages


def _has_all_entries(directory: DataDirectory) -> bool:
    """Whether this member can build its store again from its own log."""
    files = read_log(RealDisk(), str(directory.wal_path))
    if files.damage:
        return False
    recovered = contents(files)
    return recovered.log_start_index == 0 and not recovered.lacks_before


def can_redo(files: LogFiles, before: FindValue, after: FindValue) -> bool:
    """Whether replaying the log can redo a store commit. The log must have all entries that the commit applied.

    `before` and `after` look up values in the store as it was before and after the commit. The result is False if the
    commit applied no entries: a restore may have made it, and a restore's changes are not logged. Raises Unsupported.
    """
    if files.damage:
        return False
    try:
        old, new = (unpack_state(find(TABLE_NAMES[META], STATE_KEY)).applied_index for find in (before, after))
    except Corruption:
        return False  # Opening the store reports the same damage, with the file's name.
    recovered = contents(files)
    return recovered.log_start_index <= old < new <= recovered.log_start_index + len(recovered.entries)


def put_store_aside(directory: DataDirectory) -> None:
    """Move the damaged store, which is closed, out of the way of a new one. Raises OSError."""
    if not directory.store_file.exists():
        return
    folder = _count_attempt(directory.path)
    kept = folder / directory.store_file.name
    shutil.move(directory.store_file, kept)  # A rename would fail if the store is on another file system.
    log.warning("the damaged store is kept in %s until space is short; delete it when you like", kept)
    remove_lock_file(str(directory.store_file))
    remove_sums(str(directory.store_file))
    for path in (folder, directory.store_path, directory.path):
        RealDisk().sync_directory(str(path))


def report_log(path: Path, recovered: Recovered) -> None:
    """Report the problems that were found in the WAL at startup, and record any damage in `damaged/found`."""
    if recovered.repaired_frames:
        count = recovered.repaired_frames
        log.error("flipped a bit of the log back, in %d records: check the disk and the memory", count)
        note(path, f"a bit of the log had flipped, in {count} records")
    if recovered.cut_bytes:
        log.warning("cut %d bytes of an unfinished write from the end of the log", recovered.cut_bytes)
    if recovered.damage is None:
        return
    found = recovered.damage.details["found"]
    if not is_noted(path, found):
        note(path, found)
    if recovered.lacks_before:
        log.error(
            "%s. This member keeps what comes before, up to entry %d, and does not vote until it has what follows. "
            "The damaged files stay as they are until the other members hold an election",
            *(found, recovered.last_index),
        )
    else:
        log.error("%s. Nothing is lost: the store keeps what comes before, and the log has what follows", found)


def on_whole(path: Path) -> None:
    """Clean up once the member has all its data again: reset the count of repair attempts.

    Also move any damaged log files to the folder `damaged`.
    """
    try:
        (path / FOLDER / _ATTEMPTS_NAME).unlink(missing_ok=True)
        if segments := list(path.glob(f"wal/*{DAMAGED_SUFFIX}")):
            kept = path / FOLDER / "wal"
            shutil.rmtree(kept, ignore_errors=True)
            kept.mkdir(mode=0o700, parents=True)
            for segment in segments:
                shutil.move(segment, kept / segment.stem)  # A rename would fail if the log is on another file system.
            log.warning("the damaged log is kept in %s until space is short; delete it when you like", kept)
    except OSError as error:
        log.warning("the files of the last repair cannot be moved to %s: %s", path / FOLDER, error)


def free_space(path: Path) -> None:
    """Delete the damaged files that were kept for investigation.

    Call it only if this member has all its data, or a leader is sending the data.
    """
    kept = [file for file in (path / FOLDER).glob("*") if file.name not in (_ATTEMPTS_NAME, NAME)]
    kept += path.glob(f"wal/*{DAMAGED_SUFFIX}")
    for file in kept:
        shutil.rmtree(file) if file.is_dir() else file.unlink(missing_ok=True)
    if kept:
        log.warning("deleted %s: the disk is full", ", ".join(map(str, kept)))


def _count_attempt(path: Path) -> Path:
    """Count a repair attempt, and return the folder for damaged files.

    If the disk is full, the attempt is not counted, so that the repair can still go on.
    """
    folder = path / FOLDER
    folder.mkdir(mode=0o700, exist_ok=True)
    with contextlib.suppress(OSError):
        (folder / _ATTEMPTS_NAME).write_text(str(_attempts(path) + 1))
    return folder


def _attempts(path: Path) -> int:
    try:
        return int((path / FOLDER / _ATTEMPTS_NAME).read_text())
    except (OSError, ValueError):
        return 0
