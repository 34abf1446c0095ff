"""A search among jobs is exact on each member of a mixed cluster and on etcd, and keeps to the caller's rights."""

import pytest

import raftkv
from raftkv.client.recipes.base.paging import PAGE_KEYS, page
from raftkv.errors import PermissionDenied
from raftkv_jepsen.machines.etcd_program import binary
from tests.support.etcd import OverEtcd
from tests.support.processes.users import ENVIRONMENT

from .installation import installed
from .leadership import move_leader
from .old_version import RELEASE_0_8_0
from .version import DEADLINE_S

pytestmark = pytest.mark.integration

JOBS = 3 * PAGE_KEYS
SUBMIT = f"""
import sys, raftkv
with raftkv.Client(sys.argv[1], timeout={DEADLINE_S}) as kv:
    kv.jobs("team/history").submit_all(
        raftkv.NewJob(str(n), tenant=f"é{{n % 300}}", labels={{"seed": n % 100}}) for n in range({JOBS})
    )
"""


@pytest.fixture(scope="module")
def old():
    """A release whose members refuse the hints of a search."""
    return installed(RELEASE_0_8_0)


def check_searches(kv):
    jobs = kv.jobs("team/history")
    for chosen, step in (({"labels": {"seed": 7}}, 100), ({"owner": "é7"}, 300)):
        expected = [str(number) for number in range(7, JOBS, step)]
        assert [job.payload for job in jobs.list(**chosen)] == expected
        assert jobs.summary(**chosen).total == len(expected)
        for newest_first in (False, True):
            found = jobs.list(**chosen, limit=4, newest_first=newest_first)
            found += jobs.list(**chosen, limit=20, newest_first=newest_first, after=found[-1])
            assert [job.payload for job in found] == (expected[::-1] if newest_first else expected)


def test_a_reader_searches_on_each_member_of_a_mixed_cluster(make_cluster, old, new):
    cluster = make_cluster(ENVIRONMENT)
    upgraded, *others = cluster.nodes
    old.start(*cluster.nodes)
    old.run(old.python, "-P", "-c", SUBMIT, cluster.endpoints)
    new.replace(upgraded)
    move_leader(cluster, others[0])
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        kv.put("other/secret", "value")
        for name in ("root", "reader"):
            kv.user_add(name, "password")
            kv.role_add(name)
            kv.user_grant_role(name, name)
        kv.role_grant_permission("reader", "read", prefix="team/")
        kv.auth_enable()
    for node in cluster.nodes:
        with raftkv.Client(node.client_endpoint, user="reader", password="password", timeout=DEADLINE_S) as kv:
            check_searches(kv)
    with (
        raftkv.Client(upgraded.client_endpoint, user="reader", password="password", timeout=DEADLINE_S) as kv,
        pytest.raises(PermissionDenied),
    ):
        kv._read([*page(b"other/").command, [[b"value"]]], False, None)


@pytest.mark.skipif(binary() is None, reason="etcd is not installed")
def test_the_client_searches_on_etcd(old):
    with OverEtcd(1) as cluster:
        cluster.start()
        old.run(old.python, "-P", "-c", SUBMIT, cluster.endpoints)
        with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
            check_searches(kv)
