"""Refuses to start a new member in a data directory that contains unrelated files.

Such a directory is the volume of another program, or the wrong path. A member that started there would serve an empty
store without users, beside the data that its clients expect.
"""

import os
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from raftkv.common.printable import printable
from raftkv.errors import ConfigError
from raftkv.server.storage.damage_notes import FOLDER
from raftkv.server.storage.replacement import BUILDING_NAME, ENTRIES
from raftkv.server.support.repairs import data_error

# The prefix of the backup that a member saves when it loses its files (server/lost_directory.py).
RESCUED_PREFIX: Final = "rescued-"
NAMES_SHOWN_MAX: Final = 5
DEPTH_MAX: Final = 4

# Any of these files shows that a member already uses the directory. Unrelated files are then allowed, because an
# older release may have created the member without checking for them.
_OF_A_MEMBER: Final = ("member.json", "joining.json", "replacement-[0-9]*")
# An interrupted start, a repair or a restore can leave these behind.
_OWN: Final = (*ENTRIES, FOLDER, "before-recovery-*", "member.tmp", "joining.tmp", "preflight.tmp")
_HARMLESS: Final = (
    # File systems, storage appliances and Kubernetes put these on new volumes.
    *(".*", "lost+found", "aquota.*", "quota.*", "System Volume Information", "$RECYCLE.BIN", "#*", "@*"),
    # Operators keep these beside the data: settings, certificates, backups, logs and notes.
    *(
        "*.toml",
        "*.env",
        "*.pem",
        "*.crt",
        "*.key",
        "*.csr",
        "*.srl",
        "*.rkv",
        "*.log",
        "*.pid",
        "nohup.out",
        "README*",
    ),
)


def check_no_foreign_content(path: Path) -> None:
    """Raise ConfigError if a new member's directory contains unrelated files. Changes nothing.

    The error message lists what was found. The text after its last semicolon tells the operator what to do.

    A directory that is missing or cannot be read passes: opening it reports that.
    """
    try:
        entries = sorted(path.iterdir())
    except OSError:
        return
    if any(_matches(entry, _OF_A_MEMBER) for entry in entries):
        return
    if rescued := [entry for entry in entries if _matches(entry, (f"{RESCUED_PREFIX}*.rkv",))]:
        raise _refusal(
            f"the files of the member in {path} were deleted while it ran, and it saved its data in {rescued[-1]}",
            "if a majority of the cluster still has its data, move this file away, "
            "otherwise restore it with `raftkv snapshot restore --replace`",
        )
    if path / BUILDING_NAME in entries:
        raise _refusal(
            f"a restore into {path} has not finished, so the directory has no data",
            f"run `raftkv snapshot restore` again, or delete {path / BUILDING_NAME} to start without that data",
        )
    foreign = [entry for entry in entries if not _matches(entry, _OWN) and not _is_harmless(entry, DEPTH_MAX)]
    if etcd := next(filter(None, map(_etcd_data_in, foreign)), None):
        raise _refusal(
            f"the data directory {path} has the data of etcd ({etcd.relative_to(path)}/), on which raftkv does not run",
            f"convert it into another --data-dir with `raftkv snapshot restore {etcd / 'snap' / 'db'}`",
        )
    if foreign:
        names = [entry.name for entry in foreign[:NAMES_SHOWN_MAX]]
        more = f" and {len(foreign) - len(names)} more" if len(foreign) > len(names) else ""
        raise _refusal(
            f"the data directory {path} has no member's data, but is not empty: it has {', '.join(names)}{more}",
            "choose an empty --data-dir, or move these away",
        )


def _refusal(found: str, repair: str) -> ConfigError:
    return data_error(ConfigError, printable(found), printable(repair), "; ")


def _matches(entry: Path, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(entry.name, pattern) for pattern in patterns)


def _is_harmless(entry: Path, depth: int) -> bool:
    """Whether a file or folder is allowed in a new data directory. A folder is allowed if all its content is.

    etcd's folder `member` is never harmless, even if it is empty.
    """
    if _matches(entry, _HARMLESS):
        return True
    try:
        return depth > 0 and entry.name != "member" and all(_is_harmless(one, depth - 1) for one in entry.iterdir())
    except OSError:
        return False  # a file, or a folder that cannot be read


def _etcd_data_in(entry: Path) -> Path | None:
    """Find etcd's folder `member`: at the top of the volume, or one level down as in `default.etcd/member`."""
    return next(
        (folder for folder in (entry, entry / "member") if folder.name == "member" and os.path.isdir(folder)), None
    )
