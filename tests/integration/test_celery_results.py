"""Celery's results with only the rights of their prefix."""

import pytest

import raftkv
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from tests.support.processes.users import ENVIRONMENT, ROOT, found

celery = pytest.importorskip("celery")
pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_the_processes_of_each_team_share_a_lease_of_their_own(monkeypatch):
    from raftkv.integrations.celery import result_leases

    with Cluster(ClusterOptions(environment=ENVIRONMENT, size=1)) as cluster:
        found(cluster.start())
        with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1]) as root:
            for team in ("shop", "mail"):
                root.user_add(team, "x")
                root.role_add(team)
                root.role_grant_permission(team, "readwrite", prefix=f"{team}/")
                root.user_grant_role(team, team)
                app = celery.Celery(backend=f"raftkv://{team}:x@{cluster.endpoints}/{team}", set_as_current=False)
                for number in range(5):
                    monkeypatch.setattr(result_leases, "_leases", {})  # as in a new process
                    app.backend.store_result(f"{number}", number, "SUCCESS")
                    assert app.AsyncResult(f"{number}").get(timeout=5) == number
                app.backend.kv.close()
            assert len(root.leases()) == 2
