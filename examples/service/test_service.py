"""Tests of service.py that need no cluster: run `pytest` in this folder."""

from fastapi.testclient import TestClient

import raftkv
from service import app

pytest_plugins = ["raftkv.testing"]  # in a project, this line goes into conftest.py


def test_a_merge_is_refused_while_another_one_runs(raftkv_cluster):
    with raftkv.Client() as other:
        other.put("config/wait", "0")
        with TestClient(app) as web:
            with other.lock("merges/7"):
                assert web.post("/merge/7/a").status_code == 409
            assert web.post("/merge/7/a").json() == {"version": 1}


def test_a_repeated_request_merges_once(raftkv_cluster):
    with TestClient(app) as web:
        assert [web.post(f"/merge/7/{shard}").json()["version"] for shard in "aaba"] == [1, 1, 2, 1]


def test_the_next_candidate_leads_as_soon_as_the_service_has_ended(raftkv_cluster):
    with raftkv.Client() as other:
        with TestClient(app) as web:
            other.wait("rounds", timeout=60)
            assert web.get("/status").json() == {"leads": True, "config_is_current": True}
        assert other.election("scheduler").campaign(timeout=0)


def test_the_leader_works_again_when_a_setting_is_corrected(raftkv_cluster):
    with raftkv.Client() as other:
        other.put("config/interval", "1s")
        with TestClient(app):
            other.wait("rounds", timeout=60)
            corrected = other.put("config/interval", "0.01")
            assert other.wait("rounds", until="changed", after=corrected.revision, timeout=600)
