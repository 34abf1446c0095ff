"""Audit lines for restores and recoveries. No member runs during these, so the next start writes the lines."""

import os
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftkv.common.queued_output import drain_output
from raftkv.server.storage import json_files
from raftkv.server.support import audit_log
from raftkv.server.support.repairs import user_name

# The file is in `store/`, so that a restore or recovery moves it into place together with the new store.
FILE: Final = Path("store", "audit.json")


def leave(old: Path, new: Path, action: str, source: Path, **details: Any) -> None:
    """Record in the new data directory `new` who created it from `source`.

    Records in the directory `old` that are not in the audit log yet are carried over.
    """
    details["at"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    if sudo_user := os.environ.get("SUDO_USER"):
        details["sudo_user"] = sudo_user
    note = [user_name(os.getuid()), socket.gethostname(), action, str(source.absolute()), details]
    json_files.write(new / FILE, {"notes": [*_read(old), note]})


def report(directory: Path) -> None:
    """Write the records that a restore or recovery left in `directory` to the audit log, then delete their file."""
    if notes := _read(directory):
        for user, host, action, source, detail in notes:
            audit_log.record(user, host, action, source, audit_log.DONE, detail=detail)
        drain_output()
        with suppress(OSError):  # If deleting fails, the next start writes these audit lines again.
            (directory / FILE).unlink()


def _read(directory: Path) -> list[list[Any]]:
    try:
        notes: list[list[Any]] = json_files.read(directory / FILE)["notes"]
    except (OSError, ValueError, LookupError):
        return []
    return notes
