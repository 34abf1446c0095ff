"""What a release has stored about damage holds in this version: the checksums of its pages, and the marks of its
repaired logs.

The header of write_data.py describes the members of `repaired`.
"""

import json

import pytest

import raftkv
from tests.support.waiting import wait_until

from . import questions, write_data
from .states import wait_equal
from .stored import ALONE, folders_with, stored_cluster

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TEN_ELECTIONS_S = 3.0


@pytest.fixture(params=folders_with("repaired.json"))
def data(request):
    """The folder of a release that had checksums and repaired its logs."""
    return request.param


@pytest.fixture
def repaired(data, addresses, request):
    with stored_cluster(data / "repaired.tar.xz", ALONE, request) as cluster:
        yield cluster


def assert_all_keys(data, *nodes):
    with raftkv.Client([node.client_endpoint for node in nodes], timeout=20) as kv:
        assert questions.keys(kv) == json.loads((data / "repaired.json").read_text())["keys"]


def test_a_member_that_has_not_caught_up_does_not_vote(data, repaired):
    """With its vote, n2 would lead without the last write. Once n3 has caught up, these two are a quorum."""
    whole, behind, cut = repaired.nodes
    for node in (behind, cut):
        node.start()
    wait_until(lambda: len(repaired.statuses()) == 2, "both members to run", deadline_s=60)
    with (
        raftkv.Client([behind.client_endpoint, cut.client_endpoint], timeout=TEN_ELECTIONS_S) as kv,
        pytest.raises((raftkv.NoQuorum, raftkv.DeadlineExceeded)),
    ):
        kv.get("last")
    repaired.start()
    wait_equal(repaired)
    whole.kill()
    assert_all_keys(data, behind, cut)


def test_a_member_that_has_caught_up_votes(data, repaired):
    """Its file `vote` still has the mark of the repair."""
    whole, behind, _ = repaired.nodes
    for node in (whole, behind):
        node.start()
    assert_all_keys(data, whole, behind)


def test_the_mark_of_a_finished_repair_does_not_excuse_a_missing_log(repaired):
    _, behind, _ = repaired.nodes
    for segment in behind.data_directory.glob("wal/*.wal"):
        segment.unlink()
    process = behind.start()
    assert process.wait_exit(60) == 1
    assert "no log" in process.log_text()


def test_a_page_that_was_damaged_before_the_upgrade_is_noticed(data, repaired):
    """Only the stored checksums show it: new ones would be computed from the damaged page."""
    whole, behind, _ = repaired.nodes
    write_data.overwrite([behind.data_directory / "store" / "store.lmdb"], b"after the repair of n2")
    for node in (whole, behind):
        node.start()
    assert_all_keys(data, whole, behind)
    wait_until(behind.is_ready, "n2 to have a store again", deadline_s=60)
    behind.daemon.wait_logged("store.lmdb is damaged")
    with raftkv.Client(behind.client_endpoint, timeout=20) as kv:
        assert kv.get("second", stale=True) == b"after the repair of n2"
