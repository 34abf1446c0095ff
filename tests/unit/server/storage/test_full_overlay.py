"""A member that cannot apply more entries commits at once, whichever limit of the overlay it has reached."""

from dataclasses import replace

import pytest

from tests.support.waiting import eventually
from tests.unit.server.storage_rig import LIMITS, Rig
from tests.unit.server.store.stores import put


@pytest.mark.parametrize("limit", [{"overlay_bytes_max": 4096}, {"overlay_records_max": 4}], ids=["bytes", "records"])
async def test_a_full_overlay_does_not_wait_for_the_commit_interval(tmp_path, limit):
    rig = Rig(tmp_path, replace(LIMITS, commit_interval_ms=1_000_000, **limit))
    storage, store = rig.storage, rig.storage.store
    try:
        rig.apply(put(b"key"))
        storage.commit_soon(store.applied_index)  # This starts the interval.
        await eventually(lambda: not storage.is_committing)
        while store.has_room:
            assert not storage.is_committing
            rig.apply(put(b"key"))
            storage.commit_if_due(store.applied_index)
        assert storage.is_committing
    finally:
        await rig.close()
