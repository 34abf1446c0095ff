"""The two kinds of files from which a cluster is restored: a backup of raftkv, and the database of an etcd member."""

from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Callable, Final, Iterator, Mapping, Sequence

from raftkv.common.limits import Limits
from raftkv.server.storage.etcd_file.bbolt import is_bbolt
from raftkv.server.store.backup import extract, inspect
from raftkv.server.store.imported import write_imported
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace, sync_directory

if TYPE_CHECKING:
    from raftkv.server.storage.etcd_file.contents import EtcdContents

ETCD_CLUSTER_NAME: Final = "default"  # etcd clusters have no name, so a restored one gets raftkv's default name.


@dataclass(frozen=True, slots=True)
class Source:
    """A verified file to restore from. `write_store` durably creates a store from it at the given path."""

    cluster_name: str
    has_checksum: bool
    write_store: Callable[[Path], None]
    is_etcd: bool = False
    limits_needed: Mapping[str, int] = field(default_factory=dict)
    notes: Sequence[str] = ()


@contextmanager
def open_etcd_file(path: Path, *, with_users: bool = True) -> Iterator["EtcdContents | None"]:
    """Yield the verified contents, or None if it is not an etcd file. Raises the errors of `EtcdContents`."""
    with path.absolute().open("rb") as file:
        if not is_bbolt(file):
            yield None
            return
        from raftkv.server.storage.etcd_file.contents import EtcdContents  # Imported late: it needs protobuf.

        yield EtcdContents(file, with_users=with_users)


@contextmanager
def open_source(path: Path, limits: Limits, *, with_users: bool) -> Iterator[Source]:
    """Verify a raftkv backup or an etcd database. Raises Corruption, Unsupported, DataDirectoryInUse and OSError."""
    with open_etcd_file(path, with_users=with_users) as etcd:
        if etcd is None:
            info = inspect(str(path))
            yield Source(info.cluster_name, info.has_checksum, lambda store: extract(str(path), str(store)))
        else:
            convert = partial(_convert, etcd, limits)
            yield Source(ETCD_CLUSTER_NAME, etcd.file.has_checksum, convert, True, etcd.limits_needed, etcd.notes)


def _convert(etcd: "EtcdContents", limits: Limits, store: Path) -> None:
    with closing(LmdbKeyspace.open(str(store), limits)) as keyspace:
        write_imported(
            keyspace,
            limits,
            etcd.events(),
            revision=etcd.revision,
            compact_revision=etcd.compact_revision,
            leases=etcd.leases,
            auth=etcd.auth,
        )
    sync_directory(str(store.parent))
