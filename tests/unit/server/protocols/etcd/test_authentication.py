"""Calls that arrive before the cluster is founded."""

import asyncio
from typing import Any

from raftkv.wire.identity import ANONYMOUS
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.protocols.etcd.calls import etcd_server_of
from tests.unit.server.replica.minicluster import MiniCluster


def test_calls_wait_for_the_id_of_the_cluster(run: Run) -> None:
    async def scenario() -> None:
        cluster = MiniCluster(size=1)
        member = cluster.members[1]
        authenticate = etcd_server_of(cluster, member).authenticate
        found: list[Any] = []
        authenticate({}, "", found.append)
        authenticate({"token": "t"}, "", found.append)
        await asyncio.sleep(0)
        assert not found
        cluster.elect()
        await eventually(lambda: len(found) >= 2)
        authenticate({}, "", found.append)
        assert found == [ANONYMOUS] * 3

    run(scenario())
