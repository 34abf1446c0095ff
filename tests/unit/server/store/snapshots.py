"""Writes a snapshot of a store."""

from pathlib import Path

from raftkv.server.raft.configurations import encode_configuration
from raftkv.server.raft.messages import ENTRY_CONFIGURATION, Configuration
from raftkv.server.store.snapshot import SnapshotFile, write
from tests.unit.server.store.stores import SESSION, Driver, keyspace_of, put

CONFIGURATION = encode_configuration(Configuration(frozenset({1})))


def store_path(directory: Path) -> str:
    return str(directory / "store.mdb")


def made_snapshot(directory: Path) -> tuple[SnapshotFile, Driver]:
    """A snapshot at index 3, of a store that has gone on since."""
    driver = Driver(keyspace_of("lmdb", directory))
    driver.apply(put(b"a", b"1"), put(b"b" * 700, b"2"))
    driver.apply(put(b"a", b"3", seq=1), session=SESSION)
    driver.apply_entry(ENTRY_CONFIGURATION, CONFIGURATION)
    driver.commit()
    driver.apply(put(b"a", b"too late"))
    return write(store_path(directory), str(directory / "snapshot")), driver
