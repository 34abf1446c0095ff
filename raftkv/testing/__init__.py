"""The pytest fixture `raftkv_cluster`: a cluster in memory, for testing programs that use raftkv.

Enable it with `pytest_plugins = ["raftkv.testing"]` in your conftest. It is not loaded automatically, because pytest
would then compile all of raftkv with rewritten assertions, in every project that has raftkv installed.

During a test, all clients of the process use this cluster, whatever their endpoints. It runs a real member's code for
the data and the upkeep of jobs, but has no replication, users or membership changes.

Time is virtual, and passes only while a client waits. While the whole program waits, it passes about a hundred times
faster than real time. Under asyncio it then advances by a millisecond per event loop iteration, so a test without
threads and sleeps is deterministic.
"""

import os
from typing import Iterator

import pytest

from raftkv.client.engine_choice import TEST_ENDPOINTS, TEST_VARIABLE
from raftkv.testing.cluster import STEP_S, Cluster, _AsyncLine, _Line

__all__ = ["Cluster", "raftkv_cluster", "STEP_S", "_AsyncLine", "_Line"]


@pytest.fixture
def raftkv_cluster() -> Iterator[Cluster]:
    """Run the test on an empty cluster in memory, with virtual time.

    All clients of the process use it during the test, whatever their endpoints. That includes clients that were created
    before the test; they return to their real cluster afterwards. Other processes cannot reach it.

    Yields:
        The `Cluster`, with which the test can advance time and disconnect clients.
    """
    cluster = Cluster()
    with pytest.MonkeyPatch.context() as patch:  # not the test's `monkeypatch`, which the test may undo
        cluster.take_over(patch.setattr)
        patch.setenv(TEST_VARIABLE, "1")
        if os.environ.get("RAFTKV_ENDPOINTS"):  # a program may pass only this variable on to a process
            patch.setenv("RAFTKV_ENDPOINTS", TEST_ENDPOINTS)
        yield cluster
        cluster.close()


@pytest.fixture(autouse=True)
def _raftkv_cluster_first(request: pytest.FixtureRequest) -> None:
    """Set up `raftkv_cluster` before the test's other fixtures, which may use a client, too.

    This works because pytest runs the autouse fixtures of a plugin first.
    """
    if "raftkv_cluster" in request.fixturenames:
        request.getfixturevalue("raftkv_cluster")
