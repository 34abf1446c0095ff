"""A cluster in memory, for the tests of programs that use raftkv: the fixture `raftkv_cluster` of pytest
(docs/programs.md).

It has to be named in conftest.py. If it came with the package, pytest would compile all of raftkv with rewritten
assertions, in every project that has it.

All clients of the process are on it during a test, whatever their endpoints. The data, their rules and the upkeep of
jobs are those of a member (raftkv.server), without replication, users and members.

Time is virtual, and passes only while a client waits. If the whole program waits, it passes about a hundred times as
fast as usual (pace.py). For asyncio it does so in steps of a millisecond for each turn of the event loop, so a test
without threads and sleeps takes the same course each time.
"""

import os
from typing import Iterator

import pytest

from raftkv.client.engine_choice import TEST_ENDPOINTS, TEST_VARIABLE
from raftkv.testing.cluster import STEP_S, Cluster, _AsyncLine, _Line

__all__ = ["Cluster", "raftkv_cluster", "STEP_S", "_AsyncLine", "_Line"]


@pytest.fixture
def raftkv_cluster() -> Iterator[Cluster]:
    """A cluster in memory, with virtual time: all clients are on it during the test, whatever their endpoints."""
    cluster = Cluster()
    with pytest.MonkeyPatch.context() as patch:  # not the test's own, which the test may undo
        cluster.take_over(patch.setattr)
        patch.setenv(TEST_VARIABLE, "1")
        if os.environ.get("RAFTKV_ENDPOINTS"):  # a program may pass only this variable on to a process
            patch.setenv("RAFTKV_ENDPOINTS", TEST_ENDPOINTS)
        yield cluster
        cluster.close()


@pytest.fixture(autouse=True)
def _raftkv_cluster_first(request: pytest.FixtureRequest) -> None:
    """The other fixtures of a test may use a client, too. Those that a plugin uses automatically come before them."""
    if "raftkv_cluster" in request.fixturenames:
        request.getfixturevalue("raftkv_cluster")
