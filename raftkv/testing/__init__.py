"""A cluster in memory, for the tests of programs that use raftkv: the fixture `raftkv_cluster` of pytest
(docs/programs.md).

It has to be named in conftest.py. If it came with the package, pytest would compile all of raftkv with rewritten
assertions, in every project that has it.

All clients that a test opens are on it, whatever their endpoints. The data and their rules are those of a member
(raftkv.server.store), without replication, users and members.

Time is virtual. It passes only while a client waits, and then about a hundred times as fast: in steps of a millisecond
for each turn of the event loop, or SPEED times as fast as the clock for threads. So a test with asyncio takes the same
course each time.
"""

from typing import Iterator

import pytest

from raftkv.testing.cluster import STEP_S, Cluster, _AsyncLine, _Line

__all__ = ["Cluster", "raftkv_cluster", "STEP_S", "_AsyncLine", "_Line"]


@pytest.fixture
def raftkv_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster in memory, with virtual time: all clients of the test are on it, whatever their endpoints."""
    cluster = Cluster()
    cluster.take_over(monkeypatch.setattr)
    yield cluster
    cluster.close()
