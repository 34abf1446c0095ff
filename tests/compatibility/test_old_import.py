"""This version opens a member that a release has restored from etcd: bcrypt hashes, `cron`, and runs of torchrun.

The header of write_data.py describes `imported`.
"""

import asyncio
import json

import pytest

from .common import USERS
from .contents_0_4 import connect, finish_imported
from .questions import ask_imported
from .stored import ALONE, folders_with, stored_cluster
from .torchrun_program import LEFT_EARLY, PREEMPTED, finish_early_exit, finish_replacement, finish_stores

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(params=folders_with("imported.json"))
def data(request):
    """The folder of a release that restored files of etcd."""
    return request.param


def test_the_answers_are_those_of_the_release_and_the_work_goes_on(data, addresses, request):
    with stored_cluster(data / "imported.tar.xz", ALONE, request, size=1) as cluster:
        (node,) = cluster.nodes
        node.login = ("root", USERS["root"])
        cluster.start()
        found = json.loads(json.dumps(ask_imported(node.client_endpoint)))
        assert found == json.loads((data / "imported.json").read_text())
        finish_imported(node.client_endpoint)
        if any(run[0] == LEFT_EARLY for run in found["runs"]):  # Versions up to 0.6.1 stored neither of these.
            asyncio.run(finish_early_exit(node.client_endpoint, *node.login))
            with connect(node.client_endpoint) as kv:
                finish_stores(kv)
        if any(run[0] == PREEMPTED for run in found["runs"]):  # Versions up to 0.7.1 replaced no finished node.
            asyncio.run(finish_replacement(node.client_endpoint, *node.login))
