"""A scan that verifies its pages returns the right result or reports damage, whichever key is damaged."""

import os
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import Corruption
from raftkv.server.store.keyspace.keyspace import HEAD, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace

KEYS = [b"key/%03d" % number for number in range(60)]
VALUE = b"v" * 1000  # A leaf page holds only a few of these.


@pytest.fixture
def keyspace(tmp_path):
    with closing(LmdbKeyspace.open(str(tmp_path / "store.lmdb"), Limits())) as keyspace:
        keyspace.commit([TableChange(HEAD, [(key, VALUE) for key in KEYS])])
        keyspace.renew()
        yield keyspace


@contextmanager
def damaged(path, key, first_byte):
    offset = Path(path).read_bytes().index(key + VALUE)
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), first_byte, offset)
        os.utime(path, ns=(offset, offset))  # The clock of the file system may not have ticked since the commit.
        yield
        os.pwrite(file.fileno(), key[:1], offset)


def window(keyspace, end, limit):
    found = keyspace.window(HEAD, KEYS[0], end, limit, 2**20)
    return [key for key, _ in found.items], found.resume


def keys(keyspace, end, limit):
    return keyspace.keys(HEAD, KEYS[0], end, limit)


@pytest.mark.parametrize("first_byte", [b"j", b"o"], ids=["smaller", "larger"])
@pytest.mark.parametrize("scan", [window, keys])
def test_a_damaged_key_cannot_hide_its_page_from_the_check(keyspace, scan, first_byte):
    bounds = [(end, limit) for end in (None, *KEYS[1::8]) for limit in (1, 20, 40, 100)]
    right = {bound: scan(keyspace, *bound) for bound in bounds}
    for key in KEYS:
        with damaged(keyspace.path, key, first_byte):
            with pytest.raises(Corruption):
                scan(keyspace, None, 100)
            for bound in bounds:
                with suppress(Corruption):
                    assert scan(keyspace, *bound) == right[bound], (key, bound)
