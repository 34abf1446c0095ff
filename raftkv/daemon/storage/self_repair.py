"""What a member does about damaged data. All errors about it end in `repair`, from the start and from the running member.

| damaged | still known | the member |
|---|---|---|
| a bit of the store | all: the checksum of the page names the bit | flips it back |
| more of the store, or it differs from that of a quorum | term, vote and log | puts the store aside and starts again without it: it applies the log, or gets a snapshot from the leader |
| the log | term and vote (wal/vote.py), the store, the log before the damage | cuts the log there, and does not vote until it has what follows (raft/state.py) |
| a bit of the log | all: the checksum names the bit | flips it back (wal/flipped_bit.py) |
| a bit of member.json or peers.json | all, as above | flips it back (json_files.py) |
| more of them | not who it is, or whom it knows | stops: only a person can say that |

So a damaged member needs no change of the membership. One damaged file is kept for an investigation, in the folder
`damaged` of the data directory, until the next one comes or space is short.
"""

import logging
import os
import shutil
from pathlib import Path
from typing import Final

from raftkv.daemon.storage.damage_notes import FOLDER, NAME, note, recent
from raftkv.daemon.storage.data_directory import DataDirectory
from raftkv.daemon.storage.member_file import Incarnations, Membership
from raftkv.errors import Corruption, Diverged
from raftkv.repairs import REPLACE_MEMBER
from raftkv.store.lock_file import remove_lock_file
from raftkv.store.page_sums import SUMS_SUFFIX, PageSums, remove_sums
from raftkv.wal.disk import RealDisk
from raftkv.wal.recovery import Recovered
from raftkv.wal.segment import DAMAGED_SUFFIX

log = logging.getLogger("raftkv.repair")

# Without a whole store in between. A disk that damages each new store is failing.
ATTEMPTS_MAX: Final = 3

# A bug could make a member diverge again and again, and it would get the whole store each time.
DIVERGENCES_PER_DAY_MAX: Final = 3

_ATTEMPTS_NAME: Final = "attempts"


def has_others(path: Path, membership: Membership) -> bool:
    """Whether the cluster has, or had, other members: only they can replace what this one has lost. Raises Corruption."""
    return len(membership.peers()) > 1 or Incarnations(path).has_any


def repair(
    error: Corruption | Diverged, directory: DataDirectory, membership: Membership | None, *, allowed: bool
) -> bool:
    """Decide what to do about an error that ends the member. True: start again, and the rest follows by itself.

    `directory` is locked, and nothing writes to it any more. Raises Corruption, OSError.
    """
    disk = RealDisk()
    is_store = isinstance(error, Diverged) or Path(str(error.details.get("file", ""))).parent == directory.store_path
    if not is_store or not allowed or membership is None:
        return False
    if is_store and _flip_back(directory):
        return True
    if isinstance(error, Diverged) and recent(directory.path, "diverged") >= DIVERGENCES_PER_DAY_MAX:
        log.error("it has diverged %d times in a day: keep its data, and report a bug", DIVERGENCES_PER_DAY_MAX)
        return False
    attempts = _attempts(directory.path)
    if attempts >= ATTEMPTS_MAX:
        log.error("the data was damaged again before it was whole: the disk is failing")
        return False
    if not has_others(directory.path, membership):
        rest = f"delete {directory.store_file}{SUMS_SUFFIX}"
        log.error("no other member has the data: restore a backup. To go on with what is left, %s", rest)
        return False
    folder = _empty_folder(directory.path, attempts + 1)
    found = str(error).partition(f": {REPLACE_MEMBER}")[0]
    note(directory.path, found)
    log.error("%s. The log is whole, so this member repairs itself", found)
    if directory.store_file.exists():
        kept = folder / directory.store_file.name
        os.rename(directory.store_file, kept)
        log.warning("the damaged store is kept in %s until space is short; delete it when you like", kept)
        remove_lock_file(str(directory.store_file))
        remove_sums(str(directory.store_file))
    for path in (folder, directory.store_path, directory.path):
        disk.sync_directory(str(path))
    return True


def _flip_back(directory: DataDirectory) -> bool:
    """Whether only single bits of some pages had flipped. So nothing is lost even if that happens to all members at a time."""
    store = str(directory.store_file)
    try:
        sums = PageSums(store, flips_back=True)
    except (Corruption, FileNotFoundError):
        return False
    sums.close()
    if sums.repaired_pages:
        note(directory.path, f"a bit of {store} had flipped, in {sums.repaired_pages} pages")
    return sums.repaired_pages > 0


def _empty_folder(path: Path, attempts: int) -> Path:
    folder = path / FOLDER
    folder.mkdir(mode=0o700, exist_ok=True)
    _delete(_kept(folder))
    (folder / _ATTEMPTS_NAME).write_text(str(attempts))
    return folder


def report_log(path: Path, recovered: Recovered) -> None:
    """Log what was wrong with the log at the start, and note damage in the data directory."""
    if recovered.repaired_frames:
        count = recovered.repaired_frames
        log.error("flipped a bit of the log back, in %d records: check the disk and the memory", count)
        note(path, f"a bit of the log had flipped, in {count} records")
    if recovered.cut_bytes:
        log.warning("cut %d bytes of an unfinished write from the end of the log", recovered.cut_bytes)
    if recovered.damage is None:
        return
    found = recovered.damage.details["found"]
    note(path, found)
    if recovered.lacks_before:
        log.error(
            "%s. This member keeps what comes before, up to entry %d, and does not vote until it has what follows. The damaged"
            " files stay as they are until the other members hold an election",
            *(found, recovered.last_index),
        )
    else:
        log.error("%s. Nothing is lost: the store and the rest of the log have all entries", found)


def on_whole(path: Path) -> None:
    """The member has all of its data again. Move the files of a damaged log to the folder for an investigation."""
    (path / FOLDER / _ATTEMPTS_NAME).unlink(missing_ok=True)
    if segments := list(path.glob(f"wal/*{DAMAGED_SUFFIX}")):
        kept = path / FOLDER / "wal"
        shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(mode=0o700, parents=True)
        for segment in segments:
            shutil.move(segment, kept / segment.stem)  # the log may have a file system of its own
        log.warning("the damaged log is kept in %s until space is short; delete it when you like", kept)


def free_space(path: Path) -> None:
    """Delete what is kept for an investigation. Not before another member has sent a whole store, or has a place for it."""
    folder = path / FOLDER
    kept = _kept(folder)
    _delete(kept)
    if kept:
        log.warning("deleted %s: the disk is full", ", ".join(map(str, kept)))


def _kept(folder: Path) -> list[Path]:
    return [file for file in folder.glob("*") if file.name not in (_ATTEMPTS_NAME, NAME)]


def _delete(files: list[Path]) -> None:
    for file in files:
        shutil.rmtree(file) if file.is_dir() else file.unlink(missing_ok=True)


def _attempts(path: Path) -> int:
    try:
        return int((path / FOLDER / _ATTEMPTS_NAME).read_text())
    except (OSError, ValueError):
        return 0
