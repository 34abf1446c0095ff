"""Calls that arrive before the cluster is founded."""

import asyncio
from typing import Any

from raftkv.wire.identity import ANONYMOUS
from tests.unit.conftest import Run
from tests.unit.daemon.etcd_calls import ServerRig


def test_calls_wait_for_the_id_of_the_cluster(run: Run) -> None:
    async def scenario() -> None:
        server = ServerRig().server
        state, authenticate = server.view, server.authenticate
        state.is_founded = False
        found: list[Any] = []
        authenticate({}, "", found.append)
        authenticate({"token": "t"}, "", found.append)
        await asyncio.sleep(0)
        assert not found
        state.is_founded = True
        while len(found) < 2:
            await asyncio.sleep(0.005)
        authenticate({}, "", found.append)
        assert found == [ANONYMOUS] * 3

    run(scenario())
