"""Writes that wait in a connection: their timeouts run, and their client is told of the backlog."""

import asyncio

import pytest

from raftkv.server.protocols.budgets.time_slices import TimeSlices
from raftkv.wire import builders
from raftkv.wire.commands import OK, error_of
from raftkv.wire.protocol import BACKLOG_ID, WITH_PROGRESS
from tests.unit.server.protocols.native.native_client import NativeClient


@pytest.mark.parametrize("wants_reports", [True, False])
@pytest.mark.parametrize("timeout_ms", [1_000, 60_000])
def test_writes_that_wait_for_a_time_slice(run, wants_reports, timeout_ms):
    async def scenario():
        client = NativeClient(time_slices=TimeSlices(slice_s=0))
        client.greet(**{WITH_PROGRESS: wants_reports})
        client.send(*([number, timeout_ms, builders.increment(b"k", 1)] for number in range(2, 22)))
        first = dict(client.answers())
        assert (first.pop(BACKLOG_ID, None) == [OK]) == wants_reports
        client.cluster.pass_time(2_000)
        await asyncio.sleep(0)
        rest = dict(client.answers())
        assert rest and sorted(first | rest) == list(range(2, 22))
        for answer in rest.values():
            assert answer[0] == OK if timeout_ms == 60_000 else not error_of(answer).may_have_happened

    run(scenario())


@pytest.mark.plain_build
@pytest.mark.parametrize(
    ("timeouts_ms", "batches"),
    [
        ([4_900, 4_950, 5_000, 4_800], [4]),
        ([500, 500, 5_000, 5_000], [2, 2]),
        ([5_000, 5_000, 5_000, 500], [3, 1]),
        ([4_400, 4_600, 4_800, 5_000], [2, 2]),
        ([500, 0, 0], [1, 2]),
    ],
)
def test_only_writes_with_similar_timeouts_share_a_deadline(run, monkeypatch, timeouts_ms, batches):
    async def scenario():
        client = NativeClient()
        client.greet(session=None)
        submitted = []
        monkeypatch.setattr(client.member.service, "submit_writes", submitted.append)
        write = builders.increment(b"k", 1)
        client.send(*([number, timeout_ms, write] for number, timeout_ms in enumerate(timeouts_ms, 2)))
        assert [len(group.commands) for group in submitted] == batches
        assert [number for group in submitted for number in group.request_ids] == list(range(2, 2 + len(timeouts_ms)))

    run(scenario())
