"""Users and roles that older versions of etcd stored: after a restore they permit what etcd permitted, and no more."""

from itertools import product
from types import SimpleNamespace

import pytest

from raftkv.errors import Unsupported
from raftkv.server.storage.etcd_file import contents
from raftkv.server.store.auth.permissions import Grants
from raftkv.wire.etcd import auth_pb2
from raftkv.wire.users import READ, READWRITE, WRITE
from tests.unit.hashes import HASH

KEYS = (b"\0", b"a", b"b", b"c", b"\xff")


@pytest.fixture
def read(monkeypatch):
    """Reads a database with the role `app` and the user `ann`."""

    def read(permissions=(), password=b""):
        granted = [auth_pb2.Permission(permType=kind, key=key, range_end=end) for kind, key, end in permissions]
        buckets = {
            b"authRoles": [(b"app", auth_pb2.Role(keyPermission=granted).SerializeToString())],
            b"authUsers": [(b"ann", auth_pb2.User(password=password, roles=["app"]).SerializeToString())],
        }
        file = SimpleNamespace(has_bucket=lambda name: True, items=lambda name: buckets.get(name, []))
        monkeypatch.setattr(contents, "BboltFile", lambda _: file)
        return contents.EtcdContents(SimpleNamespace(name="etcd.db"))

    return read


def is_covered_in_etcd(key, start, end):
    """An empty start sorts behind all keys."""
    return bool(start) and (key == start if not end else start <= key and (end == b"\0" or key < end))


@pytest.mark.parametrize(("start", "end"), list(product([b"", b"\0", b"b"], [b"", b"\0", b"a", b"b", b"c"])))
def test_a_permission_covers_the_keys_that_it_covers_in_etcd(read, start, end):
    etcd = read([(READWRITE, start, end)])
    grants = Grants("ann", ["app"], etcd.auth.roles["app"], is_root=False)
    expected = [key for key in KEYS if is_covered_in_etcd(key, start, end)]
    assert list(filter(grants.read.covers_key, KEYS)) == list(filter(grants.write.covers_key, KEYS)) == expected
    assert ["'app'" in note and "left out" in note for note in etcd.notes] == ([] if expected else [True])


def test_a_range_that_is_listed_several_times_becomes_one_permission(read):
    for kinds in product([READ, WRITE, READWRITE], repeat=3):
        listed = [permission for kind in kinds for permission in ((kind, b"a", b"c"), (READ, b"a", b""))]
        union = kinds[0] if len(set(kinds)) == 1 else READWRITE
        assert read(listed).auth.roles["app"] == [(union, b"a", b"c"), (READ, b"a", b"")]


def test_only_a_bcrypt_hash_of_a_bearable_cost_is_a_password(read):
    def with_cost(cost):
        return b"$2a$%02d$" % cost + b"x" * 53

    assert read(password=with_cost(16)).auth.users["ann"].password == with_cost(16).decode()
    assert read(password=HASH.encode()).auth.users["ann"].password == ""
    with pytest.raises(Unsupported, match="'ann' has the bcrypt cost 31"):
        read(password=with_cost(31))
