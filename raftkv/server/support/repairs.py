"""Advice for the operator of a member whose data or disk is damaged. It is appended to error messages."""

import errno
import os
import pwd
from typing import Final, TypeVar

from raftkv.errors import RaftKVError

E = TypeVar("E", bound=RaftKVError)

# The code that finds damage does not know the member's id. `with_member_id` fills it in, unless that is lost, too.
_REMOVE_MEMBER: Final = "`raftkv member remove ID` with its id from `raftkv member list`"
# The operator is told to check the other members first, because this directory may hold the last copy of the data.
REPLACE_MEMBER: Final = (
    "keep this data directory unless `raftkv doctor` finds a healthy majority of other members; if it does, "
    f"replace this member: run {_REMOVE_MEMBER}, delete its data directory and start it with --join"
)

DISK_FULL: Final = "the disk is full: free space on it"


def data_error(kind: type[E], found: str, repair: str = REPLACE_MEMBER, separator: str = ": ", **details: object) -> E:
    """An error about a data directory. Its details have what was found and the advice separately."""
    return kind(f"{found}{separator}{repair}", details={**details, "found": found, "repair": repair})


def with_member_id(text: str, member_id: int) -> str:
    """A message whose advice has this member's id. By name, a repeated removal would remove the member's successor."""
    return text.replace(_REMOVE_MEMBER, f"`raftkv member remove {member_id}`")


def without_repair(error: BaseException) -> str:
    """What an error has found, for a caller that gives its own advice."""
    return str(error.details.get("found", error) if isinstance(error, RaftKVError) else error)


def with_repair(error: Exception) -> str:
    """The text of a disk error, followed by repair advice if there is any.

    The error is recognized by its text, because LMDB reports system errors only as text.
    """
    text = str(error)
    if os.strerror(errno.EROFS) in text:
        return (
            f"{text}: under systemd, name the directory in ReadWritePaths= of the unit. If it is there, "
            "see `dmesg` for the cause, check and remount the file system, then start the member again"
        )
    if os.strerror(errno.EACCES) in text or os.strerror(errno.EPERM) in text:
        user = user_name(os.geteuid())
        return f"{text}: this process runs as {user}; start it as the owner, or run `chown -R {user} DATA_DIR`"
    if os.strerror(errno.EIO) in text:
        return f"{text}: see `dmesg`; if the disk is failing, {REPLACE_MEMBER}"
    return text


def user_name(uid: int) -> str:
    """The name of the operating system's user `uid`, or the uid as text if it has no name, as often in containers."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
