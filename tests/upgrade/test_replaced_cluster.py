"""Members and clients of 0.8 meet the successor of a cluster."""

import pytest

from tests.support.waiting import wait_until

from .installation import installed
from .old_version import RELEASE_0_8_0
from .version import DEADLINE_S

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def old():
    """A release whose members do not stand by when their cluster was replaced."""
    return installed(RELEASE_0_8_0)


def test_lost_members_of_two_versions_return(make_cluster, old, new):
    cluster = make_cluster()
    n1, n2, n3 = cluster.nodes
    old.start(n1, n2, n3)
    new.replace(n1)
    new.replace(n3)
    old.run(*old.raftkv, "put", "model", "old", "--endpoints", cluster.endpoints)
    cluster.wait_applied_equal()
    for node in cluster.nodes:
        assert node.terminate(DEADLINE_S) == 0
    new.run(*new.raftkv, "recover", "--yes", "--data-dir", str(n3.data_directory))
    new.start(n3)
    old.run(*old.raftkv, "put", "model", "new", "--endpoints", n3.client_endpoint)

    n1.start()
    wait_until(lambda: n1.http_get("/livez")[0] == 200, "n1 to start", deadline_s=DEADLINE_S)
    get = (*old.raftkv, "get", "model", "--timeout", "30", "--endpoints", f"{n1.client_endpoint},{n3.client_endpoint}")
    assert old.run(*get) == "new\n"
    n2.start()
    wait_until(lambda: "second_cluster" in str(n2.status()), "n2 to read the refusal", deadline_s=DEADLINE_S)
    n1.daemon.wait_logged("the cluster of this member was replaced", DEADLINE_S)
    assert old.run(*get) == "new\n"
    assert n2.running
    assert "now leader" not in n1.daemon.log_text() + n2.daemon.log_text()
