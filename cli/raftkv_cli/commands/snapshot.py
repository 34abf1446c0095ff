"""`raftkv snapshot save|status|restore`: backups. A backup is one file with a checksum.

`save` fetches the data from a member. `status` and `restore` work on local files and need the packages of
raftkv[server].
"""

import hashlib
import re
import sys
import time
from calendar import timegm
from pathlib import Path
from typing import Any

from raftkv_cli.call import Call
from raftkv_cli.connect import require_raftkv
from raftkv_cli.extras import names_missing_package
from raftkv_cli.output import write_bytes
from raftkv_cli.spec import Argument, Failed, Option, UsageError, Verb, age

FILE_NAME = "raftkv-%Y-%m-%dT%H%M%SZ.rkv"
"""Of a backup in a folder: when it was made, in UTC."""
FILE_NAMES = re.compile(r"raftkv-\d{4}-\d\d-\d\dT\d{6}Z\.rkv")


def run(call: Call) -> None:
    handler = ACTIONS.get(call.arguments["ACTION"])
    if handler is None:
        raise UsageError(f"{call.arguments['ACTION']!r} is not one of {', '.join(ACTIONS)}")
    with names_missing_package("raftkv snapshot"):
        handler(call)


def save(call: Call) -> None:
    from raftkv.store.backup import BackupWriter

    endpoints = call.settings.endpoints
    require_raftkv(call.settings, "snapshot save", "`etcdctl snapshot save`")
    if len(endpoints) != 1:
        raise UsageError(
            "snapshot save needs exactly one endpoint: the member whose data is saved (--endpoints HOST:PORT)"
        )
    path, folder = call.arguments["FILE"], None
    if Path(path).is_dir():
        folder = Path(path)
        path = str(folder / time.strftime(FILE_NAME, time.gmtime()))
    elif "--keep" in call.options:
        raise UsageError("--keep needs a folder of backups in the place of FILE")
    to_output = path == "-"
    if to_output and sys.stdout.isatty():
        raise UsageError("a backup is not printed on a terminal: redirect the output, or name a file")
    writer = OutputWriter() if to_output else BackupWriter(path)
    try:
        made = call.client.backup(writer.write)
    except BaseException:
        writer.abandon()
        raise
    writer.finish()
    if to_output:
        return
    printable = {key: made[key] for key in ("revision", "index", "size_bytes", "cluster_name")}
    if folder is not None and "--keep" in call.options:
        delete_older(folder, call.seconds("--keep"))
    call.show({"file": path, **printable}, f"{path}: revision {made['revision']}, {made['size_bytes']} bytes")


def delete_older(folder: Path, keep_seconds: float) -> None:
    """Deletes the backups that are older than that. Files with other names stay."""
    for path in folder.iterdir():
        if FILE_NAMES.fullmatch(path.name) and time.time() - timegm(time.strptime(path.name, FILE_NAME)) > keep_seconds:
            path.unlink()


class OutputWriter:
    """Writes a backup to standard output. What ends too early lacks the checksum at its end, and is refused later."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self._size_bytes = 0

    def write(self, data: bytes) -> None:
        write_bytes(data)
        self._hash.update(data)
        self._size_bytes += len(data)

    def finish(self) -> None:
        from raftkv.store.backup import trailer

        write_bytes(trailer(self._size_bytes, self._hash.digest()))

    def abandon(self) -> None:
        """What is written cannot be taken back."""


def status(call: Call) -> None:
    from raftkv.store.backup import inspect

    info = inspect(existing_file(call.arguments["FILE"]))
    document: dict[str, Any] = {
        "revision": info.revision,
        "records": info.records,
        "size_bytes": info.size_bytes,
        "index": info.index,
        "compact_revision": info.compact_revision,
        "cluster_name": info.cluster_name,
        "cluster_id": f"{info.cluster_id:x}",
        "members": info.members,
        "sha256": info.sha256,
    }
    call.show(document, table=(("what", "value"), {**document, "members": " ".join(info.members)}.items()))


def restore(call: Call) -> None:
    from raftkv.daemon.storage.recovery import restore as restore_backup
    from raftkv.limits import DEFAULT_LIMITS
    from raftkv.wire.names import NAME_RULE, is_name

    missing = [name for name in ("--data-dir", "--name") if not call.text(name)]
    if missing:
        raise UsageError(f"snapshot restore needs {' and '.join(missing)}")
    if not is_name(call.text("--name")):
        raise UsageError(f"--name {call.text('--name')!r} {NAME_RULE}")
    done = restore_backup(
        Path(existing_file(call.arguments["FILE"])),
        Path(call.text("--data-dir")).absolute(),
        name=call.text("--name"),
        cluster_name=call.settings.cluster_name,
        limits=DEFAULT_LIMITS,
        keep_users=not call.flag("--without-users"),
        replaces=call.flag("--replace"),
    )
    member, data_dir = done.membership, call.text("--data-dir")
    document = {
        "name": member.name,
        "id": member.node_id,
        "cluster_name": member.cluster_name,
        "source_cluster_name": done.source_cluster,
        "revision": done.revision,
        "data_dir": data_dir,
        "backup": str(done.backup) if done.backup else None,
    }
    serve = f"raftkv serve --name {member.name} --data-dir {data_dir} --cluster-name {member.cluster_name} ..."
    lines = [f"{member.name} is a new cluster {member.cluster_name!r} at revision {done.revision}: {serve}"]
    if done.source_cluster != member.cluster_name:
        lines.append(f"The backup is of another cluster, {done.source_cluster!r}")
    if done.backup:
        lines.append(f"The old data is in {done.backup}")
    call.show(document, lines)


def existing_file(path: str) -> str:
    if not Path(path).is_file():
        raise Failed(f"there is no file {path}")
    return path


ACTIONS = {"save": save, "status": status, "restore": restore}

VERB = Verb(
    description=(
        "save FILE saves the current data of the member at --endpoints (-: to standard output; a folder: a file named after the time in it). status FILE verifies a saved file and describes its content.\n"
        "restore FILE creates a data directory for a new cluster with one member; others can then --join it. The revision is raised\n"
        "by 10^9, so that fencing tokens of the old cluster are not valid in the new one."
    ),
    run=run,
    arguments=(Argument("ACTION", f"one of {', '.join(ACTIONS)}"), Argument("FILE", "the backup file")),
    options=(
        Option("--keep", "save, into a folder: then delete backups that are older", "TIME", convert=age),
        Option("--data-dir", "restore: the new data directory; must be empty or not exist", "DIR"),
        Option("--replace", "restore: the directory may have a member's data; it is kept aside"),
        Option("--name", "restore: name of the member that will use the directory", "NAME"),
        Option("--without-users", "restore: leave out users and roles, and disable authentication"),
    ),
    examples=(
        ("raftkv snapshot save backup.rkv --endpoints n1:2379", "saves all data of n1"),
        ("raftkv snapshot save /backup --keep 7d", "saves into a folder, and deletes what is older than a week"),
        ("raftkv snapshot save - | gzip > backup.gz", "the same, compressed"),
        ("raftkv snapshot status backup.rkv", "verifies the file"),
        (
            "raftkv snapshot restore old.rkv --data-dir DIR --name n1 --cluster-name prod",
            "creates a new cluster from it",
        ),
    ),
)
