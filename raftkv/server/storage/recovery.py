"""Forced recovery and restore: makes a new cluster of one member from a survivor's data directory or from a backup.

The survivor's whole log is applied, including entries that it does not know to be committed: some of them may have been
acknowledged to clients. Entries that only the lost members had are lost. If the log is damaged, the store alone can be
used (`keep_log=False`). The new data is built inside the old directory and is swapped in at the end (replacement.py).
The old data is kept unchanged.
"""

import contextlib
import secrets
import shutil
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Iterator, Mapping, NamedTuple, Sequence

from raftkv.common.limits import MIB, Limits
from raftkv.common.units import Index, Revision, Term
from raftkv.errors import ConfigError, Corruption, NoSpace, RaftKVError
from raftkv.server.raft.configurations import decode_configuration
from raftkv.server.raft.messages import Configuration, HardState, SnapshotMeta
from raftkv.server.storage import audit_notes, json_files
from raftkv.server.storage.damage_notes import note
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.member_file import Membership, load_membership, save_former_addresses, save_membership
from raftkv.server.storage.replacement import (
    BUILDING_NAME,
    ENTRIES,
    begin_replacement,
    check_replaceable,
    give_to_owner,
)
from raftkv.server.storage.restore_sources import Source, open_source
from raftkv.server.store.keyspace.keyspace import Keyspace
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace, check_whole, sync_directory
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX
from raftkv.server.store.meta import Predecessor, load_cluster, load_state
from raftkv.server.store.new_cluster import lineage, reset_to_new_cluster
from raftkv.server.store.snapshot import write
from raftkv.server.store.store import Store
from raftkv.server.support.repairs import without_repair
from raftkv.server.wal import damage
from raftkv.server.wal.disk import RealDisk
from raftkv.server.wal.frame import Identity
from raftkv.server.wal.recovery import Recovered, contents
from raftkv.server.wal.wal import Wal
from raftkv.wire.protocol import UNCHECKED_STORE
from raftkv.wire.settings import Settings, settings_of

TERMS_SKIPPED: Final = 1  # The new cluster's first term is this much higher than the old cluster's last term.
FIRST_SEGMENT_BYTES: Final = MIB  # The first log segment is small, because the disk may be almost full.
OTHER_SOURCES: Final = "use another member, or restore a backup"


@dataclass(frozen=True, slots=True)
class Survivor:
    """A summary of a surviving member's data directory. `members` has the other members' names and client addresses.

    `has_data` is False if the member has never received the data of a cluster. It is also False if the data is only in
    the log and the log is ignored (`keep_log=False`).
    """

    membership: Membership
    members: list[tuple[str, str]]
    voters: int
    last_index: Index
    last_term: Term  # The term of the entry at `last_index`.
    commit_index: Index
    revision: Revision
    has_data: bool
    log_damage: str = ""  # A description of the damage in the log, if any.
    lacks_entries: bool = False  # True if the member may have acknowledged entries after `last_index`.
    store_loss: str = ""  # Why the store cannot be used. Recovery then replays the log from its first entry.
    is_unchecked: bool = False  # True if the checksums of the store were unusable.


@dataclass(frozen=True, slots=True)
class Recovery:
    """The result of a recovery or restore. `backup` is the path of the replaced data; None if there was none."""

    membership: Membership
    revision: Revision
    applied_index: Index
    backup: Path | None
    source_cluster: str | None  # name of the cluster that the data is from; None for etcd
    is_verified: bool = True  # False for a backup without a checksum
    # The limits that were raised so that etcd's data fits.
    limits_raised: Mapping[str, int] = field(default_factory=dict)
    notes: Sequence[str] = ()  # Messages about the data for the operator.
    size_bytes: int = 0  # The size of the restored store, as the quota counts it.
    keeps_revision: bool = False  # True if the new cluster continues at etcd's revision.


def inspect_survivor(path: Path, limits: Limits, *, keep_log: bool = True, read_only: bool = False) -> Survivor:
    """Summarize a data directory that no process uses. Raises ConfigError, DataDirectoryInUse, Corruption.

    Without `read_only`, this also does the repairs of a start, on which `recover` relies.
    """
    with _opened(path, keep_log, read_only=read_only) as (membership, directory):
        store, store_loss = _open_usable_store(directory, membership, limits, keep_log)
        is_unchecked = isinstance(store.keyspace, LmdbKeyspace) and store.keyspace.was_unchecked
        stored_index = store.applied_index
        last = store.applied_term, stored_index
        try:
            recovered = _read_log(directory, membership, store) if keep_log else None
            if recovered and not store.cluster_id:
                # The caller asks the other members whether the cluster still runs. An empty store does not list them,
                # so replay the log in memory to find them.
                in_memory = MemoryKeyspace()
                _apply_rest(in_memory, recovered, limits)
                store.close()
                store = Store.open(in_memory, limits)
            if recovered:
                log_term = recovered.entries[-1].term if recovered.entries else recovered.log_start_term
                # The store is ahead of the log if the process stopped while it installed a snapshot.
                last = max(last, (log_term, recovered.log_start_index + len(recovered.entries)))
            last_term, last_index = last
            members = [(member["name"], member["address"]) for member in store.members()]
            configuration = decode_configuration(store.configuration) if store.configuration else None
            voters = configuration.voters if configuration else membership.peers().keys()
            return Survivor(
                membership,
                [(name, address) for name, address in members if name != membership.name],
                len(voters),
                last_index,
                last_term,
                max(recovered.hard_state.commit, stored_index) if recovered else stored_index,
                store.revision,
                has_data=store.cluster_id != 0,
                log_damage=recovered.damage.details["found"] if recovered and recovered.damage else "",
                lacks_entries=bool(recovered and recovered.lacks_before),
                store_loss=store_loss,
                is_unchecked=is_unchecked,
            )
        finally:
            store.close()


def _open_usable_store(
    directory: DataDirectory, membership: Membership, limits: Limits, keep_log: bool
) -> tuple[Store, str]:
    """Open the store of a stopped member. Returns the store, and why its file is unusable (empty if it is usable).

    If the data must be rebuilt from the log, the returned store is an empty one in memory. Raises Corruption if the
    store is damaged and the log does not go back to the first entry.
    """
    empty = Store.open(MemoryKeyspace(), limits)
    if not _has_store_file(directory):
        # Do not open the store, because that would create the file.
        return empty, f"{directory.store_file} is missing or empty"
    try:
        keyspace = _open_keyspace(directory, limits)
        if keyspace.was_unchecked and not directory.is_read_only:
            note(directory.path, UNCHECKED_STORE)
        store = Store.open(keyspace, limits)
    except Corruption as error:
        recovered = _read_log(directory, membership, empty) if keep_log else None
        if recovered is None or recovered.log_start_index or recovered.lacks_before:
            raise
        return empty, error.details.get("found", error.message)
    if store.cluster_id:
        return store, ""
    # Without a cluster id the store holds no data yet. Use an empty store, and replay the whole log.
    store.close()
    return empty, ""


def _has_store_file(directory: DataDirectory) -> bool:
    return directory.store_file.exists() and directory.store_file.stat().st_size > 0


def _open_keyspace(directory: DataDirectory, limits: Limits) -> LmdbKeyspace:
    """Verify and open the store file of a stopped member. Raises Corruption."""
    # Read the file once to bring it into the page cache. LMDB reads page by page without read-ahead, which takes thirty
    # times as long from disk.
    with directory.store_file.open("rb") as file:
        while file.read(MIB):
            pass
    try:
        check_whole(str(directory.store_file), limits.map_bytes)
    except Corruption as error:
        # Cut the advice to replace the member from the message. Replacing a member needs a majority, and a cluster that
        # is being recovered has none.
        found = without_repair(error)
        message = f"{found}, so this member has lost its store: {OTHER_SOURCES}"
        if (sums := Path(f"{directory.store_file}{SUMS_SUFFIX}")).exists():
            message += (
                f". As a last resort, move {sums} aside and run this command again: that works only if the damage is"
                " within values, which are then wrong"
            )
        raise Corruption(message, details={"found": found}) from error
    return (LmdbKeyspace.inspect if directory.is_read_only else LmdbKeyspace.open)(str(directory.store_file), limits)


def recover(
    path: Path, limits: Limits, *, keep_users: bool = True, keep_log: bool = True, keep_store: bool = True
) -> Recovery:
    """Convert a member's data directory, so that it starts a new cluster of one member. The old data is kept.

    Without `keep_users`, the new cluster has no users and roles, and authentication is off. Without `keep_log`, only
    the store is used and the log is not read. Without `keep_store`, only the log is used.

    Raises ConfigError, DataDirectoryInUse, Corruption, NoSpace, DiskFailure; the directory is unchanged then.
    """
    with _opened(path, keep_log) as (membership, directory):
        with _building(path) as fresh:
            recovery = _build(membership, directory, fresh, limits, keep_users, keep_log, keep_store)
            kept = {"keep_users": keep_users, "keep_log": keep_log}
            audit_notes.leave(path, fresh.path, "recover", path, revision=recovery.revision, **kept)
        return replace(recovery, backup=begin_replacement(path))


def no_data_error(path: Path, *, keep_log: bool) -> ConfigError:
    """The error for a data directory from which only an empty cluster could be made."""
    found = "has never received the data of a cluster" if keep_log else "has no store, and its log is left out"
    return ConfigError(f"{path} {found}, so there is nothing to recover: {OTHER_SOURCES}")


@contextlib.contextmanager
def _building(path: Path) -> Iterator[DataDirectory]:
    """Create a directory for the new data below `path`, which the caller has locked. It is deleted on an error."""
    check_replaceable(path)
    building = path / BUILDING_NAME
    try:
        with contextlib.closing(DataDirectory(building)) as fresh:
            yield fresh
            json_files.write(building / "peers.json", {})
        give_to_owner(path)
    except BaseException:
        shutil.rmtree(building, ignore_errors=True)
        raise


@contextlib.contextmanager
def _opened(path: Path, keep_log: bool, *, read_only: bool = False) -> Iterator[tuple[Membership, DataDirectory]]:
    if not path.is_dir():
        raise ConfigError(f"there is no data directory {path}")
    if not (path / "member.json").exists() and not any(path.glob("wal/*.wal")):
        raise ConfigError(f"{path} is not the data directory of a member: it has no member.json, and no log")
    with contextlib.closing(DataDirectory(path, read_only=read_only)) as directory:
        try:
            if not keep_log and not _has_store_file(directory):
                raise no_data_error(path, keep_log=False)
            if keep_log and directory.is_new():
                raise ConfigError(f"{path} has no log: there is nothing to recover")
            # Read member.json only now: opening the directory may have completed an interrupted recovery.
            yield _membership_of(directory), directory
        finally:
            if not read_only:
                give_to_owner(path)


def _membership_of(directory: DataDirectory) -> Membership:
    """Read member.json. If it is damaged or missing, take the identity from the log. Raises Corruption."""
    error = Corruption(f"{directory.path} has no member.json, and its log does not say whose it is: {OTHER_SOURCES}")
    try:
        if (membership := load_membership(directory.path)) is not None:
            return membership
    except Corruption as unreadable:
        error = unreadable
    disk, wal_path = RealDisk(), str(directory.wal_path)
    own = Wal.read(disk, wal_path).replay.identity if Wal.exists(disk, wal_path) else None
    if own is None:
        raise error
    return Membership(
        own.cluster_name, own.name, own.node_id, own.incarnation, {own.name: ""}, ids={own.name: own.node_id}
    )


def _read_log(directory: DataDirectory, membership: Membership, store: Store) -> Recovered:
    """Read the log, or the usable part of a damaged log. Changes nothing. Raises Corruption, WrongDataDirectory."""
    files = Wal.read(RealDisk(), str(directory.wal_path))
    directory.check_parts(membership, files.replay.identity, store.cluster_id)
    if not files.damage:
        return contents(files)
    identity = Identity(membership.cluster_name, membership.node_id, membership.name, membership.incarnation)
    return damage.remains(files, identity, store.applied_index, store.applied_term)


def _build(
    membership: Membership,
    old: DataDirectory,
    fresh: DataDirectory,
    limits: Limits,
    keep_users: bool,
    keep_log: bool,
    keep_store: bool,
) -> Recovery:
    """Build the new directory durably: a copy of the store with the rest of the old log applied."""
    if keep_store and _has_store_file(old):
        write(str(old.store_file), str(fresh.store_file))
    sync_directory(str(fresh.store_path))
    new = _new_membership(membership)
    keyspace = LmdbKeyspace.open(str(fresh.store_file), limits)
    try:
        recovered = _read_log(old, membership, Store.open(keyspace, limits)) if keep_log else None
        if recovered:
            _apply_rest(keyspace, recovered, limits)
        if not load_cluster(keyspace, Settings()).cluster_id:
            raise no_data_error(old.path, keep_log=keep_log)
        _reset_to_new_cluster(keyspace, fresh, new, limits, keep_users=keep_users)
        store = Store.open(keyspace, limits)
        index, term, revision = store.applied_index, store.applied_term, store.revision
    finally:
        keyspace.close()
    start = SnapshotMeta(index, term, Configuration(frozenset({new.node_id})))
    _begin_log(fresh, new, max(recovered.hard_state.term, term) if recovered else term, start, limits)
    save_membership(fresh.path, new)
    return Recovery(new, revision, index, None, membership.cluster_name)


def _new_membership(old: Membership) -> Membership:
    """Return `old` with a new member id and a new incarnation (data directory id). Name and address are kept."""
    node_id = secrets.randbits(63) or 1
    own = next((address for name, address in old.initial_cluster.items() if name == old.name), "")
    return Membership(
        cluster_name=old.cluster_name,
        name=old.name,
        node_id=node_id,
        incarnation=secrets.randbits(62) or 1,
        initial_cluster={old.name: own},
        ids={old.name: node_id},
    )


def _apply_rest(keyspace: Keyspace, recovered: Recovered, limits: Limits) -> None:
    """Apply the log entries that the store does not have yet. Raises Corruption, NoSpace."""
    store = Store.open(keyspace, limits)
    if store.applied_index < recovered.log_start_index:
        raise Corruption(
            f"this member has lost its store (it ends at index {store.applied_index}, and the log begins after"
            f" {recovered.log_start_index}), so no cluster can be recovered from it: {OTHER_SOURCES}"
        )
    for entry in recovered.entries:
        if entry.index <= store.applied_index:
            continue
        store.apply(entry, is_awaited=False)
        if not store.has_room:
            _commit(store)
    _commit(store)


def _commit(store: Store) -> None:
    job = store.start_commit()
    if job is None:
        return
    job.run()
    store.finish_commit(job)
    if store.durable_applied_index != store.applied_index:
        raise NoSpace("the disk is full")


def _begin_log(fresh: DataDirectory, new: Membership, last_term: Term, start: SnapshotMeta, limits: Limits) -> None:
    identity = Identity(new.cluster_name, new.node_id, new.name, new.incarnation)
    small = replace(limits, wal_segment_bytes=FIRST_SEGMENT_BYTES)
    wal = Wal.create(RealDisk(), str(fresh.wal_path), identity, small)
    wal.write(HardState(last_term + TERMS_SKIPPED, 0, start.index), [], start)
    wal.sync()
    wal.close()


def restore(
    backup: Path,
    path: Path,
    *,
    name: str,
    cluster_name: str | None,
    limits: Limits,
    keep_users: bool = True,
    replaces: bool = False,
    at_least: Mapping[str, int] | None = None,
    raises_revision: bool = False,
) -> Recovery:
    """Create a data directory from a backup, for a new cluster of one member.

    If `cluster_name` is None, the name in the backup is used. With `replaces`, the directory may already have data,
    which is moved aside. The cluster gets the limits of the backup, or those in `at_least` where they are higher.

    A cluster restored from an etcd file keeps etcd's revision and history, unless `raises_revision` is set or the
    replaced data has a higher revision. The limits are raised so that etcd's data fits.

    Raises Corruption for a damaged backup, ConfigError for a directory that is not empty, InvalidRequest if a limit
    cannot be raised, and NoSpace.
    """
    if path.exists() and not replaces and not _has_no_member(path):
        raise ConfigError(f"{path} is not empty: choose another --data-dir, or keep its data aside with --replace")
    # The file is verified first, so a rejected file leaves no directory behind.
    with open_source(backup, limits, with_users=keep_users) as source, contextlib.closing(DataDirectory(path)) as old:
        replaced = _read_replaced(old, limits)
        node_id = secrets.randbits(63) or 1
        cluster = cluster_name or source.cluster_name
        new = Membership(cluster, name, node_id, secrets.randbits(62) or 1, {name: ""}, ids={name: node_id})
        keeps_revision = source.is_etcd and not raises_revision
        with _building(path) as fresh:
            recovery = _extract(source, fresh, new, limits, keep_users, at_least or {}, keeps_revision, replaced)
            audit_notes.leave(path, fresh.path, "restore", backup, revision=recovery.revision, keep_users=keep_users)
        return replace(recovery, backup=begin_replacement(path))


class _Replaced(NamedTuple):
    """What a restore must know of the data that it replaces. `notes` are for the operator."""

    revision: Revision = 0
    clusters: Sequence[Predecessor] = ()
    notes: Sequence[str] = ()


_NOTHING: Final = _Replaced()


def _read_replaced(directory: DataDirectory, limits: Limits) -> _Replaced:
    """Read the store of a stopped member, if it has one."""
    try:
        if not _has_store_file(directory):
            return _NOTHING
        with contextlib.closing(Store.open(_open_keyspace(directory, limits), limits)) as store:
            return _Replaced(store.revision, lineage(store.keyspace, time.time_ns() // 1000))
    except (RaftKVError, OSError):
        text = (
            "the revision of the replaced data cannot be read. If it had 16 digits and the new one has fewer, see "
            '"Revisions after a restore" in docs/reference/operations.md before you start this member'
        )
        return _Replaced(notes=[text])


def _has_no_member(path: Path) -> bool:
    """Whether the directory is empty, apart from leftovers of a new volume, an unfinished start or a killed restore."""
    found = {entry.name for entry in path.iterdir()} - {BUILDING_NAME}
    return found <= ENTRIES and "member.json" not in found and not any((path / "wal").glob("*.wal"))


def _extract(
    source: Source,
    fresh: DataDirectory,
    new: Membership,
    limits: Limits,
    keep_users: bool,
    at_least: Mapping[str, int],
    keeps_revision: bool,
    replaced: _Replaced,
) -> Recovery:
    raised = {name: max(needed, at_least.get(name, 0)) for name, needed in source.limits_needed.items()}
    source.write_store(fresh.store_file)
    with contextlib.closing(LmdbKeyspace.open(str(fresh.store_file), limits)) as keyspace:
        keeps_revision = keeps_revision and replaced.revision <= load_state(keyspace).revision
        _reset_to_new_cluster(
            keyspace,
            fresh,
            new,
            limits,
            keep_users=keep_users,
            at_least={**at_least, **raised},
            keeps_revision=keeps_revision,
            replaced=replaced,
        )
        store = Store.open(keyspace, limits)
        size_bytes = store.db_size_in_use_bytes
    start = SnapshotMeta(store.applied_index, store.applied_term, Configuration(frozenset({new.node_id})))
    _begin_log(fresh, new, store.applied_term, start, limits)
    save_membership(fresh.path, new)
    return Recovery(
        new,
        store.revision,
        store.applied_index,
        backup=None,
        source_cluster=None if source.is_etcd else source.cluster_name,
        is_verified=source.has_checksum,
        limits_raised=raised,
        notes=[*source.notes, *replaced.notes],
        size_bytes=size_bytes,
        keeps_revision=keeps_revision,
    )


def _reset_to_new_cluster(
    keyspace: LmdbKeyspace,
    fresh: DataDirectory,
    new: Membership,
    limits: Limits,
    *,
    keep_users: bool,
    at_least: Mapping[str, int] | None = None,
    keeps_revision: bool = False,
    replaced: _Replaced = _NOTHING,
) -> None:
    former = load_cluster(keyspace, Settings()).members.values()
    save_former_addresses(fresh.path, [member["address"] for member in former if member["address"]])
    reset_to_new_cluster(
        keyspace,
        settings_of(limits.with_etcd_values()),
        cluster_id=secrets.randbits(62) or 1,
        cluster_name=new.cluster_name,
        node_id=new.node_id,
        name=new.name,
        address=new.initial_cluster[new.name],
        keep_users=keep_users,
        at_least=at_least,
        keeps_revision=keeps_revision,
        replaced_revision=replaced.revision,
        replaced_clusters=replaced.clusters,
        now_us=time.time_ns() // 1000,
    )
