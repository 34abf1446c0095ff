"""`raftkv snapshot save|status|restore`: backups. A backup is one file with a checksum.

`save` fetches the data from a member. `status` and `restore` work on local files and need the packages of
raftkv[server].
"""

import errno
import os
import stat
import sys
from itertools import starmap
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, Mapping

from raftkv.errors import NoQuorum, NotLeader
from raftkv_cli.call import Call
from raftkv_cli.commands.status import size_text
from raftkv_cli.connection.connect import open_client, require_raftkv, status_rows
from raftkv_cli.extras import explaining_missing_packages, require_linux, require_posix
from raftkv_cli.output import write_bytes, write_message
from raftkv_cli.progress import ProgressLine
from raftkv_cli.spec import Action, Argument, Failed, Option, UsageError, Verb, age

if TYPE_CHECKING:
    from raftkv.server.storage.etcd_file.contents import EtcdContents

QUOTA_SHARE_NOTED = 0.8
BARE_SECONDS_MIN = 3600
NO_CHECKSUM = "this file has no checksum, so a changed value in it cannot be noticed"
STEPS = {"copy": "the member copies and verifies its store", "download": "downloading"}


@explaining_missing_packages("raftkv snapshot")
def save(call: Call) -> None:
    require_posix("snapshot save")
    from raftkv.wire.backup import TRAILER_BYTES
    from raftkv_cli.transfer import backup_folder

    require_raftkv(call.settings, "snapshot save", "`etcdctl snapshot save`")
    call.at_most_one("--stale", "--keep")  # a backup that may lack writes must not replace any other
    path, is_stale = call.arguments["FILE"], call.flag("--stale")
    folder = Path(path) if path != "-" and Path(path).is_dir() else None
    if folder is not None:
        path = str(folder / backup_folder.new_name(is_stale=is_stale))
        backup_folder.delete_old_parts(folder)  # delete them first, to free space that this backup may need
    elif "--keep" in call.options:
        raise UsageError("--keep needs a folder of backups in the place of FILE")
    if path == "-" and sys.stdout.isatty():
        raise UsageError("a backup is not printed on a terminal: redirect the output, or name a file")
    deleted: list[Path] = []
    if path == "-":
        # A truncated stream lacks the final checksum, so it is rejected when it is read.
        made = fetch(call, write_bytes, None, sync_output)
    elif "--keep" in call.options:
        made = save_making_room(call, path, deleted)
    else:
        made = save_file(call, path)
    if is_stale:
        write_message(
            call.verb,
            f"no quorum has confirmed this backup: writes after revision {made['revision']} are missing, "
            "if there are any",
        )
    if path == "-":
        return
    size_bytes = made["size_bytes"] - TRAILER_BYTES  # the size of the store alone, as `snapshot status` shows it
    document = {"file": path, "revision": made["revision"], "index": made["index"], "size_bytes": size_bytes}
    document |= {key: made[key] for key in ("cluster_name", "endpoint", "stale")}
    try:
        if "--keep" in call.options:
            keep_seconds, newest = retention(call)
            if isinstance(call.options["--keep"], BareNumber):
                advice = f"so the newest {newest} backups stay; for a time, write {newest}d or {newest}h"
                write_message(call.verb, f"--keep {keep_seconds:g} has no unit, {advice}")
            kept = backup_folder.delete_expired(
                Path(path), made["cluster_id"], made["revision"], keep_seconds, deleted.append, newest
            )
            for file, reason in kept.items():
                write_message(call.verb, f"{file.name} is older than --keep, but stays: {reason}")
    finally:  # the backup is good even if an old one cannot be deleted
        lines = [f"{path}: revision {made['revision']}, {size_bytes} bytes", *(f"deleted {file}" for file in deleted)]
        call.show({**document, "deleted": list(map(str, deleted))}, lines)


def retention(call: Call) -> tuple[float, int]:
    """The seconds of --keep, and how many of the newest backups stay although they are older."""
    keep_seconds = call.seconds("--keep")
    # A bare number may mean seconds or a count of backups. Delete only what has expired by both meanings.
    return keep_seconds, int(keep_seconds) if isinstance(call.options["--keep"], BareNumber) else 0


def save_making_room(call: Call, path: str, deleted: list[Path]) -> Mapping[str, Any]:
    """If the volume is full, deletes expired backups, adds them to `deleted`, and tries again."""
    from raftkv_cli.transfer import backup_folder

    folder, (keep_seconds, newest) = Path(path).parent, retention(call)
    while True:
        try:
            return save_file(call, path)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            count = len(deleted)
            if cluster_id := cluster_id_at(call):
                backup_folder.make_room(folder, cluster_id, keep_seconds, deleted.append, newest)
            if len(deleted) == count:
                raise Failed(
                    f"no backup was saved in {folder}: {error.strerror}, and --keep allows no further deletion. "
                    "Enlarge the volume, shorten --keep, or delete the files there that `raftkv snapshot status` "
                    "refuses or that are of an earlier cluster"
                ) from None
            write_message(call.verb, f"{folder} is full: deleted {len(deleted) - count} expired backups to make room")


def cluster_id_at(call: Call) -> int:
    """The id of the cluster at the endpoints, or 0 if its members do not tell one."""
    with open_client(call.settings) as client:
        ids = {int(row.get("cluster_id") or "0", 16) for row in status_rows(client)} - {0}
    return ids.pop() if len(ids) == 1 else 0


def save_file(call: Call, path: str) -> Mapping[str, Any]:
    from raftkv.server.store.backup import BackupWriter

    writer = BackupWriter(path)
    try:
        return fetch(call, writer.write, writer.restart, writer.finish)
    except BaseException:
        writer.abandon()
        raise


def sync_output() -> None:
    """Makes standard output durable if it is a file. Some file systems report a full disk only then."""
    try:
        descriptor = sys.stdout.fileno()
    except ValueError:  # a program has replaced it with an object in memory
        return
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.fsync(descriptor)


def fetch(
    call: Call, write: Callable[[bytes], None], restart: Callable[[], None] | None, finish: Callable[[], None]
) -> Mapping[str, Any]:
    """Passes a backup to `write`, with its progress on a terminal. Raises RaftKVError."""
    is_stale = call.flag("--stale")
    with open_client(call.settings) as client, ProgressLine() as line:

        def show(step: str, done_bytes: int, total_bytes: int) -> None:
            line.show(f"{STEPS[step]}: {size_text(done_bytes)} of {size_text(total_bytes)}")

        try:
            return client.backup(write, stale=is_stale, restart=restart, progress=show, finish=finish)
        except (NoQuorum, NotLeader) as error:
            if is_stale:
                raise
            advice = "if the cluster cannot get a quorum, --stale saves what a member has"
            raise type(error)(f"{error.message}; {advice}") from None


@explaining_missing_packages("raftkv snapshot")
def status(call: Call) -> None:
    require_posix("snapshot status")
    from raftkv.server.storage.restore_sources import open_etcd_file
    from raftkv.server.store.backup import inspect

    path = existing_file(call.arguments["FILE"])
    with open_etcd_file(Path(path)) as etcd:
        if etcd is not None:
            show_etcd_file(call, etcd)
            return
    info = inspect(path)
    if not info.has_checksum:
        write_message(call.verb, NO_CHECKSUM)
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


def show_etcd_file(call: Call, etcd: "EtcdContents") -> None:
    for note in (*([] if etcd.file.has_checksum else [NO_CHECKSUM]), *etcd.notes):
        write_message(call.verb, note)
    document: dict[str, Any] = {
        "written_by": "etcd",
        "revision": etcd.revision,
        "events": etcd.events_count,
        "size_bytes": etcd.file.size_bytes,
        "index": etcd.index,
        "compact_revision": etcd.compact_revision,
        "leases": len(etcd.leases),
        "users": len(etcd.auth.users),
        "auth_enabled": etcd.auth.enabled,
        "members": etcd.members,
        "sha256": etcd.file.sha256,
    }
    call.show(document, table=(("what", "value"), {**document, "members": " ".join(etcd.members)}.items()))


@explaining_missing_packages("raftkv snapshot")
def restore(call: Call) -> None:
    require_linux("snapshot restore")
    from raftkv.common.limits import DEFAULT_LIMITS, show_limit
    from raftkv.server.config.config import limits_in
    from raftkv.server.storage.recovery import restore as restore_backup
    from raftkv.wire.names import NAME_RULE, is_name

    missing = [name for name in ("--data-dir", "--name") if not call.text(name)]
    if missing:
        raise UsageError(f"snapshot restore needs {' and '.join(missing)}")
    if not is_name(call.text("--name")):
        raise UsageError(f"--name {call.text('--name')!r} {NAME_RULE}")
    configured = limits_in(os.environ)
    done = restore_backup(
        Path(existing_file(call.arguments["FILE"])),
        Path(call.text("--data-dir")).absolute(),
        name=call.text("--name"),
        cluster_name=call.settings.cluster_name,
        limits=DEFAULT_LIMITS,
        keep_users=not call.flag("--without-users"),
        replaces=call.flag("--replace"),
        at_least=configured,
        raises_revision=call.flag("--raise-revision"),
    )
    for note in (*([] if done.is_verified else [NO_CHECKSUM]), *done.notes):
        write_message(call.verb, note)
    quota_bytes = configured.get("quota_bytes", DEFAULT_LIMITS.quota_bytes)
    if done.size_bytes > QUOTA_SHARE_NOTED * quota_bytes:
        write_message(
            call.verb,
            f"the store has {size_text(done.size_bytes)}, and a member refuses writes above its quota_bytes: unless "
            f"that is higher than {size_text(quota_bytes)} already, raise it on all members before they start",
        )
    member, data_dir = done.membership, call.text("--data-dir")
    document = {
        "name": member.name,
        "id": member.node_id,
        "id_text": str(member.node_id),
        "cluster_name": member.cluster_name,
        "source_cluster_name": done.source_cluster,
        "revision": done.revision,
        "data_dir": data_dir,
        "backup": str(done.backup) if done.backup else None,
        "limits_raised": dict(done.limits_raised),
    }
    serve = f"raftkv serve --name {member.name} --data-dir {data_dir} --cluster-name {member.cluster_name} ..."
    lines = [f"{member.name} is a new cluster {member.cluster_name!r} at revision {done.revision}: {serve}"]
    if done.keeps_revision:
        lines.append("It goes on at etcd's revision. If etcd had writes after this file, use --raise-revision")
    elif done.source_cluster is None and not call.flag("--raise-revision"):
        lines.append("The replaced data had a higher revision than this file, so --raise-revision was applied")
    elif done.source_cluster not in (None, member.cluster_name):
        lines.append(f"The backup is of another cluster, {done.source_cluster!r}")
    if done.limits_raised:
        lines.append(f"Limits were raised to fit the data: {' '.join(starmap(show_limit, done.limits_raised.items()))}")
    lines.append("Restore on no other machine: the other members start with empty data directories, and join this one")
    if done.backup:
        lines.append(f"The old data is in {done.backup}")
    call.show(document, lines)


def existing_file(path: str) -> str:
    if Path(path).is_dir():
        raise Failed(f"{path} is a folder: name a backup, a snapshot of etcd, or etcd's file member/snap/db")
    if not Path(path).is_file():
        raise Failed(f"there is no file {path}")
    return path


class BareNumber(float):
    """A small value of --keep without a unit. It means seconds here, but a number of backups in other tools."""


def keeping_time(text: str) -> float:
    """Converts the value of --keep to seconds."""
    seconds = age(text)
    return BareNumber(seconds) if text[-1].isdigit() and seconds < BARE_SECONDS_MIN else seconds


SOURCE = Argument("FILE", "a backup, a snapshot of etcd, or member/snap/db of a stopped etcd")
ACTIONS = {
    "save": Action(
        save,
        "save all data to a file",
        (Argument("FILE", "the new file; a folder gets a file that is named after the time; - is standard output"),),
        (
            Option(
                "--keep",
                "with a folder: then delete this cluster's backups that are older",
                "TIME",
                convert=keeping_time,
            ),
            Option("--stale", "in an emergency, take what a member has, although no quorum confirms it"),
        ),
        "It takes the first of --endpoints whose member a quorum confirms to be current.",
        examples=(
            ("raftkv snapshot save backup.rkv", "saves all data"),
            ("raftkv snapshot save backups --keep 7d", "saves into a folder, and deletes what is older than a week"),
            ("raftkv snapshot save - | gzip > backup.gz", "saves all data, compressed"),
        ),
    ),
    "status": Action(
        status,
        "verify a saved file, and describe its content",
        (SOURCE,),
        examples=(("raftkv snapshot status backup.rkv", "exit code 1 if the file is damaged"),),
    ),
    "restore": Action(
        restore,
        "create the data directory of a new cluster from a file",
        (SOURCE,),
        (
            Option("--data-dir", "the new data directory; must be empty or not exist", "DIR", is_required=True),
            Option("--name", "name of the member that will use the directory", "NAME", is_required=True),
            Option("--replace", "the directory may have a member's data; it is kept aside"),
            Option("--without-users", "leave out users and roles, and disable authentication"),
            Option("--raise-revision", "for a file of etcd that lacks etcd's last writes: treat it as a backup"),
        ),
        "The cluster has one member, and others can then --join it. After a backup, its revision is above those of "
        "earlier clusters, so that no fencing token is given out twice. Of a file of etcd, the revision, history, "
        "leases and users are kept.",
        examples=(
            (
                "raftkv snapshot restore backup.rkv --data-dir n1 --name n1 --cluster-name prod",
                "then start it with `raftkv serve`",
            ),
        ),
    ),
}

VERB = Verb(actions=ACTIONS)
