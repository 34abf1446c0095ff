"""The substitutes for macOS, and that no sync of the server goes around them."""

import errno
import fcntl
import os
import re
import resource

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import DiskFailure
from raftkv.server.store.keyspace.keyspace import HEAD, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.support import system_calls

F_FULLFSYNC = 51
SYNCS = (system_calls.fsync, system_calls.fdatasync, system_calls.finish_dsync_writes)


@pytest.fixture(autouse=True)
def calls(monkeypatch):
    """Selects the substitutes, and records their calls of fcntl and fsync."""
    calls = []
    monkeypatch.setattr(system_calls, "IS_LINUX", False)
    monkeypatch.setattr(fcntl, "fcntl", lambda *arguments: calls.append(arguments))
    monkeypatch.setattr(os, "fsync", lambda file: calls.append((file, "fsync")))
    return calls


def failing(number):
    def call(*_):
        raise OSError(number, os.strerror(number))

    return call


@pytest.mark.parametrize("sync", SYNCS)
def test_a_sync_is_full_unless_the_file_system_lacks_that(sync, calls, monkeypatch):
    sync(7)
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.ENOTSUP))
    sync(8)
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        sync(9)
    assert calls == [(7, F_FULLFSYNC), (8, "fsync")]


def test_a_commit_of_the_store_fails_without_its_full_sync(tmp_path, monkeypatch, request):
    keyspace = LmdbKeyspace.open(str(tmp_path / "store"), Limits())
    request.addfinalizer(keyspace.close)
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.EIO))
    with pytest.raises(DiskFailure):
        keyspace.commit([TableChange(HEAD, [(b"k", b"v")])])


def test_preallocation_only_extends_and_needs_free_space(tmp_path):
    with (tmp_path / "file").open("wb", buffering=0) as file:
        file.write(b"abc")
        system_calls.preallocate(file.fileno(), 1)
        system_calls.preallocate(file.fileno(), 5)
        with pytest.raises(OSError, match="No space"):
            system_calls.preallocate(file.fileno(), 2**62)
    assert (tmp_path / "file").read_bytes() == b"abc\0\0"


@pytest.mark.parametrize(
    ("soft", "hard", "highest"),
    [(256, resource.RLIM_INFINITY, 10_240), (256, 1_000, 1_000), (50_000, resource.RLIM_INFINITY, 50_000)],
)
def test_the_limit_of_open_files_is_raised_to_open_max_and_never_lowered(soft, hard, highest, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    assert system_calls.open_files_max() == highest


@pytest.mark.slow
def test_no_other_module_of_the_server_makes_these_calls(project):
    call = re.compile(r"\b(os\.(fsync|fdatasync|posix_f)|fcntl\.ioctl|resource\.RUSAGE_THREAD)")
    paths = (project / "raftkv" / "server").rglob("*.py")
    assert [path.name for path in paths if call.search(path.read_text(encoding="utf-8"))] == ["system_calls.py"]
