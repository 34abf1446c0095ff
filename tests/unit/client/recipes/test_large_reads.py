"""Recipes read more than one answer holds."""

from types import SimpleNamespace

import pytest

import raftkv
from raftkv import Get
from raftkv.client.recipes.base.paging import read
from raftkv.server.store import answer_size

KEYS = [b"%02d" % number for number in range(40)]
VALUE = b"v" * 500_000


@pytest.fixture(autouse=True)
def smallest_limit(monkeypatch):
    monkeypatch.setattr(answer_size, "ANSWER_BYTES_MAX", 0)  # Four ranges still fit: 16 MiB.


async def test_the_parts_of_a_read_have_one_revision(kv, monkeypatch):
    for key in KEYS:
        await kv.put(key, VALUE)
    commit, revisions = kv._commit, []

    async def commit_and_write(command, timeout):
        done = await commit(command, timeout)
        revisions.append(done.revision)
        await kv.put(KEYS[-1], "changed")
        return done

    monkeypatch.setattr(kv, "_commit", commit_and_write)
    found = await read(kv, *map(Get, KEYS))
    assert len(revisions) == 2
    assert [(each.kvs[0].key, each.kvs[0].value, each.revision) for each in found] == [
        (key, VALUE, revisions[0]) for key in KEYS
    ]


@pytest.mark.slow
def test_celery_reads_many_large_results(raftkv_cluster):
    backend = pytest.importorskip("raftkv.integrations.celery.backend")
    with raftkv.Client() as kv:
        for key in KEYS:
            kv.put(key, VALUE)
        _, pairs = backend.Backend._read(SimpleNamespace(kv=kv), [*KEYS, b"missing"])
    assert [pair and pair.key for pair in pairs] == [*KEYS, None]
