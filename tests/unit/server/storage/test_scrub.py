"""The scrub finds damage that comes while the store is open."""

import asyncio

from raftkv.common.limits import Limits
from raftkv.errors import Corruption
from raftkv.server.storage.scrub import Scrub
from raftkv.server.store.keyspace.keyspace import HEAD, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace


async def test_damage_is_found_within_seconds(tmp_path):
    path = tmp_path / "store.lmdb"
    keyspace = LmdbKeyspace.open(str(path), Limits())
    found = asyncio.get_running_loop().create_future()
    scrub = Scrub(lambda: keyspace, loop=found.get_loop(), on_damage=found.set_result)
    opened_at = scrub.completed_at
    for number in range(20):  # pages are replaced and used again while they are read
        keyspace.commit([TableChange(HEAD, [(b"%04d" % key, b"%d" % number * 50) for key in range(2000)])])
        await asyncio.sleep(0.05)
    async with asyncio.timeout(20):
        while scrub.completed_at == opened_at:
            await asyncio.sleep(0.05)
    assert not found.done()
    data = path.read_bytes()
    offset = data.index(b"19" * 50)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"x")
    async with asyncio.timeout(20):
        error = await found
    assert isinstance(error, Corruption)
    assert "is damaged" in error.message
    scrub.close()
    keyspace.close()
